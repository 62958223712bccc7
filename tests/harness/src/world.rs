//! Starts, stops and restarts regions of `tidemarkd` processes on a private loopback network.

pub use crate::binaries::binary;
use crate::certs::Certs;
use crate::node::{NodeProcess, NodeSpec};
use crate::ready::{http_get, https_get, wait_for};
use anyhow::{Context, Result, bail, ensure};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The cluster name of secure regions.
pub const SECURE_CLUSTER: &str = "test";

/// One region to start.
#[derive(Clone, Debug)]
pub struct RegionSpec {
    /// Region name.
    pub name: String,
    /// Region ID.
    pub id: u16,
    /// Number of nodes. Each gets its own zone.
    pub nodes: u64,
}

/// Options for [`World::start`].
#[derive(Clone, Debug)]
pub struct WorldOptions {
    /// The regions.
    pub regions: Vec<RegionSpec>,
    /// Appended to every node's configuration.
    pub extra_config: String,
    /// Directory for configurations, logs and data. Defaults to a temporary directory that is removed on drop.
    pub dir: Option<PathBuf>,
    /// Whether the nodes use TLS and enforce access control.
    pub is_secure: bool,
}

impl WorldOptions {
    /// One region of `nodes` nodes.
    pub fn one(nodes: u64) -> WorldOptions {
        WorldOptions {
            regions: vec![RegionSpec {
                name: "east".into(),
                id: 1,
                nodes,
            }],
            extra_config: String::new(),
            dir: None,
            is_secure: false,
        }
    }

    /// `east` and `west` with `nodes` nodes each.
    pub fn two(nodes: u64) -> WorldOptions {
        let mut options = WorldOptions::one(nodes);
        options.regions.push(RegionSpec {
            name: "west".into(),
            id: 2,
            nodes,
        });
        options
    }

    /// Turns on TLS and access control; see [`World::certs`].
    pub fn secure(self) -> WorldOptions {
        WorldOptions {
            is_secure: true,
            ..self
        }
    }
}

/// The processes of one region.
#[derive(Debug)]
pub struct RegionHandle {
    /// Region name.
    pub name: String,
    /// Region ID.
    pub id: u16,
    /// The nodes, in the order of their addresses.
    pub nodes: Vec<NodeProcess>,
    certs: Option<Certs>,
}

/// All regions of a run. Dropping it kills every process and removes the temporary directory.
#[derive(Debug)]
pub struct World {
    // Declared before `_dir`: fields drop in order, and the processes must exit before their directory is removed.
    /// The regions, in the order of the options.
    pub regions: Vec<RegionHandle>,
    root: PathBuf,
    certs: Option<Certs>,
    _dir: Option<tempfile::TempDir>,
    _net: LoopbackNet,
}

/// A network `127.a.b.0/24`, reserved machine-wide until this value is dropped. All of 127/8 is loopback on Linux.
///
/// A bound UDP socket holds the reservation. The nodes' own ports cannot: they are free while a node is down.
#[derive(Debug)]
pub struct LoopbackNet {
    prefix: String,
    _socket: UdpSocket,
}

impl LoopbackNet {
    /// Reserves a free network.
    pub fn claim() -> Result<LoopbackNet> {
        // Varies the start of the search between processes and between calls.
        static CLAIMS: AtomicU32 = AtomicU32::new(0);
        let claims = CLAIMS.fetch_add(1, Ordering::Relaxed);
        LoopbackNet::claim_from(std::process::id().wrapping_mul(31).wrapping_add(claims))
    }

    fn claim_from(first: u32) -> Result<LoopbackNet> {
        for index in (0..1_000).map(|step| first.wrapping_add(step)) {
            let prefix = format!("127.{}.{}", 16 + index / 250 % 200, 1 + index % 250);
            match UdpSocket::bind(format!("{prefix}.1:7310")) {
                Ok(_socket) => return Ok(LoopbackNet { prefix, _socket }),
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error).with_context(|| format!("cannot claim loopback network {prefix}")),
            }
        }
        bail!("no loopback network is free; list the holders of UDP port 7310 with: ss -ulpn")
    }

    /// The IP address of a host in this network.
    pub fn ip(&self, host: u64) -> String {
        format!("{}.{host}", self.prefix)
    }
}

