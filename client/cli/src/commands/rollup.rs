//! `tidemark rollup`: defines, follows, refreshes and stops rollups. The nodes do the work.

use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{Printer, print_record};
use crate::syntax::bytes::{column, escape, unescape};
use crate::syntax::interval::interval_arg;
use crate::syntax::time::{duration_arg, format_duration, format_time, time_arg};
use clap::{Args, Subcommand};
use futures::TryStreamExt;
use serde_json::Value;
use std::ops::Range;
use std::time::{Duration, Instant};
use tidemark_base::ClusterVersion;
use tidemark_base::column_types::default_family;
use tidemark_base::rollup::STATUS_FAMILY;
use tidemark_client::{
    Admin, Client, ErrorKind, Filter, Grouping, Interval, Rollup, RollupStatus, ScanRequest, Table, TableChange,
    TableInfo, TableSpec, Timestamp,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The default time to wait for a backfill or a refresh.
const WAIT_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// A wait ends once the nodes have reported errors for this long, or have not begun.
const ERROR_TIMEOUT: Duration = Duration::from_secs(45);
/// The default timeout of a request. Linking the table involves all regions.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A bucket that is overdue for longer, beyond its own length, makes a rollup `behind`.
const OVERDUE_MICROS: i64 = 30_000_000;

/// The `rollup` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Create(Create),
    /// Show how far rollups are complete
    #[command(before_help = "Examples:\n  tidemark rollup status\n  tidemark rollup status telemetry_by_site")]
    Status {
        /// Rollup name [default: all]
        name: Option<String>,
    },
    /// Wait until a rollup has every bucket that is over, and every earlier write; fail if it has a hole
    #[command(before_help = "Examples:\n  tidemark rollup wait telemetry_by_site --timeout 10m")]
    Wait {
        /// Rollup name
        name: String,
    },
    Refresh(Refresh),
    /// Stop reporting the buckets that are lost, or that are unverified after an upgrade
    #[command(
        before_help = "Examples:\n  tidemark rollup accept telemetry_by_site",
        after_help = "\
A lost bucket is incomplete for good, because its readings have expired. An unverified bucket was computed before \
`cluster finalize`, and may lack a correction. `rollup status` goes on listing both kinds of buckets. A later hole is \
reported again."
    )]
    Accept {
        /// Rollup name
        name: String,
    },
    /// Stop updating a rollup, and keep its table
    #[command(
        before_help = "Examples:\n  tidemark rollup stop telemetry_by_site",
        after_help = "`rollup create` continues it, and `table drop` removes it."
    )]
    Stop {
        /// Rollup name
        name: String,
    },
}

/// Create a table that keeps the statistics of another, by time and group
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark rollup create telemetry_by_site --from telemetry --every 1h --by meta:site --ttl 730d
  tidemark rollup create fleet_daily --from telemetry --every 1d --timezone Europe/Oslo --column m:energy
  tidemark rollup create by_tenant --from telemetry --every 15m --by-prefix 1 --separator /",
    after_help = "\
A row of the rollup is a group, and a timestamp is the start of a bucket. The column temperature becomes \
temperature_count, temperature_sum, temperature_min, temperature_max, temperature_first and temperature_last. The \
rollup is replicated wherever its source is, now or later.

