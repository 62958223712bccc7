//! The command line of `tidemarkd`, and the mapping of its flags to settings.

use crate::config::load::load;
use crate::memory::MemoryBudget;
use crate::settings::{Purpose, Settings};
use anyhow::Result;
use clap::{Args, Parser, Subcommand};
use figment::value::Value;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The port for HTTP writes with `--dev`. It is the default of InfluxDB's clients.
const DEV_INFLUX_PORT: u16 = 8086;

/// A Tidemark table server: one node of one region.
#[derive(Debug, Parser)]
#[command(name = "tidemarkd", version, about, before_help = EXAMPLES)]
pub struct Cli {
    /// A subcommand to run instead of the server.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The server's options.
    #[command(flatten)]
    pub options: Options,
}

const EXAMPLES: &str = "\
Examples:
  tidemarkd --dev                              run a single-node region, with data in ./tidemark-dev
  tidemarkd --dev --sample                     the same, with a small fleet of devices that keep reporting
  tidemarkd --config /etc/tidemark.toml        run a node from a configuration file
  tidemarkd --config FILE --init               the first start of each seed of a new region
  tidemarkd --zone b --join 10.0.0.1:7311      add a node to the region of the node at that address
  tidemarkd config check --config FILE         validate the file and show where each value comes from
  TIDEMARK_NODE__ID=2 tidemarkd --config FILE  the environment overrides the file; flags override both";

/// Subcommands of `tidemarkd`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Inspect the configuration without starting the server.
    Config {
        /// The action.
        #[command(subcommand)]
        action: ConfigAction,
    },
}

/// `tidemarkd config …`
#[derive(Debug, Subcommand)]
pub enum ConfigAction {
    /// Validate the configuration and print every value with its origin. Exits with 0 if it is valid. Accepts the
    /// server's options, before or after the subcommand.
    Check,
}

/// Flags that set or override settings.
#[derive(Clone, Debug, Default, Args)]
pub struct Options {
    /// Configuration file (TOML).
    #[arg(long, global = true, value_name = "FILE", env = "TIDEMARK_CONFIG")]
    pub config: Option<PathBuf>,
    /// Run a single-node region for development, with data in ./tidemark-dev unless --data-dir is given. It accepts
    /// HTTP writes on port 8086, or on a free port if 8086 is taken, and logs only warnings.
    #[arg(long, global = true)]
    pub dev: bool,
    /// With --dev, create the table `sample` and keep writing the readings of a small, invented fleet to it.
    #[arg(long, global = true, requires = "dev")]
    pub sample: bool,
    /// Directory of this node's data.
    #[arg(long, global = true, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Found a new region. Each seed needs this flag at its first start, and refuses it afterwards, so that a region
    /// whose disks are missing does not come back empty.
    #[arg(long)]
    pub init: bool,
    /// Join the region of the nodes at these comma-separated addresses, if the data directory is empty.
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub join: Vec<String>,
    /// ID of this node in its region. Optional: a joining node is assigned one.
    #[arg(long, global = true, value_name = "N")]
    pub node_id: Option<u64>,
    /// Availability zone.
    #[arg(long, global = true)]
    pub zone: Option<String>,
    /// Name of the region.
    #[arg(long, global = true, value_name = "NAME")]
    pub region: Option<String>,
    /// ID of the region, 1 to 65534.
    #[arg(long, global = true, value_name = "N")]
    pub region_id: Option<u16>,
    /// Address of the gRPC listener.
    #[arg(long, global = true, value_name = "IP:PORT")]
    pub listen: Option<String>,
    /// Address of the admin HTTP listener (metrics and health).
    #[arg(long, global = true, value_name = "IP:PORT")]
    pub admin_listen: Option<String>,
    /// Address of the HTTP listener for InfluxDB line protocol, which is off by default except with --dev.
    #[arg(long, global = true, value_name = "IP:PORT")]
    pub influx_listen: Option<String>,
    /// PEM file of the trusted CAs. With --tls-cert, it enables TLS and access control.
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_ca: Option<String>,
    /// PEM file of this node's certificate.
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_cert: Option<String>,
    /// PEM file of the certificate's key, if it is not next to the certificate with the extension key.
    #[arg(long, global = true, value_name = "FILE", allow_hyphen_values = true)]
    pub tls_key: Option<String>,
    /// Allow listening on non-loopback addresses without TLS or access control.
    #[arg(long, global = true)]
    pub insecure: bool,
    /// A log level or filter: info, debug, info,tidemark_replication=debug.
    #[arg(long, global = true, value_name = "FILTER")]
    pub log_level: Option<String>,
    /// Log format: text or json.
    #[arg(long, global = true, value_name = "FORMAT")]
    pub log_format: Option<String>,
    /// Exit when standard input closes, so that this process does not outlive its parent.
    #[arg(long, global = true, hide = true)]
    pub until_stdin_closes: bool,
}

