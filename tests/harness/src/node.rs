//! Controls one `tidemarkd` process: writes its configuration, starts it, signals it and reads its log.

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, waitid};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tidemark_tls::TlsFiles;

/// The contents of a node's configuration file.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// Region name.
    pub region: String,
    /// Region ID.
    pub region_id: u16,
    /// Node ID. For a node that joins, the ID that it is expected to be assigned.
    pub id: u64,
    /// Zone name.
    pub zone: String,
    /// gRPC address.
    pub grpc: String,
    /// HTTP address.
    pub admin: String,
    /// The seed nodes, as (ID, address).
    pub seeds: Vec<(u64, String)>,
    /// Addresses to join through. If there are any, the file has neither the node ID nor the region.
    pub join: Vec<String>,
    /// Additional TOML, appended verbatim.
    pub extra: String,
}

/// Options for starting a node's process.
#[derive(Clone, Debug, Default)]
pub struct Launch {
    /// A wrapper command, such as `ip netns exec NAME`. It must `exec` the server, so that the PID stays the same.
    pub prefix: Vec<String>,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
    /// The data directory. Defaults to `data` next to the configuration file.
    pub data_dir: Option<PathBuf>,
}

/// A node's process, running or not.
#[derive(Debug)]
pub struct NodeProcess {
    spec: NodeSpec,
    launch: Launch,
    binary: PathBuf,
    dir: PathBuf,
    child: Option<Child>,
    starts: u32,
}

impl NodeProcess {
    /// Writes the configuration into `dir` without starting the process.
    pub fn new(binary: &Path, dir: &Path, spec: NodeSpec) -> Result<NodeProcess> {
        NodeProcess::with_launch(binary, dir, spec, Launch::default())
    }

    /// Like [`NodeProcess::new`], with launch options.
    pub fn with_launch(binary: &Path, dir: &Path, spec: NodeSpec, launch: Launch) -> Result<NodeProcess> {
        fs::create_dir_all(dir)?;
        let node = NodeProcess {
            spec,
            launch,
            binary: binary.to_owned(),
            dir: dir.to_owned(),
            child: None,
            starts: 0,
        };
        node.write_config()?;
        Ok(node)
    }

    pub(crate) fn write_config(&self) -> Result<()> {
        Ok(fs::write(self.config_path(), self.config())?)
    }

    /// The directory of the configuration, the log and the TLS files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The files that [`Certs::install`](crate::Certs::install) wrote; `None` for a plaintext node.
    pub fn tls(&self) -> Option<TlsFiles> {
        let cert = self.dir.join("node.crt");
        cert.exists().then(|| TlsFiles {
            ca: self.dir.join("ca.crt"),
            cert: Some(cert),
            key: Some(self.dir.join("node.key")),
        })
    }

    fn config(&self) -> String {
        let s = &self.spec;
        let (zone, data_dir) = (&s.zone, self.data_dir());
        let mut out = format!("[node]\nzone = {zone:?}\ndata_dir = {data_dir:?}\nbootstrap_delay = \"0s\"\n");
        // Many nodes share this machine.
        out += "memory = \"1GiB\"\n";
        out += &if s.join.is_empty() {
            format!(
                "id = {}\n\n[region]\nname = {:?}\nid = {}\n\n",
                s.id, s.region, s.region_id
            )
        } else {
            format!("join = {:?}\n\n", s.join)
        };
        out += &format!("[listen]\ngrpc = {:?}\nadmin = {:?}\n\n", s.grpc, s.admin);
        if let Some(TlsFiles {
            ca,
            cert: Some(cert),
            key: Some(key),
        }) = self.tls()
        {
            out += &format!("[tls]\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\n\n");
        }
        for (id, address) in &s.seeds {
            out += &format!("[[seeds]]\nid = {id}\naddress = \"{address}\"\n\n");
        }
        out + &s.extra
    }

    /// Replaces the configuration, from the next start on.
    pub fn reconfigure(&mut self, spec: NodeSpec) -> Result<()> {
        self.spec = spec;
        self.write_config()
    }

    /// Kills the process, deletes its data, and configures it to join through `join` as the new node `id`, at the same
    /// address. Does not start it.
    pub fn replace(&mut self, id: u64, join: Vec<String>) -> Result<()> {
        self.kill()?;
        self.wipe()?;
        self.reconfigure(NodeSpec {
            id,
            join,
            ..self.spec.clone()
        })
    }

    /// The node's configuration.
    pub fn spec(&self) -> &NodeSpec {
        &self.spec
    }

