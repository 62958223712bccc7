//! Golden tests of every JSON format. These texts must stay readable forever.

use super::*;
use crate::command::{Command, LinkChange, MergeMode};
use crate::families::spec::{FamilyChange, FamilySpec};
use crate::record::PeerRecord;
use crate::state::CatalogState;
use crate::{FrozenTable, MemberRole, RoundMember, RoundPlan, RoundStep};
use proptest::prelude::*;
use tidemark_base::ClusterVersion;
use tidemark_base::TableId;
use tidemark_base::schema::{Compression, Layout};
use tidemark_consensus::{AppliedState, LogPosition};

const REQUEST: RequestId = RequestId([0xab; 16]);
const REQUEST_TEXT: &str = "abababababababababababababababab";

fn identity() -> Identity {
    Identity {
        cluster: "tides".into(),
        region_name: "east".into(),
        region: RegionId(1),
    }
}

fn family(name: &str) -> FamilySpec {
    FamilySpec {
        ttl_micros: Some(5_000),
        max_versions: Some(3),
        compression: Compression::Zstd,
        ..FamilySpec::new(name)
    }
}

fn create() -> Command {
    Command::CreateTable {
        request_id: REQUEST,
        name: "telemetry".into(),
        families: vec![family("m"), FamilySpec::new("s")],
        split_at: vec![Bytes::from_static(b"\xff\x00"), Bytes::from_static(b"\xff\xff")],
        max_future_micros: Some(1_000_000),
        precision: None,
        if_not_exists: true,
        is_restore: false,
        settings: Default::default(),
    }
}

fn alter() -> Command {
    Command::AlterTable {
        request_id: REQUEST,
        name: "telemetry".into(),
        add: vec![FamilySpec {
            layout: Some(Layout::Series {
                block_micros: 60_000_000,
            }),
            ..FamilySpec::new("t")
        }],
        set: vec![FamilyChange {
            ttl_micros: Some(None),
            max_versions: Some(Some(2)),
            ..FamilyChange::new("m")
        }],
        drop: vec!["s".into()],
        max_future_micros: None,
        precision: None,
        max_rpo: Default::default(),
        history_micros: None,
        changes_micros: None,
        is_local: None,
        rollup: None,
        restore: None,
    }
}

/// Every command with its JSON.
fn golden() -> Vec<(Command, &'static str)> {
    [golden_of_tables(), golden_of_peers(), golden_of_nodes()].concat()
}

fn golden_of_tables() -> Vec<(Command, &'static str)> {
    vec![
        (
            Command::Bootstrap {
                cluster_id: "c1".into(),
            },
            r#"{"bootstrap":{"cluster_id":"c1"}}"#,
        ),
        (
            Command::RegisterNode {
                id: NodeId(1),
                address: "h:1".into(),
                zone: "a".into(),
                version: "0.1".into(),
                now_ms: 6,
                incarnation: "life".into(),
                supported: Default::default(),
            },
            r#"{"register_node":{"id":1,"address":"h:1","zone":"a","version":"0.1","now_ms":6,"incarnation":"life"}}"#,
        ),
        (
            create(),
            concat!(
                r#"{"create_table":{"request":"abababababababababababababababab","name":"telemetry","families":["#,
                r#"{"name":"m","ttl_micros":5000,"max_versions":3,"compression":"zstd"},"#,
                r#"{"name":"s","compression":"lz4"}],"split_at":["/wA=","//8="],"max_future_micros":1000000,"#,
                r#""if_not_exists":true}}"#
            ),
        ),
        (
            alter(),
            concat!(
                r#"{"alter_table":{"request":"abababababababababababababababab","name":"telemetry","#,
                r#""add":[{"name":"t","compression":"lz4","layout":{"series":{"block_micros":60000000}}}],"#,
                r#""set":[{"name":"m","ttl_micros":null,"max_versions":2}],"drop":["s"]}}"#
            ),
        ),
        (
            Command::MergeFamilies {
                table: TableId(1),
                families: crate::TableFamilies::default(),
                mode: MergeMode::Override,
            },
            concat!(
                r#"{"merge_families":{"table":1,"families":{"live":[],"next_generations":{},"#,
                r#""max_future_micros":86400000000},"mode":"override"}}"#
            ),
        ),
        (
            Command::DropTable { name: "t".into() },
            r#"{"drop_table":{"name":"t"}}"#,
        ),
        (
            Command::RenameTable {
                table: TableId(3),
                name: "t".into(),
            },
            r#"{"rename_table":{"table":3,"name":"t"}}"#,
        ),
    ]
}

