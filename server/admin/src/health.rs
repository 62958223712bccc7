//! Collects fresh inputs for [`tidemark_control::health`]: a round of pings and the status of the links.

use futures::future::{join, join_all};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_control::health::{Finding, Health, Inputs, LinkCondition, LinkHealth, assess};
use tidemark_control::{NodeObservation, Observations, Pong};
use tidemark_proto::v1::{self, LinkStatus, StreamState};
use tidemark_services::context::ServiceContext;

/// Timeout for the status of the links, unless the request's deadline is shorter.
const LINKS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a check waits for an election or a new tablet before it reports them.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Delay between the rounds of pings during that time.
const SETTLE_PAUSE: Duration = Duration::from_millis(200);

/// The health of the region, and the evidence for it.
pub(crate) struct Survey {
    pub(crate) health: v1::ClusterHealthResponse,
    pub(crate) observed: Observations,
    /// The status of each link. The list is empty if the status could not be determined.
    pub(crate) links: Vec<LinkStatus>,
}

/// Handles `ClusterHealth`, within the time that remains.
pub(crate) async fn check(context: &ServiceContext, remaining: Duration) -> v1::ClusterHealthResponse {
    survey(context, remaining).await.health
}

pub(crate) async fn survey(context: &ServiceContext, remaining: Duration) -> Survey {
    let links = async {
        let status = context.replicator.confirmed_status(None, false);
        let reports = tokio::time::timeout(LINKS_TIMEOUT.min(remaining / 2), status).await;
        reports.ok().and_then(Result::ok).unwrap_or_default()
    };
    let has_links = context.catalog.view().tables.values().any(|t| !t.links.is_empty());
    let links = async { if has_links { links.await } else { Vec::new() } };
    let (mut observed, reports) = join(observe(context, remaining / 2), links).await;
    let links: Vec<LinkHealth> = reports.iter().cloned().map(link_health).collect();
    let settled_by = context.clock.monotonic() + SETTLE_TIME.min(remaining / 8);
    loop {
        let view = context.catalog.view();
        let health = assess(&Inputs {
            node: context.identity.node,
            view: &view,
            observed: &observed,
            observed_ago: Duration::ZERO,
            links: &links,
            operation_ages: &context.region.operation_ages(),
        });
        if !may_settle(&health) || context.clock.monotonic() >= settled_by {
            let health = v1::ClusterHealthResponse {
                region: context.identity.region_name.clone(),
                node: context.identity.node.0,
                problems: health.problems.into_iter().map(wire_finding).collect(),
                operations: health.operations.into_iter().map(wire_finding).collect(),
                nodes: view.nodes.len() as u32,
                tablets: view.tablets.len() as u32,
                replication_factor: health.replication_factor as u32,
            };
            return Survey {
                health,
                observed,
                links: reports,
            };
        }
        tokio::time::sleep(SETTLE_PAUSE.min(remaining / 8)).await;
        observed = observe(context, remaining / 8).await;
    }
}

fn may_settle(health: &Health) -> bool {
    !health.problems.is_empty() && health.problems.iter().all(|problem| problem.kind.may_be_transient())
}

/// Pings every node now, because the liveness loop's last round may predate a failure.
pub(crate) async fn observe(context: &ServiceContext, time_max: Duration) -> Observations {
    let (view, earlier) = (context.catalog.view(), context.region.get());
    let earlier = &earlier;
    let pings = view.nodes.keys().map(|node| async move {
        let pong = ping(context, *node, time_max).await;
        let before = earlier.nodes.get(node);
        let unchanged = before.filter(|before| before.pong.is_some() == pong.is_some());
        let observation = NodeObservation {
            pong: pong.map(Arc::new),
            unchanged_for: unchanged.map_or(Duration::ZERO, |before| before.unchanged_for),
        };
        (*node, observation)
    });
    let nodes = join_all(pings).await.into_iter().collect();
    Observations {
        nodes,
        ..Observations::default()
    }
}

