//! Starts a region on loopback, and runs `tidemark` against it.
//!
//! The configuration is written here and not by the test harness, so that it has only the settings that a measurement
//! names, and suits the servers of other releases too.

use crate::Options;
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tidemark_bench::meter::{Meter, usage};
use tidemark_client::{Client, ClientOptions, ClientOptionsBuilder};
use tidemark_compare::http_client::responds_ok;
use tidemark_compare::process::Process;
use tidemark_harness::LoopbackNet;
use tidemark_harness::world::binary;
use tokio::runtime::Runtime;

const READY_TIMEOUT: Duration = Duration::from_secs(300);

/// How to start a region.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) region: u16,
    pub(crate) nodes: u64,
    /// Lines of TOML with dotted keys. `HOST` stands for the node's address.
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

    /// The same with default settings, under which busy tablets split.
    pub(crate) fn with_defaults(&self) -> Setup {
        Setup {
            settings: Vec::new(),
            ..self.clone()
        }
    }

    /// The same with another `node.memory`.
    pub(crate) fn with_memory(&self, memory: &str) -> Setup {
        Setup {
            memory: memory.to_owned(),
            ..self.clone()
        }
    }

    /// The same with one node.
    pub(crate) fn single(&self) -> Setup {
        Setup {
            nodes: 1,
            ..self.clone()
        }
    }

    /// The same with the programs of `--baseline`, if that is given.
    pub(crate) fn baseline(&self, options: &Options) -> Option<Setup> {
        options.baseline.as_ref().map(|dir| Setup {
            tidemarkd: dir.join("tidemarkd"),
            tidemark: dir.join("tidemark"),
            ..self.clone()
        })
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
        for index in 0..hosts.len() {
            let path = node_path(dir.path(), index);
            std::fs::write(path.with_extension("toml"), self.config(&hosts, index, &path))?;
        }
        let mut cluster = Cluster {
            nodes: Vec::new(),
            hosts,
            tidemarkd: self.tidemarkd.clone(),
            // Commands run in the cluster's directory.
            tidemark: std::path::absolute(&self.tidemark)?,
            dir,
            _net: net,
        };
        cluster.start_nodes()?;
        Ok(cluster)
    }

    fn config(&self, hosts: &[String], index: usize, data: &Path) -> String {
        let (id, host, region) = (index + 1, &hosts[index], self.region);
        let mut lines = vec![
            format!("node.id = {id}\nnode.zone = \"zone-{id}\"\nnode.data_dir = {data:?}"),
            format!("node.bootstrap_delay = \"0s\"\nregion.name = \"region-{region}\"\nregion.id = {region}"),
            format!("listen.grpc = \"{host}:7311\"\nlisten.admin = \"{host}:7312\""),
        ];
        lines.extend((self.memory != "auto").then(|| format!("node.memory = {:?}", self.memory)));
        lines.extend(self.settings.iter().map(|line| line.replace("HOST", host)));
        let seeds = (1..).zip(hosts);
        lines.extend(seeds.map(|(id, host)| format!("[[seeds]]\nid = {id}\naddress = \"{host}:7311\"")));
        lines.join("\n")
    }
}

/// A node's data directory. Its configuration and its log lie beside it.
fn node_path(dir: &Path, index: usize) -> PathBuf {
    dir.join(format!("node-{}", index + 1))
}

fn table_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(table_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "sst") {
            files.push(path);
        }
    }
    Ok(files)
}

/// The runtime of a measurement's clients.
pub(crate) fn client_runtime() -> Result<Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    Ok(builder.worker_threads(2).enable_all().build()?)
}

/// A running region. Dropping it kills the nodes and removes their data.
#[derive(Debug)]
pub(crate) struct Cluster {
    // Fields drop in order, and the processes must exit before their directory is removed.
    nodes: Vec<Process>,
    hosts: Vec<String>,
    tidemarkd: PathBuf,
    tidemark: PathBuf,
    dir: tempfile::TempDir,
    _net: LoopbackNet,
}

