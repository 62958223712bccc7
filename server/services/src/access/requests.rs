//! What access control needs to know about each request message: its table, its claimed region and its audit record.

use serde_json::{Value, json};
use std::borrow::Cow;
use tidemark_access::token;
use tidemark_base::Result;
use tidemark_proto::{region, v1};
use tidemark_replication::call::{PeerCall, known, table_of};

/// The parts of a message that decide whether it is allowed, and how it is audited.
#[derive(Default)]
pub struct Subject<'a> {
    /// `None` if the message concerns no single table. The handler then filters its response.
    pub(super) table: Option<Cow<'a, str>>,
    /// The region that the message claims to come from.
    pub(super) region: Option<&'a str>,
    /// The message reads the table as of a time.
    pub(super) reads_history: bool,
    /// Makes the request an admin action. Never contains a secret, a row key or a value.
    pub(super) arguments: Option<Value>,
    /// The message claims to continue an earlier action, so it need not be recorded if that action was.
    pub(super) continues: bool,
}

/// A request message that a rule looks at.
pub trait Inspect: Sync {
    /// Fails if the message is malformed.
    fn subject(&self) -> Result<Subject<'_>>;
}

/// Stands for a message of another crate's service, which names this table, and may read it as of a time.
pub(super) struct NamedTable<'a>(pub(super) &'a str, pub(super) Option<i64>);

impl Inspect for NamedTable<'_> {
    fn subject(&self) -> Result<Subject<'_>> {
        Ok(table(self.0).read_at(self.1))
    }
}

fn table(name: &str) -> Subject<'_> {
    Subject {
        table: Some(name.into()),
        ..Subject::default()
    }
}

fn cluster<'a>() -> Subject<'a> {
    Subject::default()
}

impl<'a> Subject<'a> {
    fn action(self, arguments: Value) -> Subject<'a> {
        self.action_if(true, arguments)
    }

    fn action_if(self, is_action: bool, arguments: Value) -> Subject<'a> {
        let arguments = is_action.then_some(arguments);
        Subject { arguments, ..self }
    }

    fn continuing(self, continues: bool) -> Subject<'a> {
        Subject { continues, ..self }
    }

    fn read_at(self, as_of_micros: Option<i64>) -> Subject<'a> {
        let reads_history = as_of_micros.is_some();
        Subject { reads_history, ..self }
    }

    fn sent_by(self, sender: &'a Option<region::RegionId>) -> Subject<'a> {
        let region = Some(sender.as_ref().map_or("", |sender| &sender.name));
        Subject { region, ..self }
    }
}

macro_rules! inspect {
    ($m:ident; $($($type:ty)|+ => $subject:expr,)*) => {
        $($(impl Inspect for $type {
            fn subject(&self) -> Result<Subject<'_>> {
                #[allow(unused_variables)]
                let $m = self;
                Ok($subject)
            }
        })+)*
    };
}

