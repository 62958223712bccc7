//! The resend command: stores a peer's rows that a client has brought, because that peer may never ship them (ADR 82).
//!
//! ```text
//! resend := 0x15 | link u64 | feed record of kind 1, with offsets (peer/feed.rs)
//! ```
//! INV-124: the entries are exactly those that the peer's feed has. So they lose to whatever followed them, and the
//! feed's own copy adds nothing (R3). East commits these, and is lost before it has shipped any:
//!
//! ```text
//! commit   where   entry                     west shows
//! 10       east    put a=1, b=1, c=1         nothing
//! 20       east    put b=2, by another       nothing
//! 30       west    delete c                  nothing
//! 10       west    the resent put            a=1, b=1
//!          west    east's feed, days later   a=1, b=2
//! ```
//! No cursor moves, so the rows stay above the GC safe point until the feed has brought them too (R12). They are
//! counted, and listed as late writes, only then.

use crate::apply::context::ApplyContext;
use crate::command::operation::remote::linked;
use crate::command::response;
use crate::peer::batch::{RemoteBatch, RemotePart};
use crate::peer::cursor::{Cursor, ResentRow};
use crate::peer::feed::{FeedEntry, at_offset, encode_write};
use crate::peer::lineage;
use crate::peer::quarantine::unknown_family;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{CommitTs, Error, ErrorKind, PackedBatch, Reason, RowRange, RowRef};
use tidemark_consensus::StateMachineFault;
use tidemark_runtime::mutant;

pub(crate) const KIND: u8 = 21;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Resend {
    link: u64,
    first: CommitTs,
    /// The offset of each row's hlc from `first`.
    offsets: Vec<u32>,
    pub(crate) batch: PackedBatch,
}

impl Resend {
    /// The command for the rows in `range`, if there are any. A batch with a range delete is never signed.
    pub(crate) fn part(link: u64, first: CommitTs, batch: &PackedBatch, range: &RowRange) -> Option<Resend> {
        let is_inside = |row: &RowRef<'_>| matches!(row, RowRef::Mutation { row, .. } if range.contains(row));
        let inside = (0..).zip(batch.rows()).filter(|(_, row)| is_inside(row));
        let offsets: Vec<u32> = inside.map(|(offset, _)| offset).collect();
        let batch = batch.subset(|index| offsets.binary_search(&(index as u32)).is_ok())?;
        Some(Resend {
            link,
            first,
            offsets,
            batch,
        })
    }

    fn rows(&self) -> impl Iterator<Item = (RowRef<'_>, CommitTs)> {
        let commit_ts = |offset: &u32| at_offset(self.first, u64::from(*offset));
        self.batch.rows().zip(self.offsets.iter().map(commit_ts))
    }
}

pub(crate) fn encode(command: &Resend) -> Bytes {
    let record = encode_write(command.first, Some(&command.offsets), None, &command.batch);
    [&[KIND][..], &command.link.to_le_bytes(), &record].concat().into()
}

pub(crate) fn decode(whole: &Bytes, r: &mut Reader<'_>) -> Result<Resend, Malformed> {
    let link = r.u64()?;
    match FeedEntry::decode(&whole.slice_ref(r.take(r.remaining())?))? {
        FeedEntry::Write {
            first,
            offsets: Some(offsets),
            request_id: None,
            batch,
        } if !batch.has_server_timestamps() => Ok(Resend {
            link,
            first,
            offsets,
            batch,
        }),
        _ => Err(Malformed("not rows with their offsets and timestamps")),
    }
}

