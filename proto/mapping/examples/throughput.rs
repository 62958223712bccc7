//! Measures how many cells one core maps per second: `cargo run --release -p tidemark-mapping --example throughput`.

use std::hint::black_box;
use std::time::Instant;
use tidemark_base::value::{ColumnTypes, ValueType};
use tidemark_mapping::{Envelope, Mapper, MappingError, MessageFormat, Options};

const MESSAGES: usize = 200_000;
const METRICS: usize = 10;

fn message(format: MessageFormat, device: usize) -> String {
    let values = (0..METRICS).map(|metric| (metric, (device * 7 + metric) as f64 / 100.0));
    if format == MessageFormat::LineProtocol {
        let fields: Vec<String> = values.map(|(at, value)| format!("metric{at}={value}")).collect();
        return format!("device,id={device} {} 1714557600000000000", fields.join(","));
    }
    let members: Vec<String> = values.map(|(at, value)| format!("\"metric{at}\":{value}")).collect();
    format!(
        r#"{{"row":"device-{device}","time":"2024-05-01T10:00:00Z",{}}}"#,
        members.join(",")
    )
}

fn main() -> Result<(), MappingError> {
    for format in [MessageFormat::Json, MessageFormat::LineProtocol] {
        let messages: Vec<String> = (0..MESSAGES).map(|device| message(format, device)).collect();
        let families = vec![("m".to_owned(), ColumnTypes::all(ValueType::Float64))];
        let options = Options {
            message_format: Some(format),
            ..Options::default()
        };
        let mut mapper = Mapper::new(&options, families)?;
        let (started, mut cells) = (Instant::now(), 0);
        for message in &messages {
            mapper.map(message.as_bytes(), Envelope::default(), |result| {
                cells += black_box(result).map_or(0, |point| point.cells.len());
            });
        }
        let rate = cells as f64 / started.elapsed().as_secs_f64();
        assert_eq!(cells, MESSAGES * METRICS);
        println!("{format:?}: {:.1} million cells/s", rate / 1e6);
    }
    Ok(())
}
