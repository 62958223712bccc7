//! `check`: reports what would be lost in a migration, and creates the tables.

use crate::catalog::{MAX_FUTURE, MappedFamily, check_schema};
use crate::cell::Cell;
use crate::exception::Class;
use crate::limits::{CREATED_TABLETS_MAX, SAMPLED_REGIONS_MAX};
use crate::migrate::differ::now_ms;
use crate::migrate::findings::{self, Finding};
use crate::migrate::output::{conclude, escaped, place, print};
use crate::migrate::pair::Clusters;
use crate::migrate::source::SourceScan;
use crate::migrate::span::Span;
use crate::names::{DEFAULT_NAMESPACE, TableName, family_to_tidemark};
use crate::{pb, write};
use anyhow::Result;
use bytes::Bytes;
use clap::Args;
use std::process::ExitCode;
use std::time::Duration;
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_client::{ColumnTypes, Precision};

#[derive(Args)]
#[command(about = None, long_about = None)]
pub(crate) struct Options {
    /// Create the namespaces and tables that Tidemark lacks
    #[arg(long)]
    create: bool,
}

/// What the table in Tidemark accepts, or would accept if it were created.
struct Rules {
    families: Vec<MappedFamily>,
    max_future: Duration,
}

pub(crate) async fn run(clusters: &Clusters, tables: &[TableName], options: &Options) -> Result<ExitCode> {
    let (peers, mut is_fit) = (clusters.peers().await, true);
    for name in tables {
        let schema = clusters.source.schema(name).await?;
        let cuts = clusters.source.split_keys(name).await?;
        let mut findings: Vec<Finding> = check_schema(&schema).into_iter().map(Finding::Problem).collect();
        if options.create && findings.is_empty() && clusters.descriptor(name).await?.is_none() {
            create(clusters, name, &schema, &cuts).await?;
        }
        findings.extend(renamed(name, &schema));
        let rules = inspect_target(clusters, name, &schema, &mut findings).await?;
        sample(clusters, name, &cuts, &rules, &mut findings).await?;
        findings.extend(findings::replication(&schema, &peers));
        findings.iter().try_for_each(|finding| print(name, finding))?;
        is_fit &= !findings.iter().any(|finding| matches!(finding, Finding::Problem(_)));
    }
    eprintln!(
        "Applications are not checked. Deletes and versions differ: see \"Differences\" in docs/guides/hbase.md."
    );
    let failure = "remove the problems in HBase; or, to do without a feature, create the table in Tidemark yourself";
    Ok(conclude(
        is_fit,
        "take the pending steps, then run `tidemark-hbase copy`",
        failure,
    ))
}

async fn create(clusters: &Clusters, name: &TableName, schema: &pb::TableSchema, cuts: &[Bytes]) -> Result<()> {
    if name.namespace != DEFAULT_NAMESPACE {
        match clusters.catalog.create_namespace(&name.namespace).await {
            Err(error) if error.class == Class::NamespaceExists => {}
            result => result?,
        }
    }
    let step = (cuts.len() + 1).div_ceil(CREATED_TABLETS_MAX);
    let keys = cuts.iter().skip(step - 1).step_by(step);
    let keys: Vec<Bytes> = keys.filter(|key| key.len() <= ROW_BYTES_MAX).cloned().collect();
    let tablets = keys.len() + 1;
    clusters.catalog.create_table(schema, keys).await?;
    print(name, format_args!("created tablets={tablets}"))
}

fn renamed(name: &TableName, schema: &pb::TableSchema) -> Vec<Finding> {
    let table = name.to_tidemark().ok().filter(|ours| *ours != name.to_string());
    let table = table.map(|ours| format!("Tidemark's own clients see this table as {ours}"));
    let families = schema.column_families.iter().filter_map(|family| {
        let ours = family_to_tidemark(&family.name)
            .ok()
            .filter(|ours| family.name != *ours)?;
        Some(format!(
            "Tidemark's own clients see family {} as {ours}",
            escaped(&family.name)
        ))
    });
    table.into_iter().chain(families).map(Finding::Note).collect()
}

async fn inspect_target(
    clusters: &Clusters,
    name: &TableName,
    schema: &pb::TableSchema,
    findings: &mut Vec<Finding>,
) -> Result<Rules> {
    let mut rules = Rules {
        families: Vec::new(),
        max_future: MAX_FUTURE,
    };
    if let Some(ours) = clusters.descriptor(name).await? {
        findings.extend(findings::mismatches(schema, &ours).into_iter().map(Finding::Problem));
        let info = clusters.client.admin().get_table(&name.to_tidemark()?).await?;
        if info.precision != Precision::Milliseconds {
            let text = "Tidemark assigns microseconds in this table, which can hide a put of the same millisecond";
            findings.push(Finding::Note(text.to_owned()));
        }
        rules.families = clusters.catalog.reload(name).await?.families.clone();
        rules.max_future = info.max_future;
    } else {
        findings.push(Finding::Pending(
            "create the table in Tidemark, with --create".to_owned(),
        ));
    }
    // A lookup finds the first family of a name, so these only stand in for the missing ones.
    rules
        .families
        .extend(schema.column_families.iter().map(|family| MappedFamily {
            hbase_name: family.name.clone(),
            name: String::new(),
            max_versions: None,
            ttl: None,
            types: ColumnTypes::default(),
        }));
    Ok(rules)
}

/// Reads the first page of some regions. Each page gives at most one problem.
async fn sample(
    clusters: &Clusters,
    name: &TableName,
    cuts: &[Bytes],
    rules: &Rules,
    findings: &mut Vec<Finding>,
) -> Result<()> {
    let spans = Span::between(&Bytes::new(), cuts);
    let (total, mut regions, mut sampled) = (spans.len(), 0, 0);
    for span in spans.into_iter().step_by(total.div_ceil(SAMPLED_REGIONS_MAX)) {
        let cells = SourceScan::new(&clusters.source, name, span)
            .next()
            .await?
            .unwrap_or_default();
        (regions, sampled) = (regions + 1, sampled + cells.len());
        let now_ms = now_ms();
        let mut rejected = cells
            .iter()
            .filter_map(|cell| Some((cell, rules.objection(cell, now_ms)?)));
        if let Some((cell, reason)) = rejected.next() {
            let others = rejected.count();
            findings.push(Finding::Problem(format!(
                "{reason}: {} and {others} more cells",
                place(cell)
            )));
        }
    }
    let text = format!("sampled {sampled} cells from the start of {regions} of {total} regions");
    findings.push(Finding::Note(text));
    Ok(())
}

impl Rules {
    /// Why Tidemark would reject the cell.
    fn objection(&self, cell: &Cell, now_ms: i64) -> Option<String> {
        if let Err(error) = write::check_cell(&self.families, cell) {
            return Some(error.message);
        }
        let ahead = u64::try_from(cell.timestamp_ms.saturating_sub(now_ms)).map(Duration::from_millis);
        let is_too_far = ahead.is_ok_and(|ahead| ahead > self.max_future);
        is_too_far.then(|| "the timestamp is further ahead than the table's max-future".to_owned())
    }
}
