//! `ReadBackupPage`: one page of a backup, read by the leader of the tablet in which the requested range starts.

use crate::context::{ServiceContext, TableView};
use crate::convert::{row_ranges, wire_family, wire_range};
use crate::data::history::{last_hlc_before, prepare_read};
use crate::rpc::admission::ScanPermit;
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, ReplicaChoice, at_leader_of_row, forwarded_request};
use parking_lot::Mutex;
use std::collections::VecDeque;
use tidemark_base::{CommitTs, Error, ErrorKind, Hlc, Reason, RegionId, RowRange, TableId};
use tidemark_proto::v1;
use tidemark_tablet::{BackupMark, BackupPage, BackupPageRequest, BackupPosition, BackupRecord, Tablet};

/// Handles `ReadBackupPage`.
pub async fn read_backup_page(
    context: &ServiceContext,
    call: &Call,
    request: v1::ReadBackupPageRequest,
) -> Result<v1::ReadBackupPageResponse, Failure> {
    let rows = row_ranges(request.range.as_slice())?
        .pop()
        .unwrap_or_else(RowRange::all);
    if rows.is_empty() {
        return Err(Error::invalid(Reason::RequestInvalid, "the range to read is empty").into());
    }
    let table = table_with_id(context, &request.table, request.table_id).await?;
    let table_id = table.id;
    let (request, rows, permit) = (&request, &rows, &ScanPermit::default());
    let local = |replica: Tablet| async move {
        let as_of = request.as_of_micros.map(last_hlc_before);
        prepare_read(context, call, &replica, ReplicaChoice::Leader, as_of).await?;
        let permit = permit.take(&context.admission, &call.principal).await?;
        let read = BackupPageRequest {
            rows: rows.clone(),
            revision: request.revision,
            backup: context.rng_source.next_u64(),
            since: request.since.as_ref().map(mark),
            full: request.full,
            as_of,
            previous: request.previous.as_ref().map(mark),
            inside: request.inside.as_ref().map(position),
        };
        if let Some(position) = &read.inside {
            context.backup_cuts.check(table_id, position.cut.hlc)?;
        }
        let page = replica.read_backup_page(read, permit).await?;
        if let Some(position) = page.inside.as_ref().filter(|_| request.inside.is_none()) {
            context.backup_cuts.add(table_id, position.cut.hlc);
        }
        Ok(wire_page(page, &replica.descriptor().range))
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| async move {
        let request = forwarded_request(context, request.clone(), hop);
        Ok(client.read_backup_page(request).await?.into_inner())
    };
    let policy = Forwarding::read(ReplicaChoice::Leader);
    let (response, _) = at_leader_of_row(context, call, table, &rows.start[..], policy, local, remote).await?;
    Ok(response)
}

/// The cuts at which this node has recently begun to read a large row. A position with any other cut would read the
/// table as of a time that its caller has chosen, without the permission `history`.
#[derive(Debug, Default)]
pub struct BackupCuts(Mutex<VecDeque<(TableId, Hlc)>>);

impl BackupCuts {
    /// A backup reads at most one large row of each tablet at a time.
    const CUTS_MAX: usize = 1_024;

    fn add(&self, table: TableId, cut: Hlc) {
        let mut cuts = self.0.lock();
        if cuts.len() == Self::CUTS_MAX {
            cuts.pop_front();
        }
        cuts.push_back((table, cut));
    }

    /// After this error, a backup reads the row again from its start.
    fn check(&self, table: TableId, cut: Hlc) -> Result<(), Error> {
        if self.0.lock().contains(&(table, cut)) {
            return Ok(());
        }
        let message = "this node has not begun to read the large row at that position";
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::PinExpired, message))
    }
}

/// Fails with `TABLE_NOT_FOUND` if the name now belongs to a table with another ID.
pub(super) async fn table_with_id(context: &ServiceContext, name: &str, id: u64) -> Result<TableView, Failure> {
    let resolve = |table: &TableView| -> Result<TableView, Failure> {
        if table.id.0 == id {
            return Ok(table.clone());
        }
        let message = format!("the name {} now belongs to another table", table.name);
        let error = Error::new(ErrorKind::NotFound, Reason::TableNotFound, message);
        Err(error.action("start again with that table").into())
    };
    context.with_table(name, resolve).await
}

fn mark(wire: &v1::BackupMark) -> BackupMark {
    BackupMark {
        record: BackupRecord {
            backup: wire.backup,
            index: wire.index,
        },
        now_micros: wire.now_micros,
    }
}

fn position(wire: &v1::BackupPosition) -> BackupPosition {
    BackupPosition {
        cut: CommitTs {
            epoch: wire.cut_epoch,
            hlc: Hlc(wire.cut_hlc),
            region: RegionId(u16::MAX),
        },
        replaced: wire.replaced,
        after: wire.after.clone(),
    }
}

fn wire_position(position: BackupPosition) -> v1::BackupPosition {
    v1::BackupPosition {
        cut_epoch: position.cut.epoch,
        cut_hlc: position.cut.hlc.0,
        replaced: position.replaced,
        after: position.after,
    }
}

fn wire_page(page: BackupPage, tablet: &RowRange) -> v1::ReadBackupPageResponse {
    v1::ReadBackupPageResponse {
        families: page.schema.families.iter().map(wire_family).collect(),
        now_micros: page.now_micros,
        range: Some(wire_range(&page.rows)),
        cells: page.cells,
        blocks: page.blocks,
        replaced_ranges: page.replaced_ranges.iter().map(wire_range).collect(),
        replaced_buckets: page.replaced_buckets.into_iter().map(u32::from).collect(),
        visible_cells: page.visible_cells,
        counted_from: page.counted_from,
        diverged: page.diverged,
        mark: page.mark.map(|mark| v1::BackupMark {
            backup: mark.record.backup,
            index: mark.record.index,
            now_micros: mark.now_micros,
        }),
        mark_range: Some(wire_range(tablet)),
        inside: page.inside.map(wire_position),
    }
}