inspect! { m;
    v1::WriteRequest | v1::CheckAndMutateRequest | v1::ReadModifyWriteRequest => table(&m.table),
    v1::ReadRequest | v1::ScanRequest | v1::AggregateRequest | v1::CountRequest => {
        table(&m.table).read_at(m.filter.as_ref().and_then(|filter| filter.as_of_micros))
    },
    v1::WriteStreamRequest => table(m.write.as_ref().map_or("", |write| &write.table)),
    v1::GetRoutingRequest | v1::ListReviewRequest => table(&m.table),
    v1::WaitForPeerRequest | v1::ResendRequest | v1::TrackWritesRequest => table(&m.table),
    v1::ReadBackupPageRequest => table(&m.table).read_at(m.as_of_micros),
    v1::RecordBackupRequest => table(&m.table).action(json!({
        "backup": format!("{:.128}", m.backup),
        "age_ms": m.age_ms,
        "lost": m.lost,
    })),
    v1::DigestRequest | v1::LoadRequest => table(&m.table),
    v1::ReadChangesRequest | v1::ReadChangesPageRequest => table(&m.table),
    v1::UndoRequest => table(&m.table).continuing(!m.resume_token.is_empty()).action_if(
        !m.dry_run,
        json!({"from_micros": m.from_micros, "to_micros": m.to_micros, "writes": m.writes, "force": m.force}),
    ),
    v1::GetTableRequest => table(&m.name),
    v1::ReplicationStatusRequest => if m.table.is_empty() { cluster() } else { table(&m.table) },

    v1::CreateTableRequest => table(&m.name).action(json!({
        "families": families(&m.families),
        "split_keys": m.split_at.len(),
        "history_ms": m.history_ms,
        "changes_ms": m.changes_ms,
        "is_local": m.is_local,
        "rollup_of": m.rollup.as_ref().map(|rollup| format!("{:.64}", rollup.source)),
    })),
    v1::AlterTableRequest => table(&m.name).action(json!({
        "add_families": families(&m.add_families),
        "set_families": Value::from_iter(m.set_families.iter().take(LIST_MAX).map(family_change)),
        "drop_families": m.drop_families,
        "max_future_ms": m.max_future_ms,
        "max_rpo_ms": m.max_rpo_ms,
        "rpo_throttle": m.rpo_throttle,
        "history_ms": m.history_ms,
        "changes_ms": m.changes_ms,
        "is_local": m.is_local,
        "loaded_from_micros": m.loaded_from_micros,
        "end_restore": m.end_restore,
        "rollup_of": m.rollup.as_ref().map(|rollup| format!("{:.64}", rollup.source)),
        "end_rollup": m.end_rollup,
        "precision": m.precision.map(|_| m.precision().as_str_name()),
    })),
    v1::SplitTableRequest => table(&m.name).action(json!({"split_keys": m.split_at.len()})),
    v1::DropTableRequest => table(&m.name).action(json!({})),
    v1::RenameTableRequest => cluster().action(json!({"id": m.id, "name": m.name})),
    v1::ScrubTableRequest => table(&m.name).action(json!({})).continuing(m.position.is_some()),
    // The audit log must not get the keys. Each call is recorded, because any of them may start the work.
    v1::EraseRowsRequest => table(&m.table).action_if(
        m.stage() != v1::EraseStage::Check,
        json!({"id": m.id, "ranges": m.ranges.len(), "stage": m.stage().as_str_name()}),
    ),
    v1::VerifyReplicationRequest => table(&m.table)
        .action(json!({"peer": m.peer, "repair_from": m.repair_from}))
        .continuing(!m.resume_token.is_empty() && m.repair_from.is_empty()),

    v1::AddPeerRequest => cluster().action(m.peer.as_ref().map_or(json!({}), |peer| {
        json!({"peer": peer.name, "region_id": peer.region_id, "addresses": peer.addresses})
    })),
    v1::RemovePeerRequest => cluster().action(json!({"peer": m.name})),
    v1::EnableReplicationRequest => table(&m.table).action(json!({
        "peer": m.peer,
        "copy_rate": m.options.and_then(|options| options.copy_rate),
        "backlog_budget": m.options.and_then(|options| options.backlog_budget),
        "mode": m.options.filter(|options| options.mode != 0).map(|options| options.mode().as_str_name()),
        "force": m.options.is_some_and(|options| options.force).then_some(true),
        "confirmed": m.options.is_some_and(|options| options.confirmed).then_some(true),
        "dry_run": m.dry_run.then_some(true),
    })),
    v1::SetLinkOptionsRequest => table(&m.table).action(json!({
        "peer": m.peer,
        "copy_rate": m.options.and_then(|options| options.copy_rate),
        "backlog_budget": m.options.and_then(|options| options.backlog_budget),
    })),
    v1::ResyncReplicationRequest => table(&m.table).action(json!({"peer": m.peer, "dry_run": m.dry_run})),
    v1::DisableReplicationRequest => table(&m.table).action(json!({"peer": m.peer, "local_only": m.local_only})),
    v1::PauseReplicationRequest | v1::ResumeReplicationRequest => table(&m.table).action(json!({"peer": m.peer})),
    v1::ClearReviewRequest => table(&m.table).action(json!({
        "kind": m.kind().as_str_name(),
        "peer": m.peer,
        "ids": m.ids,
        "accept_loss": m.accept_loss,
        "expected": m.expected,
    })),

    v1::SwitchoverRequest => table(&m.table).action(json!({"to": m.to, "catch_up_timeout_ms": m.catch_up_timeout_ms})),
    v1::FailoverRequest => table(&m.table).action(json!({"dry_run": m.dry_run, "force": m.force})),
    v1::SetModeRequest => table(&m.table).action(json!({"mode": m.mode().as_str_name()})),
    v1::SetFailbackRequest => {
        table(&m.table).action(json!({"epoch": m.epoch, "drill": m.drill, "automatic": m.automatic}))
    },
    // A URL that is rejected may contain a secret.
    v1::SetWitnessRequest => cluster().action(json!({
        "table": m.table,
        "enabled": !m.url.is_empty(),
        "standby": m.standby,
    })),
    // The handler checks each of its tables.
    v1::DrStatusRequest => cluster(),

    v1::SetNodeStateRequest => cluster().action(json!({"node": m.node, "state": m.state().as_str_name()})),
    v1::CancelRequestRequest => cluster().action(json!({"id": format!("{:.40}", m.id)})),
    v1::FinalizeRequest => cluster().action(json!({"dry_run": m.dry_run})),
    v1::ConfirmMoveRequest | v1::DetachRequest => cluster().action(json!({})),
    v1::RecoverRequest => cluster().action(json!({"lost": m.lost, "accept_loss": m.confirmed.is_some()})),

    v1::GrantRequest => cluster().action(grant(&m.principal, m.permissions(), &m.table)),
    v1::RevokeRequest => {
        let mut arguments = grant(&m.principal, m.permissions(), &m.table);
        arguments["imported"] = m.imported().as_str_name().into();
        cluster().action(arguments)
    },
    v1::CreateTokenRequest => cluster().action(json!({
        "name": without_secret(&m.name),
        "ttl_ms": m.ttl_ms,
        "grants": Value::from_iter(m.grants.iter().take(LIST_MAX).map(|grant| {
            json!({"permission": grant.permission().as_str_name(), "table": grant.table})
        })),
    })),
    v1::RevokeTokenRequest => cluster().action(json!({"token": without_secret(&m.token)})),
    v1::RevokeCertificateRequest => cluster().action(json!({
        "fingerprint": hex::encode(&m.fingerprint[..m.fingerprint.len().min(32)]),
    })),

    region::IdentifyRequest | region::PullAccessRequest => cluster().sent_by(&m.from),
    region::ReleaseTableRequest => table(&m.table).sent_by(&m.from).action(json!({})),
    region::CallRequest => call(m)?.sent_by(&m.from),
    region::ShipRequest => ship(m).sent_by(&m.from),
}