impl Cluster {
    fn start_nodes(&mut self) -> Result<()> {
        for index in 0..self.hosts.len() {
            let path = node_path(self.dir.path(), index);
            let mut arguments = vec!["--config".to_owned(), path.with_extension("toml").display().to_string()];
            if tidemark_harness::node::needs_init(&self.tidemarkd, &path)? {
                arguments.push("--init".to_owned());
            }
            let log = path.with_extension("log");
            self.nodes.push(Process::start(&self.tidemarkd, &arguments, &[], &log)?);
        }
        for (node, host) in self.nodes.iter_mut().zip(&self.hosts) {
            node.wait_ready(READY_TIMEOUT, || responds_ok(&format!("{host}:7312"), "/readyz"))?;
        }
        Ok(())
    }

    /// Stops all nodes and starts them again. Call it from the main thread, like [`Process::start`].
    pub(crate) fn restart(&mut self) -> Result<()> {
        self.nodes.drain(..).try_for_each(Process::stop)?;
        self.start_nodes()
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(Process::pid).collect()
    }

    /// Waits for the nodes' background work to end.
    pub(crate) fn wait_until_idle(&self) -> Result<()> {
        Meter::start(&self.pids())?.cost_when_idle()?;
        Ok(())
    }

    /// The number of RocksDB's table files on all nodes.
    pub(crate) fn table_files(&self) -> Result<u64> {
        Ok(table_files(self.dir.path())?.len() as u64)
    }

    /// Their size now. The nodes' own figure is measured from time to time.
    pub(crate) fn table_file_bytes(&self) -> Result<u64> {
        let files = table_files(self.dir.path())?;
        Ok(files.iter().flat_map(std::fs::metadata).map(|file| file.len()).sum())
    }

    /// Connects a client whose options `configure` may change.
    pub(crate) fn connect(
        &self,
        runtime: &Runtime,
        configure: impl FnOnce(ClientOptionsBuilder) -> ClientOptionsBuilder,
    ) -> Result<Client> {
        let options = configure(ClientOptions::builder().unnamed_region(self.addresses().split(','))).build()?;
        Ok(runtime.block_on(Client::connect(options))?)
    }

    /// Creates a directory that [`Cluster::run`] can name, and that is removed with the cluster.
    pub(crate) fn create_dir(&self, name: &str) -> Result<()> {
        Ok(std::fs::create_dir(self.path(name))?)
    }

    /// The path of such a directory, for the commands of another cluster.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs `tidemark` with the words of `line`, in the cluster's directory.
    pub(crate) fn run(&self, line: &str) -> Result<()> {
        eprintln!("==> tidemark {line:.200}");
        let output = Command::new(&self.tidemark)
            .args(["--address", &self.addresses()])
            .args(line.split_ascii_whitespace())
            .current_dir(self.dir.path())
            .output()
            .with_context(|| format!("cannot run {}", self.tidemark.display()))?;
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        ensure!(
            output.status.success(),
            "`{line:.200}` ended with {}: {printed}",
            output.status
        );
        Ok(())
    }

    /// Creates a table without a history window. A baseline's `table create` may lack `--history`.
    pub(crate) fn create_table(&self, name: &str, flags: &str) -> Result<()> {
        self.run(&format!("--timeout 120s table create {name} {flags}"))?;
        self.run(&format!("table alter {name} --history none --yes"))
    }

    /// Makes `peer` a peer of this region, and returns once it has a copy of `table`.
    pub(crate) fn replicate(&self, table: &str, peer: &Cluster) -> Result<()> {
        self.run(&format!("peer add region-2 --addresses {}", peer.addresses()))?;
        peer.run(&format!("peer add region-1 --addresses {}", self.addresses()))?;
        self.run(&format!("replication enable {table} --peer region-2"))?;
        self.run(&format!("replication wait {table}"))
    }

    /// The nodes' gRPC addresses, separated by commas.
    pub(crate) fn addresses(&self) -> String {
        self.listeners(7311)
    }

    /// The nodes' HTTP addresses, separated by commas.
    pub(crate) fn admin_addresses(&self) -> String {
        self.listeners(7312)
    }

    /// The nodes' addresses with this port, separated by commas.
    pub(crate) fn listeners(&self, port: u16) -> String {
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
        let pids: Vec<String> = self.pids().iter().map(u32::to_string).collect();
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
