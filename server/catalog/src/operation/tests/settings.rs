//! Tests of the settings and the apply rules that a region gets with cluster version 4.

use super::{Create, Fixture};
use crate::command::Command;
use crate::{InitialSettings, SharedRecord, TableRecord};
use tidemark_base::{ClusterVersion, Reason};

const SETTINGS: InitialSettings = InitialSettings {
    history_micros: 1_000_000,
    changes_micros: 0,
    is_local: true,
    is_benchmark: true,
};

fn with_table(version: ClusterVersion) -> Fixture {
    let mut fixture = Fixture::ready();
    fixture.state.view.version = version;
    let mut create = Create::new("t", &["m"]).command();
    if let Command::CreateTable { settings, .. } = &mut create {
        *settings = SETTINGS;
    }
    fixture.run(create).unwrap();
    fixture
}

#[test]
fn a_window_refuses_a_drop_only_while_replicas_of_the_previous_release_would() {
    let drop = Command::DropTable { name: "t".into() };
    with_table(ClusterVersion(3)).rejected(drop.clone(), Reason::InUse);
    with_table(ClusterVersion::SAFE_DEFAULTS).run(drop).unwrap();
}

/// INV-118
#[test]
fn the_previous_release_never_receives_the_new_settings() {
    let old = with_table(ClusterVersion(3));
    let refusal = SETTINGS.check_supported(&old.state.view).unwrap_err();
    assert_eq!(refusal.reason(), Reason::VersionUnsupported);
    InitialSettings::default().check_supported(&old.state.view).unwrap();

    let new = with_table(ClusterVersion::SAFE_DEFAULTS);
    SETTINGS.check_supported(&new.state.view).unwrap();
    assert!(new.table("t").is_local && new.table("t").is_benchmark);
    let for_peers = TableRecord::from_json(&new.table("t").to_json()).unwrap();
    assert!(!for_peers.is_local && !for_peers.is_benchmark);
    assert!(new.table("t").created_ms.is_some() && for_peers.created_ms.is_none());
    assert_eq!(for_peers.history_micros, SETTINGS.history_micros);
}
