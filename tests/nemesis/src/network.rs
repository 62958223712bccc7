//! The network namespaces of a run: one per node, one hub per region, and one for the clients.
//!
//! ```text
//!  client ──eth0──┐                                        ┌──eth1── client
//!  east 1 ──eth0──┤                                        ├──eth0── west 1
//!  east 2 ──eth0──┼── bridge, east hub ─wan0═══wan0─ west hub, bridge ──┼── west 2
//!  east 3 ──eth0──┘                  (wan.rs)              └──eth0── west 3
//! ```
//! Clients connect directly to both regions, not through the WAN link. Both regions therefore accept writes while the
//! link is cut, which is the harder case for convergence. Every name carries the run's prefix and every device lives in
//! a namespace, so deleting the namespaces removes everything.

use crate::host::{attempt, run};
use crate::options::Options;
use crate::plan::{MACHINES, NODES};
use crate::wan::{self, Conditions, Wan};
use anyhow::{Context, Result};
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The WAN link's conditions when there is no fault.
const LINK: Conditions = Conditions {
    delay: Duration::from_millis(5),
    jitter: Duration::from_millis(1),
    loss_per_million: 0,
    blackhole: false,
};
/// Each region uses 10.61.x.0/24. No address is visible outside the namespaces.
const NET: [u8; 2] = [10, 61];
/// The hub's host number in each region's subnet.
const HUB: u8 = 254;
/// The clients' host number in each region's subnet.
const CLIENT: u8 = 100;
/// Where iproute2 keeps namespaces.
const NAMESPACES: &str = "/run/netns";
/// Prefix of the iptables chains that hold a node's DROP rules.
const CUTS: &str = "TIDEMARK";

/// The directions of a node's traffic to drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Both directions.
    Both,
    /// Incoming packets only.
    Incoming,
    /// Outgoing packets only.
    Outgoing,
}

/// The namespaces of a run. Dropping it removes them.
#[derive(Debug)]
pub struct Network {
    prefix: String,
    nodes: usize,
    wan: Wan,
}

impl Network {
    /// Creates the network for two regions of `nodes` nodes each. Cleans up after a failure.
    pub fn build(prefix: &str, nodes: usize, seed: u64, conditions: Conditions) -> Result<Network> {
        let built = create_namespaces(prefix, nodes).and_then(|()| join(prefix, seed, conditions));
        match built {
            Ok(wan) => Ok(Network {
                prefix: prefix.to_owned(),
                nodes,
                wan,
            }),
            Err(error) => {
                remove(prefix, nodes);
                Err(error)
            }
        }
    }

    /// Creates the network of a nemesis run.
    pub fn build_for(options: &Options, prefix: &str) -> Result<Network> {
        Network::build(prefix, MACHINES as usize, options.seed, LINK).context("cannot create the network")
    }

    /// Creates a network with the given WAN conditions.
    pub fn with_link(prefix: &str, seed: u64, conditions: Conditions) -> Result<Network> {
        Network::build(prefix, NODES as usize, seed, conditions).context("cannot create the network")
    }

    /// The link between the regions.
    pub fn wan(&self) -> &Wan {
        &self.wan
    }

    /// A command prefix that runs a program in the node's namespace without changing its process ID.
    pub fn launcher(&self, region: usize, node: u64) -> Vec<String> {
        let namespace = namespace_path(&node_name(&self.prefix, region, node));
        vec!["nsenter".into(), format!("--net={}", namespace.display()), "--".into()]
    }

    /// Opens the clients' namespace, for use with [`enter`].
    pub fn client_namespace(&self) -> Result<File> {
        let path = namespace_path(&client_name(&self.prefix));
        File::open(&path).with_context(|| format!("cannot open {}", path.display()))
    }

    /// Partitions a node from the rest of its region and, if `total`, from clients and the other region too.
    pub fn cut(&self, region: usize, node: u64, cut: Cut, total: bool) -> Result<()> {
        let name = node_name(&self.prefix, region, node);
        let others: Vec<String> = (1..=self.nodes as u64)
            .filter(|n| *n != node)
            .map(|n| node_address(region, n).to_string())
            .collect();
        let others = if total {
            "0.0.0.0/0".to_owned()
        } else {
            others.join(",")
        };
        let rules: &[(&str, &str, &str)] = &[("INPUT", "-i", "-s"), ("OUTPUT", "-o", "-d")];
        for (hook, device, side) in rules {
            let applies = match cut {
                Cut::Both => true,
                Cut::Incoming => *hook == "INPUT",
                Cut::Outgoing => *hook == "OUTPUT",
            };
            if applies {
                let chain = format!("{CUTS}-{hook}");
                in_namespace(
                    &name,
                    &[
                        "iptables", "-w", "-A", &chain, device, "eth0", side, &others, "-j", "DROP",
                    ],
                )?;
            }
        }
        Ok(())
    }

