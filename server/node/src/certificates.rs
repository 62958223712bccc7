//! Reloads the TLS files while the node runs, and reports how long the certificates remain valid.

use crate::health::status::NodeStatus;
use crate::layers::Layers;
use crate::shared_deps::SharedDeps;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_runtime::{Counter, GaugeFamily, Metrics, TimeKind};
use tidemark_tls::{Tls, TlsError};
use tracing::{error, info, warn};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A certificate and its key are replaced one after the other, so a mismatch is reported only after this many polls.
const POLLS_BEFORE_REPORT: u64 = 5;
/// Expiry is logged this long ahead, or in the last quarter of a shorter life.
const EXPIRY_WARNING_SECONDS: i64 = 14 * 86_400;
const EXPIRY_WARNING_INTERVAL_SECONDS: i64 = 3_600;

/// The certificates' part in the node's health and readiness.
#[derive(Clone, Default)]
pub(crate) struct TlsReport {
    /// What an operator must fix; empty if nothing.
    pub(crate) warning: String,
    /// Why nobody accepts this node's certificate any more.
    pub(crate) unusable: Option<TlsError>,
    /// The nodes that a certificate keeps this one from reaching.
    pub(crate) errors: BTreeMap<NodeId, String>,
}

/// Starts the reload task of a secure node, and makes its connections refuse revoked servers (INV-62).
pub(crate) fn spawn(shared: &SharedDeps, layers: &Layers, status: &Arc<NodeStatus>) {
    let mut monitor = Monitor::new(&shared.metrics);
    let Some(tls) = shared.tls.clone() else { return };
    let (catalog, verdict, stop) = (
        layers.catalog.clone(),
        shared.clock_verdict.clone(),
        shared.shutdown.child_token(),
    );
    // The connections belong to the catalog's transport, so a check that held the catalog would never be freed.
    let (publish, policy) = tokio::sync::watch::channel(catalog.view().access.clone());
    tls.refuse_servers(move |server| policy.borrow().is_certificate_revoked(&server.fingerprint.0, false));
    let following = async move {
        let mut changes = catalog.watch();
        loop {
            publish.send_replace(catalog.view().access.clone());
            if changes.changed().await.is_err() {
                return std::future::pending::<()>().await;
            }
        }
    };
    let (status, peers) = (status.clone(), layers.peers.clone());
    let polling = async move {
        loop {
            let mut warnings = monitor.report_expiry(&tls, verdict.now_micros(TimeKind::Current) / 1_000_000);
            let unreadable = monitor.reported.as_ref();
            warnings.extend(unreadable.map(|error| format!("it cannot reload its TLS files, or restart: {error}")));
            status.set_tls(TlsReport {
                warning: warnings.join("; "),
                unusable: tls.check_expiry().err(),
                errors: peers.tls_errors(),
            });
            tokio::time::sleep(POLL_INTERVAL).await;
            let reloading = tls.clone();
            if let Ok(outcome) = tidemark_runtime::spawn_blocking(move || reloading.reload()).await {
                monitor.report_reload(&tls, outcome);
            }
        }
    };
    shared.tasks.spawn("certificates", async move {
        stop.run_until_cancelled(futures::future::join(following, polling))
            .await;
    });
}

/// Formats Unix seconds.
pub(crate) fn date(seconds: i64) -> String {
    // A certificate without an expiry names the last second of the year 9999, which a `jiff::Timestamp` cannot hold.
    let epoch = jiff::civil::date(1970, 1, 1).at(0, 0, 0, 0);
    let time = epoch.saturating_add(jiff::SignedDuration::from_secs(seconds.max(0)));
    format!("{time:.0}Z")
}

struct Monitor {
    expiry: GaugeFamily,
    failures: Counter,
    failed_polls: u64,
    reported: Option<TlsError>,
    next_warning_at: i64,
}

