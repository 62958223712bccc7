//! Starts a region on loopback, and runs `tidemark bench` against it.
//!
//! The configuration is written here and not by the test harness, so that it has only the settings that a measurement
//! names, and suits the servers of other releases too.

use crate::Options;
use anyhow::{Context, Result, bail};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tidemark_bench::meter::usage;
use tidemark_compare::http_client::responds_ok;
use tidemark_compare::process::Process;
use tidemark_harness::LoopbackNet;
use tidemark_harness::world::binary;

const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// How to start a region.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) region: u16,
    pub(crate) nodes: u64,
    /// Lines of TOML with dotted keys.
    pub(crate) settings: Vec<String>,
    /// `node.memory`, or `auto`.
    pub(crate) memory: String,
    pub(crate) tidemarkd: PathBuf,
    pub(crate) tidemark: PathBuf,
    parent: PathBuf,
}

impl Setup {
    /// Three nodes of the measured build.
    pub(crate) fn new(options: &Options) -> Result<Setup> {
        Ok(Setup {
            region: 1,
            nodes: 3,
            // Runs of any length must have the same tablets.
            settings: vec!["cluster.split_load = 0".to_owned()],
            memory: options.memory.clone(),
            tidemarkd: options.tidemarkd.clone().map_or_else(|| binary("tidemarkd"), Ok)?,
            tidemark: binary("tidemark")?,
            parent: options.dir.clone().unwrap_or_else(std::env::temp_dir),
        })
    }

    /// The same with another setting.
    pub(crate) fn with(&self, setting: &str) -> Setup {
        let mut setup = self.clone();
        setup.settings.push(setting.to_owned());
        setup
    }

    /// The same with another `node.memory`.
    pub(crate) fn with_memory(&self, memory: &str) -> Setup {
        Setup {
            memory: memory.to_owned(),
            ..self.clone()
        }
    }

    /// The same for a second region.
    pub(crate) fn peer(&self) -> Setup {
        Setup {
            region: 2,
            ..self.clone()
        }
    }

    /// Starts the nodes and waits until they are ready. Call it from the main thread, like [`Process::start`].
    pub(crate) fn start(&self) -> Result<Cluster> {
        let dir = tempfile::Builder::new().prefix("floors-").tempdir_in(&self.parent)?;
        let net = LoopbackNet::claim()?;
        let hosts: Vec<String> = (1..=self.nodes).map(|id| net.ip(id + 1)).collect();
        let mut nodes = Vec::new();
        for index in 0..hosts.len() {
            let path = dir.path().join(format!("node-{}", index + 1));
            let config = path.with_extension("toml");
            std::fs::write(&config, self.config(&hosts, index, &path))?;
            let arguments = ["--config".to_owned(), config.display().to_string()];
            nodes.push(Process::start(
                &self.tidemarkd,
                &arguments,
                &[],
                &path.with_extension("log"),
            )?);
        }
        for (node, host) in nodes.iter_mut().zip(&hosts) {
            node.wait_ready(READY_TIMEOUT, || responds_ok(&format!("{host}:7312"), "/readyz"))?;
        }
        Ok(Cluster {
            nodes,
            hosts,
            tidemark: self.tidemark.clone(),
            _dir: dir,
            _net: net,
        })
    }

    fn config(&self, hosts: &[String], index: usize, data: &Path) -> String {
        let (id, host, region) = (index + 1, &hosts[index], self.region);
        let mut lines = vec![
            format!("node.id = {id}\nnode.zone = \"zone-{id}\"\nnode.data_dir = {data:?}"),
            format!("node.bootstrap_delay = \"0s\"\nregion.name = \"region-{region}\"\nregion.id = {region}"),
            format!("listen.grpc = \"{host}:7311\"\nlisten.admin = \"{host}:7312\""),
        ];
        lines.extend((self.memory != "auto").then(|| format!("node.memory = {:?}", self.memory)));
        lines.extend(self.settings.iter().cloned());
        let seeds = (1..).zip(hosts);
        lines.extend(seeds.map(|(id, host)| format!("[[seeds]]\nid = {id}\naddress = \"{host}:7311\"")));
        lines.join("\n")
    }
}