impl Options {
    /// Loads and validates the settings from these flags, the environment and the file.
    pub fn settings(&self) -> Result<Settings> {
        let mut settings = load(self.config.as_deref(), &self.flags())?;
        if !self.dev {
            return Ok(settings);
        }
        settings.purpose = if self.sample {
            Purpose::DevelopmentWithSample
        } else {
            Purpose::Development
        };
        // `--dev` replaces these two values only if the user has not set them.
        if settings.is_default("log.level") {
            settings.raw.log.level = "warn".to_owned();
        }
        if settings.is_default("influx.listen") {
            let address = SocketAddr::new(settings.grpc.ip(), DEV_INFLUX_PORT);
            settings.raw.influx.listen = address.to_string();
            settings.influx = Some(address);
            // The listener has a share of the memory.
            settings.memory = MemoryBudget::of(&settings.raw)?;
        }
        Ok(settings)
    }

    fn flags(&self) -> BTreeMap<String, Value> {
        let mut out = BTreeMap::new();
        if self.dev {
            out.insert("node.data_dir".to_owned(), Value::from("tidemark-dev"));
            out.insert("storage.disk_reserve".to_owned(), Value::from("64MiB"));
            out.insert("node.bootstrap_delay".to_owned(), Value::from("0s"));
        }
        let mut set = |name: &str, value: Option<Value>| {
            if let Some(value) = value {
                out.insert(name.to_owned(), value);
            }
        };
        set(
            "node.data_dir",
            self.data_dir.as_ref().map(|p| Value::from(p.display().to_string())),
        );
        set("node.id", self.node_id.map(Value::from));
        set(
            "node.join",
            (!self.join.is_empty()).then(|| Value::from(self.join.clone())),
        );
        set("node.zone", self.zone.as_deref().map(Value::from));
        set("region.name", self.region.as_deref().map(Value::from));
        set("region.id", self.region_id.map(Value::from));
        set("listen.grpc", self.listen.as_deref().map(Value::from));
        set("listen.admin", self.admin_listen.as_deref().map(Value::from));
        set("influx.listen", self.influx_listen.as_deref().map(Value::from));
        set("listen.insecure", self.insecure.then(|| Value::from(true)));
        set("tls.ca", self.tls_ca.as_deref().map(Value::from));
        set("tls.cert", self.tls_cert.as_deref().map(Value::from));
        set("tls.key", self.tls_key.as_deref().map(Value::from));
        set("log.level", self.log_level.as_deref().map(Value::from));
        set("log.format", self.log_format.as_deref().map(Value::from));
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn options_count_before_and_after_the_subcommand() {
        for line in [
            ["--node-id", "5", "config", "check"],
            ["config", "check", "--node-id", "5"],
        ] {
            let cli = Cli::parse_from(["tidemarkd"].into_iter().chain(line));
            assert!(matches!(
                cli.command,
                Some(Command::Config {
                    action: ConfigAction::Check
                })
            ));
            assert_eq!(cli.options.settings().unwrap().raw.node.id, 5);
        }
    }

    #[test]
    fn dev_is_one_local_node() {
        let cli = Cli::parse_from(["tidemarkd", "--dev"]);
        let settings = cli.options.settings().unwrap();
        assert!(settings.raw.node.data_dir.ends_with("tidemark-dev"));
        assert!(settings.grpc.ip().is_loopback());
        let cli = Cli::parse_from(["tidemarkd", "--dev", "--data-dir", "x", "--listen", "127.0.0.1:9"]);
        let settings = cli.options.settings().unwrap();
        assert!(settings.raw.node.data_dir.ends_with("x") && settings.grpc.port() == 9);
    }

    #[test]
    fn dev_changes_defaults_but_no_explicit_setting() {
        let settings = |line: &str| Cli::parse_from(line.split(' ')).options.settings().unwrap();
        let dev = settings("tidemarkd --dev --listen 127.0.2.1:7311");
        assert_eq!(dev.influx, "127.0.2.1:8086".parse().ok());
        assert!(dev.memory.line_protocol > 0);
        assert_eq!(dev.raw.log.level, "warn");
        let explicit = settings("tidemarkd --dev --influx-listen= --log-level info");
        assert_eq!(explicit.influx, None);
        assert_eq!(explicit.raw.log.level, "info");
        assert_eq!(settings("tidemarkd").influx, None);
        assert!(Cli::try_parse_from(["tidemarkd", "--sample"]).is_err());
    }
}
