//! Checks that the corpus of tests/decoders holds an encoded example for each decoder.

use super::*;
use crate::access::{Grant, SharedEntry, TokenRecord};
use crate::command::{Command, CommandOutput, Envelope, LinkChange, Response};
use crate::families::spec::FamilySpec;
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::schema::Layout;
use tidemark_base::{Error, NodeId, Reason, TableId};

#[path = "../../../tests/decoders/src/corpus.rs"]
mod corpus;

const REQUEST: RequestId = RequestId([0xab; 16]);

fn proposed(name: &'static str, command: Command) -> corpus::Example {
    let envelope = Envelope {
        request: REQUEST,
        now_ms: 7,
        bootstrap: None,
        command,
    };
    ("catalog-command", name, codec::encode_envelope(&envelope).to_vec())
}

#[test]
fn commands() {
    let series = FamilySpec {
        layout: Some(Layout::Series {
            block_micros: 60_000_000,
        }),
        ttl_micros: Some(5_000),
        ..FamilySpec::new("s")
    };
    corpus::holds(&[
        proposed(
            "register-node",
            Command::RegisterNode {
                id: NodeId(1),
                address: "h:1".into(),
                zone: "a".into(),
                version: "0.1".into(),
                now_ms: 6,
                incarnation: "life".into(),
                supported: Default::default(),
            },
        ),
        proposed(
            "create-table",
            Command::CreateTable {
                request_id: REQUEST,
                name: "telemetry".into(),
                families: vec![FamilySpec::new("m"), series],
                split_at: vec![Bytes::from_static(b"\xff\x00")],
                max_future_micros: Some(1_000_000),
                precision: None,
                if_not_exists: true,
                is_restore: false,
                settings: Default::default(),
            },
        ),
        proposed(
            "expire-link",
            Command::SetLink {
                table: "telemetry".into(),
                peer: "west".into(),
                change: LinkChange::Expire { link: 5 },
            },
        ),
    ]);
}

#[test]
fn access_policies() {
    let token = TokenRecord {
        name: "ingest".into(),
        hash: [7; 32],
        created_ms: 5,
        expires_ms: Some(9),
    };
    let grant = Grant {
        principal: Principal::Token(token.id()),
        privilege: Privilege::new(Permission::Write, Some("telemetry")),
        id: REQUEST,
    };
    let policy = SharedPolicy {
        own: vec![SharedEntry::Grant(grant)],
        relayed: vec![SharedEntry::RevokedToken(token)],
    };
    let (shared, peer) = (policy.encode().to_vec(), "west".into());
    corpus::holds(&[
        ("catalog-command", "access", shared),
        proposed(
            "import-access",
            Command::ChangeAccess(AccessChange::Import { peer, policy }),
        ),
    ]);
}

#[test]
fn responses() {
    let rejection = Error::unavailable(Reason::CatalogNotReady, "n2", Duration::from_millis(500)).action("start n2");
    let example = |name, outcome| {
        let bytes = codec::encode_response(&Response { revision: 3, outcome });
        ("catalog-command", name, bytes.to_vec())
    };
    corpus::holds(&[
        example("response", Ok(CommandOutput::Table(TableId(4)))),
        example("rejection", Err(rejection)),
    ]);
}

#[test]
fn the_state_and_its_file() {
    let Stored { applied, state } = Stored::decode(include_bytes!("codec/state_golden.json")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    store::save(dir.path(), &applied, &state).unwrap();
    let file = std::fs::read(store::path(dir.path())).unwrap();
    let families = state.view.tables.values().map(crate::TableFamilies::of).next().unwrap();
    corpus::holds(&[
        ("catalog-command", "raised-ttl", families.encode().to_vec()),
        ("catalog-state", "raised-ttl", Stored::encode(&applied, &state)),
        ("catalog-file", "raised-ttl", file),
    ]);
}