/// A running region. Dropping it kills the nodes and removes their data.
#[derive(Debug)]
pub(crate) struct Cluster {
    // Fields drop in order, and the processes must exit before their directory is removed.
    nodes: Vec<Process>,
    hosts: Vec<String>,
    tidemark: PathBuf,
    _dir: tempfile::TempDir,
    _net: LoopbackNet,
}

impl Cluster {
    /// The nodes' gRPC addresses, separated by commas.
    pub(crate) fn addresses(&self) -> String {
        self.listeners(7311)
    }

    /// The nodes' HTTP addresses, separated by commas.
    pub(crate) fn admin_addresses(&self) -> String {
        self.listeners(7312)
    }

    fn listeners(&self, port: u16) -> String {
        let addresses: Vec<String> = self.hosts.iter().map(|host| format!("{host}:{port}")).collect();
        addresses.join(",")
    }

    /// The greatest peak resident memory of a node.
    pub(crate) fn rss_bytes_max(&self) -> Result<u64> {
        let mut peaks = self.nodes.iter().map(|node| usage(node.pid()));
        Ok(peaks.try_fold(0, |most: u64, node| node.map(|node| most.max(node.rss_bytes_max)))?)
    }

    /// Runs `tidemark bench` with the words of `line`. Fails if an operation failed, or was wrong or never sent.
    pub(crate) fn bench(&self, line: &str) -> Result<Figures> {
        let figures = self.bench_despite_errors(line)?;
        for name in ["errors", "wrong", "unsent"] {
            if figures.number(name)? > 0.0 {
                bail!("`bench {line}` reports {name}: {}", figures.0);
            }
        }
        Ok(figures)
    }

    /// Like [`Cluster::bench`], for a load that is meant to be too much.
    pub(crate) fn bench_despite_errors(&self, line: &str) -> Result<Figures> {
        eprintln!("==> tidemark bench {line}");
        let pids: Vec<String> = self.nodes.iter().map(|node| node.pid().to_string()).collect();
        let output = Command::new(&self.tidemark)
            .args(["--address", &self.addresses(), "--output", "json", "bench"])
            .args(line.split_ascii_whitespace())
            .args(["--server-pids", &pids.join(",")])
            .stderr(Stdio::inherit())
            .output()
            .with_context(|| format!("cannot run {}", self.tidemark.display()))?;
        let report = serde_json::Deserializer::from_slice(&output.stdout)
            .into_iter::<Value>()
            .next();
        let Some(Ok(mut report)) = report else {
            bail!("`bench {line}` ended with {} and no report", output.status);
        };
        if let Some(fields) = report.as_object_mut() {
            fields.remove("options");
        }
        eprintln!("{report}");
        Ok(Figures(report))
    }
}

/// The report of `tidemark bench`.
#[derive(Debug)]
pub(crate) struct Figures(Value);

impl Figures {
    pub(crate) fn number(&self, name: &str) -> Result<f64> {
        self.0[name]
            .as_f64()
            .with_context(|| format!("the report has no {name}"))
    }

    pub(crate) fn text(&self, name: &str) -> &str {
        self.0[name].as_str().unwrap_or("not measured")
    }

    /// CPU microseconds of client and servers per sample.
    pub(crate) fn cpu(&self) -> Result<f64> {
        self.number("cpu_us_per_sample")
    }

    /// CPU microseconds of the servers per op.
    pub(crate) fn server_cpu_per_op(&self) -> Result<f64> {
        Ok(self.number("cpu_us_per_op")? - self.number("client_cpu_us_per_op")?)
    }

    /// CPU microseconds of the servers per sample.
    pub(crate) fn server_cpu(&self) -> Result<f64> {
        Ok(self.server_cpu_per_op()? * self.number("ops")? / self.number("samples")?)
    }
}
