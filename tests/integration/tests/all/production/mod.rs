//! Starts the sample settings on six hosts, then changes their addresses and puts them behind a load balancer. `ssh`
//! and `systemctl` are replaced; `./x interop ansible` has the real ones.

use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use tidemark_harness::lan::{Host, Lan};
use tidemark_harness::skip;
use tidemark_harness::world::binary;
use tidemark_integration::cluster::run_test;

const EAST: [&str; 3] = ["east-1", "east-2", "east-3"];
const WEST: [&str; 3] = ["west-1", "west-2", "west-3"];
const BALANCER_IP: &str = "10.0.0.2";

struct Site {
    nodes: BTreeMap<&'static str, Host>,
    operator: Host,
    balancer: Host,
    lan: Lan,
}

#[tokio::test(flavor = "multi_thread")]
async fn secure_replication_survives_new_addresses_and_a_load_balancer() {
    run_test(async {
        let Some(lan) = Lan::create().await? else {
            return skip("the six hosts need root for network namespaces");
        };
        let mut site = Site::prepare(lan).await?;
        let outcome = async {
            site.install().await.context("installation")?;
            site.change_addresses().await.context("new addresses")?;
            site.balance_the_link().await.context("load balancer")
        };
        let Err(error) = outcome.await else { return Ok(()) };
        for (name, host) in &site.nodes {
            let log = host.run("tail -n 20 /run/tidemarkd.log").await;
            eprintln!("{name}:\n{}", log.unwrap_or_default());
        }
        Err(error)
    })
    .await;
}

/// A node's address. Each generation gives it another, in its region's subnet.
fn ip(node: &str, generation: u32) -> String {
    let subnet = if node.starts_with("east") { 1 } else { 2 };
    format!("10.0.{subnet}.{generation}{}", &node[5..])
}

fn dns_name(node: &str) -> String {
    format!("{node}.example.com")
}

impl Site {
    async fn prepare(mut lan: Lan) -> Result<Site> {
        let dir = lan.dir().to_owned();
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        symlink(repository.join("server"), dir.join("server"))?;
        fs::create_dir_all(dir.join("dist/bin"))?;
        for name in ["tidemarkd", "tidemark"] {
            symlink(binary(name)?, dir.join("dist/bin").join(name))?;
        }
        fs::write(dir.join("systemctl"), include_str!("systemctl.sh"))?;
        fs::create_dir(dir.join("launchers"))?;
        let mut nodes = BTreeMap::new();
        for node in EAST.into_iter().chain(WEST) {
            let host = lan.add_host(&ip(node, 1)).await?;
            host.run(&format!("install -D {dir:?}/systemctl /usr/local/bin/systemctl"))
                .await?;
            lan.set_name(&dns_name(node), Some(&ip(node, 1)))?;
            fs::write(dir.join("launchers").join(dns_name(node)), host.launcher())?;
            nodes.insert(node, host);
        }
        Ok(Site {
            nodes,
            operator: lan.add_host("10.0.0.1").await?,
            balancer: lan.add_host(BALANCER_IP).await?,
            lan,
        })
    }

    /// Runs a script on the operator's machine.
    async fn run(&self, script: &str) -> Result<String> {
        let (dir, session) = (self.lan.dir(), include_str!("session.sh"));
        self.operator.run(&format!("cd {dir:?}\n{session}\n{script}")).await
    }

    async fn systemctl(&self, verb: &str, node: &str) -> Result<()> {
        let script = format!("ssh {} systemctl {verb} tidemarkd", dns_name(node));
        self.run(&script).await.map(drop)
    }

    async fn install(&self) -> Result<()> {
        let output = self.run(include_str!("install.sh")).await?;
        let read_in_west = output.lines().last().unwrap_or_default();
        ensure!(read_in_west.contains("21.5"), "{output}");
        let anonymous = "tidemark --address west-1.example.com:7311 --ca certs/ca.crt get telemetry device-17";
        let by_token = "tidemark --profile ingest-west table create other --family m";
        for (command, reason) in [(anonymous, "CREDENTIALS_MISSING"), (by_token, "ACCESS_DENIED")] {
            let output = self.run(&format!("! {command} 2>&1")).await?;
            ensure!(output.contains(reason), "{command}: {output}");
        }
        Ok(())
    }

