//! `tidemark cert`: creates a CA, issues certificates and describes them. These commands need no server.

use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{OutputFormat, print_record};
use crate::syntax::time::format_time;
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};
use tidemark_tls::{Authority, Certificate, Identity, Role, TlsError};

/// The `cert` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a certificate authority (CA) for all regions of a cluster
    #[command(before_help = "Examples:\n  tidemark cert ca --cluster prod --dir certs")]
    Ca {
        /// Name of the cluster, which all of its regions share
        #[arg(long, value_name = "NAME")]
        cluster: String,
        /// Days until it expires
        #[arg(long, default_value_t = 3650, value_parser = days())]
        days: u32,
        #[command(flatten)]
        target: Target,
    },
    /// Issue a certificate for nodes of a region
    #[command(before_help = "\
Examples:
  tidemark cert node --region east --host east-1.example.com --host 10.0.0.1 --name east-1
  tidemark cert node --region east --host '*.east.example.com' --force")]
    Node {
        /// Name of the node's region
        #[arg(long)]
        region: String,
        /// DNS name or IP address under which browsers, Prometheus and other tools reach the node; repeatable
        #[arg(long = "host", value_name = "HOST", value_delimiter = ',')]
        hosts: Vec<String>,
        /// Name of the files, without .crt and .key [default: node-REGION]
        #[arg(long, value_name = "STEM")]
        name: Option<String>,
        #[command(flatten)]
        issue: Issue,
    },
    /// Issue a certificate for a client, which may do only what is granted to cert:NAME
    #[command(before_help = "Examples:\n  tidemark cert client ingest --days 90")]
    Client {
        /// Name of the client
        name: String,
        #[command(flatten)]
        issue: Issue,
    },
    /// Issue a certificate for an administrator, who may do everything in every region
    #[command(before_help = "Examples:\n  tidemark cert admin alice")]
    Admin {
        /// Name of the administrator, as the audit log shows it
        name: String,
        #[command(flatten)]
        issue: Issue,
    },
    /// Describe the certificates in a PEM file, without verifying them
    #[command(before_help = "Examples:\n  tidemark cert show certs/node-east.crt")]
    Show {
        /// Certificate, chain or CA file
        file: PathBuf,
    },
    Revoke(super::access::RevokeCertificate),
}

/// Where the files go.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// Directory of ca.crt, ca.key and the new files
    #[arg(long, default_value = "certs")]
    dir: PathBuf,
    /// Replace existing files; the old key is lost
    #[arg(long)]
    force: bool,
}

/// The flags of the commands that issue a certificate.
#[derive(Debug, Args)]
pub(crate) struct Issue {
    /// Name of the cluster [default: that of the CA]
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Days until it expires, at the latest with the CA
    #[arg(long, default_value_t = 365, value_parser = days())]
    days: u32,
    #[command(flatten)]
    target: Target,
}

fn days() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=36_500)
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    match command {
        Command::Ca { cluster, days, target } => create_ca(&cluster, days, &target, context),
        Command::Node {
            region,
            hosts,
            name,
            issue,
        } => {
            let stem = name.unwrap_or_else(|| format!("{}-{region}", Role::Node));
            let hosts = issue.target.hosts_after_renewal(&stem, hosts);
            issue.run(Role::Node, region, &hosts, Some(stem), context)?;
            if hosts.is_empty() {
                eprintln!("note: without --host, Python, Spark, browsers and Prometheus reject this certificate");
            }
            Ok(())
        }
        Command::Client { name, issue } => issue.run(Role::Client, name, &[], None, context),
        Command::Admin { name, issue } => issue.run(Role::Admin, name, &[], None, context),
        Command::Revoke(command) => super::access::revoke_certificate(command, context).await,
        Command::Show { file } => {
            let certificates = Certificate::read_all(&file).map_err(failure)?;
            certificates
                .iter()
                .try_for_each(|one| print(&file, one, context.format))
        }
    }
}

fn create_ca(cluster: &str, days: u32, target: &Target, context: &Context) -> Result<()> {
    let hint = "to rotate the CA, create the new one in another --dir; --force destroys the old CA's key";
    target.check_free("ca").map_err(|error| error.replace_hint(hint))?;
    let authority = Authority::create(cluster, days).map_err(failure)?;
    authority.save(&target.dir).map_err(failure)?;
    target.report("ca", authority.certificate(), context.format)?;
    eprintln!("keep ca.key off the nodes: it can issue administrator certificates");
    Ok(())
}