The command follows the backfill; Ctrl-C leaves that running. Run it again to change --window, or to continue with a \
source that was renamed or restored."
)]
pub(crate) struct Create {
    /// Name of the new table
    name: String,
    /// The table with the readings
    #[arg(long, value_name = "TABLE")]
    from: String,
    /// Length of the buckets: a duration (15m, 1h) or calendar units (1d, 1w from Monday, 1month)
    #[arg(long, value_name = "INTERVAL", value_parser = interval_arg)]
    every: Interval,
    /// Time zone of the buckets: Europe/Paris, +05:30 [default: UTC]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    timezone: Option<String>,
    /// A family, or some columns of one; repeatable [default: the table's default family, or its only one of numbers]
    #[arg(long = "column", value_name = "FAMILY[:QUALIFIER]")]
    columns: Vec<String>,
    /// Group rows by the newest value of this column [default: one group, `all`]
    #[arg(long, value_name = "FAMILY:QUALIFIER", conflicts_with = "by_prefix")]
    by: Option<String>,
    /// Group rows by this many bytes of their keys, or with --separator by this many parts
    #[arg(long, value_name = "N")]
    by_prefix: Option<u32>,
    /// The character that ends each part of a key
    #[arg(long, value_name = "CHAR", requires = "by_prefix", allow_hyphen_values = true)]
    separator: Option<String>,
    /// How long after its end a bucket takes in late readings and deletes [default: 1d, or less with a short TTL]
    #[arg(long, value_name = "DURATION", value_parser = duration_arg)]
    window: Option<Duration>,
    /// How long buckets are kept [default: for ever]
    #[arg(long, value_name = "DURATION", value_parser = duration_arg)]
    ttl: Option<Duration>,
    /// Mark the rollup as local, so that it does not follow the links of its source
    #[arg(long)]
    local_only: bool,
    /// Return without waiting for the backfill
    #[arg(long)]
    no_wait: bool,
}

/// Compute buckets again, after corrections, deletes or changes of metadata beyond the window
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark rollup refresh telemetry_by_site --since -7d
  tidemark rollup refresh telemetry_by_site --since 2026-03-01 --until 2026-03-02",
    after_help = "\
The buckets become what the source has now, so deleted readings leave them. Buckets with expired readings stay as \
they are. Ctrl-C leaves the refresh running."
)]
pub(crate) struct Refresh {
    /// Rollup name
    name: String,
    /// Start with the bucket of this time [default: the first]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    since: Option<Timestamp>,
    /// End before this time [default: now]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    until: Option<Timestamp>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Return once the nodes have the request
    #[arg(long)]
    no_wait: bool,
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    let timeout = context.timeout_or(REQUEST_TIMEOUT).min(REQUEST_TIMEOUT);
    let client = context.client_with_timeout(timeout).await?;
    match command {
        Command::Create(create) => create.run(&client, context).await,
        Command::Status { name: None } => list(&client, context).await,
        Command::Status { name: Some(name) } => Watched::open(&client, &name).await?.describe(context).await,
        Command::Wait { name } => wait(&client, context, &name).await,
        Command::Accept { name } => accept(&client, context, &name).await,
        Command::Refresh(refresh) => refresh.run(&client, context).await,
        Command::Stop { name } => {
            let rollup = Watched::open(&client, &name).await?.rollup;
            client.admin().define_rollup(&name, None).await?;
            eprintln!("{name} is no longer updated; to continue: tidemark rollup create {name} {rollup}");
            Ok(())
        }
    }
}

async fn wait(client: &Client, context: &Context, name: &str) -> Result<()> {
    let watched = Watched::open(client, name).await?;
    watched.catch_up(context, false).await?;
    let status = watched.table.rollup_status().await?;
    print_record(context.format, &watched.fields(&status))?;
    let unverified = Unverified::of(name, &status);
    if let Some(hole) = status.hole() {
        if let Some(unverified) = unverified {
            unverified.warn();
        }
        return Err(Failure::new(ExitStatus::Partial, hole.describe(name)).hint(hole.action(name)));
    }
    if let Some(unverified) = unverified {
        return Err(unverified.into_failure());
    }
    watched.advise(&status);
    Ok(())
}

async fn accept(client: &Client, context: &Context, name: &str) -> Result<()> {
    let watched = Watched::open(client, name).await?;
    let status = watched.table.rollup_status().await?;
    if status.acceptance().is_empty()
        && let Some(unverified) = Unverified::of(name, &status)
    {
        return Err(unverified.into_failure());
    }
    watched.table.accept_rollup_buckets(&status).await?;
    if let Some(span) = &status.lost {
        eprintln!("accepted that {name} lacks readings within {}", format_span(span));
    }
    if let Some(span) = &status.unverified
        && status.has_record
    {
        eprintln!("accepted that {name} is unverified within {}", format_span(span));
    }
    watched.describe(context).await
}