    /// The node's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.launch.data_dir.clone().unwrap_or_else(|| self.dir.join("data"))
    }

    /// The node's configuration file.
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("tidemark.toml")
    }

    /// The log file. Restarts append to it.
    pub fn log_path(&self) -> PathBuf {
        self.dir.join("tidemarkd.log")
    }

    /// The PID, if the process is running.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Replaces the server's binary, from the next start on.
    pub fn set_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    /// Adds environment variables, from the next start on.
    pub fn add_environment(&mut self, variables: impl IntoIterator<Item = (String, String)>) {
        self.launch.environment.extend(variables);
    }

    /// Starts the process, with `--init` if it is a seed without data.
    pub fn start(&mut self) -> Result<()> {
        let is_seed = self.spec.join.is_empty() && self.spec.seeds.iter().any(|seed| seed.0 == self.spec.id);
        if is_seed && needs_init(&self.binary, &self.data_dir())? {
            self.start_with(&["--init"])
        } else {
            self.start_with(&[])
        }
    }

    /// Starts the process with these flags. It exits when its standard input closes, so it cannot outlive the harness.
    pub fn start_with(&mut self, flags: &[&str]) -> Result<()> {
        ensure!(
            self.child.is_none(),
            "node {} of {} is already running",
            self.spec.id,
            self.spec.region
        );
        let log = File::options().create(true).append(true).open(self.log_path())?;
        let mut command = self
            .launch
            .prefix
            .iter()
            .map(PathBuf::from)
            .chain([self.binary.clone()]);
        let first = command.next().context("the command line is empty")?;
        let child = Command::new(first)
            .args(command)
            .envs(self.launch.environment.iter().cloned())
            .arg("--config")
            .arg(self.config_path())
            .arg("--until-stdin-closes")
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::from(log.try_clone()?))
            .stderr(Stdio::from(log))
            .spawn()
            .with_context(|| format!("cannot start {}", self.binary.display()))?;
        self.child = Some(child);
        self.starts += 1;
        Ok(())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Sends a signal without waiting for its effect.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.pid().context("the node is not running")?;
        let pid = Pid::from_raw(i32::try_from(pid)?).context("pid 0")?;
        rustix::process::kill_process(pid, signal)?;
        Ok(())
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        let child = self.child.as_ref().context("the node is not running")?;
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(child)), options)?;
        Ok(())
    }

    /// Resumes a frozen process.
    pub fn thaw(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Deletes the data directory, as if the node had a new disk.
    pub fn wipe(&self) -> Result<()> {
        ensure!(self.child.is_none(), "node {} is running", self.spec.id);
        if self.data_dir().exists() {
            fs::remove_dir_all(self.data_dir())?;
        }
        Ok(())
    }

    /// Replaces the data directory with a copy of `source`. No process may be changing either.
    pub fn restore_from(&self, source: &Path) -> Result<()> {
        self.wipe()?;
        copy_directory(source, &self.data_dir())
    }

    /// Copies the data directory to `target`, which must not exist. The process must be stopped or frozen.
    pub fn back_up_to(&self, target: &Path) -> Result<()> {
        copy_directory(&self.data_dir(), target)
    }

    /// Sends SIGTERM and waits up to `limit`. Fails unless the process exits successfully in time.
    pub fn stop(&mut self, limit: Duration) -> Result<()> {
        if self.child.is_none() {
            return Ok(());
        }
        self.signal(Signal::TERM)?;
        let status = self.wait_exit(limit)?;
        ensure!(
            status.success(),
            "node {} exited with {status}:\n{}",
            self.spec.id,
            self.log_tail(15)
        );
        Ok(())
    }

    /// Waits up to `limit` for the process to exit.
    pub fn wait_exit(&mut self, limit: Duration) -> Result<ExitStatus> {
        let child = self.child.as_mut().context("the node is not running")?;
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = child.try_wait()? {
                self.child = None;
                return Ok(status);
            }
            if Instant::now() > deadline {
                bail!(
                    "node {} of {} did not exit within {limit:?}:\n{}",
                    self.spec.id,
                    self.spec.region,
                    self.log_tail(15)
                );
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Fails if the process has exited unexpectedly.
    pub fn check_alive(&mut self) -> Result<()> {
        if let Some(child) = self.child.as_mut()
            && let Some(status) = child.try_wait()?
        {
            self.child = None;
            bail!(
                "node {} of {} exited unexpectedly with {status}:\n{}",
                self.spec.id,
                self.spec.region,
                self.log_tail(25)
            );
        }
        Ok(())
    }

    /// The last lines of the node's log, for error messages.
    pub fn log_tail(&self, lines: usize) -> String {
        let text = fs::read(self.log_path())
            .map(|b| String::from_utf8_lossy(&b).into_owned())
            .unwrap_or_default();
        let all: Vec<&str> = text.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }
}

/// True if a seed needs `--init` to start on this directory. Releases before 0.4.0 do not have the flag.
pub fn needs_init(tidemarkd: &Path, data_dir: &Path) -> Result<bool> {
    if !matches!(data_dir.join("identity.json").try_exists(), Ok(false)) {
        return Ok(false);
    }
    let help = Command::new(tidemarkd).arg("--help").output();
    let help = help.with_context(|| format!("cannot start {}", tidemarkd.display()))?;
    Ok(String::from_utf8_lossy(&help.stdout).contains(" --init"))
}

fn copy_directory(source: &Path, target: &Path) -> Result<()> {
    let status = Command::new("cp").arg("-aT").arg(source).arg(target).status()?;
    ensure!(status.success(), "cannot copy {}: {status}", source.display());
    Ok(())
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // Best effort: the process also exits when its standard input closes.
        let _ = self.kill();
    }
}