impl Issue {
    fn run(&self, role: Role, name: String, hosts: &[String], stem: Option<String>, context: &Context) -> Result<()> {
        let hint = "point --dir at the CA's directory, or create a CA: tidemark cert ca --cluster NAME";
        let authority = Authority::load(&self.target.dir).map_err(|error| failure(error).replace_hint(hint))?;
        let cluster = match (authority.cluster(), self.cluster.as_deref()) {
            (Some(own), Some(given)) if own != given => {
                let message = format!("the CA belongs to cluster {own}, not to {given}");
                return Err(Failure::usage(message).hint("check --dir and --cluster"));
            }
            (Some(cluster), _) | (None, Some(cluster)) => cluster.to_owned(),
            (None, None) => return Err(Failure::usage("the CA names no cluster").hint("pass --cluster NAME")),
        };
        let stem = stem.unwrap_or_else(|| format!("{role}-{name}"));
        let identity = Identity { cluster, role, name };
        let issued = authority.issue(&identity, hosts, self.days).map_err(failure)?;
        if stem == "ca" || stem.is_empty() || stem.contains('/') {
            return Err(Failure::usage("--name must be a file name other than ca"));
        }
        self.target.check_free(&stem)?;
        issued.save(&self.target.dir, &stem).map_err(failure)?;
        self.target.report(&stem, &issued.certificate, context.format)?;
        if issued.certificate.not_after == authority.certificate().not_after {
            eprintln!("note: the certificate expires together with its CA");
        }
        Ok(())
    }
}

impl Target {
    fn paths(&self, stem: &str) -> [PathBuf; 2] {
        ["crt", "key"].map(|extension| self.dir.join(format!("{stem}.{extension}")))
    }

    /// The given hosts, or else those of the certificate that is replaced. Clients that check the host name would
    /// otherwise fail at their next connection, which can be days later.
    fn hosts_after_renewal(&self, stem: &str, given: Vec<String>) -> Vec<String> {
        let [certificate, _] = self.paths(stem);
        let replaced = Certificate::read_all(&certificate).unwrap_or_default();
        let Some(replaced) = replaced.into_iter().next().filter(|_| self.force) else {
            return given;
        };
        if given.is_empty() {
            return replaced.hosts;
        }
        for host in replaced.hosts.iter().filter(|host| !given.contains(host)) {
            eprintln!("warning: the new certificate is not valid for {host} any more");
        }
        given
    }

    fn check_free(&self, stem: &str) -> Result<()> {
        match self.paths(stem).iter().find(|path| path.symlink_metadata().is_ok()) {
            Some(path) if !self.force => {
                let message = format!("{} exists", path.display());
                Err(Failure::new(ExitStatus::Rejected, message).hint("pass --force to replace it"))
            }
            _ => Ok(()),
        }
    }

    fn report(&self, stem: &str, certificate: &Certificate, format: OutputFormat) -> Result<()> {
        let [cert, key] = self.paths(stem);
        eprintln!("wrote {} and {}", cert.display(), key.display());
        print(&cert, certificate, format)
    }
}

fn print(file: &Path, certificate: &Certificate, format: OutputFormat) -> Result<()> {
    let time = |seconds: i64| format_time(seconds.saturating_mul(1_000_000));
    let now = jiff::Timestamp::now().as_second();
    let status = if now < certificate.not_before {
        "not valid yet".to_owned()
    } else if now > certificate.not_after {
        "expired".to_owned()
    } else {
        format!("expires in {} days", (certificate.not_after - now + 43_200) / 86_400)
    };
    let role = match &certificate.identity {
        _ if certificate.is_ca => "ca",
        Some(identity) => identity.role.name(),
        None => "none",
    };
    if role == "none" {
        eprintln!("warning: Tidemark needs exactly one URI of the form tidemark://CLUSTER/node|client|admin/NAME");
    }
    let fields = [
        ("file", file.display().to_string().into()),
        ("role", role.into()),
        ("identity", certificate.uris.join(" ").into()),
        ("hosts", certificate.hosts.clone().into()),
        ("subject", certificate.subject.clone().into()),
        ("issuer", certificate.issuer.clone().into()),
        ("not_before", time(certificate.not_before).into()),
        ("not_after", time(certificate.not_after).into()),
        ("status", status.into()),
        ("fingerprint", certificate.fingerprint.to_string().into()),
    ];
    print_record(format, &fields)
}

fn failure(error: TlsError) -> Failure {
    let code = match error {
        TlsError::Invalid(_) => ExitStatus::Usage,
        _ => ExitStatus::Rejected,
    };
    Failure::new(code, error.to_string())
}