impl Create {
    async fn run(self, client: &Client, context: &Context) -> Result<()> {
        let (admin, name) = (client.admin(), &self.name);
        let source = admin.get_table(&self.from).await?;
        let rollup = self.definition(&source)?;
        let grouping = rollup.grouping.clone();
        let is_new = self.is_new(client, &rollup).await?;
        let defined = if is_new {
            let mut spec = TableSpec::for_rollup(name, &rollup, self.ttl).local(self.local_only);
            spec.rollup = Some(rollup);
            admin.create_table(spec).await
        } else {
            // The mark comes first, because the nodes link a rollup as soon as it is defined.
            if self.local_only && source.cluster_version >= ClusterVersion::SAFE_DEFAULTS {
                admin.alter_table(name, TableChange::default().local(true)).await?;
            }
            admin.define_rollup(name, Some(rollup)).await
        };
        defined.map_err(|error| Failure::from(error).context(&format!("creating rollup {name}")))?;
        warn_about_groups(client, &source, &grouping).await;
        if !self.local_only {
            replicate(&admin, name, &source).await?;
        }
        let watched = Watched::open(client, name).await?;
        if !self.no_wait {
            watched.catch_up(context, is_new).await?;
        }
        watched.describe(context).await
    }

    fn definition(&self, source: &TableInfo) -> Result<Rollup> {
        let columns = self
            .columns
            .iter()
            .map(|text| column(text))
            .collect::<Result<Vec<_>>>()?;
        let family = match columns.first() {
            Some((family, _)) => family.clone(),
            None => readings_family(source)?,
        };
        if columns.iter().any(|(other, _)| *other != family) {
            return Err(Failure::usage("a rollup reads one family").hint("create a rollup for each"));
        }
        let mut rollup = Rollup::new(&self.from, family, self.every);
        let qualifiers = columns.into_iter().map(|(_, qualifier)| qualifier.map(Into::into));
        rollup.columns = qualifiers.collect::<Option<_>>().unwrap_or_default();
        rollup.columns.sort();
        rollup.columns.dedup();
        rollup.timezone = self.timezone.clone().unwrap_or_default();
        rollup.window_micros = (self.window).map_or(0, |it| i64::try_from(it.as_micros()).unwrap_or(i64::MAX).max(1));
        rollup.grouping = self.grouping()?;
        Ok(rollup)
    }

    fn grouping(&self) -> Result<Grouping> {
        if let Some(text) = &self.by {
            let (family, Some(qualifier)) = column(text)? else {
                return Err(Failure::usage("--by needs a column").hint("for example: --by meta:site"));
            };
            let qualifier = qualifier.into();
            return Ok(Grouping::Column { family, qualifier });
        }
        let Some(length) = self.by_prefix else {
            return Ok(Grouping::Fleet);
        };
        let separator = match self.separator.as_deref().map(unescape).transpose()?.as_deref() {
            None => None,
            Some([byte]) => Some(*byte),
            Some(_) => return Err(Failure::usage("--separator is one byte").hint("for example: --separator /")),
        };
        Ok(Grouping::Prefix { length, separator })
    }

    /// True if the table does not exist. Fails if it exists, and is not this rollup's.
    async fn is_new(&self, client: &Client, rollup: &Rollup) -> Result<bool> {
        let name = &self.name;
        let existing = match client.admin().get_table(name).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
            found => found?,
        };
        let refuse = |message: String| Failure::new(ExitStatus::Rejected, message);
        let family = |wanted: &str| existing.families.iter().find(|family| family.name == wanted);
        if family(STATUS_FAMILY).is_none() {
            return Err(refuse(format!("table {name} exists, and is no rollup")).hint("choose another name"));
        }
        let stored = client.table(name).rollup_status().await?.shape;
        let mut shapes = existing.rollup.iter().map(Rollup::shape).chain([stored]);
        if let Some(shape) = shapes.find(|shape| !shape.is_empty() && *shape != rollup.shape()) {
            return Err(refuse(format!("{name} is another rollup: {shape}"))
                .hint(format!("choose another name, or first run: tidemark table drop {name}")));
        }
        if self.ttl.is_some() && family(&rollup.family).is_some_and(|family| family.ttl != self.ttl) {
            let family = &rollup.family;
            return Err(refuse(format!("{name} exists with another TTL")).hint(format!(
                "tidemark table alter {name} --set-family {family}:ttl=DURATION"
            )));
        }
        Ok(false)
    }
}

