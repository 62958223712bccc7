//! `tidemark access`: grants and revokes permissions, and shows who may do what. Also `tidemark cert revoke`.

use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::{Printer, print_record};
use crate::syntax::time::format_time;
use clap::{Args, Subcommand};
use serde_json::Value;
use std::path::Path;
use tidemark_client::{AccessList, GrantEffect, ImportedGrants, Permission, Privilege};
use tidemark_tls::{Certificate, Fingerprint, Role};

/// The `access` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Grant(Grant),
    Revoke(Revoke),
    /// List the grants, where they came from, and whether they apply in this region
    #[command(before_help = "Examples:\n  tidemark access list\n  tidemark access list --revoked-certs")]
    List {
        /// List the revoked certificates instead
        #[arg(long)]
        revoked_certs: bool,
    },
    /// Show who the region takes you for, and what you may do
    #[command(before_help = "Examples:\n  tidemark access whoami")]
    Whoami,
}

/// Where permissions apply.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Scope {
    /// The table, which need not exist yet
    #[arg(long)]
    table: Option<String>,
    /// The whole cluster, with all present and future tables
    #[arg(long)]
    all_tables: bool,
}

/// Give a principal permissions on a table or on the cluster
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark access grant read,write --to cert:ingest --table telemetry
  tidemark access grant monitor --to group:oncall --all-tables
  tidemark access grant replicate --to region:west --table telemetry")]
pub(crate) struct Grant {
    /// Comma-separated: read, write, history, admin, monitor, replicate
    #[arg(required = true, value_delimiter = ',', value_parser = permission_arg)]
    permissions: Vec<Permission>,
    /// cert:NAME, token:NAME, jwt:SUBJECT, group:NAME or region:NAME
    #[arg(long, value_name = "PRINCIPAL")]
    to: String,
    #[command(flatten)]
    scope: Scope,
}

/// Revoke grants: here, and on the shared tables in the peer regions
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark access revoke write --from cert:ingest --table telemetry
  tidemark access revoke replicate --from region:east --table telemetry --keep-imported")]
pub(crate) struct Revoke {
    /// Comma-separated, as they were granted
    #[arg(required = true, value_delimiter = ',', value_parser = permission_arg)]
    permissions: Vec<Permission>,
    /// cert:NAME, token:NAME, jwt:SUBJECT, group:NAME or region:NAME
    #[arg(long, value_name = "PRINCIPAL")]
    from: String,
    #[command(flatten)]
    scope: Scope,
    /// For a lost or retired region: the grants imported from it keep their effect
    #[arg(long, conflicts_with = "drop_imported")]
    keep_imported: bool,
    /// For a region that is no longer trusted: the grants imported from it are deleted
    #[arg(long)]
    drop_imported: bool,
}

/// Revoke a certificate permanently
#[derive(Debug, Args)]
#[command(before_help = "Examples:\n  tidemark cert revoke certs/client-ingest.crt")]
pub(crate) struct RevokeCertificate {
    /// The certificate's file, or the fingerprint of its key from `tidemark cert show`
    #[arg(value_name = "FILE|FINGERPRINT")]
    certificate: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    match command {
        Command::Grant(Grant { permissions, to, scope }) => {
            let admin = context.admin().await?;
            let warnings = admin.grant(&to, &permissions, scope.table.as_deref()).await?;
            eprintln!("granted {} to {to}", scope.describe(&permissions));
            warn(&warnings);
            Ok(())
        }
        Command::Revoke(command) => revoke(command, context).await,
        Command::List { revoked_certs } => {
            let list = context.admin().await?.list_access().await?;
            if revoked_certs {
                print_certificates(&list, context)?
            } else {
                print_grants(&list, context)?
            }
            warn(&list.warnings);
            Ok(())
        }
        Command::Whoami => {
            let me = context.admin().await?.who_am_i().await?;
            let fields = [
                ("caller", me.caller.into()),
                ("principals", me.principals.into()),
                ("privileges", me.privileges.iter().map(Privilege::to_string).collect()),
                ("expires", time(me.expires_ms)),
                ("cluster", me.cluster.into()),
                ("region", me.region.into()),
                ("enforced", me.is_enforced.into()),
            ];
            print_record(context.format, &fields)
        }
    }
}

