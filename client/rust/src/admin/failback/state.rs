//! Decides what a table's failback must do next, from what its regions report. Pure.

use super::Result;
use super::select::Task;
use super::units::{format_seconds, format_size};
use crate::{LinkStatus, ProcedureError, StreamState, TableInfo};
use std::collections::BTreeMap;
use std::time::Duration;

/// What one region reports about the table.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    pub(super) table: Option<TableInfo>,
    pub(super) links: Vec<LinkStatus>,
}

/// The reports of the owner and its peers, or why a region gave none.
pub(super) type Views = BTreeMap<String, std::result::Result<View, String>>;

/// What keeps a table from switching back.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A region does not respond, or has not learned who the owner is.
    Absent,
    /// The link with this region needs a resync, unless that is a passing effect of a round.
    Damaged(String),
    /// A sync round is running.
    Copying,
    /// The regions agree on the owner, and one of them lacks writes of another.
    Behind,
}

#[derive(Debug)]
pub(super) struct Obstacle {
    pub(super) kind: Kind,
    pub(super) why: String,
    /// The operator's step if it persists; may be empty.
    pub(super) next: String,
    /// Measures of the work that is left. A new minimum of one is progress.
    pub(super) left: Vec<(&'static str, u64)>,
}

impl Obstacle {
    fn new(kind: Kind, why: String, next: String) -> Obstacle {
        let left = Vec::new();
        Obstacle { kind, why, next, left }
    }
}

/// A link, and the region that reports it.
#[derive(Clone, Copy)]
struct Link<'a> {
    region: &'a String,
    status: &'a LinkStatus,
}

/// `None` if every region knows the owner, and has the others' writes up to `lag_max`. Fails if waiting cannot help.
pub(super) fn obstacle(task: &Task, views: &Views, lag_max: Duration) -> Result<Option<Obstacle>> {
    if let Some(Ok(owner)) = views.get(&task.owner) {
        check_owner(task, owner)?;
    }
    let mut reports = BTreeMap::new();
    for (region, view) in views {
        match view {
            Ok(view) => _ = reports.insert(region, view),
            Err(why) => return Ok(Some(absent(task, region, why))),
        }
    }
    let links: Vec<Link<'_>> = (reports.iter())
        .flat_map(|(region, view)| view.links.iter().map(|status| Link { region, status }))
        // An expired link with a region that has left the table holds back neither writes nor a switchover.
        .filter(|link| views.contains_key(&link.status.peer) || link.status.state() != StreamState::Expired)
        .collect();
    let between = || links.iter().filter(|link| views.contains_key(&link.status.peer));
    let is_unlinked = |view: &View| view.links.iter().all(|link| link.peer != task.owner);
    if let Some((region, _)) = reports
        .iter()
        .find(|(region, view)| ***region != task.owner && is_unlinked(view))
    {
        let why = format!("{region} has no copy that is linked with {}", task.owner);
        return Ok(Some(Obstacle::new(
            Kind::Damaged((*region).clone()),
            why,
            String::new(),
        )));
    }
    if let Some(link) = between().find(|link| link.status.broken || link.status.state() == StreamState::Expired) {
        return Ok(Some(damaged(task, *link, describe(*link))));
    }
    if let Some(link) = links.iter().find(|link| link.status.state() == StreamState::Paused) {
        let region = link.region;
        let resume = format!("tidemark replication resume {} --peer {}", task.table, link.status.peer);
        return Err(ProcedureError::rejected(describe(*link)).with_action(format!("run in region {region}: {resume}")));
    }
    if let Some(copying) = copying(&links) {
        return Ok(Some(copying));
    }
    if let Some(link) = between().find(|link| link.status.incomplete) {
        let why = format!("the copy in {} is incomplete", link.region);
        return Ok(Some(damaged(task, *link, why)));
    }
    let epoch = |view: &View| Some(view.table.as_ref()?.ownership.as_ref()?.epoch);
    let latest = reports.values().map(|view| epoch(view)).max().flatten();
    if let Some((region, _)) = reports.iter().find(|(_, view)| epoch(view) != latest) {
        let why = format!("{region} has not learned who owns the table");
        let next = format!("run in region {region}: tidemark replication status {}", task.table);
        return Ok(Some(Obstacle::new(Kind::Absent, why, next)));
    }
    Ok(behind(task, &links, views, lag_max))
}

