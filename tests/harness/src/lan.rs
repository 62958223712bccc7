//! Hosts on a private network, for tests that install and run Tidemark as an operator would. Needs root.
//!
//! A host is a set of network, mount and PID namespaces. Its changes to `/etc`, `/usr/local`, `/var/lib` and `/run` are
//! private, and its only name service is a hosts file that the test edits. The namespaces have no names: they end, with
//! all their processes, when the pipe from the test closes, so even a killed test leaves nothing running.

use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Guards against a hanging script.
const SCRIPT_TIMEOUT: &str = "600";
/// How long a host's processes may take to die.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The hosts file is padded to this size. It can then be overwritten in place, and is never seen empty.
const HOSTS_FILE_BYTES: usize = 4_000;

const PRIVATE_DIRECTORIES: &str = r#"
mount -t tmpfs tmpfs /run
for dir in /etc /usr/local /var/lib; do
    mkdir -p "/run/upper$dir" "/run/overlay$dir"
    mount -t overlay overlay -o "lowerdir=$dir,upperdir=/run/upper$dir,workdir=/run/overlay$dir" "$dir"
done
rm -f /etc/hosts /etc/nsswitch.conf
touch /etc/hosts
echo 'hosts: files' >/etc/nsswitch.conf
ip link set lo up
"#;

/// A switch for the network 10.0.0.0/16, and the names of its hosts.
#[derive(Debug)]
pub struct Lan {
    switch: Host,
    ports: u32,
    names: BTreeMap<String, String>,
    dir: TempDir,
}

impl Lan {
    /// Creates the network. Returns `None` if this user may not create namespaces.
    pub async fn create() -> Result<Option<Lan>> {
        let probe = Command::new("unshare").args(["--net", "--mount", "true"]).output();
        if !probe.context("cannot run unshare")?.status.success() {
            return Ok(None);
        }
        let mut lan = Lan {
            switch: Host::start()?,
            ports: 0,
            names: BTreeMap::new(),
            dir: tempfile::tempdir()?,
        };
        lan.switch.run("ip link add name switch up type bridge").await?;
        lan.set_name("localhost", Some("127.0.0.1"))?;
        Ok(Some(lan))
    }

    /// A scratch directory that all hosts see.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Adds a host with this address on `eth0`.
    pub async fn add_host(&mut self, ip: &str) -> Result<Host> {
        let host = Host::start()?;
        self.ports += 1;
        let (port, pid, dir) = (self.ports, host.holder.id(), self.dir().display());
        let cable = format!("ip link add port{port} up master switch type veth peer name eth0 netns {pid}");
        self.switch.run(&cable).await?;
        let setup = format!("{PRIVATE_DIRECTORIES} mount --bind '{dir}/hosts' /etc/hosts; ip link set eth0 up");
        host.run(&setup).await?;
        host.set_address(ip).await?;
        Ok(host)
    }

    /// Makes a name resolve to `ip` on every host, or to nothing.
    pub fn set_name(&mut self, name: &str, ip: Option<&str>) -> Result<()> {
        match ip {
            Some(ip) => self.names.insert(name.to_owned(), ip.to_owned()),
            None => self.names.remove(name),
        };
        let lines: String = self.names.iter().map(|(name, ip)| format!("{ip} {name}\n")).collect();
        let mut options = std::fs::OpenOptions::new();
        let mut file = options.write(true).create(true).open(self.dir().join("hosts"))?;
        Ok(file.write_all(format!("{lines:HOSTS_FILE_BYTES$}\n").as_bytes())?)
    }
}

/// One machine. Dropping it kills what was started through [`Host::launcher`].
#[derive(Debug)]
pub struct Host {
    holder: Child,
}

impl Host {
    fn start() -> Result<Host> {
        let mut holder = Command::new("unshare")
            .args(["--net", "--mount", "--pid", "--fork", "--kill-child"])
            .args(["bash", "-c", "echo; read -r _"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = holder.stdout.take();
        let host = Host { holder };
        let started = stdout.context("no pipe")?.read_exact(&mut [0]);
        started.context("cannot create the namespaces")?;
        Ok(host)
    }

    /// A shell prefix that runs a command on this host. It works in [`Host::run`] of any host.
    pub fn launcher(&self) -> String {
        let namespaces = format!("/proc/{}/ns", self.holder.id());
        format!("nsenter --net={namespaces}/net --mount={namespaces}/mnt --pid={namespaces}/pid_for_children --")
    }

    /// Runs a bash script with this host's network and files, and returns its output. It stops at the first failure.
    pub async fn run(&self, script: &str) -> Result<String> {
        let pid = self.holder.id().to_string();
        let output = tokio::process::Command::new("timeout")
            .args([SCRIPT_TIMEOUT, "nsenter", "--net", "--mount", "--target", &pid])
            .args(["bash", "-euo", "pipefail", "-c", script])
            .env_clear()
            .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
            .stdin(Stdio::null())
            .output()
            .await?;
        let (stdout, stderr) = (
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
        );
        ensure!(
            output.status.success(),
            "{script}\n{}:\n{stdout}\n{stderr}",
            output.status
        );
        Ok(stdout.into_owned())
    }

    /// Replaces the host's address. Packets to the old one are then lost.
    pub async fn set_address(&self, ip: &str) -> Result<()> {
        let script = format!("ip address flush dev eth0; ip address add {ip}/16 dev eth0");
        self.run(&script).await.map(drop)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        drop(self.holder.stdin.take());
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while matches!(self.holder.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
