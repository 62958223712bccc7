//! The floors of writes to a table with as many tablets as a full one: batches of 1,000 rows, at the fleet's rate.

use crate::cluster::Cluster;
use crate::cost::ingest_cpu_ms;
use crate::counters::Metrics;
use crate::live::{FAMILIES, TABLE, this_hour};
use crate::measurements::{FULL_DEVICES, Run};
use crate::table::{Row, required};
use anyhow::{Result, anyhow};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use tidemark_bench::fleet::{Fleet, HOUR};
use tidemark_compare::arrivals::{Arrivals, METRICS};
use tidemark_compare::load::{Batch, Sender};
use tidemark_compare::stores::LineSender;

const NEW_TABLETS: u64 = 4;
/// The most that 2.2 TB of series get on three nodes.
const FULL_TABLETS: u64 = 16;
/// As in a table that was split by hand.
const MANY_TABLETS: u64 = 192;
const DEVICES: u64 = 100_000;
const BATCH_ROWS: u64 = 1_000;
const BATCHES_PER_SECOND: u64 = FULL_DEVICES / 60 / BATCH_ROWS;
const CLIENTS: usize = 8;
const LINGERS_PER_SECOND: f64 = 50.0;
const WRITE_PATH: &str = "/api/v2/write?bucket=telemetry/m&precision=ms";

impl Run<'_> {
    pub(crate) fn full_table(&self) -> Result<Vec<Row>> {
        let seconds = self.scaled(30);
        let compared = |way: &str, cpu: &dyn Fn(u64) -> Result<f64>| {
            let name = format!("server CPU µs/sample {way}, {FULL_TABLETS} tablets against {NEW_TABLETS}");
            // The order A B B A cancels a steady drift of the machine's speed.
            let (first, full) = (cpu(NEW_TABLETS)?, cpu(FULL_TABLETS)?.midpoint(cpu(FULL_TABLETS)?));
            anyhow::Ok(Row::new(
                name,
                full,
                first.midpoint(cpu(NEW_TABLETS)?),
                required(2.0, 1.3),
            ))
        };
        let mut rows = vec![
            self.forwarding_rpcs()?,
            compared("over HTTP", &|tablets| self.http_cpu(tablets, seconds))?,
            compared("of mutate_rows", &|tablets| self.mutate_rows_cpu(tablets, seconds))?,
            compared("in two regions", &|tablets| Ok(self.shipping(tablets, seconds)?.cpu))?,
        ];
        for tablets in [NEW_TABLETS, FULL_TABLETS, MANY_TABLETS] {
            let name = format!("batches per second that a node ships from {tablets} tablets, against one per linger");
            let rate = self.shipping(tablets, seconds)?.batches_per_second;
            // A stream's first batch does not linger, and neither does one that an operation waits for.
            rows.push(Row::new(name, rate, LINGERS_PER_SECOND, required(1.1, 1.0)));
        }
        Ok(rows)
    }

    fn shipping(&self, tablets: u64, seconds: u64) -> Result<Shipping> {
        let table = HttpTable::create(self, tablets)?;
        let (origin, peer) = (&table.cluster, self.setup.peer().start()?);
        origin.replicate(TABLE, &peer)?;
        // The streams count as active from their first rows.
        table.post(BATCHES_PER_SECOND, 1)?;
        let ships = || anyhow::Ok(Metrics::of(&peer)?.calls("Region.Ship"));
        let (bodies, mut origin_ms, mut rate) = (seconds * BATCHES_PER_SECOND, 0.0, 0.0);
        let peer_ms = ingest_cpu_ms(&peer, || {
            origin_ms = ingest_cpu_ms(origin, || {
                let (started, before) = (Instant::now(), ships()?);
                table.post(bodies, CLIENTS)?;
                rate = (ships()? - before) / started.elapsed().as_secs_f64();
                origin.run(&format!("replication wait {TABLE}"))
            })?;
            Ok(())
        })?;
        Ok(Shipping {
            batches_per_second: rate / self.setup.nodes as f64,
            cpu: (origin_ms + peer_ms) * 1e3 / (bodies * BATCH_ROWS * METRICS as u64) as f64,
        })
    }

    fn forwarding_rpcs(&self) -> Result<Row> {
        let table = HttpTable::create(self, MANY_TABLETS)?;
        let rpcs = || {
            let metrics = Metrics::of(&table.cluster)?;
            anyhow::Ok(metrics.calls("Data.Write") + metrics.calls("Data.WriteStream"))
        };
        let (before, bodies) = (rpcs()?, self.scaled(50));
        table.post(bodies, 1)?;
        let name =
            format!("RPCs that forward HTTP bodies to {MANY_TABLETS} tablets, against one per body and other node");
        let expected = (bodies * (self.setup.nodes - 1)) as f64;
        // A tablet whose leader changes meanwhile takes one more.
        Ok(Row::new(name, rpcs()? - before, expected, required(1.1, 1.0)))
    }

    fn http_cpu(&self, tablets: u64, seconds: u64) -> Result<f64> {
        let table = HttpTable::create(self, tablets)?;
        let bodies = seconds * BATCHES_PER_SECOND;
        let cpu_ms = ingest_cpu_ms(&table.cluster, || table.post(bodies, CLIENTS))?;
        Ok(cpu_ms * 1e3 / (bodies * BATCH_ROWS * METRICS as u64) as f64)
    }

    fn mutate_rows_cpu(&self, tablets: u64, seconds: u64) -> Result<f64> {
        let rate = BATCHES_PER_SECOND * BATCH_ROWS * METRICS as u64;
        let table = format!("--layout series --devices {DEVICES} --points 1000 --tablets {tablets}");
        let load =
            format!("--api mutate-rows --batch {BATCH_ROWS} --clients {CLIENTS} --rate {rate} --seconds {seconds}");
        self.setup
            .start()?
            .bench(&format!("ingest {table} {load}"))?
            .server_cpu()
    }
}

