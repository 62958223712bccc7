//! A link's backlog budget as status shows it: the fullest node, the time left, and a warning past half.

use super::estimate::about;
use crate::status::report::{BacklogReport, LinkStatus, NodeReport, StreamState};

/// The share of the budget in use.
fn fill(backlog: &BacklogReport) -> f64 {
    backlog
        .budget_bytes
        .map_or(0.0, |budget| backlog.bytes as f64 / budget.max(1) as f64)
}

/// The warning for an operator, if the backlog is past half of its budget.
pub(crate) fn warning(backlog: &BacklogReport) -> Option<String> {
    let budget = backlog.budget_bytes.filter(|_| fill(backlog) > 0.5)?;
    let when = match backlog.seconds_left {
        Some(seconds) => format!("in {}", about(seconds)),
        None => "at the budget".to_owned(),
    };
    let BacklogReport { table, peer, bytes, .. } = backlog;
    Some(format!(
        "the backlog for {peer} takes {bytes} of {budget} bytes on a node, and the link expires {when}: restore \
         shipping, or run: tidemark replication set {table} --peer {peer} --backlog-budget SIZE"
    ))
}

/// Adds the nodes' backlogs to the status of a link.
pub(super) fn annotate(link: &mut LinkStatus, reports: &[NodeReport]) {
    let all = reports.iter().flat_map(|report| &report.backlogs);
    let nodes = all.filter(|backlog| backlog.table == link.table && backlog.peer == link.peer);
    let seconds_left = nodes.clone().filter_map(|backlog| backlog.seconds_left).min();
    let Some(fullest) = nodes.max_by(|a, b| fill(a).total_cmp(&fill(b))) else {
        return;
    };
    let fullest = BacklogReport {
        seconds_left,
        ..fullest.clone()
    };
    link.backlog_node_bytes = fullest.bytes;
    link.backlog_budget_bytes = fullest.budget_bytes;
    // The backlog of a link that keeps up only fluctuates.
    link.backlog_seconds_left = seconds_left.filter(|_| link.state() != StreamState::Streaming);
    if let Some(warning) = warning(&fullest) {
        link.warn(&warning);
    }
}
