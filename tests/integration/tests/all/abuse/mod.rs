//! A node under attack keeps its memory and descriptors bounded, and serves clients, probes and Raft (INV-66).

mod attacker;
mod costly;
mod limits;
mod slow_readers;
mod worst_cases;

use anyhow::{Context, Result, ensure};
use attacker::{Socket, Victim, code, field, frame, prefix};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::time::Duration;
use tidemark_client::{Client, ClientOptions, RowMutation, Timestamp};
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_harness::world::WorldOptions;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::expiring::fixed_timestamp;
use tidemark_tls::Protocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const MIB: usize = 1 << 20;
/// The budget for requests and responses: a quarter of the nodes' `node.memory`, less the process's own 128 MiB.
const BUDGET_MIB: u64 = (1_024 - 128) / 4;
/// An unread scan of 1 MiB cells takes 9 MiB, so a principal's 48 scans take twice the budget. A third is for the rest.
/// The bomb, the unfinished bodies and the unread responses would each take over 1.5 GiB without limits.
const GROWTH_MIB_MAX: u64 = 3 * BUDGET_MIB;
const WRITE: &str = "/tidemark.v1.Data/Write";
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

async fn start(nodes: u64, is_secure: bool, limits: &str) -> Result<(TestCluster, Victim)> {
    let options = WorldOptions {
        extra_config: format!("[limits]\n{limits}\n"),
        ..WorldOptions::one(nodes)
    };
    let cluster = TestCluster::start(if is_secure { options.secure() } else { options }).await?;
    cluster.create(&[]).await?;
    let victim = Victim::of(&cluster)?;
    Ok((cluster, victim))
}

