//! The `CreateTable` command: validates the request, allocates ids and places the tablets.

use super::family;
use crate::command::CommandOutput;
use crate::families::TableFamilies;
use crate::families::spec::FamilySpec;
use crate::families::stamp::Stamp;
use crate::initial_settings::InitialSettings;
use crate::limits::REPLICAS;
use crate::limits::{TABLES_MAX, TABLETS_MAX};
use crate::placement::{Candidate, place};
use crate::record::{NodeRecord, TableRecord};
use crate::request_id::RequestId;
use crate::state::{CatalogState, Outcome};
use crate::topology::TabletRecord;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::limits::{FAMILIES_MAX, MAX_FUTURE_MICROS_DEFAULT, ROW_BYTES_MAX, TABLETS_AT_CREATE_MAX};
use tidemark_base::names::check_name;
use tidemark_base::{Error, ErrorKind, Precision, Reason, Result, RowRange, TableId, TabletId};

/// The fields of `Command::CreateTable`.
pub(crate) struct Request<'a> {
    pub(crate) name: &'a str,
    pub(crate) history: String,
    pub(crate) families: &'a [FamilySpec],
    pub(crate) split_at: &'a [Bytes],
    pub(crate) max_future_micros: Option<i64>,
    pub(crate) precision: Option<Precision>,
    pub(crate) if_not_exists: bool,
    pub(crate) is_restore: bool,
    pub(crate) settings: InitialSettings,
    pub(crate) now: Stamp,
}

/// The ID of a new history. The request ID is random; the checksum separates the tables of a caller that repeats one.
pub(crate) fn new_history(request: RequestId, cluster_id: &str, table: TableId) -> String {
    let origin = crc32c::crc32c(format!("{cluster_id}/{}", table.0).as_bytes());
    format!("{:032x}", u128::from_be_bytes(request.0) ^ u128::from(origin) << 96)
}

/// Creates the table and its tablets.
pub(crate) fn apply(state: &mut CatalogState, request: &Request<'_>) -> Result<Outcome> {
    check(request)?;
    if let Some(table) = state.view.table(request.name) {
        return existing(table, request);
    }
    check_capacity(state, request)?;
    let table = new_record(TableId(state.next_table), request)?;
    // INV-30: ids only increase. INV-32: `ranges` partitions all rows at the split keys, which were checked to ascend.
    let plan = place(&candidates(state), request.split_at.len() + 1);
    state.view.check_room(plan.iter().flatten().copied())?;
    let id = table.id;
    for (range, mut replicas) in ranges(request.split_at).zip(plan) {
        let tablet = TabletId(state.view.next_tablet);
        state.view.next_tablet += 1;
        replicas.sort_by_key(|node| !state.view.nodes.get(node).is_some_and(NodeRecord::is_available));
        state
            .view
            .tablets
            .insert(tablet, TabletRecord::new(tablet, id, range, replicas));
    }
    state.next_table += 1;
    state.view.tables.insert(id, table);
    Ok(Outcome::changed(CommandOutput::Table(id)))
}

fn new_record(id: TableId, request: &Request<'_>) -> Result<TableRecord> {
    let mut families = TableFamilies::default();
    for spec in request.families {
        family::add(&mut families, request.name, spec)?;
    }
    let mut table = TableRecord {
        id,
        name: request.name.to_owned(),
        history: request.history.clone(),
        renamed: false,
        unchecked_writes: false,
        timeline: Default::default(),
        revision: 1,
        families: families.live,
        next_generations: families.next_generations,
        dropped_typed: Vec::new(),
        max_future_micros: request.max_future_micros.unwrap_or(MAX_FUTURE_MICROS_DEFAULT),
        max_future_stamp: Stamp::default(),
        max_rpo: None,
        max_rpo_stamp: Stamp::default(),
        precision: request.precision.unwrap_or_default(),
        precision_stamp: Stamp::default(),
        history_micros: 0,
        changes_micros: 0,
        history_stamp: Stamp::default(),
        changes_stamp: Stamp::default(),
        history_holds: BTreeMap::new(),
        rollup: None,
        rollup_stamp: Stamp::default(),
        is_local: false,
        is_benchmark: false,
        created_ms: None,
        links: BTreeMap::new(),
        regions: BTreeMap::new(),
        gaps: BTreeMap::new(),
        sync: None,
        ownership: None,
        protection: Default::default(),
        versions: Default::default(),
        backup: None,
        restore: request.is_restore.then(|| crate::RestoreRecord {
            temporary_name: request.name.to_owned(),
            loaded_from_micros: None,
        }),
    };
    request.settings.store(&mut table, request.now);
    Ok(table)
}

fn check(request: &Request<'_>) -> Result<()> {
    check_name("table", request.name)?;
    if request.families.len() > FAMILIES_MAX {
        return Err(Error::invalid(
            Reason::LimitReached,
            format!("a table has at most {FAMILIES_MAX} families"),
        )
        .object(format!("table {}", request.name))
        .action("use fewer families and more qualifiers"));
    }
    family::check_specs(request.families)?;
    request.settings.check()?;
    request.max_future_micros.map_or(Ok(()), family::check_max_future)?;
    check_splits(request.split_at).map_err(|error| error.object(format!("table {}", request.name)))
}