/// What a replicated table costs at the fleet's rate.
struct Shipping {
    /// Per node of the origin.
    batches_per_second: f64,
    /// Microseconds per sample, on all nodes of both regions.
    cpu: f64,
}

/// A table that takes line protocol.
struct HttpTable {
    cluster: Cluster,
    arrivals: Mutex<Arrivals>,
}

impl HttpTable {
    /// Returns once every tablet has taken a write.
    fn create(run: &Run<'_>, tablets: u64) -> Result<HttpTable> {
        let cluster = run.setup.with("influx.listen = \"HOST:8086\"").start()?;
        let mut flags = FAMILIES.to_owned();
        for key in Fleet::of(DEVICES, 1).splits(tablets) {
            flags += &format!(" --split-at m,device={}", String::from_utf8(key)?);
        }
        cluster.create_table(TABLE, &flags)?;
        let mut arrivals = Arrivals::new(DEVICES, this_hour() - 8 * HOUR);
        arrivals.run_until(i64::MAX);
        let arrivals = Mutex::new(arrivals);
        let table = HttpTable { cluster, arrivals };
        table.post(BATCHES_PER_SECOND, 1)?;
        Ok(table)
    }

    /// Sends bodies to all nodes in turn, as a load balancer would.
    fn post(&self, bodies: u64, clients: usize) -> Result<()> {
        let (addresses, started) = (self.cluster.listeners(8086), Instant::now());
        let client = |first: usize, address: &str| {
            let mut sender = LineSender::open(address, WRITE_PATH, Fleet::of(DEVICES, 1).metric_names())?;
            let mut batch = Batch::default();
            for body in (first as u64..bodies).step_by(clients) {
                let due = started + Duration::from_secs_f64(body as f64 / BATCHES_PER_SECOND as f64);
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                let mut arrivals = self.arrivals.lock().unwrap_or_else(PoisonError::into_inner);
                arrivals.fill(&mut batch, BATCH_ROWS as usize);
                drop(arrivals);
                sender.send(&batch)?;
            }
            anyhow::Ok(())
        };
        std::thread::scope(|scope| {
            let starts = (0..clients).zip(addresses.split(',').cycle());
            let threads = Vec::from_iter(starts.map(|(first, address)| scope.spawn(move || client(first, address))));
            (threads.into_iter()).try_for_each(|thread| thread.join().map_err(|_| anyhow!("a client panicked"))?)
        })
    }
}