/// Fails unless the table is as it was when the operator confirmed the plan.
fn check_owner(task: &Task, view: &View) -> Result<()> {
    let Task { table, owner, to, .. } = task;
    let Some((info, ownership)) = view
        .table
        .as_ref()
        .and_then(|info| Some((info, info.ownership.as_ref()?)))
    else {
        let next = format!("run in a region that has it: tidemark dr failover {table}");
        let message = format!("{owner}, the owner of {table}, no longer has the table");
        return Err(ProcedureError::rejected(message).with_action(next));
    };
    if ownership.owner != *owner || ownership.failback.as_ref().map(|now| now.to.as_str()) != task.home() {
        return Err(ProcedureError::rejected(format!(
            "another command has changed the owner of {table} meanwhile"
        )));
    }
    if to != owner && !info.peers.contains(to) {
        let message = format!("{table} is no longer replicated with {to}");
        return Err(ProcedureError::rejected(message).with_action(format!(
            "to keep it in {owner}: tidemark dr failback {table} --stay; to return it, first run in region {owner}: \
             tidemark replication resync {table} --peer {to}"
        )));
    }
    Ok(())
}

fn absent(task: &Task, region: &str, why: &str) -> Obstacle {
    let Task { table, owner, .. } = task;
    let otherwise = if region == owner {
        format!("run in another region: tidemark dr failover {table}")
    } else {
        format!("run in the other regions: tidemark replication disable {table} --peer {region} --local-only")
    };
    let next = format!(
        "start or redeploy {region}, and run again: {}; if it is lost for good, {otherwise}",
        task.command()
    );
    Obstacle::new(Kind::Absent, format!("{region} does not respond ({why})"), next)
}

/// A resync runs in the owner, and replaces the broken links between the others too.
fn damaged(task: &Task, link: Link<'_>, why: String) -> Obstacle {
    let peer = &link.status.peer;
    let is_peer = *link.region == task.owner || (*peer != task.owner && task.home() == Some(peer.as_str()));
    let other = if is_peer { peer } else { link.region };
    Obstacle::new(Kind::Damaged(other.clone()), why, action(link))
}