async fn ping(context: &ServiceContext, node: NodeId, timeout: Duration) -> Option<Pong> {
    if node == context.identity.node {
        return Some(context.node_info.pong());
    }
    let response = tokio::time::timeout(timeout, context.nodes.ping(node)).await;
    let pong = response.ok()?.ok()?;
    for leading in &pong.leading {
        context.leaders.report(leading.group, leading.term, node);
    }
    Some(pong)
}

pub(crate) fn link_health(link: LinkStatus) -> LinkHealth {
    // A cause without a next step clears by itself.
    let needs_operator = !link.warning.is_empty() || !link.action.is_empty();
    let quarantined = link.rows_quarantined;
    let (condition, summary) = match link.state() {
        StreamState::Expired => (LinkCondition::Broken, "it has expired".to_owned()),
        _ if link.broken => (LinkCondition::Broken, "it needs a resync".to_owned()),
        StreamState::Blocked => (LinkCondition::Blocked, "it is blocked".to_owned()),
        StreamState::Paused => (LinkCondition::Paused, "it is paused".to_owned()),
        StreamState::Connecting | StreamState::Unspecified => (LinkCondition::Unknown, "it is connecting".to_owned()),
        StreamState::Lagging => {
            let summary = format!("the lag is {} s", link.lag_ms / 1_000);
            (LinkCondition::Lagging, summary)
        }
        _ if quarantined > 0 => {
            let summary = format!("{quarantined} row mutations of the peer are in quarantine");
            (LinkCondition::Degraded, summary)
        }
        _ if needs_operator => (LinkCondition::Degraded, String::new()),
        state if state == StreamState::Bootstrapping || link.sync.is_some() => {
            (LinkCondition::Syncing, "a sync round is running".to_owned())
        }
        _ if link.incomplete => (LinkCondition::Degraded, "this region lacks data of the peer".to_owned()),
        _ => (LinkCondition::Healthy, String::new()),
    };
    let parts = [summary, link.cause, link.warning];
    let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    LinkHealth {
        table: link.table,
        peer: link.peer,
        condition,
        rpo_ms: link.rpo_ms,
        rpo_exceeded: link.rpo_exceeded,
        cause: parts.join("; "),
        action: link.action,
    }
}

fn wire_finding(finding: Finding) -> v1::Finding {
    v1::Finding {
        kind: finding.kind.name().to_owned(),
        object: finding.object,
        message: finding.message,
        action: finding.action,
        tablets: finding.tablets.iter().map(|tablet| tablet.0).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn condition(state: StreamState, change: impl FnOnce(&mut LinkStatus)) -> LinkCondition {
        let mut link = LinkStatus {
            state: state.into(),
            ..LinkStatus::default()
        };
        change(&mut link);
        link_health(link).condition
    }

    #[test]
    fn only_a_streaming_link_without_warnings_is_healthy() {
        use LinkCondition::*;
        let states = [
            (StreamState::Streaming, Healthy),
            (StreamState::Lagging, Lagging),
            (StreamState::Bootstrapping, Syncing),
            (StreamState::Connecting, Unknown),
            (StreamState::Paused, Paused),
            (StreamState::Blocked, Blocked),
            (StreamState::Expired, Broken),
        ];
        for (state, expected) in states {
            assert_eq!(condition(state, |_| {}), expected, "{state:?}");
        }
        let streaming = |change: fn(&mut LinkStatus)| condition(StreamState::Streaming, change);
        assert_eq!(streaming(|link| link.broken = true), Broken);
        assert_eq!(streaming(|link| link.warn("the schemas differ")), Degraded);
        assert_eq!(streaming(|link| link.rows_quarantined = 1), Degraded);
        assert_eq!(streaming(|link| link.incomplete = true), Degraded);
        assert_eq!(streaming(|link| link.cause = "west is busy".into()), Healthy);
        let stuck_round = condition(StreamState::Bootstrapping, |link| link.warn("it cannot advance"));
        assert_eq!(stuck_round, Degraded);
    }
}
