//! Decides whether a region's copy of a replicated table is fit for a backup.

use crate::error::{BackupError, Result};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_client::{Admin, CopyUse, LinkStatus, Ownership, ReplicationMode, TableInfo};

/// The RPO above which a standby is reported, unless the table has a `max-rpo`.
const RPO_LARGE: Duration = Duration::from_secs(60);

/// A standby whose RPO is large or unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandbyLag {
    /// The primary's name.
    pub primary: String,
    /// The standby has the primary's writes before this time, in microseconds since the Unix epoch; `None` if unknown.
    pub complete_through_micros: Option<i64>,
}

/// What a region lacks of a table, as far as it knows.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// Why the copy is incomplete, if it is.
    pub(crate) gap: Option<String>,
    pub(crate) lag: Option<StandbyLag>,
}

impl Coverage {
    /// Asks the region of `admin`. Fails with `COPY_INCOMPLETE` if there is a gap, unless that is allowed.
    pub(crate) async fn check(admin: &Admin, info: &TableInfo, region: &str, allow_gap: bool) -> Result<Coverage> {
        let links = if info.peers.is_empty() {
            Vec::new()
        } else {
            match admin.replication_status(Some(&info.name), false).await {
                Err(error) if error.reason() == Reason::NotReplicated => Vec::new(),
                links => links?,
            }
        };
        let gap = (!info.state.allows(CopyUse::Backup)).then(|| format!("it {}", info.state.describe()));
        if gap.is_some() && !allow_gap {
            return Err(incomplete(info, region));
        }
        if info.restore.is_some() {
            let message = format!("table {} is being restored", info.name);
            let error = Error::new(ErrorKind::FailedPrecondition, Reason::CopyIncomplete, message);
            let action = "wait for tidemark backup restore; if that has stopped, run it again";
            return Err(BackupError::Client(error.action(action).into()));
        }
        let lag = StandbyLag::of(region, info.ownership.as_ref(), info.max_rpo, &links);
        Ok(Coverage { gap, lag })
    }
}

impl StandbyLag {
    /// `None` unless `region` is a standby whose RPO is large or unknown.
    fn of(
        region: &str,
        ownership: Option<&Ownership>,
        max_rpo: Option<Duration>,
        links: &[LinkStatus],
    ) -> Option<StandbyLag> {
        let is_standby = |ours: &&Ownership| ours.mode == ReplicationMode::ActivePassive && ours.owner != region;
        let primary = &ownership.filter(is_standby)?.owner;
        let known = links
            .iter()
            .find(|link| link.peer == *primary && link.complete_through_micros > 0);
        let is_current = known.is_some_and(|link| Duration::from_millis(link.rpo_ms) <= max_rpo.unwrap_or(RPO_LARGE));
        (!is_current).then(|| StandbyLag {
            primary: primary.clone(),
            complete_through_micros: known.map(|link| link.complete_through_micros),
        })
    }
}

fn incomplete(info: &TableInfo, region: &str) -> BackupError {
    let table = &info.name;
    let message = format!("the copy of table {table} in {region} {}", info.state.describe());
    let action = format!(
        "back up a region that has a complete copy, or finish the copy or resync that tidemark replication status \
         {table} shows; --allow-incomplete takes a partial backup"
    );
    let error = Error::new(ErrorKind::FailedPrecondition, Reason::CopyIncomplete, message).action(action);
    BackupError::Client(error.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lag of west, which has a link with east.
    fn west(owner: &str, max_rpo: Option<Duration>, change: impl Fn(&mut LinkStatus)) -> Option<StandbyLag> {
        let ownership = Ownership {
            mode: ReplicationMode::ActivePassive,
            owner: owner.into(),
            epoch: 1,
            switching_to: None,
            failback: None,
        };
        let mut link = LinkStatus {
            peer: "east".into(),
            state: tidemark_client::StreamState::Streaming.into(),
            rpo_ms: 2_000,
            complete_through_micros: 7,
            ..LinkStatus::default()
        };
        change(&mut link);
        StandbyLag::of("west", Some(&ownership), max_rpo, &[link])
    }

    #[test]
    fn a_large_or_unknown_rpo_is_reported_for_a_standby() {
        let through = |lag: Option<StandbyLag>| lag.map(|lag| lag.complete_through_micros);
        assert_eq!(through(west("east", None, |_| {})), None);
        assert_eq!(through(west("east", None, |link| link.rpo_ms = 61_000)), Some(Some(7)));
        assert_eq!(
            through(west("east", Some(Duration::from_secs(1)), |_| {})),
            Some(Some(7))
        );
        assert_eq!(
            through(west("east", None, |link| link.complete_through_micros = 0)),
            Some(None)
        );
        assert_eq!(through(west("north", None, |_| {})), Some(None));
        assert_eq!(through(west("west", None, |link| link.rpo_ms = 61_000)), None);
    }
}