    async fn change_addresses(&mut self) -> Result<()> {
        // These nodes keep running, so every connection to or from them goes silent without being closed.
        for node in WEST {
            self.nodes[node].set_address(&ip(node, 2)).await?;
        }
        // Two names first lead to each other's node, as when addresses are reused while old answers are cached.
        for (name, node) in [("west-1", "west-2"), ("west-2", "west-1"), ("west-3", "west-3")] {
            self.lan.set_name(&dns_name(name), Some(&ip(node, 2)))?;
        }
        let misled = "until grep -q 'the wrong node responds' /run/tidemarkd.log; do sleep 0.2; done";
        self.nodes["west-3"].run(misled).await?;
        for node in WEST {
            self.lan.set_name(&dns_name(node), Some(&ip(node, 2)))?;
        }
        self.run("tidemark --profile west cluster health --wait 5m; exchange running")
            .await?;

        // INV-45: a region that restarts under the same names has not moved. Its names resolve only later.
        for node in EAST {
            self.systemctl("stop", node).await?;
            self.lan.set_name(&dns_name(node), None)?;
            self.nodes[node].set_address(&ip(node, 2)).await?;
        }
        for node in EAST {
            self.systemctl("start", node).await?;
        }
        for node in EAST {
            let listens = format!(
                "until (: </dev/tcp/{}/7311) 2>/dev/null; do sleep 0.1; done",
                ip(node, 2)
            );
            self.run(&listens).await?;
        }
        for node in EAST {
            self.lan.set_name(&dns_name(node), Some(&ip(node, 2)))?;
        }
        self.run("exchange restarted").await.map(drop)
    }

    /// Each region, and the operator, then reaches the other only through one port that picks the nodes in turn.
    async fn balance_the_link(&mut self) -> Result<()> {
        let mut rules = "echo 1 >/proc/sys/net/ipv4/ip_forward\n".to_owned();
        rules += "iptables -w -t nat -A POSTROUTING -j MASQUERADE\n";
        for (port, region, other_subnet) in [(7401, EAST, 2), (7402, WEST, 1)] {
            for (at, node) in region.into_iter().enumerate() {
                let (every, ip) = (region.len() - at, ip(node, 2));
                rules += &format!(
                    "iptables -w -t nat -A PREROUTING -p tcp --dport {port} -m statistic --mode nth --every {every} \
                     --packet 0 -j DNAT --to {ip}:7311\n"
                );
                let isolate = format!("ip route add blackhole 10.0.{other_subnet}.0/24");
                self.nodes[node].run(&isolate).await?;
            }
        }
        self.balancer.run(&rules).await?;
        self.lan.set_name("balancer.example.com", Some(BALANCER_IP))?;
        let output = self.run(BALANCED).await?;
        ensure!(!output.contains("west-1.example.com"), "{output}");
        Ok(())
    }
}

/// Ships in both directions, copies and verifies a second table, and reads as a client of the load balancer.
const BALANCED: &str = r#"
tidemark --profile east peer add west --region-id 2 --addresses balancer.example.com:7402
tidemark --profile west peer add east --region-id 1 --addresses balancer.example.com:7401
exchange balanced

tidemark --profile east access grant replicate --to region:west --table events
tidemark --profile west access grant replicate --to region:east --table events
tidemark --profile east table create events --if-not-exists --family m --split-at b --split-at c
for row in a b c; do tidemark --profile east put events $row m:q=copied; done
tidemark --profile east replication enable events --peer west
tidemark --profile east replication verify events --peer west
tidemark --profile east peer list | grep balancer.example.com

ip route add blackhole 10.0.2.0/24
tidemark --profile west --address balancer.example.com:7402 scan events | grep -c copied | grep -x 3
"#;