pub(crate) fn apply(command: Resend, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let origin = command.first.region;
    let schema = match ctx
        .schema()
        .and_then(|schema| linked(&schema, origin, command.link).map(|()| schema))
    {
        Ok(schema) => schema,
        Err(error) => return Ok(response::failed(&error)),
    };
    ctx.settle_before(command.first)?;
    let received_hlc = ctx.state.publish(0).received_hlc(origin, &ctx.state.range);
    let mut newest = None;
    let mut lacks_family = false;
    for (row, commit_ts) in command.rows() {
        // The feed has brought this row, and a delete of it may have been purged since.
        if commit_ts.hlc <= received_hlc || commit_ts <= ctx.state.apply_state.purge_horizon {
            continue;
        }
        if unknown_family(&schema, &row).is_some() {
            lacks_family = true;
            continue;
        }
        let commit_ts = mutant!(ResentRowRestamped => crate::mutants::restamp(ctx, commit_ts), else commit_ts);
        ctx.put_row(&row, commit_ts, &schema.dropped, false);
        newest = newest.max(Some(commit_ts));
    }
    if let Some(newest) = newest {
        // Readers skip the rows that the feed has brought.
        ctx.log_remote_rows(command.first, &command.offsets, &command.batch, |row| {
            unknown_family(&schema, row).is_none()
        });
        ctx.state.record_entry(newest);
        let state = &mut ctx.state.apply_state;
        state.hlc_max = state.hlc_max.max(newest.hlc);
        // The tablet is no longer empty.
        state.rows_applied = state.rows_applied.max(1);
        // INV-51: if these rows are deleted here, a later copy must not take them for ones that never arrived.
        ctx.update_sync(|sync| sync.record_copied([(origin, newest.hlc)].into_iter()));
        expect_in_streams(&command, ctx);
        expect_in_unknown_streams(&command, ctx);
    }
    if lacks_family {
        let message = "some of them use a family that the peer's table lacks; it has stored the others of their tablet";
        return Ok(response::failed(&Error::invalid(Reason::FamilyNotFound, message)));
    }
    Ok(response::ok(&[]))
}

/// Notes in each stream's cursor the newest of the rows that it has not brought yet.
fn expect_in_streams(command: &Resend, ctx: &mut ApplyContext<'_>) {
    let mut changed = Vec::new();
    for (stream, cursor) in ctx.state.cursors_of(command.first.region) {
        let rows = cursor.range.intersect(&ctx.state.range);
        let Some((row, commit_ts)) = command.rows().filter(|(row, _)| rows.contains(row.key())).last() else {
            continue;
        };
        let hlc = commit_ts.hlc;
        let has_newer = cursor
            .resent
            .as_ref()
            .is_some_and(|resent| resent.hlc >= hlc && rows.contains(&resent.row));
        if hlc > cursor.greatest_hlc() && !has_newer {
            let mut cursor = cursor.clone();
            cursor.resent = Some(ResentRow {
                row: Bytes::copy_from_slice(row.key()),
                hlc,
            });
            changed.push((stream, cursor));
        }
    }
    for (stream, cursor) in changed {
        lineage::store_cursor(ctx, stream, cursor);
    }
}

/// Notes the newest of the rows whose stream has shipped nothing yet, so that not even its range is known.
fn expect_in_unknown_streams(command: &Resend, ctx: &mut ApplyContext<'_>) {
    let (origin, state) = (command.first.region, &*ctx.state);
    let lacks_cursor = |row: &[u8]| {
        let mut cursors = state.cursors_of(origin);
        state.range.contains(row) && !cursors.any(|(_, cursor)| cursor.range.contains(row))
    };
    let Some((row, commit_ts)) = command.rows().filter(|(row, _)| lacks_cursor(row.key())).last() else {
        return;
    };
    let noted = state.sync.resent.get(&origin);
    if noted.is_some_and(|noted| noted.hlc >= commit_ts.hlc && lacks_cursor(&noted.row)) {
        return;
    }
    let resent = ResentRow {
        row: Bytes::copy_from_slice(row.key()),
        hlc: commit_ts.hlc,
    };
    ctx.update_sync(|sync| drop(sync.resent.insert(origin, resent)));
}

/// INV-46: a stream that passes a resent row without bringing it comes from older disks. An origin loses its newest
/// rows first, so one row is enough to tell. `cursor` has recorded `batch`, and `tablet` is this tablet's range.
pub(super) fn check_shipped(cursor: &mut Cursor, batch: &RemoteBatch, tablet: &RowRange) -> Result<(), Error> {
    let Some(ResentRow { row, hlc }) = &cursor.resent else {
        return Ok(());
    };
    let brings_it = |part: &RemotePart| (part.first.hlc..=part.last_commit_ts().hlc).contains(hlc);
    // After a split, the sibling has the same note.
    let is_ours = tablet.contains(row) && cursor.range.contains(row);
    // A retry can get a signature for a row from before the link. Such a row comes with the copy.
    let precedes_stream = batch.first_seq == 1 && batch.history.record_hlcs.first().is_some_and(|first| first >= hlc);
    if !is_ours || precedes_stream || batch.parts.iter().any(brings_it) || !batch.unreadable.is_empty() {
        cursor.resent = None;
    } else if cursor.applied_hlc >= *hlc {
        let message = "the origin's feed no longer has rows that it acknowledged, and that a client has resent";
        return Err(Error::new(
            ErrorKind::FailedPrecondition,
            Reason::OriginRolledBack,
            message,
        ));
    }
    Ok(())
}
