//! Checks the nodes' certificates, and tells a failed handshake from a node or network that is down.

use super::{Finding, Inputs, Kind};
use tidemark_base::NodeId;

const ROTATION: &str = "docs/operations/security.md#rotate-a-certificate";
const HANDSHAKES: &str = "docs/operations/security.md#tls-handshakes-fail";

pub(super) fn check(inputs: &Inputs<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for id in inputs.view.nodes.keys() {
        let Some(pong) = inputs.observed.pong(*id) else {
            continue;
        };
        if !pong.health.certificate_warning.is_empty() {
            let message = format!("{id}: {}", pong.health.certificate_warning);
            let action = format!("replace its TLS files (tidemark cert), which needs no restart: {ROTATION}");
            findings.push(Finding::new(Kind::CertificateAtRisk, id, message).action(action));
        }
    }
    for id in inputs.view.nodes.keys() {
        if let Some((from, error)) = failure_to(inputs, *id) {
            let message = format!("{id} is running, but {from} cannot connect to it: {error}");
            let action = format!("correct the TLS files of {from} or {id} (tidemark cert show FILE): {HANDSHAKES}");
            findings.push(Finding::new(Kind::NodeTlsFailed, id, message).action(action));
        }
    }
    findings
}

/// True if a certificate keeps some node from reaching `node`, which is therefore running and not lost.
pub(super) fn is_locked_out(inputs: &Inputs<'_>, node: NodeId) -> bool {
    failure_to(inputs, node).is_some()
}

/// The first node that fails to reach `to` because of a certificate, and its error.
fn failure_to<'a>(inputs: &Inputs<'a>, to: NodeId) -> Option<(NodeId, &'a String)> {
    let observed = inputs.observed;
    let failure = |from: &NodeId| Some((*from, observed.pong(*from)?.health.tls_errors.get(&to)?));
    observed.nodes.keys().find_map(failure)
}

/// Replaces the advice to recover by force, which would discard the data of nodes that only need a certificate.
pub(super) fn correct_advice(findings: &mut [Finding]) {
    if findings.iter().any(|finding| finding.kind == Kind::NodeTlsFailed) {
        let advises_force = |kind| {
            matches!(
                kind,
                Kind::CatalogQuorumLost | Kind::TabletQuorumLost | Kind::NodeDown | Kind::NodeDead
            )
        };
        for finding in findings.iter_mut().filter(|finding| advises_force(finding.kind)) {
            finding.action = format!(
                "resolve {} first, then check again: tidemark cluster health",
                Kind::NodeTlsFailed.name()
            );
        }
    }
}
