//! `copy`: writes every visible version of HBase's tables to Tidemark.
//!
//! A delete in Tidemark removes only what has arrived before it, so a copy must not run beside other writes: it could
//! bring back a cell that was deleted after it had been read. Therefore a copy starts only on an empty table, and holds
//! the record `COPYING`, which makes the gateways refuse replication, until all of its tables are done.
//!
//! The record's value identifies the process. A second process takes over, and the first stops before its next write.

use crate::limits::{MIGRATION_PARALLEL_DEFAULT, MIGRATION_PARALLEL_MAX};
use crate::migrate::findings::{self, Finding};
use crate::migrate::output::{conclude, print};
use crate::migrate::pair::{Clusters, OFFLINE, Pair};
use crate::migrate::progress::{Progress, Tally, Window};
use crate::migrate::span::Span;
use crate::migrate::sweep::Sweep;
use crate::names::TableName;
use crate::write::COPYING;
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use clap::{Args, value_parser};
use futures::TryStreamExt;
use std::process::ExitCode;
use std::sync::Arc;
use tidemark_client::ScanRequest;

const COMMAND: &str = "copy";

#[derive(Args)]
#[command(about = None, long_about = None)]
pub(crate) struct Options {
    /// Nothing writes to these tables in HBase any more, so no replication peer is needed
    #[arg(long)]
    offline: bool,
    /// How many of HBase's regions to read at once
    #[arg(long, value_name = "N", default_value_t = MIGRATION_PARALLEL_DEFAULT)]
    #[arg(value_parser = value_parser!(u8).range(1..=i64::from(MIGRATION_PARALLEL_MAX)))]
    parallel: u8,
}

pub(crate) async fn run(clusters: &Arc<Clusters>, tables: &[TableName], options: &Options) -> Result<ExitCode> {
    let mut sweeps = Vec::new();
    for name in tables {
        let pair = Pair::open(clusters, name).await?;
        let progress = starting_point(&pair, options).await?;
        sweeps.push(Arc::new(Sweep::new(pair, COMMAND, progress)));
    }
    let owner = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
    if let Err(error) = copy_all(&sweeps, &owner, options.parallel).await {
        bail!("{error:#}\nnext: the copy is NOT complete; leave the peer disabled, and run this again to continue");
    }
    let mut is_complete = true;
    for sweep in &sweeps {
        let tally = sweep.tally();
        is_complete &= tally.failed_rows == 0;
        let verdict = if tally.failed_rows == 0 {
            "complete"
        } else {
            "incomplete"
        };
        let counts = format!("cells={} expired={}", tally.cells, tally.expired);
        print(
            sweep.pair.name(),
            format_args!("{verdict} {counts} rejected_rows={}", tally.failed_rows),
        )?;
    }
    let next = if options.offline {
        "run `tidemark-hbase verify --all`"
    } else {
        "run enable_peer in the HBase shell, and `tidemark-hbase verify` once the peer has caught up"
    };
    let failure = format!("all other cells are copied; change or delete the rejected ones in HBase, then {next}");
    Ok(conclude(is_complete, next, &failure))
}

/// Fails if a copy would not be safe.
async fn starting_point(pair: &Pair, options: &Options) -> Result<Progress> {
    let (name, source) = (pair.name(), &pair.clusters.source);
    let mut chunks = pair.table.table.scan_chunks(ScanRequest::all().limit(1));
    // An empty table starts anew whatever was saved, because its rows may have been deleted since.
    if chunks.try_next().await?.is_some() {
        let is_held = pair.record(COPYING).await?.is_some();
        let Some(saved) = Sweep::saved(pair, COMMAND).await?.filter(|_| is_held) else {
            bail!(
                "table {name} already has rows in Tidemark, from a finished copy, replication or an application; \
                 copying now could bring back deleted cells\nnext: run `tidemark-hbase verify`, with --repair to mend \
                 differences; or, if no application has written to Tidemark, disable the peer, run \
                 `tidemark delete {} --all-rows` and copy again",
                pair.table.table.name()
            );
        };
        eprintln!("copy {name}: continuing after {} cells", saved.tally.cells);
        return Ok(saved);
    }
    if !options.offline {
        let findings = findings::replication(&pair.schema, &pair.clusters.peers().await);
        findings.iter().for_each(|finding| eprintln!("copy {name}: {finding}"));
        ensure!(
            !findings.iter().any(|finding| matches!(finding, Finding::Pending(_))),
            "HBase would not keep the writes that {name} gets during the copy\n\
             next: take the pending steps above, or add --offline if the table gets no writes"
        );
    }
    pair.set_record(OFFLINE, options.offline.then(Bytes::new)).await?;
    Ok(Progress::new(&source.cluster_id, Window::default()))
}

async fn copy_all(sweeps: &[Arc<Sweep>], owner: &Bytes, parallel: u8) -> Result<()> {
    for sweep in sweeps {
        sweep.save().await?;
        sweep.pair.set_record(COPYING, Some(owner.clone())).await?;
    }
    for sweep in sweeps {
        let work = |span| copy_span(sweep.clone(), owner.clone(), span);
        sweep.run(&[Bytes::new()], parallel, work).await?;
    }
    for sweep in sweeps {
        ensure_owner(&sweep.pair, owner).await?;
    }
    for sweep in sweeps {
        sweep.pair.set_record(COPYING, None).await?;
        sweep.forget().await?;
    }
    Ok(())
}

async fn copy_span(sweep: Arc<Sweep>, owner: Bytes, span: Span) -> Result<()> {
    let mut scan = sweep.pair.scan_source(span.clone());
    while let Some(cells) = scan.next().await? {
        // The last row may continue in the next page.
        let finished = cells.last().and_then(|last| span.before(&last.row));
        ensure_owner(&sweep.pair, &owner).await?;
        let stored = sweep.pair.store(cells).await?;
        let tally = Tally {
            cells: stored.written,
            expired: stored.expired,
            failed_rows: stored.rejected.len() as u64,
            ..Tally::default()
        };
        sweep.advance(finished, tally);
    }
    sweep.advance(Some(span), Tally::default());
    Ok(())
}

async fn ensure_owner(pair: &Pair, owner: &Bytes) -> Result<()> {
    ensure!(
        pair.record(COPYING).await?.as_ref() == Some(owner),
        "another process has taken over the copy of {}, or the table was dropped or truncated",
        pair.name()
    );
    Ok(())
}
