//! The queries through `tidemark-sql`. PostgreSQL's simple protocol is read here and not by a driver, so that parsing
//! the response stays out of the time, as it does for QuestDB.

use super::questdb_queries::conditions;
use crate::dataset::{CPU_METRICS, device_of};
use crate::process::{Process, free_port};
use crate::query::{Answer, Kind, Query, Reader, Reading};
use anyhow::{Result, bail};
use jiff::Timestamp;
use prost::bytes::Buf;
use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};
use tidemark_bench::fleet::SECOND;
use tidemark_bench::table::FAMILY;

const TIMEOUT: Duration = Duration::from_secs(300);
/// Protocol version 3.0, and a user.
const STARTUP: &[u8] = b"\0\x03\0\0user\0bench\0\0";

pub(super) struct GatewayReader {
    socket: BufReader<TcpStream>,
    _gateway: Process,
}

impl GatewayReader {
    /// Starts a gateway for these nodes, and connects to it.
    pub(super) fn start(program: &Path, nodes: &[String], log: &Path) -> Result<GatewayReader> {
        let address = format!("127.0.0.1:{}", free_port()?);
        let arguments = [format!("--address={}", nodes.join(",")), format!("--listen={address}")];
        let mut gateway = Process::start(program, &arguments, &[], log)?;
        gateway.wait_ready(TIMEOUT, || TcpStream::connect(&address).is_ok())?;
        let socket = TcpStream::connect(&address)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let mut reader = GatewayReader {
            socket: BufReader::with_capacity(1 << 16, socket),
            _gateway: gateway,
        };
        reader.exchange(b"", STARTUP)?;
        Ok(reader)
    }

    /// Sends a message, and returns the bodies of the data rows in its response.
    fn exchange(&mut self, kind: &[u8], body: &[u8]) -> Result<Vec<u8>> {
        let length = (body.len() as u32 + 4).to_be_bytes();
        self.socket.get_mut().write_all(&[kind, &length, body].concat())?;
        let (mut header, mut body, mut rows) = ([0; 5], Vec::new(), Vec::new());
        loop {
            self.socket.read_exact(&mut header)?;
            body.resize((&header[1..]).get_u32() as usize - 4, 0);
            self.socket.read_exact(&mut body)?;
            match header[0] {
                b'D' => rows.extend_from_slice(&body),
                b'E' => bail!("{}", String::from_utf8_lossy(&body)),
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }
}

impl Reader for GatewayReader {
    fn ask(&mut self, query: &Query) -> Result<Option<Answer>> {
        let (text, started) = (sql(query)? + "\0", Instant::now());
        let rows = self.exchange(b"Q", text.as_bytes())?;
        let (elapsed, mut rest, mut readings) = (started.elapsed(), &rows[..], Vec::new());
        while let Ok(count) = rest.try_get_u16() {
            let (mut host, mut time, keys) = (None, None, usize::from(count) - query.metrics);
            for at in 0..usize::from(count) {
                let length = usize::try_from(rest.try_get_i32()?)?;
                let text = std::str::from_utf8(rest.split_off(..length).unwrap_or_default())?;
                match (at.checked_sub(keys), device_of(text.as_bytes())) {
                    (Some(metric), _) => readings.push(Reading {
                        host,
                        metric,
                        time,
                        value: text.parse()?,
                    }),
                    (None, Some(device)) => host = Some(device),
                    (None, None) => time = Some(text.parse::<Timestamp>()?.as_microsecond()),
                }
            }
        }
        Ok(Some(Answer { readings, elapsed }))
    }
}

/// The time and the device, if present, precede the metrics.
fn sql(query: &Query) -> Result<String> {
    let (metrics, mut conditions) = (&CPU_METRICS[..query.metrics], conditions(query, "row")?);
    // As the guide advises.
    if let ([only], Kind::Max(_) | Kind::Sum(_) | Kind::Mean(_)) = (metrics, query.kind) {
        conditions.push(format!("{only} IS NOT NULL"));
    }
    let filter = if conditions.is_empty() {
        String::new()
    } else {
        format!("WHERE {}", conditions.join(" AND "))
    };
    let grouped = |row: &str, function: &str, bucket: i64| {
        let columns: String = metrics.iter().map(|metric| format!(", {function}({metric})")).collect();
        let time = format!("time_bucket('{} seconds', timestamp)", bucket / SECOND);
        format!("SELECT {time}{row}{columns} FROM bench.{FAMILY} {filter} GROUP BY 1{row}")
    };
    let columns = metrics.join(", ");
    Ok(match query.kind {
        Kind::Max(bucket) => grouped("", "max", bucket),
        Kind::Sum(bucket) => grouped("", "sum", bucket),
        Kind::Mean(bucket) => grouped(", row", "avg", bucket),
        Kind::Latest => format!("SELECT row, {columns} FROM bench.{FAMILY}_latest {filter}"),
        Kind::LatestAbove(threshold) => {
            let metric = CPU_METRICS[0];
            let latest = format!("SELECT row, {metric} FROM bench.{FAMILY}_latest {filter}");
            format!("SELECT * FROM ({latest}) latest WHERE {metric} > {threshold}")
        }
        Kind::Above(_) | Kind::Raw => format!("SELECT timestamp, row, {columns} FROM bench.{FAMILY} {filter}"),
    })
}