/// The family that writers use by default, or else the only one of numbers.
fn readings_family(source: &TableInfo) -> Result<String> {
    let families = source.families.iter().map(|family| (&family.name[..], &family.types));
    let numeric: Vec<_> = families.clone().filter(|(_, it)| it.default.is_numeric()).collect();
    match (default_family(families), &numeric[..]) {
        (Some(name), _) | (None, &[(name, _)]) => Ok(name.to_owned()),
        _ => Err(Failure::usage(format!("table {} has several families", source.name))
            .hint("choose one with --column FAMILY")),
    }
}

/// Both cases put devices into the row `(none)`.
async fn warn_about_groups(client: &Client, source: &TableInfo, grouping: &Grouping) {
    let Grouping::Column { family, qualifier } = grouping else {
        return;
    };
    let column = format!("{family}:{}", escape(qualifier));
    if source.families.iter().any(|it| it.name == *family && it.ttl.is_some()) {
        eprintln!("warning: {column} has a TTL; once a device's value expires, its recent readings count as (none)");
    }
    let filter = Filter::new().columns([(family, qualifier)]).latest(1);
    let mut rows = client
        .table(&source.name)
        .scan(ScanRequest::all().filter(filter).limit(1));
    if let Ok(Ok(None)) = tokio::time::timeout(PROGRESS_INTERVAL, rows.try_next()).await {
        eprintln!(
            "warning: no row of {} has {column} yet, so all count as (none)",
            source.name
        );
    }
}

/// Links the rollup with the peers of its source. It stays active-active, so that it follows the source's owner.
/// The nodes do the same by themselves, but cannot set the command's exit code.
async fn replicate(admin: &Admin, name: &str, source: &TableInfo) -> Result<()> {
    let linked = admin.get_table(name).await?.peers;
    for peer in source.peers.iter().filter(|peer| !linked.contains(peer)) {
        if let Err(error) = admin.enable_replication(name, peer).await {
            eprintln!("rollup {name} exists; once the cause below is gone, run this command again");
            return Err(Failure::from(error)
                .context(&format!("replicating {name} with {peer}"))
                .partial());
        }
        eprintln!("replicating {name} with {peer}");
    }
    Ok(())
}

impl Refresh {
    async fn run(self, client: &Client, context: &Context) -> Result<()> {
        let watched = Watched::open(client, &self.name).await?;
        let since = self.since.unwrap_or(Timestamp::from_micros(0));
        let until = self.until.unwrap_or_else(Timestamp::now);
        let RollupStatus {
            readable_from, purged, ..
        } = watched.table.rollup_status().await?;
        let expired = format!(
            "the buckets before {} stay as they are, because readings have expired",
            format_time(readable_from)
        );
        if since < until && until.as_micros() <= readable_from {
            return Err(Failure::new(ExitStatus::Rejected, expired).hint("choose a later range"));
        }
        let source = &watched.rollup.source;
        let mut consequences = vec![
            "each device will count for the group that it has now".to_owned(),
            format!("the buckets will permanently lose the readings that were deleted from {source}"),
        ];
        if let Some(span) = purged.filter(|it| it.start < until.as_micros() && since.as_micros() < it.end) {
            consequences.push(format!("there are such readings within {}", format_span(&span)));
        }
        confirm(&format!("refreshing {}", self.name), &consequences, self.yes)?;
        let id = watched.table.refresh_rollup(since..until).await?;
        if self.since.is_some() && since.as_micros() < readable_from {
            eprintln!("warning: {expired}");
        }
        if !self.no_wait {
            let closed_until = watched.closed_until(until.min(Timestamp::now()).as_micros());
            let remaining = |status: &RollupStatus| match status.refreshes.iter().find(|refresh| refresh.id == id) {
                Some(refresh) => Some(format!(
                    "refreshed until {}",
                    time(refresh.times.start.max(readable_from))
                )),
                None => (status.complete_until < closed_until).then(|| backfill(status)),
            };
            watched.wait(context, remaining).await?;
        }
        watched.describe(context).await
    }
}

