//! INV-64: calls every RPC of the protos as every kind of caller. A new RPC fails until it is listed here.

use super::{Client, audited, change, create_token, grant};
use crate::world::secure::Security;
use crate::world::{Node, World};
use Role::*;
use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use prost::encoding::{bytes as bytes_field, string};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FileDescriptorSet};
use serde_json::json;
use std::collections::BTreeMap;
use tidemark_base::{ErrorKind, Reason, RegionId};
use tidemark_catalog::access::{AccessChange, Permission};

/// Grants are on table `t`, which every request names, unless the name says otherwise.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Role {
    Anonymous,
    OtherCluster,
    RevokedCertificate,
    RevokedToken,
    NoGrant,
    Reader,
    Writer,
    ReaderAndWriter,
    OtherTableAdmin,
    Monitor,
    ClusterReader,
    GrantedPeer,
    OtherTablePeer,
    /// A peer that claims to be the granted one.
    Impostor,
    TableAdmin,
    ClusterAdmin,
    AdminCertificate,
    OwnNode,
}

const UNAUTHENTICATED: &[Role] = &[Anonymous, OtherCluster, RevokedCertificate, RevokedToken];
const ADMINS: &[Role] = &[ClusterAdmin, AdminCertificate, OwnNode];
const TABLE_ADMINS: &[&[Role]] = &[ADMINS, &[TableAdmin]];
const TABLE_USERS: &[Role] = &[Reader, Writer, ReaderAndWriter, TableAdmin, Monitor, ClusterReader];
const PEERS: &[Role] = &[GrantedPeer, OtherTablePeer, Impostor];

/// Who may call what. It is written from docs/reference/permissions.md, not from the server's rules.
const EXPECTED: &[(&str, &str, &[&[Role]])] = &[
    (
        "Data",
        "Write WriteStream WaitForPeer Resend TrackWrites",
        &[ADMINS, &[TableAdmin, Writer, ReaderAndWriter]],
    ),
    ("Data", "Read Scan Aggregate Count DigestRanges ReadBackupPage", READERS),
    (
        "Data",
        "RecordBackup Load Undo ReadChanges ReadChangesPage",
        TABLE_ADMINS,
    ),
    (
        "Data",
        "CheckAndMutate ReadModifyWrite",
        &[ADMINS, &[TableAdmin, ReaderAndWriter]],
    ),
    ("Tables", "ListTables", &[ADMINS, TABLE_USERS, &[OtherTableAdmin]]),
    ("Tables", "GetTable GetRouting", &[ADMINS, TABLE_USERS]),
    (
        "Tables",
        "CreateTable AlterTable SplitTable ScrubTable EraseRows DropTable",
        TABLE_ADMINS,
    ),
    ("Tables", "RenameTable", &[ADMINS]),
    ("Replication", "ListPeers", MONITORS),
    ("Replication", "AddPeer RemovePeer", &[ADMINS]),
    ("Replication", "ReplicationStatus", &[ADMINS, TABLE_USERS]),
    (
        "Replication",
        "EnableReplication DisableReplication ResyncReplication VerifyReplication",
        TABLE_ADMINS,
    ),
    (
        "Replication",
        "PauseReplication ResumeReplication SetLinkOptions",
        TABLE_ADMINS,
    ),
    (
        "DisasterRecovery",
        "Switchover Failover SetMode SetFailback",
        TABLE_ADMINS,
    ),
    ("DisasterRecovery", "SetWitness", &[ADMINS]),
    ("DisasterRecovery", "DrStatus", &[ADMINS, TABLE_USERS]),
    ("Review", "ListReview", READERS),
    ("Review", "ClearReview", TABLE_ADMINS),
    ("Cluster", "Probe", AUTHENTICATED),
    (
        "Cluster",
        "ListNodes ClusterStatus ClusterHealth ListRequests",
        MONITORS,
    ),
    (
        "Cluster",
        "SetNodeState Finalize ConfirmMove Detach Recover CancelRequest",
        &[ADMINS],
    ),
    ("Access", "WhoAmI", AUTHENTICATED),
    (
        "Access",
        "Grant Revoke ListAccess CreateToken RevokeToken RevokeCertificate",
        &[ADMINS],
    ),
    (
        "Internode",
        "Join RaftStream Ping Activity ReplicationReport ProposeCatalog ApplyRemote CallTablet",
        &[&[OwnNode]],
    ),
    (
        "Internode",
        "Scrub Erase SetSchema Quarantine DiscardQuarantine InspectReplicas ForceLeader",
        &[&[OwnNode]],
    ),
    ("Region", "Clock", &[PEERS]),
    ("Region", "Identify PullAccess", &[&[GrantedPeer, OtherTablePeer]]),
    ("Region", "ReleaseTable Call Ship", &[&[GrantedPeer]]),
    (
        "Health",
        "Check",
        &[UNAUTHENTICATED, ADMINS, TABLE_USERS, PEERS, &[NoGrant, OtherTableAdmin]],
    ),
    ("Health", "Watch", AUTHENTICATED),
    ("ServerReflection", "ServerReflectionInfo", AUTHENTICATED),
];
const READERS: &[&[Role]] = &[ADMINS, &[TableAdmin, Reader, ReaderAndWriter, ClusterReader]];
const MONITORS: &[&[Role]] = &[ADMINS, &[Monitor, ClusterReader]];
const AUTHENTICATED: &[&[Role]] = &[ADMINS, TABLE_USERS, PEERS, &[NoGrant, OtherTableAdmin]];