impl World {
    /// Starts all nodes and waits until they are ready.
    pub async fn start(options: WorldOptions) -> Result<World> {
        let mut world = World::prepare(options)?;
        world.start_all().await?;
        Ok(world)
    }

    /// Starts every node that is not running, and waits until all are ready.
    pub async fn start_all(&mut self) -> Result<()> {
        self.regions.iter_mut().try_for_each(RegionHandle::start_all)?;
        for region in &mut self.regions {
            region.wait_ready(Duration::from_secs(120)).await?;
        }
        Ok(())
    }

    /// Writes all configuration files without starting any process.
    pub fn prepare(options: WorldOptions) -> Result<World> {
        let binary = binary("tidemarkd")?;
        let (root, dir) = match options.dir {
            Some(path) => (path, None),
            None => {
                let dir = tempfile::Builder::new().prefix("tidemark-").tempdir()?;
                (dir.path().to_owned(), Some(dir))
            }
        };
        let net = LoopbackNet::claim()?;
        let certs = options
            .is_secure
            .then(|| Certs::create(root.join("certs"), SECURE_CLUSTER));
        let certs = certs.transpose()?;
        let mut regions = Vec::new();
        for region in &options.regions {
            let address = |node: u64, port: u16| format!("{}:{port}", net.ip(u64::from(region.id) * 20 + node));
            let seeds: Vec<(u64, String)> = (1..=region.nodes).map(|n| (n, address(n, 7311))).collect();
            let mut nodes = Vec::new();
            for id in 1..=region.nodes {
                let spec = NodeSpec {
                    region: region.name.clone(),
                    region_id: region.id,
                    id,
                    zone: format!("{}-{}", region.name, (b'a' + (id - 1) as u8) as char),
                    grpc: address(id, 7311),
                    admin: address(id, 7312),
                    seeds: seeds.clone(),
                    join: Vec::new(),
                    extra: options.extra_config.clone(),
                };
                nodes.push(NodeProcess::new(
                    &binary,
                    &root.join(&region.name).join(format!("node-{id}")),
                    spec,
                )?);
            }
            if let Some(certs) = &certs {
                nodes.iter().try_for_each(|node| certs.install(node))?;
            }
            regions.push(RegionHandle {
                name: region.name.clone(),
                id: region.id,
                nodes,
                certs: certs.clone(),
            });
        }
        Ok(World {
            regions,
            root,
            certs,
            _dir: dir,
            _net: net,
        })
    }

    /// The directory that contains configurations, logs and data.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The certificates of a secure world.
    pub fn certs(&self) -> Result<&Certs> {
        self.certs.as_ref().context("the regions are not secure")
    }

    /// Looks up a region by name.
    pub fn region(&mut self, name: &str) -> Result<&mut RegionHandle> {
        self.regions
            .iter_mut()
            .find(|r| r.name == name)
            .with_context(|| format!("no region {name}"))
    }
}

