//! Tests of which credentials are reported, over months of a node's life.

use super::*;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use std::sync::Arc;
use tidemark_tls::Certificate;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const NONE: [&str; 0] = [];

fn day(number: u64) -> u64 {
    number * DAY_MS
}

/// The certificate of the client `name`, with a key of its own.
fn certificate(name: &str, issued_ms: u64, expires_ms: u64) -> Authenticated {
    let certificate = Certificate {
        identity: None,
        fingerprint: Fingerprint::of(format!("{name} {issued_ms}").as_bytes()),
        not_before: (issued_ms / 1_000) as i64,
        not_after: (expires_ms / 1_000) as i64,
        subject: String::new(),
        issuer: String::new(),
        hosts: Vec::new(),
        uris: Vec::new(),
        is_ca: false,
    };
    Authenticated {
        name: format!("cert:{name}"),
        role: Role::Client(Arc::new([Principal::Cert(name.to_owned())])),
        credential: Credential::Certificate(Arc::new(certificate)),
        remote: None,
    }
}

#[derive(Default)]
struct Node {
    used: UsedCredentials,
    policy: AccessPolicy,
}

impl Node {
    /// Handles a request, and then reviews as a running node does every second.
    fn request(&self, caller: &Authenticated, now_ms: u64) {
        self.used.record(caller, &self.policy, now_ms);
        self.reported(now_ms);
    }

    fn reported(&self, now_ms: u64) -> Vec<String> {
        let review = self.used.review(&self.policy, &[], now_ms);
        review.expiring.into_iter().map(|used| used.name).collect()
    }
}

#[test]
fn a_monthly_job_is_reported_for_its_last_14_days_across_a_restart() {
    let job = certificate("job", 0, day(90));
    let before = Node::default();
    before.request(&job, day(62));
    let node = Node::default();
    let file = serde_json::to_vec(&before.used.saved()).unwrap();
    node.used.restore(serde_json::from_slice(&file).unwrap());
    assert_eq!(node.reported(day(76) - 1), NONE);
    assert_eq!(node.reported(day(76)), ["cert:job"]);
    // An expired certificate fails in the handshake, so no request shows that the job still presents it.
    assert_eq!(node.reported(day(97)), ["cert:job"]);
    assert_eq!(node.reported(day(98)), NONE);
    assert!(node.used.saved().is_empty());
}

#[test]
fn a_replaced_credential_is_reported_until_a_minute_after_the_last_replica_has_changed() {
    let node = Node::default();
    let old = certificate("ingest", 0, day(90));
    node.request(&old, day(70));
    node.request(&old, day(80));
    node.request(&certificate("ingest", day(80), day(170)), day(80));
    for seconds in (0..600).step_by(10) {
        assert_eq!(node.reported(day(80) + seconds * 1_000), ["cert:ingest"]);
        node.request(&old, day(80) + seconds * 1_000);
    }
    assert_eq!(node.reported(day(80) + 11 * MINUTE_MS), NONE);
}

#[test]
fn a_daily_job_that_was_left_out_of_a_renewal_is_reported_between_its_runs() {
    let node = Node::default();
    let old = certificate("jobs", 0, day(90));
    node.request(&old, day(79));
    node.request(&certificate("jobs", day(79), day(169)), day(79) + HOUR_MS);
    assert_eq!(node.reported(day(79) + 2 * HOUR_MS), NONE);
    node.request(&old, day(80));
    assert_eq!(node.reported(day(81)), ["cert:jobs"]);
    assert_eq!(
        node.used.saved()[0].revoke_command(),
        None,
        "both may have the same key"
    );
    node.request(&certificate("jobs", day(81), day(171)), day(81));
    assert_eq!(node.reported(day(81)), NONE);
}

#[test]
fn only_a_newer_credential_of_the_same_holder_that_lasts_longer_replaces_another() {
    let node = Node::default();
    node.request(&certificate("ingest", day(10), day(100)), day(90));
    for other in [
        certificate("storm", day(90), day(180)),
        certificate("ingest", 0, day(365)),
        certificate("ingest", day(90), day(95)),
    ] {
        let elsewhere = Node::default();
        elsewhere.request(&other, day(90));
        let newest = elsewhere.used.review(&node.policy, &[], day(90)).newest;
        assert_eq!(node.used.review(&node.policy, &[&newest], day(91)).expiring.len(), 1);
    }
    let elsewhere = Node::default();
    elsewhere.request(&certificate("ingest", day(91), day(181)), day(91));
    let newest = elsewhere.used.review(&node.policy, &[], day(91)).newest;
    node.used.review(&node.policy, &[&newest], day(91));
    assert_eq!(node.reported(day(92)), NONE);
}

#[test]
fn a_certificate_that_renews_itself_is_reported_only_when_its_renewal_fails() {
    let node = Node::default();
    // Each lasts three hours, and is renewed after two.
    let renewed = |now_ms: u64| {
        let issued_ms = now_ms - now_ms % (2 * HOUR_MS);
        certificate("pod", issued_ms, issued_ms + 3 * HOUR_MS)
    };
    for now_ms in (0..day(1)).step_by(MINUTE_MS as usize) {
        node.request(&renewed(now_ms), now_ms);
        assert_eq!(node.reported(now_ms), NONE);
    }
    assert!(node.used.saved().len() <= 3);
    let late_ms = day(1) + 20 * MINUTE_MS;
    node.request(&renewed(day(1) - 1), late_ms);
    assert_eq!(node.reported(late_ms), ["cert:pod"]);
}

#[test]
fn a_credential_for_one_day_lapses_quietly_unless_it_is_still_presented() {
    let node = Node::default();
    let operator = certificate("ana", 0, day(1));
    for hour in [0, 1, 5, 8] {
        node.request(&operator, hour * HOUR_MS);
    }
    for hour in 9..30 {
        assert_eq!(node.reported(hour * HOUR_MS), NONE);
    }
    node.request(&operator, 30 * HOUR_MS);
    assert_eq!(node.reported(30 * HOUR_MS), ["cert:ana"]);
    assert_eq!(node.reported(37 * HOUR_MS), NONE);
}

#[test]
fn a_revoked_credential_is_neither_reported_nor_a_replacement() {
    let mut node = Node::default();
    let old = certificate("ingest", 0, day(90));
    let new = certificate("ingest", day(80), day(170));
    let revoking = |caller: &Authenticated| {
        let (hash, _) = identify(caller, &AccessPolicy::default()).unwrap();
        let revoked = json!([{"fingerprint": STANDARD.encode(hash)}, {"quota": "local"}]);
        serde_json::from_value(json!({"certificates": [revoked]})).unwrap()
    };
    node.policy = revoking(&new);
    node.request(&old, day(80));
    node.request(&new, day(80));
    assert_eq!(node.reported(day(81)), ["cert:ingest"]);
    node.policy = revoking(&old);
    node.request(&old, day(81));
    assert_eq!(node.reported(day(81)), NONE);
}

#[test]
fn a_node_keeps_the_credentials_that_expire_first_and_announces_few() {
    let node = Node::default();
    for device in 0..CREDENTIALS_MAX + 10 {
        let caller = certificate(&format!("device-{device}"), 0, day(365));
        node.used.record(&caller, &node.policy, day(80));
    }
    node.request(&certificate("ingest", 0, day(90)), day(80));
    assert_eq!(node.reported(day(80)), ["cert:ingest"]);
    assert_eq!(node.used.saved().len(), CREDENTIALS_MAX);
    assert_eq!(node.used.review(&node.policy, &[], day(80)).newest.len(), ANNOUNCED_MAX);
}
