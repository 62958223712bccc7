//! The `status` action, by which a client chooses the region to read from and the one to write to.

use crate::command::{invalid, parse_json};
use arrow_flight::{Action, ActionType};
use serde::Deserialize;
use serde_json::json;
use tidemark_base::value::excerpt;
use tidemark_base::{CopyUse, Result, WriteKind};
use tidemark_services::admin::writable;
use tidemark_services::context::TableView;
use tidemark_services::{Failure, ServiceContext};

const STATUS: &str = "status";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Body {
    table: String,
}

/// The response to `ListActions`.
pub(crate) fn status_type() -> ActionType {
    ActionType {
        r#type: STATUS.to_owned(),
        description: "Whether this region has a complete copy of a table and takes its writes: {\"table\": NAME}"
            .into(),
    }
}

/// The table whose status is requested. Fails for any other action.
pub(crate) fn parse(action: &Action) -> Result<String> {
    if action.r#type != STATUS {
        let message = format!("there is no action \"{}\"", excerpt(action.r#type.as_bytes()));
        return Err(invalid(message).action("the only action is \"status\""));
    }
    Ok(parse_json::<Body>("action's body", &action.body)?.table)
}

/// Reports what this node knows, without asking another.
pub(crate) async fn status(context: &ServiceContext, name: &str) -> std::result::Result<arrow_flight::Result, Failure> {
    let report = |TableView { view, .. }: &TableView| {
        let table = view.table_or_error(name)?;
        let status = json!({
            "cluster": context.identity.cluster,
            "region": context.identity.region_name,
            "complete": table.state(view.region).allows(CopyUse::Read),
            "history": table.history,
            "members": table.members().collect::<Vec<_>>(),
            "known": table.known_regions().collect::<Vec<_>>(),
            "writable": writable::check(context, name, WriteKind::Plain).is_ok(),
            "epoch": table.owner().map_or(0, |ownership| ownership.epoch),
            "owner": table.owner().map(|ownership| &ownership.owner_name),
        });
        Ok(arrow_flight::Result::new(status.to_string()))
    };
    context.with_table(name, report).await
}