    /// Removes a node's DROP rules and returns how many packets they dropped.
    pub fn heal(&self, region: usize, node: u64) -> Result<u64> {
        let name = node_name(&self.prefix, region, node);
        let mut dropped = 0;
        for hook in ["INPUT", "OUTPUT"] {
            let chain = format!("{CUTS}-{hook}");
            dropped += dropped_packets(&in_namespace(
                &name,
                &["iptables", "-w", "-L", &chain, "-v", "-n", "-x"],
            )?);
            in_namespace(&name, &["iptables", "-w", "-F", &chain])?;
        }
        Ok(dropped)
    }

    /// Limits the WAN link to `kilobits` per second in each direction.
    pub fn throttle(&self, kilobits: u32) -> Result<()> {
        for region in 0..2 {
            let rate = format!("{kilobits}kbit");
            in_namespace(
                &hub_name(&self.prefix, region),
                &[
                    "tc", "qdisc", "replace", "dev", "wan0", "root", "tbf", "rate", &rate, "burst", "2kb", "latency",
                    "300ms",
                ],
            )?;
        }
        Ok(())
    }

    /// The number of packets that the bandwidth limit delayed or dropped.
    pub fn throttled(&self) -> Result<u64> {
        let mut throttled = 0;
        for region in 0..2 {
            let hub = hub_name(&self.prefix, region);
            let output = in_namespace(&hub, &["tc", "-s", "qdisc", "show", "dev", "wan0"])?;
            throttled += number_after(&output, "overlimits ") + number_after(&output, "dropped ");
        }
        Ok(throttled)
    }

    /// Removes the bandwidth limit.
    pub fn unthrottle(&self) -> Result<()> {
        for region in 0..2 {
            in_namespace(
                &hub_name(&self.prefix, region),
                &["tc", "qdisc", "del", "dev", "wan0", "root"],
            )?;
        }
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.wan.stop();
        remove(&self.prefix, self.nodes);
    }
}

/// The address of a node inside the run.
pub fn node_address(region: usize, node: u64) -> Ipv4Addr {
    let last = u8::try_from(node).expect("regions have a handful of nodes");
    in_net(region, last)
}

fn in_net(region: usize, last: u8) -> Ipv4Addr {
    let third = u8::try_from(region + 1).expect("there are two regions");
    Ipv4Addr::new(NET[0], NET[1], third, last)
}

fn create_namespaces(prefix: &str, nodes: usize) -> Result<()> {
    let client = client_name(prefix);
    add_namespace(&client)?;
    for region in 0..2 {
        let hub = hub_name(prefix, region);
        add_namespace(&hub)?;
        in_namespace(&hub, &["sysctl", "-q", "-w", "net.ipv4.ip_forward=1"])?;
        run("ip", &["-n", &hub, "link", "add", "bridge", "type", "bridge"])?;
        run("ip", &["-n", &hub, "link", "set", "bridge", "up"])?;
        address(&hub, "bridge", in_net(region, HUB))?;
        for node in 1..=nodes as u64 {
            let name = node_name(prefix, region, node);
            add_namespace(&name)?;
            connect(&hub, &format!("node{node}"), &name, "eth0", node_address(region, node))?;
            let hub_address = in_net(region, HUB).to_string();
            run("ip", &["-n", &name, "route", "add", "default", "via", &hub_address])?;
            for hook in ["INPUT", "OUTPUT"] {
                let chain = format!("{CUTS}-{hook}");
                in_namespace(&name, &["iptables", "-w", "-N", &chain])?;
                in_namespace(&name, &["iptables", "-w", "-I", hook, "-j", &chain])?;
            }
        }
        connect(&hub, "client", &client, &format!("eth{region}"), in_net(region, CLIENT))?;
    }
    Ok(())
}

/// Creates the TUN devices in the clients' namespace, attaches to them, and then moves them to the hubs. An attached
/// device can be moved, so only one namespace has to be entered.
fn join(prefix: &str, seed: u64, conditions: Conditions) -> Result<Wan> {
    let client = client_name(prefix);
    for device in ["wan-first", "wan-second"] {
        run("ip", &["-n", &client, "tuntap", "add", "dev", device, "mode", "tun"])?;
    }
    let namespace = File::open(namespace_path(&client))?;
    // Use a separate thread, so that the caller stays in its namespace.
    let attached = std::thread::spawn(move || {
        enter(&namespace)?;
        wan::attach_both("wan-first", "wan-second")
    });
    let (first, second) = attached
        .join()
        .map_err(|_| anyhow::anyhow!("attaching to the link's devices panicked"))??;
    for (region, device) in ["wan-first", "wan-second"].into_iter().enumerate() {
        let hub = hub_name(prefix, region);
        run("ip", &["-n", &client, "link", "set", device, "netns", &hub])?;
        run("ip", &["-n", &hub, "link", "set", device, "name", "wan0"])?;
        run("ip", &["-n", &hub, "link", "set", "wan0", "up"])?;
        let other = format!("{}/24", in_net(1 - region, 0));
        run("ip", &["-n", &hub, "route", "add", &other, "dev", "wan0"])?;
    }
    Wan::start(first, second, seed, conditions)
}