impl RegionHandle {
    /// gRPC addresses of all nodes.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|n| n.spec().grpc.clone()).collect()
    }

    /// Configures an additional node that is not a seed, without starting it. Returns its ID.
    pub fn add_node(&mut self, dir: &Path) -> Result<u64> {
        let last = self.nodes.last().context("the region has no nodes")?.spec().clone();
        let id = self.next_id();
        let next_address = |address: &str| -> Result<String> {
            let address: std::net::SocketAddrV4 = address.parse()?;
            let [a, b, c, d] = address.ip().octets();
            Ok(format!("{a}.{b}.{c}.{}:{}", d + 1, address.port()))
        };
        let spec = NodeSpec {
            id,
            zone: format!("{}-{}", self.name, (b'a' + (id - 1) as u8) as char),
            grpc: next_address(&last.grpc)?,
            admin: next_address(&last.admin)?,
            ..last
        };
        let node = NodeProcess::new(
            &binary("tidemarkd")?,
            &dir.join(&self.name).join(format!("node-{id}")),
            spec,
        )?;
        if let Some(certs) = &self.certs {
            certs.install(&node)?;
        }
        self.nodes.push(node);
        Ok(id)
    }

    /// Starts a node that knows only its zone and the addresses of the running nodes, and waits until it is ready.
    /// Returns its ID.
    pub async fn join_node(&mut self, dir: &Path, zone: &str, limit: Duration) -> Result<u64> {
        let (join, id) = (self.running_addresses(), self.add_node(dir)?);
        let node = self.node(id)?;
        node.reconfigure(NodeSpec {
            zone: zone.to_owned(),
            seeds: Vec::new(),
            join,
            ..node.spec().clone()
        })?;
        node.start()?;
        self.wait_ready(limit).await?;
        Ok(id)
    }

    /// Kills and wipes a node, and starts it at the same address as a new one that joins. Returns the new ID.
    pub fn replace_node(&mut self, id: u64) -> Result<u64> {
        self.node(id)?.kill()?;
        let (new, join) = (self.next_id(), self.running_addresses());
        let node = self.node(id)?;
        node.replace(new, join)?;
        node.start()?;
        Ok(new)
    }

    /// gRPC addresses of the nodes that are running.
    pub fn running_addresses(&self) -> Vec<String> {
        let running = self.nodes.iter().filter(|node| node.pid().is_some());
        running.map(|node| node.spec().grpc.clone()).collect()
    }

    fn next_id(&self) -> u64 {
        self.nodes.iter().map(|node| node.spec().id).max().unwrap_or(0) + 1
    }

    /// Starts every node that is not running.
    pub fn start_all(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            if node.pid().is_none() {
                node.start()?;
            }
        }
        Ok(())
    }

    /// Sends SIGKILL to all nodes, then waits for each to exit.
    pub fn kill_all(&mut self) -> Result<()> {
        for node in &self.nodes {
            if node.pid().is_some() {
                node.signal(rustix::process::Signal::KILL)?;
            }
        }
        self.nodes.iter_mut().try_for_each(NodeProcess::kill)
    }

    /// Sends SIGTERM to all nodes, then waits for each to exit successfully.
    pub fn stop_all(&mut self, limit: Duration) -> Result<()> {
        for node in &self.nodes {
            if node.pid().is_some() {
                node.signal(rustix::process::Signal::TERM)?;
            }
        }
        for node in &mut self.nodes {
            if node.pid().is_some() {
                let status = node.wait_exit(limit)?;
                ensure!(
                    status.success(),
                    "node {} exited with {status}:\n{}",
                    node.spec().id,
                    node.log_tail(15)
                );
            }
        }
        Ok(())
    }

    /// Looks up a node by ID.
    pub fn node(&mut self, id: u64) -> Result<&mut NodeProcess> {
        let node = self.nodes.iter_mut().find(|node| node.spec().id == id);
        node.with_context(|| format!("no node {id}"))
    }

    /// Waits until every running node reports ready. Fails immediately if the awaited node exits.
    pub async fn wait_ready(&mut self, limit: Duration) -> Result<()> {
        for node in &mut self.nodes {
            if node.pid().is_none() {
                continue;
            }
            let (admin, tls) = (node.spec().admin.clone(), node.tls());
            let what = format!("node {} of {} to be ready", node.spec().id, node.spec().region);
            let waiting = wait_for(&what, limit, || async {
                let (code, body) = match &tls {
                    Some(files) => https_get(files, &admin, "/readyz", None).await?,
                    None => http_get(&admin, "/readyz").await?,
                };
                ensure!(code == 200, "{code} {}", body.trim());
                Ok(Some(()))
            });
            tokio::pin!(waiting);
            loop {
                tokio::select! {
                    done = &mut waiting => {
                        done.with_context(|| format!("node log:\n{}", node.log_tail(25)))?;
                        break;
                    }
                    () = tokio::time::sleep(Duration::from_millis(200)) => node.check_alive()?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claimed_network_is_not_claimed_again() {
        let first = LoopbackNet::claim_from(7).unwrap();
        assert_ne!(LoopbackNet::claim_from(7).unwrap().prefix, first.prefix);
    }
}
