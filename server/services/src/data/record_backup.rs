//! `RecordBackup`: stores a client's report of a complete backup, or of its loss, in the catalog.

use crate::access::Authorization;
use crate::context::ServiceContext;
use crate::rpc::errors::Failure;
use tidemark_base::{Error, Reason};
use tidemark_catalog::{BackupRecord, Command};
use tidemark_proto::v1;

/// Every node keeps these texts in memory.
const TEXT_BYTES_MAX: usize = 512;

pub(super) async fn record_backup(
    context: &ServiceContext,
    caller: &Authorization,
    request: v1::RecordBackupRequest,
) -> Result<v1::RecordBackupResponse, Failure> {
    let texts = [&request.table, &request.history, &request.backup, &request.location];
    if texts.iter().any(|text| !(1..=TEXT_BYTES_MAX).contains(&text.len())) {
        let message = format!("the table, history, backup and location must each have 1 to {TEXT_BYTES_MAX} bytes");
        return Err(Error::invalid(Reason::RequestInvalid, message).into());
    }
    // The catalog finds a lost backup by its history, whatever name its table has now.
    let view = context.catalog.view();
    let same_history = view.tables.values().filter(|table| table.history == request.history);
    for table in same_history.filter(|table| request.lost && table.name != request.table) {
        caller
            .for_method("/tidemark.v1.Data/RecordBackup")?
            .check_table(&table.name)
            .await?;
    }
    context.check_clock()?;
    let backup = BackupRecord {
        id: request.backup,
        location: request.location,
        history: request.history,
        data_ms: context.clock.now_ms().saturating_sub(request.age_ms),
        is_lost: request.lost,
    };
    let table = request.table;
    // Callers need not administer the cluster, so they get one proposal at a time.
    let _turn = context.changing_catalog.lock().await;
    context.catalog.execute(Command::RecordBackup { table, backup }).await?;
    Ok(v1::RecordBackupResponse {})
}
