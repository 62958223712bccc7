//! The actions: `status`, by which a client chooses the region to read from and the one to write to, and
//! `create_table`.

use crate::command::{Key, invalid, parse_json};
use arrow_flight::{Action, ActionType};
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeMap;
use tidemark_base::escape::unescape;
use tidemark_base::value::excerpt;
use tidemark_base::{CopyUse, Result, WriteKind};
use tidemark_catalog::ServedReads;
use tidemark_proto::v1;
use tidemark_services::context::TableView;
use tidemark_services::writable;
use tidemark_services::{Failure, ServiceContext};

const STATUS: &str = "status";
const CREATE_TABLE: &str = "create_table";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Body {
    table: String,
}

/// The body of `create_table`. The keys of a family are the settings of `tidemark table create`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewTable {
    table: String,
    families: Vec<NewFamily>,
    #[serde(default)]
    split_at: Vec<Key>,
    #[serde(default)]
    if_not_exists: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct NewFamily {
    name: String,
    #[serde(rename = "type")]
    value_type: Option<String>,
    column_types: BTreeMap<String, String>,
    auto_types: bool,
    default: bool,
    ttl_ms: Option<u64>,
    max_versions: Option<u32>,
    compression: Option<String>,
    layout: Option<String>,
    block_ms: Option<u64>,
}

/// The code of a Protobuf enum's value that has this name after `prefix`; 0 without a name.
fn code<T: Into<i32>>(name: Option<&String>, prefix: &str, find: fn(&str) -> Option<T>) -> Result<i32> {
    let Some(name) = name else { return Ok(0) };
    find(&format!("{prefix}_{}", name.to_uppercase()))
        .map(Into::into)
        .ok_or_else(|| {
            let message = format!(
                "\"{}\" is not a {}",
                excerpt(name.as_bytes()),
                prefix.to_lowercase().replace('_', " ")
            );
            invalid(message).action("see the settings of a family: tidemark table create --help")
        })
}

impl NewFamily {
    fn into_wire(self) -> Result<v1::Family> {
        let value_type = |name| code(name, "VALUE_TYPE", v1::ValueType::from_str_name);
        let column = |(qualifier, name): (&String, _)| {
            let (qualifier, value_type) = (unescape(qualifier)?.into(), value_type(Some(name))?);
            Ok(v1::ColumnType {
                qualifier,
                value_type,
                ..v1::ColumnType::default()
            })
        };
        Ok(v1::Family {
            value_type: value_type(self.value_type.as_ref())?,
            column_types: self.column_types.iter().map(column).collect::<Result<_>>()?,
            compression: code(self.compression.as_ref(), "COMPRESSION", v1::Compression::from_str_name)?,
            layout: code(self.layout.as_ref(), "LAYOUT", v1::Layout::from_str_name)?,
            auto_types: self.auto_types,
            is_default: self.default,
            ttl_ms: self.ttl_ms,
            max_versions: self.max_versions,
            block_ms: self.block_ms,
            name: self.name,
            ..v1::Family::default()
        })
    }
}

/// The response to `ListActions`.
pub(crate) fn types() -> [ActionType; 2] {
    let status = "Whether this region has a complete, current copy of a table and takes its writes: {\"table\": NAME}";
    let create = "Creates a table: {\"table\": NAME, \"families\": [{\"name\": NAME, \"type\": \"float64\"}]}";
    [(STATUS, status), (CREATE_TABLE, create)].map(|(name, description)| ActionType {
        r#type: name.to_owned(),
        description: description.to_owned(),
    })
}

/// A parsed action.
pub(crate) enum Parsed {
    Status(String),
    CreateTable(Box<v1::CreateTableRequest>),
}

/// Fails for an unknown action and for a malformed body.
pub(crate) fn parse(action: &Action) -> Result<Parsed> {
    match &action.r#type[..] {
        STATUS => Ok(Parsed::Status(parse_json::<Body>("action's body", &action.body)?.table)),
        CREATE_TABLE => {
            let new: NewTable = parse_json("action's body", &action.body)?;
            Ok(Parsed::CreateTable(Box::new(v1::CreateTableRequest {
                rollup: None,
                name: new.table,
                families: new
                    .families
                    .into_iter()
                    .map(NewFamily::into_wire)
                    .collect::<Result<_>>()?,
                split_at: new.split_at.into_iter().map(|key| key.0).collect(),
                max_future_ms: 0,
                is_restore: false,
                history_ms: None,
                changes_ms: None,
                is_local: false,
                is_benchmark: false,
                precision: None,
                if_not_exists: new.if_not_exists,
            })))
        }
        other => {
            let message = format!("there is no action \"{}\"", excerpt(other.as_bytes()));
            Err(invalid(message).action("use \"status\" or \"create_table\""))
        }
    }
}

/// Reports what this node knows, without asking another.
pub(crate) async fn status(context: &ServiceContext, name: &str) -> std::result::Result<arrow_flight::Result, Failure> {
    let report = |TableView { view, .. }: &TableView| {
        let table = view.table_or_error(name)?;
        let freshness = context.replicator.freshness(view, table).unwrap_or_default();
        let lags: BTreeMap<&String, u64> = freshness.lags.iter().map(|lag| (&lag.peer, lag.lag_ms)).collect();
        let status = json!({
            "cluster": context.identity.cluster,
            "region": context.identity.region_name,
            "complete": table.state(view.region).allows(CopyUse::Read),
            "readable": table.served_reads(view.region, &view.region_name) == ServedReads::All,
            "history": table.history,
            "members": table.members().collect::<Vec<_>>(),
            "known": table.known_regions().collect::<Vec<_>>(),
            "writable": writable::check(context, name, WriteKind::Plain).is_ok(),
            "epoch": table.owner().map_or(0, |ownership| ownership.epoch),
            "owner": table.owner().map(|ownership| &ownership.owner_name),
            "recovering": freshness.recovering,
            "behind": freshness.behind,
            "unheard": freshness.unheard,
            "lag_ms": lags,
            "max_rpo_ms": table.rpo_limit_ms(),
        });
        Ok(arrow_flight::Result::new(status.to_string()))
    };
    context.with_table(name, report).await
}