impl Monitor {
    fn new(metrics: &Metrics) -> Monitor {
        let expiry = "When the node's certificate, or the first of its CAs, expires; absent without TLS.";
        let failures = "Attempts, one per second, to reload TLS files that have been unusable for 5 s.";
        Monitor {
            expiry: metrics.gauge("tidemark_tls_certificate_expiry_timestamp_seconds", expiry, &["kind"]),
            failures: metrics
                .counter("tidemark_tls_reload_failures", failures, &[])
                .unlabelled(),
            failed_polls: 0,
            reported: None,
            next_warning_at: 0,
        }
    }

    fn report_reload(&mut self, tls: &Tls, outcome: Result<bool, TlsError>) {
        match outcome {
            Ok(changed) => {
                self.failed_polls = 0;
                if (self.reported.take().is_some() || changed)
                    && let Some(own) = tls.certificate()
                {
                    info!(fingerprint = %own.fingerprint, expires = date(own.not_after), "reloaded the TLS files");
                    self.next_warning_at = 0;
                }
            }
            Err(error) => {
                self.failed_polls += 1;
                if self.failed_polls < POLLS_BEFORE_REPORT {
                    return;
                }
                self.failures.inc();
                if self.reported.as_ref() != Some(&error) {
                    warn!(%error, "cannot reload the TLS files; keeping the old ones, but a restart would fail");
                    self.reported = Some(error);
                }
            }
        }
    }

    /// Returns a warning for each certificate that is near or past its expiry.
    fn report_expiry(&mut self, tls: &Tls, now: i64) -> Vec<String> {
        let mut warnings = Vec::new();
        let Some(own) = tls.certificate() else { return warnings };
        let margin = EXPIRY_WARNING_SECONDS.min((own.not_after - own.not_before) / 4);
        let may_warn = now >= self.next_warning_at;
        for (kind, not_after) in [("node", own.not_after), ("ca", tls.ca_not_after())] {
            self.expiry.with(&[kind]).set(not_after as f64);
            if now < not_after - margin {
                continue;
            }
            let verb = if now > not_after { "expired" } else { "expires" };
            warnings.push(format!("its {kind} certificate {verb} at {}", date(not_after)));
            if may_warn {
                self.next_warning_at = now + EXPIRY_WARNING_INTERVAL_SECONDS;
                let (expires, runbook) = (date(not_after), "docs/operations/security.md#rotate-a-certificate");
                if now > not_after {
                    error!(kind, expires, runbook, "a certificate has expired; replace it");
                } else {
                    warn!(kind, expires, runbook, "a certificate expires soon; replace it");
                }
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_tls::{Authority, TlsFiles};

    #[test]
    fn only_a_lasting_failure_counts_and_the_expiry_follows_a_reload() {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::create("prod", 30).unwrap();
        ca.save(dir.path()).unwrap();
        let install = |days| {
            let issued = ca
                .issue(&"tidemark://prod/node/east".parse().unwrap(), &[], days)
                .unwrap();
            issued.save(dir.path(), "node").unwrap();
            issued.certificate.not_after as f64
        };
        let first = install(1);
        let files = TlsFiles {
            ca: dir.path().join("ca.crt"),
            cert: Some(dir.path().join("node.crt")),
            key: None,
        };
        let (tls, mut monitor) = (Tls::load_node(files).unwrap(), Monitor::new(&Metrics::new()));
        let mut poll = || {
            monitor.report_reload(&tls, tls.reload());
            monitor.report_expiry(&tls, 0);
            (monitor.failures.get(), monitor.expiry.with(&["node"]).get())
        };
        std::fs::write(dir.path().join("node.key"), "").unwrap();
        for _ in 1..POLLS_BEFORE_REPORT {
            assert_eq!(poll(), (0, first));
        }
        assert_eq!(poll(), (1, first));
        let second = install(2);
        assert_eq!(poll(), (1, second));
        let mut warnings_at = |before_expiry: i64| monitor.report_expiry(&tls, second as i64 - before_expiry).concat();
        assert_eq!(warnings_at(86_400), "");
        assert!(warnings_at(3_600).starts_with("its node certificate expires at"));
        assert!(warnings_at(-1).starts_with("its node certificate expired at"));
    }
}
