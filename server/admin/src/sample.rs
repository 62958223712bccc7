//! The sample fleet of `tidemarkd --dev --sample`: a small table of invented devices, which keep reporting.
//!
//! A reading is a function of its device and its time. Writing the same period again therefore changes nothing, and a
//! restarted node needs no record of what it has written.

use crate::tables::TablesService;
use std::f64::consts::TAU;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, FamilySettings, Reason, Result, TableSchema, Value};
use tidemark_proto::v1;
use tidemark_services::ServiceContext;
use tidemark_services::data::ingest::{Batcher, Ingest, NumberedBatch};
use tidemark_services::rpc::call::{ADMIN_TIMEOUT, Call};
use tonic::metadata::MetadataMap;

/// The name of the fleet's table.
pub const TABLE: &str = "sample";
/// The time between two readings of a device.
pub const INTERVAL: Duration = Duration::from_secs(10);

/// How far back a fleet that starts or resumes fills in its readings.
const HISTORY_SECONDS: i64 = 2 * 3_600;
/// The fleet writes 0.55 million cells a day, so the table stops growing at 3.9 million.
const TTL_MS: u64 = 7 * 86_400_000;
const ATTRIBUTE_VERSIONS: u32 = 3;
/// The timestamp of the attributes: 2026-01-01. It is fixed, so that a value that a user puts later stays the newest.
const REGISTERED_SECONDS: i64 = 1_767_225_600;

const READINGS_FAMILY: &str = "m";
const ATTRIBUTES_FAMILY: &str = "meta";
const SITES: [&str; 4] = ["austin", "lisbon", "osaka", "oslo"];
const DEVICES_PER_MODEL: usize = 8;

struct Model {
    /// The start of its devices' row keys.
    kind: &'static str,
    name: &'static str,
    metrics: &'static [Metric],
}

/// A column whose values stay within `swing` of `mean`.
struct Metric {
    name: &'static str,
    mean: f64,
    swing: f64,
}

const fn metric(name: &'static str, mean: f64, swing: f64) -> Metric {
    Metric { name, mean, swing }
}

static MODELS: [Model; 3] = [
    Model {
        kind: "chiller",
        name: "C-40",
        metrics: &[metric("power", 38.0, 9.0), metric("temperature", 7.0, 2.0)],
    },
    Model {
        kind: "meter",
        name: "M-3",
        metrics: &[
            metric("power", 120.0, 45.0),
            metric("temperature", 24.0, 3.0),
            metric("voltage", 230.0, 4.0),
        ],
    },
    Model {
        kind: "pump",
        name: "P-200",
        metrics: &[
            metric("flow", 55.0, 12.0),
            metric("pressure", 4.2, 0.8),
            metric("temperature", 48.0, 9.0),
        ],
    },
];

struct Device {
    /// Such as `pump-1`.
    row: String,
    site: &'static str,
    model: &'static Model,
    /// Shifts the device's curves in time, so that no two devices look the same.
    offset_seconds: i64,
}

impl Device {
    /// Adds a slow wave, a faster wave and a ripple, and rounds the result to two decimals.
    fn reading(&self, metric: &Metric, seconds: i64) -> f64 {
        let wave = |period: i64| (TAU * ((seconds + self.offset_seconds) % period) as f64 / period as f64).sin();
        let shape = 0.7 * wave(5_400) + 0.25 * wave(780) + 0.05 * wave(47);
        (100.0 * (metric.mean + metric.swing * shape)).round() / 100.0
    }
}

fn devices() -> Vec<Device> {
    let mut devices = Vec::new();
    for model in &MODELS {
        for index in 0..DEVICES_PER_MODEL {
            devices.push(Device {
                row: format!("{}-{}", model.kind, index + 1),
                site: SITES[index % SITES.len()],
                model,
                offset_seconds: 331 * devices.len() as i64,
            });
        }
    }
    devices
}

/// Writes the fleet's readings. The writes are the node's own, and need no permission.
pub struct SampleFleet {
    context: ServiceContext,
    devices: Vec<Device>,
    /// All readings before this time have been written, or are too old to fill in.
    written_until_seconds: i64,
}

impl SampleFleet {
    /// Creates the table unless it exists, and writes the devices' attributes and their recent readings.
    ///
    /// Fails without writing if a table of that name exists with other families or limits, because that is a user's.
    pub async fn load(context: ServiceContext) -> Result<SampleFleet> {
        if context.catalog.view().table(TABLE).is_none() {
            let call = Call::new(&context.clock, &MetadataMap::new(), ADMIN_TIMEOUT);
            let created = TablesService::new(context.clone()).create(&call, table()).await;
            created.map_err(|failure| failure.error)?;
        }
        let mut fleet = SampleFleet {
            context,
            devices: devices(),
            written_until_seconds: 0,
        };
        fleet.write_attributes().await?;
        fleet.report().await?;
        Ok(fleet)
    }

