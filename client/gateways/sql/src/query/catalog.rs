//! The tables of one caller, and the columns that its connection has found in their families.
//!
//! A family does not declare its columns, and listing them all takes a pass over it. So a connection starts with a
//! sample. The module `columns` decides where to search for the other columns.

use super::Settings;
use super::columns::Assumed;
use crate::error::{Error, LIST_RELATIONS, Result, code};
use crate::limits::{COLUMNS_MAX, OTHER_REGION_TIMEOUT, SAMPLE_ROWS, TABLE_TTL};
use crate::scan::{Column, Form, Relation, Selection, Source};
use bytes::Bytes;
use futures::TryStreamExt;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;
use tidemark_client::{
    Admin, AggregateRequest, Client, Family, Filter, Layout, Permission, Privilege, ScanRequest, TableInfo,
};

pub(super) struct Catalog {
    client: Client,
    /// A client fails over only where all of its tables are, so each table has its own.
    clients: HashMap<String, Client>,
    families: HashMap<String, (Instant, Vec<Family>)>,
    /// The qualifiers, by table and family.
    columns: HashMap<(String, String), BTreeSet<Bytes>>,
    /// The tables in which a key that is not text has been sampled.
    binary_tables: HashSet<String>,
}

/// What a scan has found.
#[derive(Default)]
struct Sample {
    qualifiers: BTreeSet<Bytes>,
    has_binary_keys: bool,
}

impl Catalog {
    pub(super) fn new(client: Client) -> Catalog {
        let (clients, families, columns, binary_tables) = Default::default();
        Catalog {
            client,
            clients,
            families,
            columns,
            binary_tables,
        }
    }

    /// The tables and names of the relations that the caller may read.
    pub(super) async fn list(&mut self) -> Result<Vec<(String, String)>> {
        let (admin, regions) = (self.client.admin(), self.client.options().regions().len());
        let mut tables = readable(&admin).await?;
        // A region that is being rebuilt lacks the tables that queries find in the others.
        for region in 1..regions {
            let others = tokio::time::timeout(OTHER_REGION_TIMEOUT, readable(&admin.in_region_at(region)?)).await;
            let mut others = others.ok().and_then(Result::ok).unwrap_or_default();
            others.retain(|other| !other.peers.is_empty() && tables.iter().all(|table| table.name != other.name));
            tables.extend(others);
        }
        let mut names = Vec::new();
        for table in tables {
            for family in table.families.iter().filter(|family| !family.name.starts_with('_')) {
                names.extend(Form::ALL.map(|form| (table.name.clone(), family.name.clone() + form.suffix())));
            }
            self.families.insert(table.name, (Instant::now(), table.families));
        }
        Ok(names)
    }

    /// With `resamples`, it looks at the first rows again.
    pub(super) async fn relation(
        &mut self,
        table: &str,
        name: &str,
        settings: &Settings,
        resamples: bool,
        assumed: &[Assumed],
    ) -> Result<Relation> {
        let (mut source, form) = self.source(table, name).await?;
        if settings.allows_stale() {
            source.table = source.table.allow_stale();
        }
        if !self.columns.contains_key(&key(&source)) || (resamples && form == Form::Readings) {
            let filter = Selection::all().filter(&source);
            let sample = sample(&source, ScanRequest::all(), filter, SAMPLE_ROWS).await?;
            self.binary_tables
                .extend(sample.has_binary_keys.then(|| table.to_owned()));
            self.add(&source, sample.qualifiers);
        }
        source.has_binary_keys = settings.has_binary_keys().unwrap_or(self.binary_tables.contains(table));
        let found = self.columns.get(&key(&source)).into_iter().flatten();
        let assumed = assumed.iter().filter(|it| it.source.is_family_of(&source));
        let assumed = Vec::from_iter(assumed.filter_map(|it| Column::qualifier_of(&source, &it.name)));
        let declared = source.types.declared().into_keys();
        let all: BTreeSet<&Bytes> = declared.chain(found).chain(&assumed).collect();
        let columns = all
            .into_iter()
            .flat_map(|qualifier| Column::new(&source, qualifier.clone()).with_others())
            .collect();
        Ok(Relation::new(Arc::new(source), form, columns, settings.pushes_down()))
    }