struct Rpc {
    service: String,
    method: String,
    path: String,
    input: String,
    streams_requests: bool,
    allowed: Vec<Role>,
}

struct Protos {
    rpcs: Vec<Rpc>,
    messages: BTreeMap<String, DescriptorProto>,
}

impl Protos {
    fn load() -> Protos {
        let sets = [
            tidemark_proto::DESCRIPTORS,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        ];
        let (mut rpcs, mut messages) = (Vec::new(), BTreeMap::new());
        for file in sets
            .iter()
            .flat_map(|set| FileDescriptorSet::decode(*set).unwrap().file)
        {
            for message in &file.message_type {
                messages.insert(format!(".{}.{}", file.package(), message.name()), message.clone());
            }
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let names = |methods: &str| methods.split(' ').any(|name| name == method.name());
                    let row = EXPECTED.iter().find(|row| row.0 == service.name() && names(row.1));
                    let row = row.unwrap_or_else(|| panic!("decide who may call {path}"));
                    rpcs.push(Rpc {
                        service: service.name().into(),
                        method: method.name().into(),
                        path,
                        input: method.input_type().into(),
                        streams_requests: method.client_streaming(),
                        allowed: row.2.concat(),
                    });
                }
            }
        }
        Protos { rpcs, messages }
    }

    /// A message that is empty, except that it names table `t` and claims to come from `region`.
    fn request(&self, service: &str, message: &str, region: &str) -> Vec<u8> {
        let mut out = Vec::new();
        for field in &self.messages[message].field {
            let tag = field.number() as u32;
            match (field.name(), field.r#type(), service) {
                ("table", Type::String, _)
                | ("tables", Type::String, "DisasterRecovery")
                | ("name", Type::String, "Tables") => {
                    string::encode(tag, &"t".to_owned(), &mut out);
                }
                ("name", Type::String, "Region") => string::encode(tag, &region.to_owned(), &mut out),
                ("write" | "header" | "from" | "round_status", Type::Message, "Data" | "Region") => {
                    bytes_field::encode(tag, &self.request(service, field.type_name(), region), &mut out);
                }
                _ => {}
            }
        }
        out
    }
}