/// An existing rollup.
struct Watched {
    table: Table,
    rollup: Rollup,
    peers: Vec<String>,
    /// The source's peers that the rollup lacks.
    unlinked: Vec<String>,
}

impl Watched {
    async fn open(client: &Client, name: &str) -> Result<Watched> {
        let info = client.admin().get_table(name).await?;
        let no_rollup = || {
            Failure::new(
                ExitStatus::Rejected,
                format!("table {name} is not a rollup, or was stopped"),
            )
        };
        let rollup = info.rollup.ok_or_else(|| no_rollup().hint("tidemark rollup status"))?;
        // A reader of the rollup may have no right to see the source.
        let source = client.admin().get_table(&rollup.source).await;
        let mut unlinked = source.map(|source| source.peers).unwrap_or_default();
        unlinked.retain(|peer| !info.is_local && !info.peers.contains(peer));
        Ok(Watched {
            table: client.table(name),
            rollup,
            peers: info.peers,
            unlinked,
        })
    }

    /// The end of the buckets that are due at this time.
    fn closed_until(&self, micros: i64) -> i64 {
        let buckets = self.rollup.buckets();
        buckets.map_or(0, |it| it.containing(micros - self.rollup.delay_micros()).from)
    }

    /// All that a new rollup has computed was read after the command began.
    async fn catch_up(&self, context: &Context, is_new: bool) -> Result<()> {
        let started = Timestamp::now().as_micros();
        let closed_until = self.closed_until(started);
        let remaining = |status: &RollupStatus| {
            if status.complete_until < closed_until {
                return Some(backfill(status));
            }
            if !is_new && !status.refreshes.is_empty() {
                return Some("refreshing".to_owned());
            }
            // Without the record, a node of 0.2.0 may compute the rollup, and such a node reports no audits. The final
            // buckets are unverified then in any case.
            let mut as_of = status.updated_at;
            if status.has_record {
                as_of = status.compared_at();
            }
            (!is_new && as_of < started).then(|| format!("up to date only as of {}", time(as_of)))
        };
        self.wait(context, remaining).await
    }

