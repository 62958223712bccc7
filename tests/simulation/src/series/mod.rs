//! A replicated table of readings on the production engine, with 30 days of retention and time blocks of an hour.
//!
//! ```text
//! crash   spills, seals, flushes and compactions as steps, and crashes in them
//! model   the readings, and the check of a replica against them
//! ```
//!
//! The devices send half a day of readings, with late ones, corrections and deletes. Meanwhile the nodes of both
//! regions crash in turn, and the table splits. Then the story takes an incremental backup, and lowers the TTL.

mod crash;
mod model;

pub(crate) use crash::Crashes;

use crate::audit::{HOME, connect_all, until_done};
use crate::control::Control;
use crate::retention::days_ago;
use crate::site::{NODES, REGIONS, Site};
use crate::workload::ADMIN_HOST;
use crate::{rng, time};
use anyhow::{Context, Result, anyhow, ensure};
use crash::{Moment, Work};
use futures::future::try_join_all;
use model::{DEVICES, PROGRESS, READINGS};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::RowRange;
use tidemark_base::value::ValueType;
use tidemark_client::{
    BackupPageOptions, Client, ClientError, Family, FamilyChange, RowMutation, TableChange, TableSpec,
};
use tidemark_engine::RocksEngine;
use tidemark_runtime::CoverageMark;
use tidemark_tablet::Tablet;

pub(crate) const TABLE: &str = "readings";
const ENDED: &str = "series story ended";

const DAY: Duration = Duration::from_secs(24 * 3_600);
const MINUTE_MICROS: i64 = 60_000_000;
/// A device that is silent for most of the run. Only its readings expire.
pub(crate) const LATE_DEVICE: &str = "late";
/// How often each moment of a crash must have occurred.
const CRASHES_MIN: u64 = 2;
/// Time between two checks of the replicas.
const POLL: Duration = Duration::from_millis(150);
/// All replicas must have a write within this time.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(30);

/// The coverage marks that only this story hits.
pub(crate) fn marks() -> [&'static str; 8] {
    [
        crash::IN_SPILL,
        crash::IN_SEAL,
        crash::IN_FLUSH,
        crash::AFTER_FLUSH,
        CoverageMark::UnfinishedSealFound.name(),
        CoverageMark::PartitionDropped.name(),
        CoverageMark::SummaryRead.name(),
        ENDED,
    ]
}

struct Story {
    rng: ChaCha8Rng,
    control: Control,
    sites: Vec<Arc<Site>>,
    crashes: Crashes,
    client: Client,
    /// The timestamp of the devices' last readings.
    micros: i64,
}

pub(crate) async fn run(seed: u64, control: Control, sites: Vec<Arc<Site>>, crashes: Crashes) -> turmoil::Result {
    let mut story = Story {
        rng: rng::stream(seed, "series"),
        client: connect_all(ADMIN_HOST, 1).await.remove(HOME),
        micros: days_ago(5),
        control,
        sites,
        crashes,
    };
    story.play().await.map_err(|error| format!("{error:#}").into())
}

impl Story {
    async fn play(&mut self) -> Result<()> {
        self.create_table().await?;
        // The first is about to expire, in a partition whose start has expired.
        for micros in [days_ago(30) + 20 * MINUTE_MICROS, days_ago(20)] {
            self.send_late(micros).await?;
        }
        (0..2).for_each(|region| self.control.begin_loss(region));
        self.crash_nodes().await?;
        self.back_up_a_late_reading().await?;
        self.lower_ttl().await?;
        (0..2).for_each(|region| self.control.end_losses(region));
        self.control.mark(ENDED, true);
        Ok(())
    }

    async fn create_table(&self) -> Result<()> {
        let (admin, mut readings) = (self.client.admin(), Family::new(READINGS).ttl(30 * DAY));
        readings.types.default = ValueType::Float64;
        readings = readings.layout(Some(tidemark_client::Layout::Series { block: None }));
        let spec = TableSpec::new(TABLE, [readings, Family::new(PROGRESS)]).if_not_exists(true);
        retry(|| admin.create_table(spec.clone())).await?;
        retry(|| admin.enable_replication(TABLE, REGIONS[1])).await
    }

    /// Crashes one node of each region at a time.
    async fn crash_nodes(&mut self) -> Result<()> {
        for mark in [
            crash::AFTER_FLUSH,
            crash::IN_SEAL,
            crash::IN_SPILL,
            crash::IN_FLUSH,
            crash::IN_SEAL,
        ] {
            let count = |control: &Control| control.marks().get(mark).copied().unwrap_or(0);
            let wanted = count(&self.control) + CRASHES_MIN;
            while count(&self.control) < wanted {
                self.send_readings().await?;
                for region in self.sites.chunks(NODES as usize) {
                    let step = self.rng.random_range(2..10);
                    let moment = match mark {
                        crash::IN_SPILL => Moment::InSpill(step),
                        crash::IN_SEAL => Moment::InSeal(step),
                        crash::IN_FLUSH => Moment::InFlush(self.rng.random_range(0..100)),
                        _ => Moment::AfterFlush,
                    };
                    self.crashes
                        .ask(&region[self.rng.random_range(0..region.len())], moment);
                }
                self.await_replicas().await?;
            }
            if mark == crash::IN_FLUSH {
                let admin = self.client.admin();
                retry(|| admin.split_table(TABLE, [DEVICES[2]])).await?;
            }
        }
        Ok(())
    }