/// Waits until a new client has written a row through the victim and read it back, and the victim answers a probe.
async fn ensure_served(victim: &Victim, row: &str, value_bytes: usize) -> Result<()> {
    wait_for("a healthy client to be served", TIMEOUT, || async {
        let mut options = ClientOptions::builder().region("east", vec![victim.grpc.clone()]);
        if let Some(files) = &victim.tls {
            options = options.tls(files.clone());
        }
        let table = Client::connect(options.build()?).await?.table(TABLE);
        let value = vec![7; value_bytes];
        table
            .mutate_row(RowMutation::new(row).put(FAMILY, "q", Timestamp::from_micros(fixed_timestamp()), &value))
            .await?;
        Ok(table.get(row).await?.map(drop))
    })
    .await?;
    victim.page("/healthz").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_beyond_the_file_limit_lock_nobody_out() {
    run_test(async {
        for is_secure in [false, true] {
            // The long timeout leaves only eviction to make room.
            let (mut cluster, victim) = start(3, is_secure, "handshake_timeout = \"1h\"").await?;
            let files = Rlimit {
                current: Some(512),
                maximum: Some(512),
            };
            prlimit(Pid::from_raw(victim.pid as i32), Resource::Nofile, files)?;
            let mut silent = Vec::new();
            for (address, count) in [(&victim.grpc, 550), (&victim.admin, 100)] {
                for _ in 0..count {
                    silent.push(TcpStream::connect(address).await?);
                }
            }
            // The quorum now needs the victim, and new connections in both directions.
            let region = &mut cluster.world.regions[0];
            region.node(3)?.kill()?;
            region.node(2)?.kill()?;
            region.node(2)?.start()?;
            ensure_served(&victim, "row", 10).await?;

            let open = std::fs::read_dir(format!("/proc/{}/fd", victim.pid))?.count();
            ensure!(open < 384, "{open} of 512 descriptors are in use");
            ensure!(victim.metric("tidemark_connections_limit{listener=\"grpc\"}").await? == 128.0);
            ensure!(victim.closed("admin", "evicted").await? >= 80.0);
            wait_for("the evictions", TIMEOUT, || async {
                Ok((victim.closed("grpc", "evicted").await? >= 400.0).then_some(()))
            })
            .await?;
            let log = std::fs::read_to_string(region.node(1)?.log_path())?;
            let warnings = log.matches("too many connections").count();
            ensure!((2..100).contains(&warnings), "{warnings} warnings");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overloaded_node_stays_within_its_memory_setting() {
    const MEMORY_MIB: u64 = 256;
    const WRITERS: usize = 192;
    const ROWS: usize = 8;
    run_test(async {
        let (mut cluster, _) = start(1, false, "").await?;
        let node = cluster.world.regions[0].node(1)?;
        node.kill()?;
        node.add_environment([("TIDEMARK_NODE__MEMORY".into(), format!("{MEMORY_MIB}MiB"))]);
        node.start()?;
        let (victim, table) = (Victim::of(&cluster)?, &cluster.table(0));
        // The writers offer more than the write budget at once, and in total more than the node's memory.
        let writers = (0..WRITERS).map(|writer| async move {
            for row in 0..ROWS {
                wait_for("a write to be admitted", TIMEOUT, || async move {
                    let mutation = RowMutation::new(format!("{writer}-{row}")).put(
                        FAMILY,
                        "q",
                        Timestamp::from_micros(fixed_timestamp()),
                        vec![7; MIB / 4],
                    );
                    table.mutate_row(mutation).await?;
                    Ok(Some(()))
                })
                .await?;
            }
            anyhow::Ok(())
        });
        futures::future::try_join_all(writers).await?;
        let peak = victim.peak_memory_mib()?;
        println!("peak: {peak} MiB");
        ensure!(peak <= MEMORY_MIB / 4 * 5, "the node took {peak} MiB");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_stays_bounded_under_attack() {
    run_test(async {
        for is_secure in [false, true] {
            let (cluster, victim) = start(1, is_secure, "").await?;
            for row in 0..10 {
                let mutation =
                    RowMutation::new(format!("large-{row}")).put(FAMILY, "q", Timestamp::now(), vec![7; MIB]);
                cluster.table(0).mutate_row(mutation).await?;
            }
            let attack = Attack {
                memory_mib_max: victim.peak_memory_mib()? + GROWTH_MIB_MAX,
                victim,
            };
            attack.bombs().await.context("bombs")?;
            attack.unfinished_bodies().await.context("unfinished bodies")?;
            let read = [field(1, TABLE), field(2, "large-0")].concat();
            attack
                .slow_reader("/tidemark.v1.Data/Read", &read)
                .await
                .context("unread reads")?;
            attack.unread_scans().await.context("unread scans")?;
            attack.rapid_resets().await.context("rapid resets")?;
            attack.floods().await.context("floods")?;
            if let Ok(certs) = cluster.world.certs() {
                let anonymous = Victim {
                    tls: Some(certs.client("ungranted")?),
                    ..Victim::of(&cluster)?
                };
                attack.health_watches(&anonymous).await.context("health watches")?;
            }
            println!("secure: {is_secure}; peak: {} MiB", attack.victim.peak_memory_mib()?);
        }
        Ok(())
    })
    .await;
}

struct Attack {
    victim: Victim,
    memory_mib_max: u64,
}

impl Attack {
    fn ensure_bounded(&self) -> Result<()> {
        let peak = self.victim.peak_memory_mib()?;
        ensure!(peak <= self.memory_mib_max, "the node has used {peak} MiB");
        Ok(())
    }

    async fn ensure_harmless(&self) -> Result<()> {
        ensure_served(&self.victim, "small", 300_000).await?;
        self.ensure_bounded()
    }

    /// Ten million empty rows, which would decode to 1.6 GB, and a compressed message.
    async fn bombs(&self) -> Result<()> {
        let caller = self.victim.caller().await?;
        let response = caller.call(WRITE, "identity", &field(2, "").repeat(10 * MIB)).await?;
        let message = format!("{:?}", response.headers().get("grpc-message"));
        ensure!(
            code(&response) == Some("3") && message.contains("repeated"),
            "{response:?}"
        );
        for encoding in ["gzip", "zstd"] {
            let response = self.victim.caller().await?.call(WRITE, encoding, b"").await?;
            ensure!(code(&response) == Some("12"), "{encoding} is not refused: {response:?}");
        }
        self.ensure_harmless().await
    }

    /// A hundred messages of 16 MiB that lack their last byte. At most twelve fit into the budget.
    async fn unfinished_bodies(&self) -> Result<()> {
        let packed_field = vec![0x1a, 0xfb, 0xff, 0xff, 0x07];
        let most = Bytes::from([prefix(16 * MIB), packed_field, vec![0; 16 * MIB - 6]].concat());
        let (mut responses, mut bodies) = (FuturesUnordered::new(), Vec::new());
        for _ in 0..10 {
            let caller = self.victim.caller().await?;
            for _ in 0..10 {
                // The server may have closed the connection already.
                let Ok((response, mut body)) = caller.open(WRITE, "identity").await else {
                    break;
                };
                let _ = body.send_data(most.clone(), false);
                responses.push(response);
                bodies.push(body);
            }
        }
        while responses.len() > 12 {
            if let Some(Ok(response)) = timeout(TIMEOUT, responses.next()).await? {
                ensure!(code(&response) == Some("8"), "{response:?}");
            }
        }
        self.ensure_harmless().await
    }

    /// Starts scans and reads none of them. They run out of slots before they have used up the budget.
    async fn unread_scans(&self) -> Result<()> {
        let (caller, mut unread) = (self.victim.caller().await?, Vec::new());
        while unread.len() < 300
            && let Ok(response) = caller
                .call("/tidemark.v1.Data/Scan", "identity", &field(1, TABLE))
                .await
        {
            unread.push(response);
        }
        self.ensure_harmless().await
    }

    /// Requests large responses and reads none of them, until the server closes the connection.
    async fn slow_reader(&self, path: &str, request: &[u8]) -> Result<()> {
        let (caller, mut unread) = (self.victim.caller().await?, Vec::new());
        let closed = self.victim.closed("grpc", "memory").await?;
        while let Ok(response) = caller.call(path, "identity", request).await {
            // Served, or refused by a busy or slow node.
            ensure!(matches!(code(&response), None | Some("4" | "8" | "14")), "{response:?}");
            self.ensure_bounded()?;
            unread.push(response);
            if unread.len() == 300 {
                self.ensure_harmless().await?;
            }
            if unread.len() > 300 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        wait_for("the connection to be counted", TIMEOUT, || async {
            Ok((self.victim.closed("grpc", "memory").await? > closed).then_some(()))
        })
        .await?;
        self.ensure_harmless().await
    }

    /// Starts scans and resets them at once, on new connections whenever the server closes one.
    async fn rapid_resets(&self) -> Result<()> {
        let request = field(1, TABLE);
        let request = [prefix(request.len()), request].concat();
        let mut headers = b"\x83\x86\x04\x16/tidemark.v1.Data/Scan".to_vec();
        headers.extend(b"\x0f\x10\x10application/grpc");
        let mut frames = PREFACE.to_vec();
        for stream in (1..10_000).step_by(2) {
            let (mut head, mut body) = (frame(1, stream, &headers), frame(0, stream, &request));
            // The flags END_HEADERS and END_STREAM.
            (head[4], body[4]) = (4, 1);
            frames.extend([head, body, frame(3, stream, &8_u32.to_be_bytes())].concat());
        }
        let mut sockets = Vec::new();
        for _ in 0..20 {
            sockets.push(self.send(Protocol::Http2, &frames).await?);
        }
        self.ensure_harmless().await
    }

    /// Endless headers, and frames and pages whose answers are never read.
    async fn floods(&self) -> Result<()> {
        let header = [&b"\0\x01a\x64"[..], &[b'a'; 100]].concat();
        let continuations = [PREFACE, &frame(1, 1, &header), &frame(9, 1, &header).repeat(10_000)].concat();
        let mut socket = self.send(Protocol::Http2, &continuations).await?;
        let closed = timeout(TIMEOUT, socket.read_to_end(&mut Vec::new())).await.is_ok();
        ensure!(closed, "the server accepts endless headers");
        let mut sockets = Vec::new();
        for frame in [frame(6, 0, &[0; 8]), frame(4, 0, &[])] {
            sockets.push(
                self.send(Protocol::Http2, &[PREFACE, &frame.repeat(500_000)].concat())
                    .await?,
            );
        }
        for _ in 0..4 {
            sockets.push(
                self.send(
                    Protocol::Http1,
                    &b"GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(1_000),
                )
                .await?,
            );
        }
        self.ensure_harmless().await
    }

    /// Opens twice as many of a stream that needs no grant as fit into a quarter of the budget.
    async fn health_watches(&self, anonymous: &Victim) -> Result<()> {
        let mut watches = Vec::new();
        for _ in 0..8 {
            let caller = anonymous.caller().await?;
            let calls = (0..1_000).map(|_| caller.call("/grpc.health.v1.Health/Watch", "identity", b""));
            watches.extend(futures::future::join_all(calls).await.into_iter().flatten());
        }
        let served = watches.iter().filter(|response| code(response).is_none()).count();
        ensure!((1..8_000).contains(&served), "{served} streams were served");
        self.ensure_harmless().await
    }

    /// Sends as much as the server takes in a moment, and reads nothing.
    async fn send(&self, protocol: Protocol, bytes: &[u8]) -> Result<Box<dyn Socket>> {
        let mut socket = self.victim.connect(protocol).await?;
        let sending = async {
            socket.write_all(bytes).await?;
            socket.flush().await
        };
        let _ = timeout(Duration::from_millis(500), sending).await;
        Ok(socket)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_connections_are_closed_without_failing_a_request() {
    run_test(async {
        let (cluster, victim) = start(1, true, "idle_timeout = \"1s\"").await?;
        let table = cluster.table(0);
        ensure!(table.increment("row", FAMILY, "n", 1).await? == 1);

        let failures = "tidemark_tls_handshake_failures_total{listener=\"admin\"}";
        let before = victim.metric(failures).await?;
        drop(TcpStream::connect(&victim.admin).await?);
        let (status, text) = http_get(&victim.admin, "/healthz").await?;
        ensure!(status == 400 && text.contains("HTTPS"), "{status}: {text}");

        let silent = [
            TcpStream::connect(&victim.grpc).await?,
            TcpStream::connect(&victim.admin).await?,
        ];
        for mut socket in silent {
            ensure!(timeout(TIMEOUT, socket.read_u8()).await?.is_err());
        }
        wait_for("the connections to be counted", TIMEOUT, || async {
            let counts = [
                victim.closed("grpc", "idle").await?,
                victim.closed("grpc", "handshake_timeout").await?,
                victim.closed("admin", "handshake_timeout").await?,
            ];
            Ok(counts.iter().all(|count| *count >= 1.0).then_some(()))
        })
        .await?;
        ensure!(table.increment("row", FAMILY, "n", 1).await? == 2);
        let after = victim.metric(failures).await?;
        ensure!(
            after == before + 1.0,
            "only the plaintext client counts, not the TCP probe: {after}"
        );
        Ok(())
    })
    .await;
}