fn golden_of_peers() -> Vec<(Command, &'static str)> {
    vec![
        (
            Command::SaveBookmark {
                table: TableId(3),
                process: 7,
            },
            r#"{"save_bookmark":{"table":3,"process":7}}"#,
        ),
        (
            Command::RecordBackup {
                table: "t".into(),
                backup: Default::default(),
            },
            r#"{"record_backup":{"table":"t","backup":{"id":"","location":"","history":"","data_ms":0}}}"#,
        ),
        (
            Command::HoldHistory {
                table: TableId(3),
                as_of_ms: 7,
            },
            r#"{"hold_history":{"table":3,"as_of_ms":7}}"#,
        ),
        (
            Command::PutPeer(PeerRecord {
                name: "west".into(),
                region: RegionId(2),
                addresses: vec!["w:1".into()],
                cluster_id: None,
            }),
            r#"{"put_peer":{"name":"west","region":2,"addresses":["w:1"]}}"#,
        ),
        (
            Command::RemovePeer { name: "west".into() },
            r#"{"remove_peer":{"name":"west"}}"#,
        ),
        (
            Command::SetLink {
                table: "t".into(),
                peer: "west".into(),
                change: LinkChange::Pause,
            },
            r#"{"set_link":{"table":"t","peer":"west","change":"pause"}}"#,
        ),
        (
            Command::SetLink {
                table: "t".into(),
                peer: "west".into(),
                change: LinkChange::MarkRolledBack {
                    link: 3,
                    side: crate::RolledBack::Here,
                },
            },
            r#"{"set_link":{"table":"t","peer":"west","change":{"mark_rolled_back":{"link":3,"side":"here"}}}}"#,
        ),
        (
            join(),
            concat!(
                r#"{"join_round":{"table":"telemetry","round":65537,"plan":{"resync":false,"members":["#,
                r#"{"name":"east","region":1,"cluster_id":"c1","role":"merging"},"#,
                r#"{"name":"west","region":2,"cluster_id":"c2","role":"joining"}]}}}"#
            ),
        ),
        (
            Command::AdvanceRound {
                table: TableId(1),
                round: 9,
                step: RoundStep::Copy(
                    [(
                        "west".into(),
                        FrozenTable {
                            table: TableId(5),
                            had_rows: true,
                        },
                    )]
                    .into(),
                ),
            },
            r#"{"advance_round":{"table":1,"round":9,"step":{"copy":{"west":{"table":5,"had_rows":true}}}}}"#,
        ),
    ]
}