impl Scope {
    fn describe(&self, permissions: &[Permission]) -> String {
        let names: Vec<&str> = permissions.iter().map(|permission| permission.name()).collect();
        match (&self.table, self.all_tables) {
            (Some(table), false) => format!("{} on table {table}", names.join(", ")),
            _ => format!("{} on the cluster", names.join(", ")),
        }
    }
}

async fn revoke(command: Revoke, context: &Context) -> Result<()> {
    let imported = if command.keep_imported {
        Some(ImportedGrants::Keep)
    } else {
        command.drop_imported.then_some(ImportedGrants::Drop)
    };
    let (from, permissions, scope) = (&command.from, &command.permissions, &command.scope);
    if imported.is_some() && !from.starts_with("region:") {
        return Err(Failure::usage(
            "--keep-imported and --drop-imported apply only to a region",
        ));
    }
    let admin = context.admin().await?;
    let warnings = admin
        .revoke_with(from, permissions, scope.table.as_deref(), imported)
        .await?;
    eprintln!("revoked {} from {from}", scope.describe(permissions));
    warn(&warnings);
    // The revocation has succeeded, so a failure to list the tables is no error.
    for table in admin.list_tables().await.unwrap_or_default() {
        let is_in_scope = scope.table.as_ref().is_none_or(|name| *name == table.name);
        for rollup in table.rollups.iter().filter(|_| is_in_scope) {
            eprintln!(
                "note: the readers of rollup {rollup} still get the statistics of {}; see: tidemark access list",
                table.name
            );
        }
    }
    Ok(())
}

fn print_grants(list: &AccessList, context: &Context) -> Result<()> {
    let columns = ["principal", "permission", "table", "source", "effective"];
    let mut printer = Printer::stdout(context.format, &columns)?;
    for grant in &list.grants {
        let effective = match &grant.effect {
            GrantEffect::Full => "yes".to_owned(),
            GrantEffect::None => "no".to_owned(),
            GrantEffect::Partial(parts) => {
                let parts: Vec<String> = parts.iter().map(Privilege::to_string).collect();
                format!("partly: {}", parts.join(" "))
            }
        };
        printer.push(vec![
            grant.principal.as_str().into(),
            grant.privilege.permission.name().into(),
            grant.privilege.table.as_deref().unwrap_or("*").into(),
            source(&grant.via),
            effective.into(),
        ])?;
    }
    printer.finish()
}

fn print_certificates(list: &AccessList, context: &Context) -> Result<()> {
    let mut printer = Printer::stdout(context.format, &["fingerprint", "source", "applies_to"])?;
    for revoked in &list.revoked_certificates {
        let fingerprint = Fingerprint(revoked.fingerprint[..].try_into().unwrap_or_default());
        let roles = if revoked.clients_only { "clients" } else { "any role" };
        printer.push(vec![fingerprint.to_string().into(), source(&revoked.via), roles.into()])?;
    }
    printer.finish()?;
    let partial = list.revoked_certificates.iter().filter(|revoked| revoked.clients_only);
    warn(partial_revocations_warning(partial.count()).as_slice());
    Ok(())
}

/// A revocation holds only a fingerprint, so the region cannot tell whether an imported one has any effect.
fn partial_revocations_warning(count: usize) -> Option<String> {
    (count > 0).then(|| {
        format!(
            "{count} imported revocation(s) apply to clients only, and only on the shared tables: a node or admin \
             certificate among them is still accepted here; to reject one entirely: tidemark cert revoke FINGERPRINT"
        )
    })
}