/// One more than the audit log shows of a list, so that it marks the cut.
const LIST_MAX: usize = 65;

fn families(families: &[v1::Family]) -> Value {
    let family = |f: &v1::Family| json!({"name": f.name, "ttl_ms": f.ttl_ms, "max_versions": f.max_versions});
    families.iter().take(LIST_MAX).map(family).collect()
}

fn family_change(change: &v1::FamilyChange) -> Value {
    json!({
        "name": change.name,
        "ttl_ms": change.ttl_ms,
        "max_versions": change.max_versions,
        "remove_ttl": change.remove_ttl,
        "remove_max_versions": change.remove_max_versions,
        "column_types": change.column_types.len(),
        "auto_types": change.auto_types,
        "is_default": change.is_default,
    })
}

fn grant(principal: &str, permissions: impl Iterator<Item = v1::Permission>, table: &Option<String>) -> Value {
    let permissions: Vec<&str> = permissions.take(LIST_MAX).map(|named| named.as_str_name()).collect();
    json!({"principal": without_secret(principal), "permissions": permissions, "table": table})
}

fn without_secret(name: &str) -> &str {
    if token::looks_secret(name) { "(a secret)" } else { name }
}

fn call(request: &region::CallRequest) -> Result<Subject<'_>> {
    let call = known(request.peer_call.as_ref())?;
    let subject = table_of(call).map_or_else(cluster, table);
    // These create the table, replace its links or change its ownership.
    let name = match call {
        PeerCall::JoinRound(_) => "JoinRound",
        PeerCall::Switchover(_) => "Switchover",
        PeerCall::SetMode(_) => "SetMode",
        PeerCall::SetWitness(_) => "SetWitness",
        _ => return Ok(subject),
    };
    Ok(subject.action(json!({"call": name})))
}

/// The table of a copy is that of its scope, whatever the header says.
fn ship(header: &region::ShipRequest) -> Subject<'_> {
    table(header.copy_scope.as_ref().map_or(&header.table, |scope| &scope.table))
}