/// Moves the calling thread into a network namespace. Sockets that it opens afterwards belong there.
pub fn enter(namespace: &File) -> Result<()> {
    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
    use std::os::fd::AsFd;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .context("cannot enter the network namespace")
}

fn add_namespace(name: &str) -> Result<()> {
    run("ip", &["netns", "add", name])?;
    run("ip", &["-n", name, "link", "set", "lo", "up"])?;
    Ok(())
}

/// Creates a veth pair: `port` on the hub's bridge, and `device` with address `at` in the other namespace.
fn connect(hub: &str, port: &str, namespace: &str, device: &str, at: Ipv4Addr) -> Result<()> {
    run(
        "ip",
        &[
            "link", "add", port, "netns", hub, "type", "veth", "peer", "name", device, "netns", namespace,
        ],
    )?;
    run("ip", &["-n", hub, "link", "set", port, "master", "bridge"])?;
    run("ip", &["-n", hub, "link", "set", port, "up"])?;
    address(namespace, device, at)?;
    run("ip", &["-n", namespace, "link", "set", device, "up"])?;
    Ok(())
}

fn address(namespace: &str, device: &str, at: Ipv4Addr) -> Result<()> {
    run(
        "ip",
        &["-n", namespace, "address", "add", &format!("{at}/24"), "dev", device],
    )?;
    Ok(())
}

fn in_namespace(name: &str, command: &[&str]) -> Result<String> {
    run("ip", &[&["netns", "exec", name], command].concat())
}

/// Deletes whichever namespaces of a run exist.
pub fn remove(prefix: &str, nodes: usize) {
    let mut names = vec![client_name(prefix)];
    for region in 0..2 {
        names.push(hub_name(prefix, region));
        names.extend((1..=nodes as u64).map(|n| node_name(prefix, region, n)));
    }
    for name in names.iter().filter(|name| namespace_path(name).exists()) {
        attempt("ip", &["netns", "delete", name]);
    }
}

fn namespace_path(name: &str) -> PathBuf {
    Path::new(NAMESPACES).join(name)
}

fn hub_name(prefix: &str, region: usize) -> String {
    format!("{prefix}-hub{}", region + 1)
}

fn node_name(prefix: &str, region: usize, node: u64) -> String {
    format!("{prefix}-r{}n{node}", region + 1)
}

fn client_name(prefix: &str) -> String {
    format!("{prefix}-client")
}

/// The packets column of `iptables -L -v -n -x`, over all DROP rules.
fn dropped_packets(listing: &str) -> u64 {
    listing
        .lines()
        .filter(|line| line.contains("DROP"))
        .filter_map(|line| line.split_whitespace().next()?.parse::<u64>().ok())
        .sum()
}

fn number_after(text: &str, word: &str) -> u64 {
    let numbers = text.split(word).skip(1).filter_map(|rest| {
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        digits.parse::<u64>().ok()
    });
    numbers.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_read_from_what_the_tools_print() {
        let listing = "Chain TIDEMARK-INPUT (1 references)\n\
                       pkts bytes target prot opt in   out source    destination\n  \
                       17   2040  DROP   0    --  eth0 *   10.61.1.2 0.0.0.0/0\n  \
                       3    180   DROP   0    --  eth0 *   10.61.1.3 0.0.0.0/0\n";
        assert_eq!(dropped_packets(listing), 20);
        assert_eq!(dropped_packets("Chain TIDEMARK-INPUT (1 references)\n"), 0);
        let qdisc = "qdisc tbf 8001: root refcnt 2 rate 1Mbit burst 16Kb lat 300ms\n Sent 100 bytes 2 pkt (dropped 5, \
                     overlimits 12 requeues 0)\n";
        assert_eq!(number_after(qdisc, "overlimits ") + number_after(qdisc, "dropped "), 17);
    }

    #[test]
    fn addresses_are_distinct() {
        let mut all = vec![in_net(0, HUB), in_net(1, HUB), in_net(0, CLIENT), in_net(1, CLIENT)];
        for region in 0..2 {
            all.extend((1..=3).map(|n| node_address(region, n)));
        }
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 10);
    }
}
