//! `copy`: writes every visible version of HBase's tables to Tidemark.
//!
//! A delete in Tidemark removes only what has arrived before it, so a copy must not run beside other writes: it could
//! bring back a cell that was deleted after it had been read. Therefore a copy starts only on an empty table, and holds
//! the record `COPYING`, which makes the gateways refuse replication, until all of its tables are done.
//!
//! `--since` adds to a table that has rows. The operator thereby states that nothing is deleted from it.
//!
//! The record's value identifies the process. A second process takes over, and the first stops before its next write.

use crate::limits::{MIGRATION_PARALLEL_DEFAULT, MIGRATION_PARALLEL_MAX};
use crate::migrate::differ::now_ms;
use crate::migrate::findings::{self, Finding};
use crate::migrate::output::{conclude, print};
use crate::migrate::pair::{Clusters, OFFLINE, Pair};
use crate::migrate::progress::{Progress, Tally, Window};
use crate::migrate::span::Span;
use crate::migrate::sweep::Sweep;
use crate::migrate::verify::{time_ms, time_text};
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
/// The key of the record that says when the last finished copy began, in milliseconds as 8 bytes.
const COPIED: &str = "copied";

#[derive(Args)]
#[command(about = None, long_about = None)]
pub(crate) struct Options {
    /// Use no replication peer, because the tables get no writes in HBase, or --since will copy those later
    #[arg(long)]
    offline: bool,
    /// For tables that only grow: add the cells with a timestamp from this time on, such as -6h or RFC 3339
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_ms)]
    since: Option<i64>,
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
        let (progress, tally) = (sweep.progress(), sweep.tally());
        is_complete &= tally.failed_rows == 0;
        let verdict = match (tally.failed_rows, progress.window.since_ms) {
            (0, None) => "complete",
            (0, Some(_)) => "complete-since",
            _ => "incomplete",
        };
        let (since, started) = (time_text(progress.window.since_ms)?, time_text(progress.started_ms)?);
        let counts = format!("cells={} expired={}", tally.cells, tally.expired);
        print(
            sweep.pair.name(),
            format_args!(
                "{verdict} {counts} rejected_rows={} since={since} started={started}",
                tally.failed_rows
            ),
        )?;
    }
    let next = if options.offline || options.since.is_some() {
        "if HBase has taken writes since the start, stop them and run `tidemark-hbase copy --since`; then run \
         `tidemark-hbase verify --all`"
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
        let mut saved = None;
        if pair.record(COPYING).await?.is_some() {
            saved = Sweep::saved(pair, COMMAND).await?;
        }
        if let Some(since_ms) = options.since {
            if options.offline {
                pair.set_record(OFFLINE, Some(Bytes::new())).await?;
            }
            ensure!(
                pair.record(OFFLINE).await?.is_some(),
                "{name} has been verified, or was not copied offline; after the cut-over, copying would bring back \
                 deleted cells\nnext: if the applications still write only to HBase, add --offline"
            );
            return catching_up(pair, since_ms, saved).await;
        }
        let Some(saved) = saved else {
            bail!(
                "table {name} already has rows in Tidemark, from a finished copy, replication or an application; \
                 copying now could bring back deleted cells\nnext: run `tidemark-hbase verify`, with --repair to mend \
                 differences; add --since if the table only grows; or, if no application has written to Tidemark, \
                 disable the peer, run `tidemark delete {} --all-rows` and copy again",
                pair.table.table.name()
            );
        };
        ensure!(
            saved.window.since_ms.is_none(),
            "a copy of {name} with --since was interrupted\nnext: run it again with --since"
        );
        eprintln!("copy {name}: continuing after {} cells", saved.tally.cells);
        return Ok(saved);
    }
    ensure!(
        options.since.is_none(),
        "table {name} has no rows in Tidemark, so it would lack the older cells\n\
         next: run `tidemark-hbase copy --offline`"
    );
    if !options.offline {
        let findings = findings::replication(&pair.schema, &pair.clusters.peers().await);
        findings
            .iter()
            .for_each(|finding| tidemark_serving::say(format_args!("copy {name}: {finding}")));
        ensure!(
            !findings.iter().any(|finding| matches!(finding, Finding::Pending(_))),
            "HBase would not keep the writes that {name} gets during the copy\n\
             next: take the pending steps above, or add --offline if the table gets no writes or only grows"
        );
    }
    pair.set_record(OFFLINE, options.offline.then(Bytes::new)).await?;
    Ok(Progress::new(&source.cluster_id, Window::default()))
}

/// It never continues an `interrupted` copy: the rows that were finished then may have got cells since.
async fn catching_up(pair: &Pair, mut since_ms: i64, interrupted: Option<Progress>) -> Result<Progress> {
    let name = pair.name();
    ensure!(
        since_ms <= now_ms(),
        "nothing would be copied\nnext: give --since a time in the past"
    );
    let earlier_ms = match interrupted.map(|progress| progress.window.since_ms) {
        Some(None) => bail!("the first copy of {name} is not complete\nnext: finish it, without --since"),
        Some(since_ms) => since_ms,
        None => (pair.record(COPIED).await?).and_then(|record| Some(i64::from_be_bytes(*record.first_chunk()?))),
    };
    if let Some(earlier_ms) = earlier_ms
        && earlier_ms < since_ms
    {
        let time = time_text(Some(earlier_ms))?;
        eprintln!("copy {name}: starting at {time} instead, because the last copy may have missed cells from then on");
        since_ms = earlier_ms;
    }
    let (since_ms, until_ms) = (Some(since_ms), None);
    Ok(Progress::new(
        &pair.clusters.source.cluster_id,
        Window { since_ms, until_ms },
    ))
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
        let started = (sweep.progress().started_ms).map(|ms| Bytes::copy_from_slice(&ms.to_be_bytes()));
        sweep.pair.set_record(COPIED, started).await?;
        sweep.pair.set_record(COPYING, None).await?;
        sweep.forget().await?;
    }
    Ok(())
}

async fn copy_span(sweep: Arc<Sweep>, owner: Bytes, span: Span) -> Result<()> {
    let since_ms = sweep.progress().window.since_ms;
    let mut scan = sweep.pair.scan_source(span.clone()).since(since_ms);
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
