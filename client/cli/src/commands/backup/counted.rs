//! Keeps the console from counting a backup that `verify` or `prune` finds missing or damaged (INV-145).

use super::Location;
use crate::context::Context;
use crate::failure::{Failure, Result};
use std::time::Duration;
use tidemark_backup::{Backup, BackupId, State, Store};
use tidemark_client::RegionBackups;

const TIMEOUT: Duration = Duration::from_secs(10);

/// The last backup of each table, according to the regions. No method fails, because both commands must work without a
/// cluster.
pub(super) struct Counted(Result<RegionBackups>);

impl Counted {
    /// Asks the regions and then lists the location. In the other order, a backup that finishes in between would seem
    /// to be missing.
    pub(super) async fn fetch_and_list(
        context: &Context,
        location: &Location,
    ) -> Result<(Counted, Store, Vec<Backup>)> {
        let fetch = async {
            if !context.has_address()? {
                return Err(Failure::usage("no --address or --profile was given"));
            }
            let client = context.client_with_timeout(TIMEOUT).await?;
            Ok(client.admin().backups().await?)
        };
        let counted = Counted(fetch.await);
        let (store, all) = location.list().await?;
        Ok((counted, store, all))
    }

    /// `before` is the listing with which the command began. A read-only store cannot record the `damaged` backups.
    pub(super) async fn report_lost(self, context: &Context, store: &Store, before: &[Backup], damaged: &[&BackupId]) {
        let Ok(after) = tidemark_backup::list(store, None).await else {
            return eprintln!("warning: cannot list {}, so the console was not updated", store.url());
        };
        let is_intact = |id: &BackupId| {
            let is_complete = |backup: &Backup| backup.id == *id && is_kept(backup);
            !damaged.contains(&id) && after.iter().any(is_complete)
        };
        let counted = match self.0 {
            Ok(counted) => counted,
            Err(failure) => {
                let mut finished = before.iter().filter(|backup| was_complete(backup));
                let is_last = |backup: &&Backup| {
                    let follows = |other: &Backup| other.source == backup.source && other.sequence > backup.sequence;
                    !before.iter().any(|other| was_complete(other) && follows(other))
                };
                if let Some(backup) = finished.find(|backup| is_last(backup) && !is_intact(&backup.id)) {
                    warn(&backup.id, &failure);
                }
                return;
            }
        };
        for last in counted.tables.iter().filter(|last| last.state != "lost") {
            let Ok(id) = last.backup.parse::<BackupId>() else {
                continue;
            };
            // A location has several spellings.
            let is_here = last.location == store.url() || before.iter().any(|backup| backup.id == id);
            if is_here && !is_intact(&id) {
                match report(context, &last.region, &last.table, (&last.backup, &last.location)).await {
                    Ok(()) => eprintln!("warning: {} has lost its last backup, {id}; take another", last.table),
                    Err(failure) => warn(&id, &failure),
                }
            }
        }
    }
}

/// An offline backup is not lost, although its restore must wait.
fn is_kept(backup: &Backup) -> bool {
    matches!(backup.state, State::Complete | State::Offline { .. })
}

fn was_complete(backup: &Backup) -> bool {
    matches!(backup.state, State::Complete | State::Damaged { .. })
}

fn warn(id: &BackupId, failure: &Failure) {
    eprintln!("warning: the console may count {id} until the next backup: {failure}");
}

/// Records in `region` that a backup is lost. Only the region that took a backup has the backup's record.
async fn report(context: &Context, region: &str, table: &str, backup: (&str, &str)) -> Result<()> {
    let client = context.client_in_regions(TIMEOUT, &[region]).await?;
    let history = client.admin().get_table(table).await?.history;
    Ok(client.table(table).record_lost_backup(&history, backup).await?)
}
