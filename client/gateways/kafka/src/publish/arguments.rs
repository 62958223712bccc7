//! The command line of `tidemark-kafka publish`.

use crate::arguments::{past_time, topic_name};
use clap::Parser;
use jiff::Timestamp;
use std::path::PathBuf;
use tidemark_client::ChangesRequest;
use tidemark_serving::{Login, Rows};

const HELP_TEMPLATE: &str = "{about}

Examples:
  tidemark-kafka publish --table telemetry --brokers kafka:9092 --topic changes --checkpoint-table publishers
  tidemark-kafka publish --table telemetry --brokers kafka:9093 --kafka-config sasl.properties --topic changes \\
      --checkpoint-table publishers --snapshot --heal-gaps --address east:7311 --region-addresses west:7311

{usage-heading} {usage}

{all-args}";

/// Sends the changes of a Tidemark table to a Kafka topic, at least once
#[derive(Parser)]
#[command(name = "tidemark-kafka", bin_name = "tidemark-kafka publish", version, help_template = HELP_TEMPLATE)]
pub struct PublishArguments {
    /// Table to read; it needs a change log: see tidemark table alter --changes
    #[arg(long)]
    pub(super) table: String,
    /// Comma-separated addresses (host:port) of Kafka brokers
    #[arg(long, value_name = "ADDRESSES")]
    pub(super) brokers: String,
    /// Existing topic to write to
    #[arg(long, value_parser = topic_name)]
    pub(super) topic: String,
    /// Another table, with the family `checkpoint` and the same regions, in which to store the stream's token
    #[arg(long, value_name = "TABLE")]
    pub(super) checkpoint_table: String,
    /// Row of the token [default: TABLE/TOPIC]. A selection of rows is appended
    #[arg(long, value_name = "ROW")]
    checkpoint_row: Option<String>,
    /// Without a stored token, start with the changes committed at this time, such as 2026-03-01T12:00:00Z
    /// [default: now]
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    from: Option<Timestamp>,
    /// Without a stored token, also send the cells that the table already has
    #[arg(long, conflicts_with = "from")]
    snapshot: bool,
    /// If the log lacks changes, send the cells that were written during the gap instead of exiting
    #[arg(long)]
    pub(super) heal_gaps: bool,
    /// File with a librdkafka property (KEY=VALUE) on each line, for example for TLS and SASL
    #[arg(long, value_name = "FILE")]
    pub(super) kafka_config: Option<PathBuf>,
    /// librdkafka property, which overrides the file; can be repeated
    #[arg(short = 'X', value_name = "KEY=VALUE")]
    pub(super) properties: Vec<String>,
    /// Address (host:port) at which to serve /metrics, without TLS or authentication
    #[arg(long, value_name = "ADDRESS")]
    pub(super) metrics_listen: Option<String>,
    #[command(flatten, next_help_heading = "Sharing a table")]
    rows: Rows,
    #[command(flatten, next_help_heading = "Connection options")]
    pub(super) connection: Login,
}

impl PublishArguments {
    pub(super) fn checkpoint_row(&self) -> String {
        let default = || format!("{}/{}", self.table, self.topic);
        let row = self.checkpoint_row.clone().unwrap_or_else(default);
        // A token has its own rows, so a publisher must not find the token of other rows.
        match self.rows.name() {
            Some(name) => format!("{row}/{name}"),
            None => row,
        }
    }

    /// The start of a stream that has no token yet.
    pub(super) fn first_request(&self) -> ChangesRequest {
        let request = match self.from {
            Some(time) => ChangesRequest::from_time(tidemark_client::Timestamp::from_micros(time.as_microsecond())),
            None if self.snapshot => ChangesRequest::snapshot(),
            None => ChangesRequest::now(),
        };
        request.rows(self.rows.range())
    }
}
