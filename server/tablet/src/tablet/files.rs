//! The leader's side of moving series blocks as files, for a restore and for a copy (ADR 90).

use super::Tablet;
use crate::apply::arrivals::Arrivals;
use crate::command::operation::ingest::{self, Ingest, Source};
use crate::propose::proposal::{Foreign, Proposal};
use tidemark_base::Result;
use tidemark_consensus::LogStore;
use tidemark_consensus::attachments::Attachment;
use tidemark_engine::{BlockFiles, CancelCheck, Engine, EngineError, EntryBatch, InlineCheck};

/// About the size of a log entry with entries that are not in files. Writes wait behind it.
const INLINE_BYTES: usize = 1 << 20;

/// An entry batch, ready to be proposed.
pub(super) struct Prepared {
    /// The entry batches that are proposed inline. They go first, because they have the tombstones.
    pub(super) inline: Vec<EntryBatch>,
    pub(super) files: Vec<(BlockFiles, Vec<Attachment>)>,
}

impl Prepared {
    /// Blocks.
    pub(super) fn new(
        engine: &dyn Engine,
        entry_batch: &EntryBatch,
        stays_inline: InlineCheck<'_>,
        should_continue: CancelCheck<'_>,
    ) -> std::result::Result<Prepared, EngineError> {
        let (rest, built) = engine.build_files(entry_batch, stays_inline, should_continue)?;
        let inline = rest.divide(INLINE_BYTES);
        let with_hashes = |built: BlockFiles| {
            let attachments = Vec::from_iter(built.files.iter().map(|file| Attachment::new(file.bytes.clone())));
            (built, attachments)
        };
        Ok(Prepared {
            inline: inline.map_err(|error| EngineError::Invalid(format!("invalid entry batch: {error}")))?,
            files: built.into_iter().map(with_hashes).collect(),
        })
    }
}

/// Lets the log link the leader's files, until it is dropped.
struct Offer<'a> {
    log: &'a dyn LogStore,
    hashes: Vec<u128>,
}

impl Drop for Offer<'_> {
    fn drop(&mut self) {
        for hash in &self.hashes {
            self.log.offer_file(*hash, None);
        }
    }
}

impl Tablet {
    /// Commits the files, one entry after the other.
    pub(super) async fn propose_files(
        &self,
        source: Source,
        files: Vec<(BlockFiles, Vec<Attachment>)>,
        arrivals: &Arrivals,
    ) -> Result<()> {
        for (built, attachments) in files {
            let offer = Offer {
                log: &**self.inner.host.log(),
                hashes: attachments.iter().map(|file| file.hash).collect(),
            };
            for (file, hash) in built.files.iter().zip(&offer.hashes) {
                offer.log.offer_file(*hash, file.path.as_deref());
            }
            let bytes = attachments.iter().map(|file| file.bytes.len()).sum();
            let foreign = Foreign {
                greatest_hlc: built.origins.greatest_hlc(),
                expanded_bytes: 0,
            };
            let families = built.families.clone();
            let bounds = built.origins.bounds().collect();
            let arrivals = arrivals.clone();
            let encode = Box::new(move |commit_ts| {
                ingest::encode(&Ingest {
                    commit_ts,
                    source,
                    families,
                    bounds,
                    arrivals,
                })
            });
            let proposal = |responder| Proposal::Timed(foreign, encode, attachments, responder);
            self.propose_and_wait(bytes, proposal).await?;
        }
        Ok(())
    }
}
