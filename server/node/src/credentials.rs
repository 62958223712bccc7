//! Reports the credentials that expire while they are in use: those of clients, and the node's own for a witness.
//!
//! The node saves what it has seen in its data directory, so that a restart does not hide the credential of a job that
//! runs rarely. Without the file, a credential is reported from its next request on.

use crate::certificates::date;
use crate::health::status::NodeStatus;
use crate::layers::Layers;
use crate::shared_deps::SharedDeps;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tidemark_access::{AccessControl, EXPIRY_WARNING_MS, UsedCredential};
use tidemark_catalog::access::Validity;
use tidemark_catalog::{Catalog, CatalogView};
use tidemark_control::ExpiringCredential;
use tidemark_control::health::EXPIRING_CREDENTIALS_MAX;
use tidemark_runtime::fs::replace_file;
use tidemark_runtime::{CancellationToken, SharedClock, next_tick};

/// The file's name in the data directory.
const FILE: &str = "credentials.json";
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// A crash loses the requests of this long.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
const RENEWAL: &str = "docs/operations/security.md#renew-credentials";

/// The credentials' part in the node's health.
#[derive(Clone, Default)]
pub(crate) struct CredentialsReport {
    pub(crate) expiring: Vec<ExpiringCredential>,
    pub(crate) newest: BTreeMap<u64, Validity>,
}

struct Monitor {
    access: AccessControl,
    catalog: Catalog,
    status: Arc<NodeStatus>,
    clock: SharedClock,
    path: PathBuf,
    /// When the shared access signature in the environment expires.
    signature_expires_ms: Option<u64>,
}

/// Restores what the previous process has seen, and starts the task that keeps the node's report current.
pub(crate) fn spawn(shared: &SharedDeps, layers: &Layers, status: &Arc<NodeStatus>) {
    let monitor = Monitor {
        access: layers.access.clone(),
        catalog: layers.catalog.clone(),
        status: status.clone(),
        clock: shared.clock.clone(),
        path: status.settings().raw.node.data_dir.join(FILE),
        signature_expires_ms: tidemark_location::azure_signature_expiry().and_then(|text| parse_time_ms(&text)),
    };
    match monitor.access.used_credentials() {
        Some(used) => used.restore(load(&monitor.path)),
        None if monitor.signature_expires_ms.is_some() => {}
        None => return,
    }
    let stop = shared.shutdown.child_token();
    shared.tasks.spawn("credentials", monitor.run(stop));
}

impl Monitor {
    async fn run(self, stop: CancellationToken) {
        let mut saved = Vec::new();
        let mut saved_at = self.clock.monotonic();
        while !stop.is_cancelled() {
            self.status.set_credentials(self.report());
            stop.run_until_cancelled(next_tick(&self.clock, REVIEW_INTERVAL)).await;
            if stop.is_cancelled() || self.clock.monotonic() >= saved_at + SAVE_INTERVAL {
                saved = self.save_if_changed(saved).await;
                saved_at = self.clock.monotonic();
            }
        }
    }

    fn report(&self) -> CredentialsReport {
        let view = self.catalog.view();
        let now_ms = self.clock.now_ms();
        let observed = self.status.region().get();
        let pongs = observed.nodes.keys().filter_map(|node| observed.pong(*node));
        let elsewhere: Vec<_> = pongs.map(|pong| &pong.health.newest_credentials).collect();
        let used = self.access.used_credentials();
        let review = used.map(|used| used.review(&view.access, &elsewhere, now_ms));
        let review = review.unwrap_or_default();
        let mut names = BTreeSet::new();
        let first_of_each_name = review.expiring.iter().filter(|used| names.insert(used.name.as_str()));
        let of_clients = first_of_each_name.map(|used| describe(used, now_ms));
        let of_witness = self.check_signature(&view, now_ms).into_iter();
        CredentialsReport {
            expiring: of_witness.chain(of_clients).take(EXPIRING_CREDENTIALS_MAX).collect(),
            newest: review.newest,
        }
    }

    fn check_signature(&self, view: &CatalogView, now_ms: u64) -> Option<ExpiringCredential> {
        let expires_ms = self.signature_expires_ms?;
        let here = (view.region, view.region_name.as_str());
        let has_witness = view.tables.values().any(|table| table.check_protected(here).is_some());
        if !has_witness || now_ms + EXPIRY_WARNING_MS < expires_ms {
            return None;
        }
        let node = self.status.settings().node;
        let expiry = describe_expiry(expires_ms, now_ms);
        Some(ExpiringCredential {
            principal: "witness".to_owned(),
            expires_ms,
            used_ms: now_ms,
            message: format!("the shared access signature with which {node} reaches the witness {expiry}"),
            action: "put a new signature into the AZURE_* variables of every node, and restart them one by one"
                .to_owned(),
        })
    }

    /// Returns the contents of the file, which were `saved` before.
    async fn save_if_changed(&self, saved: Vec<UsedCredential>) -> Vec<UsedCredential> {
        let current = self.access.used_credentials().map(|used| used.saved());
        let Some(current) = current.filter(|current| *current != saved) else {
            return saved;
        };
        let bytes = serde_json::to_vec(&current).expect("the records always serialize");
        let path = self.path.clone();
        match tidemark_runtime::spawn_blocking(move || replace_file(&path, &bytes)).await {
            Ok(Ok(())) => current,
            // A full or failing disk is reported by the components that depend on it.
            _ => saved,
        }
    }
}

fn load(path: &Path) -> Vec<UsedCredential> {
    match std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(saved) => saved,
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "ignoring the list of used credentials, which is unreadable");
            Vec::new()
        }
    }
}

fn describe(used: &UsedCredential, now_ms: u64) -> ExpiringCredential {
    let expiry = describe_expiry(used.validity.expires_ms, now_ms);
    let used_at = date((used.used_ms / 1_000) as i64);
    let source = used.address.map(|ip| format!(" from {ip}")).unwrap_or_default();
    let action = match used.revoke_command() {
        Some(revoke) => format!("renew it: {RENEWAL}; or, if nothing needs it any more: {revoke}"),
        None => format!("give that client the new certificate, and check it with tidemark access whoami: {RENEWAL}"),
    };
    ExpiringCredential {
        principal: used.name.clone(),
        expires_ms: used.validity.expires_ms,
        used_ms: used.used_ms,
        message: format!("{} {expiry}, and was last used at {used_at}{source}", used.name),
        action,
    }
}

fn describe_expiry(expires_ms: u64, now_ms: u64) -> String {
    let verb = if now_ms >= expires_ms { "expired" } else { "expires" };
    format!("{verb} at {}", date((expires_ms / 1_000) as i64))
}

/// Parses the forms that Azure accepts: a time in UTC with or without seconds, or a date.
fn parse_time_ms(text: &str) -> Option<u64> {
    let time = text.parse::<jiff::Timestamp>();
    let time = time.or_else(|_| format!("{text}T00:00Z").parse()).ok()?;
    u64::try_from(time.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_signatures_expiry_is_understood() {
        for text in ["1970-01-02", "1970-01-02T00:00Z", "1970-01-02T00:00:00.0000000Z"] {
            assert_eq!(parse_time_ms(text), Some(86_400_000), "{text}");
        }
        assert_eq!(parse_time_ms("soon"), None);
    }
}