/// Reads a file with exactly one certificate that is not a CA. Revocations are not checked against issuers.
fn read_revocable(path: &Path) -> Result<Certificate> {
    let hint = "give a PEM file, or the fingerprint from: tidemark cert show";
    // The argument may be a misplaced secret, so it is repeated only if it names a file.
    if !path.exists() {
        return Err(Failure::usage("the argument is neither a file nor a fingerprint").hint(hint));
    }
    let mut leaves = Certificate::read_all(path).map_err(|error| Failure::usage(error.to_string()).hint(hint))?;
    leaves.retain(|certificate| !certificate.is_ca);
    match leaves.len() {
        1 => Ok(leaves.remove(0)),
        0 => Err(
            Failure::usage(format!("{} is a CA, which cannot be revoked", path.display()))
                .hint("remove it from the nodes' CA files; see docs/operations/security.md#rotate-the-ca"),
        ),
        count => Err(Failure::usage(format!("{} holds {count} certificates", path.display()))
            .hint("revoke each by its fingerprint, from: tidemark cert show")),
    }
}

pub(crate) async fn revoke_certificate(command: RevokeCertificate, context: &Context) -> Result<()> {
    let (fingerprint, identity) = match command.certificate.parse::<Fingerprint>() {
        Ok(fingerprint) => (fingerprint, None),
        Err(_) => {
            let certificate = read_revocable(Path::new(&command.certificate))?;
            (certificate.fingerprint, certificate.identity)
        }
    };
    let holder = identity
        .as_ref()
        .map_or_else(|| fingerprint.to_string(), ToString::to_string);
    let mut consequences =
        vec!["it is rejected from now on, and its open streams end; this cannot be undone".to_owned()];
    let role = identity.map(|identity| identity.role);
    if role.is_none_or(|role| role == Role::Node) {
        consequences.push("a node that still uses it is cut off from its region until it gets a new one".to_owned());
    }
    if role.is_none() {
        consequences.push("if it is a CA or an intermediate, this has no effect: rotate the CA instead".to_owned());
    }
    if context.certificate()?.is_some_and(|own| own.fingerprint == fingerprint) {
        consequences.push("this command authenticates with it, so you will need other credentials".to_owned());
    }
    confirm(&format!("revoking certificate {holder}"), &consequences, command.yes)?;
    let warnings = context.admin().await?.revoke_certificate(&fingerprint.0).await?;
    eprintln!("revoked certificate {fingerprint}");
    if role != Some(Role::Client) {
        eprintln!("a node or admin certificate must be revoked in every region; repeat the command there");
    }
    if role == Some(Role::Node) {
        eprintln!(
            "if a peer region's key was stolen, tokens and grants made with it stay valid until you run: tidemark \
             access revoke replicate --from region:NAME --table TABLE --drop-imported"
        );
    }
    warn(&warnings);
    Ok(())
}

/// Parses a permission's name for clap.
pub(super) fn permission_arg(text: &str) -> std::result::Result<Permission, String> {
    let found = Permission::ALL.into_iter().find(|permission| permission.name() == text);
    found.ok_or_else(|| format!("use one of: {}", Permission::ALL.map(Permission::name).join(", ")))
}

/// The regions that an entry came from, as an output field.
pub(super) fn source(via: &[String]) -> Value {
    match via {
        [] => "local".into(),
        via => format!("via {}", via.join(",")).into(),
    }
}

/// Milliseconds since the Unix epoch, as an output field.
pub(super) fn time(ms: Option<u64>) -> Value {
    let micros = |ms: u64| i64::try_from(ms / 1_000).unwrap_or(i64::MAX).saturating_mul(1_000_000);
    ms.map(|ms| format_time(micros(ms))).into()
}

pub(super) fn warn(warnings: &[String]) {
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_file_with_one_leaf_can_be_revoked() {
        let (dir, ca) = (
            tempfile::tempdir().unwrap(),
            tidemark_tls::Authority::create("prod", 1).unwrap(),
        );
        let leaf = ca.issue(&"tidemark://prod/client/a".parse().unwrap(), &[], 1).unwrap();
        let read = |parts: &[&str]| {
            std::fs::write(dir.path().join("f"), parts.concat()).unwrap();
            super::read_revocable(&dir.path().join("f")).map_err(|failure| failure.to_string())
        };
        assert_eq!(read(&[&leaf.cert_pem, ca.cert_pem()]).unwrap(), leaf.certificate);
        assert!(read(&[ca.cert_pem()]).unwrap_err().contains("is a CA"));
        assert!(read(&[&leaf.cert_pem, &leaf.cert_pem]).unwrap_err().contains("holds 2"));
    }
}