fn golden_of_nodes() -> Vec<(Command, &'static str)> {
    vec![
        (
            Command::JoinNode {
                id: NodeId(0),
                address: "h:1".into(),
                zone: "a".into(),
                version: "1".into(),
                incarnation: "i".into(),
                supported: Default::default(),
            },
            r#"{"join_node":{"id":0,"address":"h:1","zone":"a","version":"1","incarnation":"i"}}"#,
        ),
        (
            Command::UpdatePeerAddresses {
                old: PeerRecord {
                    name: "west".into(),
                    region: RegionId(2),
                    addresses: Vec::new(),
                    cluster_id: None,
                },
                addresses: vec!["h:1".into()],
            },
            r#"{"update_peer_addresses":{"old":{"name":"west","region":2,"addresses":[]},"addresses":["h:1"]}}"#,
        ),
        (
            Command::Recover(crate::Recovery {
                lost: vec![NodeId(2)],
                catalog: false,
                tablets: vec![crate::TabletRecovery::Continue {
                    tablet: tidemark_base::TabletId(7),
                    node: NodeId(1),
                }],
            }),
            r#"{"recover":{"lost":[2],"catalog":false,"tablets":[{"continue":{"tablet":7,"node":1}}]}}"#,
        ),
        (Command::ConfirmMove, r#""confirm_move""#),
        (Command::Finalize(ClusterVersion(2)), r#"{"finalize":2}"#),
        (
            Command::SetPeerVersion {
                peer: "west".into(),
                version: ClusterVersion(2),
            },
            r#"{"set_peer_version":{"peer":"west","version":2}}"#,
        ),
        (
            Command::Detach {
                cluster_id: "c3".into(),
            },
            r#"{"detach":{"cluster_id":"c3"}}"#,
        ),
        (
            Command::ChangeNode {
                node: NodeId(3),
                change: crate::NodeChange::SetState(crate::NodeState::Draining),
            },
            r#"{"change_node":{"node":3,"change":{"set_state":"draining"}}}"#,
        ),
        (
            Command::ChangeTablet {
                tablet: tidemark_base::TabletId(7),
                revision: 2,
                change: crate::TabletChange::Move(vec![NodeId(4)]),
            },
            r#"{"change_tablet":{"tablet":7,"revision":2,"change":{"move":[4]}}}"#,
        ),
        (
            Command::ChangeAccess(crate::access::AccessChange::Grant {
                principal: "cert:a".parse().unwrap(),
                privileges: vec![crate::access::Privilege::new(crate::access::Permission::Read, None)],
            }),
            r#"{"change_access":{"grant":{"principal":"cert:a","privileges":[{"permission":"read"}]}}}"#,
        ),
        (
            Command::ChangeOwnership {
                table: TableId(1),
                change: crate::OwnershipChange::Merge(crate::Ownership {
                    owner: RegionId(2),
                    owner_name: "b".into(),
                    epoch: 65_538,
                    ..Default::default()
                }),
            },
            concat!(
                r#"{"change_ownership":{"table":1,"change":{"merge":{"mode":"active_active","owner":2,"#,
                r#""owner_name":"b","epoch":65538,"commit_epoch":0}}}}"#
            ),
        ),
        (Command::Barrier, r#""barrier""#),
    ]
}

fn join() -> Command {
    let member = |name: &str, region, role| RoundMember {
        name: name.into(),
        region: RegionId(region),
        cluster_id: format!("c{region}"),
        role,
        found: Default::default(),
        unlinks_first: false,
        kept: Default::default(),
    };
    let members = vec![
        member("east", 1, MemberRole::Merging),
        member("west", 2, MemberRole::Joining),
    ];
    Command::JoinRound {
        table: "telemetry".into(),
        round: 65_537,
        plan: Box::new(RoundPlan {
            history: String::new(),
            signing_key: None,
            resync: false,
            keeps_history: false,
            is_forced: false,
            request: None,
            ownership: None,
            members,
        }),
        create: None,
    }
}

fn envelope(command: Command) -> Envelope {
    let bootstrap = matches!(command, Command::Bootstrap { .. }).then(|| BootstrapConfig {
        identity: identity(),
        seeds: vec![NodeId(1), NodeId(2)],
        version: Default::default(),
    });
    Envelope {
        request: REQUEST,
        now_ms: 7,
        bootstrap,
        command,
    }
}

#[test]
fn commands_have_the_documented_text() {
    let bootstrap = r#""bootstrap":{"cluster":"tides","region":{"name":"east","number":1},"seeds":[1,2]},"#;
    for (command, text) in golden() {
        let bootstrap = if matches!(command, Command::Bootstrap { .. }) {
            bootstrap
        } else {
            ""
        };
        let expected = format!(r#"{{"v":1,"request":"{REQUEST_TEXT}","now_ms":7,{bootstrap}"command":{text}}}"#);
        let encoded = encode_envelope(&envelope(command.clone()));
        assert_eq!(std::str::from_utf8(&encoded).unwrap(), expected);
        assert_eq!(decode_envelope(&encoded).unwrap(), envelope(command));
    }
}

#[test]
fn link_changes_have_their_names() {
    let names = [
        (LinkChange::Expire { link: 3 }, r#"{"expire":{"link":3}}"#),
        (
            LinkChange::MarkIncomplete { link: 3 },
            r#"{"mark_incomplete":{"link":3}}"#,
        ),
        (LinkChange::SetBacklogBudget(Some(9)), r#"{"set_backlog_budget":9}"#),
        (LinkChange::SetCopyRate(None), r#"{"set_copy_rate":null}"#),
        (LinkChange::MarkDiscarded, r#""mark_discarded""#),
        (LinkChange::Pause, r#""pause""#),
        (LinkChange::Resume, r#""resume""#),
        (LinkChange::Remove, r#""remove""#),
    ];
    for (change, name) in names {
        let text = serde_json::to_string(&change).unwrap();
        assert_eq!(text, name);
        let decoded: LinkChange = serde_json::from_str(&text).unwrap();
        assert_eq!(decoded, change);
    }
}

#[test]
fn responses_have_the_documented_text() {
    let rejection = Error::unavailable(Reason::CatalogNotReady, "n2", Duration::from_millis(500))
        .object("table t")
        .action("start n2");
    let golden = [
        (Ok(CommandOutput::Done), r#""ok":"done""#),
        (Ok(CommandOutput::Table(TableId(4))), r#""ok":{"table":4}"#),
        (Ok(CommandOutput::Cluster("c".into())), r#""ok":{"cluster":"c"}"#),
        (Ok(CommandOutput::Node(NodeId(4))), r#""ok":{"node":4}"#),
        (
            Err(rejection),
            concat!(
                r#""error":{"kind":"UNAVAILABLE","reason":"CATALOG_NOT_READY","object":"table t","message":"n2","#,
                r#""action":"start n2","retry_after_ms":500}"#
            ),
        ),
    ];
    for (outcome, text) in golden {
        let response = Response { revision: 3, outcome };
        let encoded = encode_response(&response);
        assert_eq!(
            std::str::from_utf8(&encoded).unwrap(),
            format!(r#"{{"v":1,"revision":3,{text}}}"#)
        );
        assert_eq!(decode_response(&encoded).unwrap(), response);
    }
}

/// A state that uses every field.
pub(crate) fn rich_state() -> CatalogState {
    let mut state = CatalogState::new(&identity());
    let mut serial = 0u8;
    let mut run = |command: Command| {
        serial += 1;
        let mut envelope = envelope(command);
        envelope.request = RequestId([serial; 16]);
        state.execute(&envelope).outcome.unwrap();
    };
    run(Command::Bootstrap {
        cluster_id: "c1".into(),
    });
    for id in [1, 2] {
        run(Command::RegisterNode {
            id: NodeId(id),
            address: format!("h:{id}"),
            zone: "a".into(),
            version: "0.1".into(),
            now_ms: 6,
            incarnation: if id == 1 { "life".into() } else { String::new() },
            supported: Default::default(),
        });
    }
    run(Command::PutPeer(PeerRecord {
        name: "west".into(),
        region: RegionId(2),
        addresses: vec!["w:1".into()],
        cluster_id: None,
    }));
    run(create());
    run(alter());
    let mut join = join();
    if let Command::JoinRound { plan, .. } = &mut join {
        plan.history = crate::operation::create_table::new_history(RequestId([5; 16]), "c1", TableId(1));
    }
    run(join);
    state.requests.drain(..5);
    state
}

fn position(index: u64) -> LogPosition {
    LogPosition {
        term: 1,
        leader: NodeId(1),
        index,
    }
}

#[test]
fn the_state_has_the_documented_text() {
    let applied = AppliedState {
        position: Some(position(9)),
        membership: Some((position(0), Bytes::from_static(b"m"))),
    };
    let encoded = Stored::encode(&applied, &rich_state());
    assert_eq!(
        std::str::from_utf8(&encoded).unwrap(),
        include_str!("state_golden.json").trim_end()
    );
    let stored = Stored::decode(&encoded).unwrap();
    assert_eq!((stored.applied, stored.state), (applied, rich_state()));
}

#[test]
fn unknown_fields_commands_and_versions_are_reported_as_newer() {
    for command in [
        r#"{"drop_table":{"name":"t","later":{}}}"#,
        r#""barrier","later":[1]"#,
        r#""later""#,
    ] {
        let text = format!(r#"{{"v":1,"request":"abababababababababababababababab","now_ms":7,"command":{command}}}"#);
        assert!(decode_envelope(text.as_bytes()).unwrap_err().is_newer(), "{command}");
    }
    assert!(!decode_envelope(b"{").unwrap_err().is_newer());
    let newer = decode_envelope(br#"{"v":2,"anything":0}"#).unwrap_err();
    assert!(newer.to_string().contains("format version 2"), "{newer}");
}

#[test]
fn malformed_bytes_are_rejected() {
    for bad in [
        "",
        "{}",
        "[]",
        r#"{"v":1}"#,
        r#"{"v":1,"request":"zz","now_ms":0,"command":"barrier"}"#,
        r#"{"v":1,"request":"+bababababababababababababababab","now_ms":0,"command":"barrier"}"#,
        r#"{"v":1,"request":"abababababababababababababababab","now_ms":0,"command":{"unheard_of":{}}}"#,
    ] {
        assert!(decode_envelope(bad.as_bytes()).is_err(), "{bad}");
    }
    assert!(decode_envelope(&vec![b' '; COMMAND_BYTES_MAX + 1]).is_err());
    assert!(decode_response(br#"{"v":1,"revision":1}"#).is_err());
    let text = include_str!("state_golden.json");
    for (from, to) in [
        (r#""next_tablet": 5"#, r#""next_tablet": 4"#),
        (r#""next_table": 2"#, r#""next_table": 1"#),
        (r#""table": 1,"#, r#""table": 7,"#),
    ] {
        assert!(text.contains(from), "{from}");
        assert!(Stored::decode(text.replace(from, to).as_bytes()).is_err(), "{to}");
    }
}

proptest! {
    #[test]
    fn decoders_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300), at in 0usize..4_000, to: u8) {
        let _ = decode_envelope(&bytes);
        let _ = decode_response(&bytes);
        let _ = Stored::decode(&bytes);
        let mut state = include_bytes!("state_golden.json").to_vec();
        let place = at % state.len();
        state[place] = to;
        let _ = Stored::decode(&state);
        let mut command = encode_envelope(&envelope(create())).to_vec();
        let place = at % command.len();
        command[place] = to;
        let _ = decode_envelope(&command);
    }
}