    /// Polls until nothing remains. `remaining` describes the progress.
    async fn wait(&self, context: &Context, remaining: impl Fn(&RollupStatus) -> Option<String>) -> Result<()> {
        let (name, started) = (self.table.name(), Instant::now());
        let (mut shown_at, mut healthy_at) = (started, started);
        loop {
            let (progress, error) = match self.table.rollup_status().await.map_err(Failure::from) {
                Ok(status) => match remaining(&status) {
                    None => return Ok(()),
                    Some(progress) => (progress, self.problem(&status)),
                },
                Err(failure) if failure.is_transient() => ("of unknown status".to_owned(), Some(failure.to_string())),
                Err(failure) => return Err(failure),
            };
            if error.is_none() {
                healthy_at = Instant::now();
            }
            let progress = error.map_or(progress.clone(), |error| format!("{progress}: {error}"));
            if healthy_at.elapsed() > ERROR_TIMEOUT || started.elapsed() > context.timeout_or(WAIT_TIMEOUT) {
                return Err(
                    Failure::new(ExitStatus::Unavailable, format!("rollup {name} is {progress}"))
                        .hint(format!("the nodes go on trying; see: tidemark rollup status {name}")),
                );
            }
            if shown_at.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("{name}: {progress}");
                shown_at = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn problem(&self, status: &RollupStatus) -> Option<String> {
        match (status.error.as_str(), status.shape.as_str()) {
            ("", "") => Some("no node has begun; see: tidemark cluster health".to_owned()),
            ("", _) => None,
            (error, _) => Some(error.to_owned()),
        }
    }

    fn state(&self, status: &RollupStatus) -> &'static str {
        let overdue = Timestamp::now().as_micros() - OVERDUE_MICROS - self.rollup.bucket_micros() / 4;
        if !status.error.is_empty() {
            "failing"
        } else if status.complete_until < self.closed_until(overdue) {
            "behind"
        } else if !status.refreshes.is_empty() {
            "refreshing"
        } else if status.outdated.is_some() {
            "outdated"
        } else if status.gained.is_some() {
            "refreshing"
        } else if status.lost.is_some() {
            "incomplete"
        } else if status.purged.is_some() {
            "purged"
        } else if status.unverified_span().is_some() {
            "unverified"
        } else {
            "complete"
        }
    }

    fn fields(&self, status: &RollupStatus) -> [(&'static str, Value); 17] {
        let text = |text: &str| Value::from((!text.is_empty()).then_some(text));
        let time = |micros: i64| Value::from((!status.shape.is_empty()).then(|| format_time(micros)));
        let window = Duration::from_micros(self.rollup.window_micros.unsigned_abs());
        [
            ("rollup", self.table.name().into()),
            ("source", self.rollup.source.as_str().into()),
            ("state", self.state(status).into()),
            ("complete_until", time(status.complete_until)),
            ("updated_at", time(status.updated_at)),
            ("region", text(&status.region)),
            ("complete_from", time(status.complete_from)),
            ("final_until", time(status.final_until)),
            ("window", format_duration(window).into()),
            ("shape", self.rollup.shape().into()),
            ("peers", self.peers.clone().into()),
            ("outdated", status.outdated.as_ref().map(format_span).into()),
            ("purged", status.purged.as_ref().map(format_span).into()),
            ("lost", status.lost.as_ref().map(format_span).into()),
            ("error", text(&status.error)),
            ("readable_from", time(status.readable_from)),
            ("unverified", status.unverified_span().as_ref().map(format_span).into()),
        ]
    }

    async fn describe(&self, context: &Context) -> Result<()> {
        let status = self.table.rollup_status().await?;
        print_record(context.format, &self.fields(&status))?;
        self.advise(&status);
        Ok(())
    }

    fn advise(&self, status: &RollupStatus) {
        let (name, source) = (self.table.name(), &self.rollup.source);
        if let Some(hole) = status.hole() {
            eprintln!("warning: {}; next: {}", hole.describe(name), hole.action(name));
        }
        if let Some(unverified) = Unverified::of(name, status) {
            unverified.warn();
        }
        if let Some(span) = &status.purged {
            let span = format_span(span);
            eprintln!(
                "note: within {span}, {name} keeps readings that {source} lacks, and may lack late readings or \
                 corrections; a refresh would make both tables equal"
            );
        }
        if self.state(status) == "behind" && !self.peers.is_empty() && !status.region.is_empty() {
            eprintln!(
                "note: if region {} is lost, {name} continues after: tidemark dr failover {source}",
                status.region
            );
        }
        for peer in &self.unlinked {
            eprintln!(
                "warning: {peer} has {source}, but not {name}; run: tidemark replication enable {name} --peer {peer}"
            );
        }
    }
}

/// A report of the unverified buckets that no operator has accepted.
struct Unverified {
    message: String,
    action: String,
}

impl Unverified {
    /// Returns `None` if the rollup `name` has no such buckets.
    fn of(name: &str, status: &RollupStatus) -> Option<Unverified> {
        let times = status.unaccepted_unverified_span()?;
        let message = format!(
            "rollup {name} is unverified within {}: a bucket that is computed before the upgrade to 0.3.0 is \
             finalized can miss a correction, or a reading that arrives just before it expires",
            format_span(&times)
        );
        let accept = format!("run `tidemark rollup accept {name}` to keep these buckets as they are");
        let action = if !status.has_record {
            "upgrade every region, run `tidemark cluster finalize` in each, and then run this command again".to_owned()
        } else if status.readable_from < times.end {
            format!(
                "if you have corrected readings, refresh their buckets with `tidemark rollup refresh {name} --since \
                 TIME --until TIME`; the span may stay the same, so then {accept}"
            )
        } else {
            accept
        };
        Some(Unverified { message, action })
    }

    fn warn(&self) {
        eprintln!("warning: {}; next: {}", self.message, self.action);
    }

    fn into_failure(self) -> Failure {
        Failure::new(ExitStatus::Partial, self.message).hint(self.action)
    }
}

/// Makes the rollups of `source` follow the cells that an undo has removed or replaced within `times`.
///
/// The nodes take restored readings in by themselves, but never lower a final bucket. `before` has the rollups'
/// statuses from before the undo.
pub(super) async fn refresh_after_undo(before: &[RollupBefore], times: Range<Timestamp>) -> Result<()> {
    let since = times.start.as_micros();
    let until = times.end.as_micros();
    let mut failure = None;
    for RollupBefore { table, status } in before {
        let name = table.name();
        let range = format!("--since {} --until {}", format_time(since), format_time(until));
        let command = format!("tidemark rollup refresh {name} {range}");
        let cause = if status
            .purged
            .as_ref()
            .is_some_and(|it| it.start < until && since < it.end)
        {
            "a refresh would also drop readings that were deleted earlier".to_owned()
        } else if let Err(error) = table.refresh_rollup(times.clone()).await {
            error.message().to_owned()
        } else {
            eprintln!("refreshing rollup {name}; to wait for that: tidemark rollup wait {name}");
            continue;
        };
        let message = format!("the cells are restored, but rollup {name} may still count the undone writes: {cause}");
        if let Some(earlier) = failure.replace(Failure::new(ExitStatus::Partial, message).hint(command)) {
            eprintln!("warning: {earlier}");
        }
    }
    failure.map_or(Ok(()), Err)
}

/// A rollup, and its status before an undo.
pub(super) struct RollupBefore {
    pub(super) table: Table,
    status: RollupStatus,
}

/// The rollups of `source` that the caller may see.
pub(super) async fn rollups_of(client: &Client, source: &str) -> Result<Vec<RollupBefore>> {
    let mut rollups = Vec::new();
    for info in client.admin().list_tables().await? {
        if info.rollup.is_some_and(|rollup| rollup.source == source) {
            // A rollup that is still being copied here must not block the undo of its source.
            let table = client.table(&info.name).allow_stale();
            // Without the right to read the rollup, the refresh fails too, and reports that.
            let status = match table.rollup_status().await {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => RollupStatus::default(),
                status => status?,
            };
            rollups.push(RollupBefore { table, status });
        }
    }
    Ok(rollups)
}

async fn list(client: &Client, context: &Context) -> Result<()> {
    const COLUMNS: [&str; 6] = ["rollup", "source", "state", "complete_until", "updated_at", "region"];
    let mut printer = Printer::stdout(context.format, &COLUMNS)?;
    for table in client.admin().list_tables().await? {
        if table.rollup.is_some() {
            let watched = Watched::open(client, &table.name).await?;
            let status = watched.table.rollup_status().await?;
            let fields = watched.fields(&status).into_iter().take(COLUMNS.len());
            printer.push(fields.map(|(_, value)| value).collect())?;
            watched.advise(&status);
        }
    }
    printer.finish()
}

fn format_span(times: &Range<i64>) -> String {
    format!("{}/{}", format_time(times.start), format_time(times.end))
}

fn backfill(status: &RollupStatus) -> String {
    format!("complete until {}", time(status.complete_until))
}

fn time(micros: i64) -> String {
    match micros {
        0 | 1 => "the start".to_owned(),
        _ => format_time(micros),
    }
}
