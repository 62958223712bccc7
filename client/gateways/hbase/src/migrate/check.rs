//! `check`: reports what would be lost in a migration, proposes layouts and types, and creates the tables.

use crate::catalog::{MAX_FUTURE, MappedFamily, check_schema};
use crate::cell::Cell;
use crate::exception::Class;
use crate::limits::CREATED_TABLETS_MAX;
use crate::migrate::differ::now_ms;
use crate::migrate::findings::{self, Finding};
use crate::migrate::output::{conclude, escaped, place, print};
use crate::migrate::pair::Clusters;
use crate::migrate::sample::Sample;
use crate::names::{DEFAULT_NAMESPACE, TableName, family_to_tidemark};
use crate::{pb, write};
use anyhow::Result;
use bytes::Bytes;
use clap::Args;
use std::process::ExitCode;
use std::time::Duration;
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_client::{ColumnTypes, Family, Precision};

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
    /// The families of the table, or none if it does not exist.
    existing: Vec<Family>,
}

pub(crate) async fn run(clusters: &Clusters, tables: &[TableName], options: &Options) -> Result<ExitCode> {
    let (peers, mut is_fit) = (clusters.peers().await, true);
    for name in tables {
        let schema = clusters.source.schema(name).await?;
        let cuts = clusters.source.split_keys(name).await?;
        let mut findings: Vec<Finding> = check_schema(&schema).into_iter().map(Finding::Problem).collect();
        let may_create = options.create && findings.is_empty();
        findings.extend(renamed(name, &schema));
        let rules = inspect_target(clusters, name, &schema, &mut findings).await?;
        let inspect = |page: &[Cell]| findings.extend(rules.first_problem(page));
        let sample = Sample::read(&clusters.source, name, &schema, &rules.families, &cuts, inspect).await?;
        if rules.existing.is_empty() && may_create {
            create(clusters, name, &schema, &cuts, &sample).await?;
        } else if rules.existing.is_empty() {
            let step = "create the table in Tidemark, with --create";
            findings.push(Finding::Pending(step.to_owned()));
        }
        // Without them, only the expected size is missing.
        let loads = clusters.source.loads(name).await.unwrap_or_default();
        findings.extend(sample.findings(&name.to_tidemark()?, &rules.existing, &loads));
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

async fn create(
    clusters: &Clusters,
    name: &TableName,
    schema: &pb::TableSchema,
    cuts: &[Bytes],
    sample: &Sample,
) -> Result<()> {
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
    clusters
        .catalog
        .create_table(schema, keys, |family| sample.tune(family))
        .await?;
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
        existing: Vec::new(),
    };
    if let Some(ours) = clusters.descriptor(name).await? {
        findings.extend(findings::mismatches(schema, &ours).into_iter().map(Finding::Problem));
        let info = clusters.client.admin().get_table(&name.to_tidemark()?).await?;
        if info.precision != Precision::Milliseconds {
            let text = "Tidemark assigns microseconds in this table, which can hide a put of the same millisecond";
            findings.push(Finding::Note(text.to_owned()));
        }
        rules.families = clusters.catalog.reload(name).await?.families.clone();
        (rules.max_future, rules.existing) = (info.max_future, info.families);
    }
    // A lookup finds the first family of a name, so these only stand in for the missing ones.
    rules
        .families
        .extend(schema.column_families.iter().map(|family| MappedFamily {
            hbase_name: family.name.clone(),
            name: family_to_tidemark(&family.name).unwrap_or_default(),
            max_versions: None,
            ttl: None,
            types: ColumnTypes::default(),
        }));
    Ok(rules)
}

impl Rules {
    /// One problem stands for all of a page.
    fn first_problem(&self, page: &[Cell]) -> Option<Finding> {
        let now_ms = now_ms();
        let mut rejected = page
            .iter()
            .filter_map(|cell| Some((cell, self.objection(cell, now_ms)?)));
        let ((cell, reason), others) = (rejected.next()?, rejected.count());
        Some(Finding::Problem(format!(
            "{reason}: {} and {others} more cells",
            place(cell)
        )))
    }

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
