//! Runs the engine's background work as steps of the simulation, and crashes nodes in the middle of it.
//!
//! RocksDB has no WAL here, so a crash keeps what was flushed. It may flush at any time, so the hard case is a flush
//! between two writes of a spill or a seal. A flush itself is complete once the manifest lists its files.

use super::model::Model;
use crate::audit::HOME;
use crate::control::Control;
use crate::site::Site;
use crate::time;
use anyhow::{Context, Result, bail};
use std::cell::RefCell;
use std::fs::{self, File};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tidemark_engine::{Engine, EngineError, Maintenance, RocksEngine};
use tidemark_tablet::EngineFactory;
use turmoil::Sim;

pub(super) const IN_SPILL: &str = "crash in a spill";
pub(super) const IN_SEAL: &str = "crash in a seal";
pub(super) const IN_FLUSH: &str = "crash in a flush";
pub(super) const AFTER_FLUSH: &str = "crash before a flush deleted retired files";

/// A head of any size is due for a seal at this age.
const SEAL_AGE: Duration = Duration::from_secs(48 * 3_600);

/// Background work of an engine.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work {
    Spill,
    Seal,
    Flush,
    Compact,
}

impl Work {
    pub(super) fn run(self, engine: &RocksEngine) -> Result<(), EngineError> {
        match self {
            Work::Spill => engine.spill_all(),
            Work::Seal => {
                // The head's age counts from the first time that it is asked.
                engine.needs_sealing(time::elapsed());
                engine.seal_head(time::elapsed() + SEAL_AGE).map(drop)
            }
            Work::Flush => engine.flush(),
            Work::Compact => engine.flush().map(|()| engine.compact()),
        }
    }
}

/// When a node loses power.
#[derive(Clone, Copy, Debug)]
pub(super) enum Moment {
    Now,
    /// Before this write of a spill, or after a shorter spill.
    InSpill(u64),
    /// The same for a seal.
    InSeal(u64),
    /// When a flush has written its files and this percentage of its records in the manifest.
    InFlush(u64),
    /// When a flush is durable, and has yet to delete the files that it has made obsolete.
    AfterFlush,
}

/// The crashes that the driver has yet to execute. It does so between two ticks, so that the node never acts on the
/// interrupted work. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Crashes {
    pending: Rc<RefCell<Vec<Crash>>>,
    /// What must survive them.
    pub(super) model: Rc<RefCell<Model>>,
}

type Crash = (Arc<Site>, Moment);

impl Crashes {
    pub(super) fn ask(&self, site: &Arc<Site>, moment: Moment) {
        self.pending.borrow_mut().push((site.clone(), moment));
    }

    /// Crashes and restarts the nodes.
    pub(crate) fn execute(&self, sim: &mut Sim<'_>, control: &Control) -> Result<()> {
        for (site, moment) in self.pending.take() {
            tracing::info!(host = %site.name, ?moment, "crash");
            control.trace.event(&site.name, format!("{moment:?}").as_bytes());
            let mut torn = Vec::new();
            for engine in super::engines(&site) {
                match moment {
                    Moment::Now => {}
                    Moment::InSpill(step) => control.mark(IN_SPILL, flush_during(Work::Spill, &engine, step)?),
                    Moment::InSeal(step) => control.mark(IN_SEAL, flush_during(Work::Seal, &engine, step)?),
                    Moment::InFlush(percent) => torn.extend(flush_to_tear(&engine, percent)?),
                    Moment::AfterFlush => control.mark(AFTER_FLUSH, interrupt(Work::Flush, &engine, 1)?),
                }
            }
            let replicas = Vec::from_iter(super::replicas(&site).iter().map(|tablet| tablet.descriptor().clone()));
            site.detach();
            sim.crash(site.name.as_str());
            site.storage.disk.crash();
            for (manifest, length) in torn {
                File::options().write(true).open(manifest)?.set_len(length)?;
                control.mark(IN_FLUSH, true);
            }
            // A peer region may receive messages out of order.
            if site.region == HOME {
                let factory = site.storage.rocks().context("the node has never started")?;
                for replica in replicas {
                    let engine = factory.open(replica.tablet)?;
                    let checked = self.model.borrow().check_files(&*engine, &replica.range);
                    checked.with_context(|| format!("the files of {} after a crash at {moment:?}", site.name))?;
                }
            }
            sim.bounce(site.name.as_str());
        }
        Ok(())
    }
}

/// Runs the work up to a step. Returns false if it has ended earlier.
fn interrupt(work: Work, engine: &RocksEngine, step: u64) -> Result<bool> {
    engine.interrupt_at(step);
    let ended = work.run(engine);
    engine.interrupt_at(0);
    match ended {
        Ok(()) => Ok(false),
        Err(EngineError::Cancelled) => Ok(true),
        Err(error) => bail!("{work:?} fails: {error}"),
    }
}

fn flush_during(work: Work, engine: &RocksEngine, step: u64) -> Result<bool> {
    let is_interrupted = interrupt(work, engine, step)?;
    engine.flush()?;
    Ok(is_interrupted)
}

/// Flushes. Returns the manifest and a length at which it lacks part of the flush, unless there was nothing to flush.
fn flush_to_tear(engine: &RocksEngine, percent: u64) -> Result<Option<(PathBuf, u64)>> {
    let current = fs::read_to_string(engine.dir().join("CURRENT")).context("no manifest")?;
    let manifest = engine.dir().join(current.trim());
    let before = fs::metadata(&manifest)?.len();
    interrupt(Work::Flush, engine, 1)?;
    let added = fs::metadata(&manifest)?.len() - before;
    Ok((added > 0).then_some((manifest, before + added * percent / 100)))
}
