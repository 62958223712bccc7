//! A sender for InfluxDB's line protocol, which VictoriaMetrics and QuestDB also accept. Each point is one line.
//!
//! ```text
//! m,device=device-0000017 metric_00=49.9,metric_01=50.12 1760000001234
//! ```

use crate::http_client::Connection;
use crate::load::{Batch, Sender};
use anyhow::Result;
use std::io::Write;
use tidemark_bench::fleet;

/// Sends each batch as one request.
pub struct LineSender {
    connection: Connection,
    path: &'static str,
    names: Vec<String>,
    lines: Vec<u8>,
}

impl LineSender {
    /// Connects to an endpoint that expects timestamps in milliseconds.
    pub fn open(host: &str, path: &'static str, names: Vec<String>) -> Result<LineSender> {
        Ok(LineSender {
            connection: Connection::open(host)?,
            path,
            names,
            lines: Vec::new(),
        })
    }
}

impl Sender for LineSender {
    fn send(&mut self, batch: &Batch) -> Result<()> {
        self.lines.clear();
        write_lines(&mut self.lines, &self.names, batch)?;
        self.connection.request("POST", self.path, &self.lines)?;
        Ok(())
    }
}

fn write_lines(lines: &mut Vec<u8>, names: &[String], batch: &Batch) -> Result<()> {
    for (device, timestamp, values) in batch.iter() {
        write!(lines, "m,device={}", fleet::row(device))?;
        let mut before = b' ';
        for (name, value) in names.iter().zip(values) {
            lines.push(before);
            before = b',';
            lines.extend_from_slice(name.as_bytes());
            lines.push(b'=');
            write_number(lines, *value)?;
        }
        writeln!(lines, " {}", timestamp / 1_000)?;
    }
    Ok(())
}

/// Writes what `Display` would. The client shares its cores with the store, so short decimals take a faster path.
fn write_number(lines: &mut Vec<u8>, value: f64) -> std::io::Result<()> {
    let mut rest = (value * 1e3 + 0.5) as u32;
    if f64::from(rest) / 1e3 != value {
        return write!(lines, "{value}");
    }
    let mut decimals = 3;
    while decimals > 0 && rest.is_multiple_of(10) {
        rest /= 10;
        decimals -= 1;
    }
    let start = lines.len();
    for digits in 1.. {
        lines.push(b'0' + (rest % 10) as u8);
        rest /= 10;
        if digits == decimals {
            lines.push(b'.');
        } else if rest == 0 && digits > decimals {
            break;
        }
    }
    lines[start..].reverse();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_as_display_writes_them() {
        let short = (0..101_000).map(|thousandths| f64::from(thousandths) / 1e3);
        for value in short.chain([-1.5, 0.0001, 1e12]) {
            let mut text = Vec::new();
            write_number(&mut text, value).unwrap();
            assert_eq!(text, value.to_string().as_bytes());
        }
    }

    #[test]
    fn a_point_is_a_line() {
        let batch = Batch {
            points: vec![(17, 1_760_000_001_234_000)],
            values: vec![49.9, 50.0],
        };
        let mut lines = Vec::new();
        write_lines(&mut lines, &["a".into(), "b".into()], &batch).unwrap();
        assert_eq!(lines, b"m,device=device-0000017 a=49.9,b=50 1760000001234\n");
    }
}