    /// Looks for a column in a selection, and returns whether the family has gained it.
    pub(super) async fn look_up(&mut self, name: &str, source: &Source, selection: &Selection) -> Result<bool> {
        let known = self.columns.get(&key(source));
        let is_new = |qualifier: &Bytes| known.is_none_or(|known| !known.contains(qualifier));
        let Some(qualifier) = Column::qualifier_of(source, name).filter(is_new) else {
            return Ok(false);
        };
        for part in selection.parts() {
            let found = sample(source, part.scan(), part.filter(source).qualifiers([&qualifier]), 1).await?;
            if self.add(source, found.qualifiers) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds every column of a selection, or of its first rows. Returns whether any is new.
    pub(super) async fn search(&mut self, source: &Source, selection: &Selection, rows: Option<usize>) -> Result<bool> {
        let mut found = BTreeSet::new();
        let mut rare = None;
        for part in selection.parts() {
            if let Some(rows) = rows {
                found.extend(
                    sample(source, part.scan(), part.filter(source), rows.max(1) as u64)
                        .await?
                        .qualifiers,
                );
                continue;
            }
            let scan = part.scan().filter(part.filter(source).latest(1));
            let mut groups = source.table.aggregate(AggregateRequest::of(scan));
            while let Some(group) = groups.try_next().await?.filter(|_| found.len() <= COLUMNS_MAX) {
                if group.stats.count + group.stats.nan + group.stats.non_numeric == 1 {
                    rare = Some(group.qualifier.clone());
                }
                found.insert(group.qualifier);
            }
        }
        if found.len() > COLUMNS_MAX {
            let mut message = format!("* would have more than {COLUMNS_MAX} columns");
            if let Some(row) = row_with(source, rare).await {
                message += &format!("; row \"{row}\" has columns that no other row has");
            }
            let error = Error::new(code::TOO_MANY_COLUMNS, message);
            return Err(error.hint(&format!("name the columns, or use {}_cells", source.family)));
        }
        Ok(self.add(source, found))
    }

    fn add(&mut self, source: &Source, found: BTreeSet<Bytes>) -> bool {
        let known = self.columns.entry(key(source)).or_default();
        let before = known.len();
        known.extend(found.iter().map(|qualifier| Bytes::copy_from_slice(qualifier)));
        known.len() > before
    }

    async fn source(&mut self, table: &str, name: &str) -> Result<(Source, Form)> {
        let client = self.client_for(table).await?;
        let find = |families: &[Family]| {
            Form::ALL.into_iter().find_map(|form| {
                let family = families
                    .iter()
                    .find(|family| Some(&*family.name) == name.strip_suffix(form.suffix()))?;
                let source = Source {
                    client: client.clone(),
                    table: client.table(table),
                    family: family.name.clone(),
                    types: family.types.clone(),
                    is_series: matches!(family.layout, Some(Layout::Series { .. })),
                    has_binary_keys: false,
                };
                Some((source, form))
            })
        };
        let cached = self.families.get(table).filter(|(at, _)| at.elapsed() < TABLE_TTL);
        if let Some(found) = cached.and_then(|(_, families)| find(families)) {
            return Ok(found);
        }
        // This takes the client to a region that has the table.
        let located = client.table(table).column_types().await;
        located.inspect_err(|_| drop(self.clients.remove(table)))?;
        let families = client.admin().get_table(table).await?.families;
        let found = find(&families);
        self.families.insert(table.to_owned(), (Instant::now(), families));
        let missing = || Error::new(code::UNDEFINED_TABLE, format!("table {table} has no family {name}"));
        found.ok_or_else(|| missing().hint(LIST_RELATIONS))
    }

    async fn client_for(&mut self, table: &str) -> Result<Client> {
        let options = self.client.options();
        if options.regions().len() > 1 && !self.clients.contains_key(table) {
            self.clients
                .insert(table.to_owned(), Client::connect(options.clone()).await?);
        }
        Ok(self.clients.get(table).unwrap_or(&self.client).clone())
    }
}

async fn readable(admin: &Admin) -> Result<Vec<TableInfo>> {
    let (caller, mut tables) = tokio::try_join!(admin.who_am_i(), admin.list_tables())?;
    let allows = |held: &Privilege, table: &str| {
        matches!(held.permission, Permission::Read | Permission::Admin)
            && held.table.as_ref().is_none_or(|it| it == table)
    };
    tables.retain(|table| !caller.is_enforced || caller.privileges.iter().any(|held| allows(held, &table.name)));
    Ok(tables)
}

fn key(source: &Source) -> (String, String) {
    (source.table.name().to_owned(), source.family.clone())
}

/// The key of the first row that has this column. It only improves an error, so a failure gives `None`.
async fn row_with(source: &Source, qualifier: Option<Bytes>) -> Option<String> {
    let filter = Filter::new().columns([(source.family.clone(), qualifier?)]).latest(1);
    let mut rows = source.table.scan(ScanRequest::all().filter(filter).limit(1));
    let row = rows.try_next().await.ok()??;
    Some(tidemark_base::value::excerpt(&row.key))
}

/// Reads the first rows of a scan. It stops when they have too many qualifiers.
async fn sample(source: &Source, scan: ScanRequest, filter: Filter, rows: u64) -> Result<Sample> {
    let filter = filter.latest(1).strip_values();
    // A sample only finds names. A stale region must still serve the queries for single devices that follow.
    let mut chunks = source.table.allow_stale().scan_chunks(scan.filter(filter).limit(rows));
    let mut found = Sample::default();
    while found.qualifiers.len() <= COLUMNS_MAX
        && let Some(chunk) = chunks.try_next().await?
    {
        // PostgreSQL's text cannot hold a zero byte.
        found.has_binary_keys |= chunk.row.key.contains(&0) || std::str::from_utf8(&chunk.row.key).is_err();
        let qualifiers = chunk.row.cells.into_iter().map(|cell| cell.qualifier);
        found.qualifiers.extend(qualifiers.take(COLUMNS_MAX + 1));
    }
    Ok(found)
}