/// Creates the callers and their grants. Certificates, tokens and JWTs each take some of the roles.
async fn callers(security: &Security, node: &Node) -> Vec<(Role, Client)> {
    use Permission::{Admin, Read, Replicate, Write};
    for (principal, permission, table) in [
        ("cert:reader", Read, Some("t")),
        ("jwt:both", Read, Some("t")),
        ("group:writers", Write, Some("t")),
        ("cert:other", Admin, Some("u")),
        ("cert:monitor", Permission::Monitor, None),
        ("cert:analyst", Read, None),
        ("cert:owner", Admin, Some("t")),
        ("region:west", Replicate, Some("t")),
        ("region:north", Replicate, Some("u")),
    ] {
        grant(node, principal, permission, table).await;
    }
    let certified = |identity| Client::new(security, node, Some(identity));
    let bearer = |secret: &str| Client::new(security, node, None).bearer(secret);
    let (old_certificate, old_token) = (
        certified("test/admin/old"),
        create_token(node, "old", Admin, None).await,
    );
    change(
        node,
        AccessChange::RevokeCertificate(old_certificate.fingerprint.unwrap()),
    )
    .await;
    change(node, AccessChange::RevokeToken(old_token.1)).await;
    vec![
        (Anonymous, Client::new(security, node, None)),
        (OtherCluster, certified("staging/node/east")),
        (RevokedCertificate, old_certificate),
        (RevokedToken, bearer(&old_token.0)),
        // Names are not roles.
        (NoGrant, certified("test/client/west")),
        (Reader, certified("test/client/reader")),
        (Writer, bearer(&create_token(node, "writer", Write, Some("t")).await.0)),
        (ReaderAndWriter, bearer(&security.jwt("both", &["writers"]))),
        (OtherTableAdmin, certified("test/client/other")),
        (Monitor, certified("test/client/monitor")),
        (ClusterReader, certified("test/client/analyst")),
        (GrantedPeer, certified("test/node/west")),
        (OtherTablePeer, certified("test/node/north")),
        (Impostor, certified("test/node/north")),
        (TableAdmin, certified("test/client/owner")),
        (ClusterAdmin, bearer(&create_token(node, "root", Admin, None).await.0)),
        (AdminCertificate, certified("test/admin/root")),
        (OwnNode, certified("test/node/east")),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rpc_allows_exactly_the_expected_callers() {
    let (protos, security) = (Protos::load(), Security::create());
    let world = World::start_secure(&security, "east", RegionId(1), 1).await;
    let node = &world.nodes[0];
    let mut mistakes = Vec::new();
    for (role, client) in callers(&security, node).await {
        let region = if role == OtherTablePeer { "north" } else { "west" };
        let request = |rpc: &Rpc| Bytes::from(protos.request(&rpc.service, &rpc.input, region));
        let before = node.context.catalog.view();
        // Dropping the table revokes its grants, so that comes last.
        let (last, first): (Vec<&Rpc>, Vec<&Rpc>) = protos.rpcs.iter().partition(|rpc| rpc.method == "DropTable");
        let mut results = Vec::new();
        for rpcs in [&first, &last] {
            results.extend(join_all(rpcs.iter().map(|rpc| client.call_raw(&rpc.path, request(rpc)))).await);
        }
        let denial = if UNAUTHENTICATED.contains(&role) {
            ErrorKind::Unauthenticated
        } else {
            ErrorKind::PermissionDenied
        };
        for (rpc, result) in first.iter().chain(&last).zip(results) {
            // An allowed request is mostly invalid. A handler that forgets its check fails with `Internal`.
            let kind = result.as_ref().err().map(|error| error.kind());
            let refusals = [
                ErrorKind::Unauthenticated,
                ErrorKind::PermissionDenied,
                ErrorKind::Internal,
            ];
            // Test nodes lack a scrubber, which a scrub needs if the concurrent `CreateTable` wins.
            let has_run = result
                .as_ref()
                .is_err_and(|error| error.message() == "this node has no scrubber");
            let is_right = if rpc.allowed.contains(&role) {
                has_run || kind.is_none_or(|kind| !refusals.contains(&kind))
            } else {
                kind == Some(denial)
            };
            if !is_right {
                mistakes.push(format!("{role:?} calling {}: {:?}", rpc.path, result.err()));
            }
        }
        let unknown = client.call_raw("/tidemark.v1.Data/NoSuchMethod", Bytes::new()).await;
        let refusal = match denial {
            ErrorKind::PermissionDenied => ErrorKind::Unsupported,
            other => other,
        };
        assert_eq!(unknown.unwrap_err().kind(), refusal, "{role:?}");
        if !TABLE_ADMINS.concat().contains(&role) {
            let after = node.context.catalog.view();
            let is_same = (&before.tables, &before.cluster_id) == (&after.tables, &after.cluster_id);
            assert!(is_same && before.access == after.access, "{role:?} changed the catalog");
        }
    }
    assert!(mistakes.is_empty(), "{}", mistakes.join("\n"));

    let is_action = |rpc: &&Rpc| rpc.allowed.contains(&AdminCertificate) && rpc.allowed.len() <= ADMINS.len() + 1;
    for rpc in protos
        .rpcs
        .iter()
        .filter(is_action)
        // Like a write, `Load` moves cells, and a restore sends it for every page.
        .filter(|rpc| rpc.method != "ListAccess" && rpc.method != "Load")
        // These only read. They are listed with the admins because no other role here has `history`.
        .filter(|rpc| !rpc.method.starts_with("ReadChanges"))
    {
        let method = format!("{}.{}", rpc.service, rpc.method);
        audited(
            node,
            json!({"event": "action", "caller": "admin:root", "method": method}),
        )
        .await;
    }
    let reason = Reason::CredentialsMissing.name();
    audited(
        node,
        json!({"event": "denial", "caller": "anonymous", "outcome": reason}),
    )
    .await;
}

#[test]
fn the_expectations_and_the_reference_page_list_every_rpc() {
    let (protos, page) = (
        Protos::load(),
        include_str!("../../../../../docs/reference/permissions.md"),
    );
    let listed: usize = EXPECTED.iter().map(|row| row.1.split(' ').count()).sum();
    assert_eq!(listed, protos.rpcs.len());
    for rpc in protos.rpcs.iter().filter(|rpc| rpc.service != "Internode") {
        assert!(page.contains(&format!("`{}`", rpc.method)), "document {}", rpc.path);
    }
}

/// INV-66. prost skips a group with an unknown number, so only the meter rejects one. Handlers of request streams
/// report the rejection in ways of their own, and are left out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_is_metered_whoever_sends_it() {
    const EMPTY_GROUP: &[u8] = &[0xc3, 0x3e, 0xc4, 0x3e];
    let (protos, security) = (Protos::load(), Security::create());
    let world = World::start_secure(&security, "east", RegionId(1), 1).await;
    for (role, client) in callers(&security, &world.nodes[0]).await {
        if ![OwnNode, GrantedPeer, AdminCertificate].contains(&role) {
            continue;
        }
        for rpc in &protos.rpcs {
            if rpc.allowed.contains(&role) && !rpc.streams_requests {
                let outcome = client.call_raw(&rpc.path, Bytes::from_static(EMPTY_GROUP)).await;
                let reason = outcome.err().map(|error| error.reason());
                assert_eq!(reason, Some(Reason::MessageMalformed), "{role:?} {}", rpc.path);
            }
        }
    }
}