fn check_splits(split_at: &[Bytes]) -> Result<()> {
    let action = "use ascending, distinct rows of 1 to 4,096 bytes";
    if split_at.len() + 1 > TABLETS_AT_CREATE_MAX {
        let message = format!(
            "{} split keys would create more than {TABLETS_AT_CREATE_MAX} tablets",
            split_at.len()
        );
        return Err(Error::invalid(Reason::LimitReached, message).action("use fewer split keys"));
    }
    for (at, row) in split_at.iter().enumerate() {
        if row.is_empty() || row.len() > ROW_BYTES_MAX {
            let message = format!("split key {at} has {} bytes, not 1 to {ROW_BYTES_MAX}", row.len());
            return Err(Error::invalid(Reason::RequestInvalid, message).action(action));
        }
        if at > 0 && *row <= split_at[at - 1] {
            let message = format!("split key {at} is not greater than the one before it");
            return Err(Error::invalid(Reason::RequestInvalid, message).action(action));
        }
    }
    Ok(())
}

/// Handles an existing table of that name: succeeds only with `if_not_exists` and identical settings.
fn existing(table: &TableRecord, request: &Request<'_>) -> Result<Outcome> {
    let reject = |reason: Reason, message: String| {
        Err(Error::new(ErrorKind::AlreadyExists, reason, message)
            .object(format!("table {}", table.name))
            .action(format!("inspect it: tidemark table describe {}", table.name)))
    };
    if !request.if_not_exists {
        return reject(Reason::TableExists, format!("table {} exists", table.name));
    }
    let same_future = request
        .max_future_micros
        .is_none_or(|micros| micros == table.max_future_micros);
    let same_precision = request.precision.is_none_or(|precision| precision == table.precision);
    if !same_future || !same_precision || !family::matches_specs(table, request.families) {
        return reject(
            Reason::TableMismatch,
            format!("table {} exists with other families or settings", table.name),
        );
    }
    Ok(Outcome::unchanged(CommandOutput::Table(table.id)))
}

fn check_capacity(state: &CatalogState, request: &Request<'_>) -> Result<()> {
    let full = |what: &str, max: usize| {
        Err(Error::new(
            ErrorKind::FailedPrecondition,
            Reason::LimitReached,
            format!("a region can have at most {max} {what}"),
        )
        .action("drop tables that are not needed: tidemark table list"))
    };
    if state.view.tables.len() >= TABLES_MAX {
        return full("tables", TABLES_MAX);
    }
    if state.view.tablets.len() + request.split_at.len() + 1 > TABLETS_MAX {
        return full("tablets", TABLETS_MAX);
    }
    // Otherwise a table created while the servers are starting would begin with a single replica.
    let missing: Vec<String> = state
        .seeds
        .iter()
        .filter(|node| !state.view.nodes.contains_key(node) && !state.view.removed.contains(node))
        .map(|node| node.to_string())
        .collect();
    if missing.is_empty() && !state.view.nodes.is_empty() {
        return Ok(());
    }
    let message = if missing.is_empty() {
        "no node has registered yet".to_owned()
    } else {
        format!("these seeds have not registered yet: {}", missing.join(", "))
    };
    Err(
        Error::unavailable(Reason::CatalogNotReady, message, Duration::from_millis(500))
            .action("start every node once, then retry: tidemark cluster status"),
    )
}

fn candidates(state: &CatalogState) -> Vec<Candidate> {
    let mut loads: BTreeMap<_, (usize, usize)> = BTreeMap::new();
    for tablet in state.view.tablets.values() {
        for (at, node) in tablet.replicas.iter().enumerate() {
            let load = loads.entry(*node).or_default();
            load.0 += 1;
            load.1 += usize::from(at == 0);
        }
    }
    let nodes = eligible_nodes(state).into_iter();
    let candidate = |node: &NodeRecord| {
        let (replicas, leaders) = loads.get(&node.id).copied().unwrap_or_default();
        Candidate {
            node: node.id,
            zone: node.zone.clone(),
            replicas,
            leaders,
            replicas_max: node.replicas_max,
        }
    };
    nodes.map(candidate).collect()
}

/// The active nodes that respond. A silent one is included only if a tablet would otherwise lack a replica or a zone.
fn eligible_nodes(state: &CatalogState) -> Vec<&NodeRecord> {
    let active = state.view.nodes.values().filter(|node| node.is_active());
    let (mut chosen, mut silent): (Vec<_>, Vec<_>) = active.partition(|node| node.is_available());
    silent.sort_by_key(|node| node.liveness);
    for needs_zone in [true, false] {
        for node in &silent {
            let ids: Vec<_> = chosen.iter().map(|other| other.id).collect();
            let is_needed = if needs_zone {
                state.view.zones(&ids) < REPLICAS && chosen.iter().all(|other| other.zone != node.zone)
            } else {
                ids.len() < REPLICAS && !ids.contains(&node.id)
            };
            chosen.extend(is_needed.then_some(*node));
        }
    }
    // A single replica must not be on a silent node.
    if chosen.len() < REPLICAS && chosen.iter().any(|node| node.is_available()) {
        chosen.retain(|node| node.is_available());
    }
    chosen
}

/// The ranges between the split keys, in order; together every row.
fn ranges(split_at: &[Bytes]) -> impl Iterator<Item = RowRange> {
    let starts = std::iter::once(Bytes::new()).chain(split_at.iter().cloned());
    let ends = split_at.iter().cloned().map(Some).chain(std::iter::once(None));
    starts.zip(ends).map(|(start, end)| RowRange { start, end })
}