fn copying(links: &[Link<'_>]) -> Option<Obstacle> {
    let rounds = || {
        links
            .iter()
            .filter_map(|link| Some((*link, link.status.sync.as_ref()?)))
    };
    let (_, slowest) = rounds().min_by_key(|(_, sync)| sync.fraction_ppm)?;
    let sent: u64 = rounds().map(|(_, sync)| sync.bytes_sent).sum();
    let done: u64 = rounds().map(|(_, sync)| u64::from(sync.fraction_ppm)).sum();
    let mut why = format!(
        "copying: {}% done, {} sent",
        slowest.fraction_ppm / 10_000,
        format_size(sent)
    );
    if let Some(seconds) = slowest.seconds_left.filter(|seconds| *seconds > 0) {
        why += &format!(", about {} left", format_seconds(seconds));
    }
    let stalled = rounds()
        .map(|(link, _)| link)
        .find(|link| !link.status.action.is_empty());
    why.extend(stalled.map(|link| format!("; {}", describe(link))));
    Some(Obstacle {
        left: vec![("unsent", u64::MAX - sent), ("uncopied", u64::MAX - done)],
        ..Obstacle::new(Kind::Copying, why, stalled.map(action).unwrap_or_default())
    })
}

fn behind(task: &Task, links: &[Link<'_>], views: &Views, lag_max: Duration) -> Option<Obstacle> {
    let lagging = links.iter().filter(|link| !link.status.has_caught_up(lag_max));
    let link = *lagging.max_by_key(|link| (!link.status.action.is_empty(), link.status.lag_ms))?;
    let Link { region, status } = link;
    let table = &task.table;
    let peer = &status.peer;
    let next = if views.contains_key(peer) {
        action(link)
    } else {
        format!("run in region {region}: tidemark replication disable {table} --peer {peer} --local-only")
    };
    let sum = |measure: fn(&LinkStatus) -> u64| {
        links
            .iter()
            .map(|link| measure(link.status))
            .fold(0, u64::saturating_add)
    };
    let why = format!(
        "{} (lag {} ms, backlog {})",
        describe(link),
        status.lag_ms,
        format_size(status.backlog_bytes)
    );
    Some(Obstacle {
        left: vec![
            ("lag", sum(|link| link.lag_ms)),
            ("backlog", sum(|link| link.backlog_bytes)),
        ],
        ..Obstacle::new(Kind::Behind, why, next)
    })
}

fn describe(link: Link<'_>) -> String {
    let Link { region, status } = link;
    let mut text = format!("the link from {region} to {} is {}", status.peer, status.state());
    let details = std::iter::once(&status.cause).chain(&status.schema_pending);
    text.extend(
        details
            .filter(|detail| !detail.is_empty())
            .map(|detail| format!(": {detail}")),
    );
    text
}

fn action(link: Link<'_>) -> String {
    let Link { region, status } = link;
    match status.action.as_str() {
        "" => format!("run in region {region}: tidemark replication status {}", status.table),
        action => format!("in region {region}: {action}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::failback::tests::table;
    use crate::{Failback, SyncStatus};

    const REGIONS: [&str; 3] = ["east", "north", "west"];

    /// The verdict on three healthy regions after a failover from east to west, and after `change`.
    fn verdict(change: impl FnOnce(&mut Views)) -> std::result::Result<Option<Kind>, ()> {
        let task = Task {
            table: "t".into(),
            owner: "west".into(),
            to: "east".into(),
            record: Some(Failback {
                to: "east".into(),
                drill: false,
                throttle: None,
            }),
        };
        let view = |region: &str| {
            let peers: Vec<&str> = REGIONS.into_iter().filter(|peer| *peer != region).collect();
            let link = |peer: &&str| LinkStatus {
                peer: (*peer).to_owned(),
                state: StreamState::Streaming.into(),
                ..LinkStatus::default()
            };
            let (mut table, links) = (table(&peers), peers.iter().map(link).collect());
            table.ownership.as_mut().unwrap().failback = task.record.clone();
            let table = Some(table);
            (region.to_owned(), Ok(View { table, links }))
        };
        let mut views = REGIONS.into_iter().map(view).collect();
        change(&mut views);
        let obstacle = obstacle(&task, &views, Duration::from_secs(1)).map_err(drop)?;
        Ok(obstacle.map(|obstacle| obstacle.kind))
    }

    fn of<'a>(views: &'a mut Views, region: &str) -> &'a mut View {
        views.get_mut(region).unwrap().as_mut().unwrap()
    }

    fn ownership<'a>(views: &'a mut Views, region: &str) -> &'a mut crate::Ownership {
        of(views, region).table.as_mut().unwrap().ownership.as_mut().unwrap()
    }

    #[test]
    fn a_table_is_ready_only_when_every_region_has_every_write() {
        assert_eq!(verdict(|_| {}), Ok(None));
        for region in REGIONS {
            let silent = verdict(|views| _ = views.insert(region.into(), Err("down".into())));
            assert_eq!(silent, Ok(Some(Kind::Absent)));
            let lagging = verdict(|views| of(views, region).links[1].lag_ms = 1_001);
            assert_eq!(lagging, Ok(Some(Kind::Behind)));
        }
        assert_eq!(
            verdict(|views| ownership(views, "east").epoch = 1),
            Ok(Some(Kind::Absent))
        );
        let quarantined = verdict(|views| of(views, "east").links[1].peer_rows_quarantined = 1);
        assert_eq!(quarantined, Ok(Some(Kind::Behind)), "late writes may be among them");
    }

    #[test]
    fn a_region_is_resynced_only_if_no_stream_or_copy_will_complete_it() {
        let damaged = |region: &str| Ok(Some(Kind::Damaged(region.into())));
        assert_eq!(verdict(|views| *of(views, "east") = View::default()), damaged("east"));
        assert_eq!(
            verdict(|views| of(views, "west").links[1].broken = true),
            damaged("north")
        );
        assert_eq!(
            verdict(|views| of(views, "north").links[0].broken = true),
            damaged("east")
        );
        assert_eq!(
            verdict(|views| of(views, "east").links[1].incomplete = true),
            damaged("east")
        );
        let copying = verdict(|views| {
            let link = &mut of(views, "east").links[1];
            (link.incomplete, link.sync) = (true, Some(SyncStatus::default()));
        });
        assert_eq!(copying, Ok(Some(Kind::Copying)));
    }

    #[test]
    fn what_the_operator_has_changed_is_not_overridden() {
        assert_eq!(
            verdict(|views| of(views, "west").links[0].set_state(StreamState::Paused)),
            Err(())
        );
        assert_eq!(verdict(|views| ownership(views, "west").failback = None), Err(()));
        assert_eq!(
            verdict(|views| ownership(views, "west").owner = "north".into()),
            Err(())
        );
        assert_eq!(verdict(|views| *of(views, "west") = View::default()), Err(()));
        let disabled = verdict(|views| of(views, "west").table.as_mut().unwrap().peers.clear());
        assert_eq!(disabled, Err(()));
    }
}