    /// Sends a few messages of each device. Each replica does other work in between, so that their files differ.
    async fn send_readings(&mut self) -> Result<()> {
        for _ in 0..5 {
            for engine in self.sites.iter().flat_map(|site| engines(site)) {
                let choices = [Work::Spill, Work::Seal, Work::Flush, Work::Compact];
                if let Some(work) = choices.get(self.rng.random_range(0..8)) {
                    work.run(&engine)?;
                }
            }
            self.micros += 25 * MINUTE_MICROS;
            let messages = DEVICES.map(|device| {
                self.crashes
                    .model
                    .borrow_mut()
                    .message(device, self.micros, Some(&mut self.rng))
            });
            try_join_all(messages.map(|message| self.send(message))).await?;
        }
        self.await_replicas().await
    }

    /// Sends a reading of the late device, and seals it in all replicas.
    async fn send_late(&mut self, micros: i64) -> Result<()> {
        let message = self.crashes.model.borrow_mut().message(LATE_DEVICE, micros, None);
        self.send(message).await?;
        self.await_replicas().await?;
        for engine in self.sites.iter().flat_map(|site| engines(site)) {
            engine.seal_all()?;
        }
        Ok(())
    }

    async fn send(&self, message: RowMutation) -> Result<()> {
        let table = self.client.table(TABLE);
        retry(|| table.mutate_row(message.clone())).await
    }

    /// INV-83: an incremental backup skips unchanged partitions, and must notice a reading in an old one.
    async fn back_up_a_late_reading(&mut self) -> Result<()> {
        let (table, info) = (self.client.table(TABLE), self.client.admin().get_table(TABLE).await?);
        let row = RowRange::row(LATE_DEVICE.as_bytes());
        let full = table
            .read_backup_page(&info, &row, BackupPageOptions::default())
            .await?;
        self.send_late(days_ago(20) + MINUTE_MICROS).await?;
        let since = BackupPageOptions::default().since(full.mark);
        let changes = table.read_backup_page(&info, &row, since).await?;
        ensure!(
            changes.replaced_ranges.is_empty(),
            "the incremental backup is a full one"
        );
        ensure!(
            !changes.blocks.is_empty(),
            "the incremental backup lacks a late reading"
        );
        Ok(())
    }

    /// INV-70: the region loses power before it has flushed the new TTL. Its replicas return with the old one, and must
    /// have all that it keeps. Then the old partitions are dropped.
    async fn lower_ttl(&mut self) -> Result<()> {
        let home = &self.sites[..NODES as usize];
        // Only compacted files are deleted at once.
        for engine in home.iter().flat_map(|site| engines(site)) {
            Work::Compact.run(&engine)?;
        }
        let admin = self.client.admin();
        let change = TableChange::default().set_families([FamilyChange::new(READINGS).ttl(Some(10 * DAY))]);
        retry(|| admin.alter_table(TABLE, change.clone())).await?;
        self.await_replicas().await?;
        for tablet in home.iter().flat_map(|site| replicas(site)) {
            tablet.drop_expired().await;
        }
        home.iter().for_each(|site| self.crashes.ask(site, Moment::Now));
        self.await_replicas().await?;
        self.send_readings().await?;
        for tablet in self.sites.iter().flat_map(|site| replicas(site)) {
            tablet.flush().await?;
            tablet.drop_expired().await;
        }
        self.await_replicas().await
    }

    /// Checks the replicas again and again, until all have every message.
    async fn await_replicas(&self) -> Result<()> {
        let limit = time::elapsed() + CATCH_UP_LIMIT;
        loop {
            tokio::time::sleep(POLL).await;
            let mut lagging = None;
            for site in &self.sites {
                match self.check_site(site).with_context(|| site.name.clone()) {
                    Ok(true) => {}
                    Ok(false) => lagging = Some(anyhow!("{} lacks messages", site.name)),
                    // A peer region may receive messages out of order.
                    Err(error) if site.region != HOME => lagging = Some(error),
                    Err(error) => return Err(error),
                }
            }
            match lagging {
                None => return Ok(()),
                Some(error) if time::elapsed() > limit => return Err(error),
                Some(_) => {}
            }
        }
    }

    fn check_site(&self, site: &Site) -> Result<bool> {
        let tablets = replicas(site);
        let is_hosted = |row: &str| {
            tablets
                .iter()
                .any(|tablet| tablet.descriptor().range.contains(row.as_bytes()))
        };
        let mut is_current = DEVICES.into_iter().all(is_hosted);
        for tablet in &tablets {
            is_current &= self
                .crashes
                .model
                .borrow()
                .check(&*tablet.engine()?, &tablet.descriptor().range)?;
        }
        Ok(is_current)
    }
}

async fn retry<T, F: Future<Output = Result<T, ClientError>>>(attempt: impl Fn() -> F) -> Result<()> {
    until_done(TABLE, attempt).await.map_err(|error| anyhow!("{error}"))
}

/// A node's running replicas of the table.
fn replicas(site: &Site) -> Vec<Tablet> {
    let mut tablets = site.tablets();
    tablets.retain(|tablet| tablet.descriptor().table_name == TABLE && !tablet.is_retired());
    tablets
}

/// Their engines.
fn engines(site: &Site) -> Vec<Arc<RocksEngine>> {
    let engine = |tablet: Tablet| site.storage.rocks()?.engine(tablet.descriptor().tablet);
    replicas(site).into_iter().filter_map(engine).collect()
}