    /// The number of devices.
    pub fn device_count(&self) -> usize {
        self.devices.len()
    }

    /// Writes the readings that have become due since the last successful call.
    pub async fn report(&mut self) -> Result<()> {
        let now_seconds = self.context.clock.now_micros() / 1_000_000;
        let from_seconds = self.written_until_seconds.max(now_seconds - HISTORY_SECONDS);
        let schema = self.schema().await?;
        let family = Families::of(&schema)?.readings;
        let mut batcher = Batcher::default();
        for seconds in (from_seconds..=now_seconds).filter(|seconds| seconds % INTERVAL.as_secs() as i64 == 0) {
            for device in &self.devices {
                let metrics = device.model.metrics;
                let values: Vec<Value> = metrics
                    .iter()
                    .map(|metric| Value::Float64(device.reading(metric, seconds)))
                    .collect();
                let cells = metrics.iter().zip(&values);
                let cells = cells.map(|(metric, value)| (family, metric.name.as_bytes(), value));
                let full = batcher.push(0, device.row.as_bytes(), seconds * 1_000_000, cells)?;
                self.write(full).await?;
            }
        }
        self.write(batcher.finish()).await?;
        self.written_until_seconds = now_seconds + 1;
        Ok(())
    }

    async fn write_attributes(&self) -> Result<()> {
        let schema = self.schema().await?;
        let family = Families::of(&schema)?.attributes;
        let mut batcher = Batcher::default();
        for device in &self.devices {
            let model = Value::String(device.model.name.to_owned());
            let site = Value::String(device.site.to_owned());
            let cells = [(family, &b"model"[..], &model), (family, &b"site"[..], &site)];
            let timestamp = REGISTERED_SECONDS * 1_000_000;
            let full = batcher.push(0, device.row.as_bytes(), timestamp, cells.into_iter())?;
            self.write(full).await?;
        }
        self.write(batcher.finish()).await
    }

    async fn schema(&self) -> Result<std::sync::Arc<TableSchema>> {
        let found = self.context.with_table(TABLE, |table| Ok(table.schema.clone())).await;
        found.map_err(|failure| failure.error)
    }

    async fn write(&self, batch: Option<NumberedBatch>) -> Result<()> {
        let Some(batch) = batch else { return Ok(()) };
        let mut ingest = Ingest::new(self.context.clone(), "sample".into(), TABLE.to_owned(), 0);
        let written = ingest.write(batch, ADMIN_TIMEOUT).await?;
        match written.rejected.into_iter().next() {
            Some((_, error)) => Err(error),
            None => Ok(()),
        }
    }
}

fn table() -> v1::CreateTableRequest {
    let readings = v1::Family {
        name: READINGS_FAMILY.to_owned(),
        value_type: v1::ValueType::Float64.into(),
        layout: v1::Layout::Series.into(),
        ttl_ms: Some(TTL_MS),
        is_default: true,
        ..v1::Family::default()
    };
    let attributes = v1::Family {
        name: ATTRIBUTES_FAMILY.to_owned(),
        value_type: v1::ValueType::String.into(),
        max_versions: Some(ATTRIBUTE_VERSIONS),
        ..v1::Family::default()
    };
    v1::CreateTableRequest {
        name: TABLE.to_owned(),
        families: vec![readings, attributes],
        if_not_exists: true,
        ..v1::CreateTableRequest::default()
    }
}

/// The families of a table that is known to be the fleet's.
struct Families<'a> {
    readings: &'a FamilySettings,
    attributes: &'a FamilySettings,
}

impl Families<'_> {
    /// Fails unless the table has exactly the fleet's families and limits. Invented readings must not end up in a table
    /// that a user has created under the same name.
    fn of(schema: &TableSchema) -> Result<Families<'_>> {
        if let Some(readings) = schema.family_named(READINGS_FAMILY)
            && let Some(attributes) = schema.family_named(ATTRIBUTES_FAMILY)
            && schema.families.len() == 2
            && readings.ttl_micros == Some(TTL_MS as i64 * 1_000)
            && attributes.max_versions == Some(ATTRIBUTE_VERSIONS)
        {
            return Ok(Families { readings, attributes });
        }
        let message = format!("table {TABLE} does not have the families and limits of the sample fleet");
        let error = Error::new(ErrorKind::FailedPrecondition, Reason::SchemaInvalid, message);
        Err(error.action("rename that table, or start the node with another --data-dir"))
    }
}
