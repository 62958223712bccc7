//! The command line.

use crate::decoder::SchemaOptions;
use anyhow::Result;
use clap::{Parser, ValueEnum};
use jiff::Timestamp;
use std::path::PathBuf;
use tidemark_mapping::MessageFormat;
use tidemark_serving::{Login, time_arg};

const HELP_TEMPLATE: &str = "{about}

Examples:
  tidemark-kafka --brokers kafka:9092 --topic uplinks --mapping chirpstack --dry-run
  tidemark-kafka --brokers kafka:9092 --topic readings --group tidemark --table telemetry --row '{device}' \\
      --dead-letter-topic readings-rejected --address east:7311 --region-addresses west:7311
  tidemark-kafka --brokers kafka:9093 --kafka-config sasl.properties --topic metrics --group tidemark \\
      --table metrics --format line-protocol --commit local

To send a table's changes to a topic instead, see: tidemark-kafka publish --help

{usage-heading} {usage}

{all-args}";

/// Ingests Kafka topics into a Tidemark table
#[derive(Parser)]
#[command(name = "tidemark-kafka", version, help_template = HELP_TEMPLATE)]
pub struct Arguments {
    /// Comma-separated addresses (host:port) of Kafka brokers
    #[arg(long, value_name = "ADDRESSES")]
    pub(crate) brokers: String,
    /// Topic to read; can be repeated
    #[arg(long = "topic", value_name = "TOPIC", required = true, value_parser = topic_name)]
    pub(crate) topics: Vec<String>,
    /// Consumer group; its members share the partitions and must have the same flags
    #[arg(
        long,
        required_unless_present = "dry_run",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) group: String,
    /// Table to write to
    #[arg(
        long,
        required_unless_present = "dry_run",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) table: String,
    /// Print the cells of the next N messages [default: 10], and write and commit nothing
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "10")]
    pub(crate) dry_run: Option<usize>,
    /// Existing topic for messages that cannot be stored; without it, such a message stops the process
    #[arg(long, value_name = "TOPIC", value_parser = topic_name)]
    pub(crate) dead_letter_topic: Option<String>,
    /// Brokers of the dead-letter topic, if those of --brokers are read-only. They get none of their properties
    #[arg(long, value_name = "ADDRESSES", requires = "dead_letter_topic")]
    pub(crate) dead_letter_brokers: Option<String>,
    /// File with the librdkafka properties for the dead-letter topic, instead of --kafka-config and -X
    #[arg(long, value_name = "FILE", requires = "dead_letter_topic")]
    pub(crate) dead_letter_config: Option<PathBuf>,
    /// When to commit a message's offset
    #[arg(long, value_enum, default_value = "peer")]
    pub(crate) commit: Commit,
    /// Skip to the first message with this Kafka timestamp, such as 2026-03-01T12:00:00Z or 2026-03-01 (in UTC)
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    pub(crate) since: Option<Timestamp>,
    /// Exit once the messages before this Kafka timestamp are written and committed
    #[arg(long, value_name = "TIME", value_parser = past_time, conflicts_with = "dry_run")]
    pub(crate) until: Option<Timestamp>,
    /// File with a librdkafka property (KEY=VALUE) on each line, for example for TLS and SASL
    #[arg(long, value_name = "FILE")]
    pub(crate) kafka_config: Option<PathBuf>,
    /// librdkafka property, which overrides the file; can be repeated
    #[arg(short = 'X', value_name = "KEY=VALUE")]
    pub(crate) properties: Vec<String>,
    /// Address (host:port) at which to serve /metrics, without TLS or authentication
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) metrics_listen: Option<String>,
    /// Format of the messages, unless they have a schema [default: json, or that of the mapping]
    #[arg(long, value_enum, help_heading = "Messages")]
    pub(crate) format: Option<MessageFormat>,
    /// Headers are in AMQP 1.0 encoding, as Event Hubs delivers the properties of AMQP and HTTPS senders
    #[arg(long, help_heading = "Messages")]
    pub(crate) amqp_headers: bool,
    #[command(flatten, next_help_heading = "Messages")]
    pub(crate) schema: SchemaOptions,
    #[command(flatten)]
    pub(crate) mapping: tidemark_mapping::Options,
    #[command(flatten, next_help_heading = "Connection options")]
    pub(crate) connection: Login,
}

impl Arguments {
    /// Completes the flags by `--mapping`.
    pub(crate) fn load_mapping(&mut self) -> Result<()> {
        self.mapping.message_format = self.format;
        self.mapping = std::mem::take(&mut self.mapping).with_mapping()?;
        Ok(())
    }
}

/// When an offset is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Commit {
    /// Once every peer region has the readings, so that the loss of a region loses none
    Peer,
    /// Once one region has them on disk
    Local,
}

/// Takes no relative time such as `-1h`, with which every restart would skip other messages.
pub(crate) fn past_time(text: &str) -> Result<Timestamp, String> {
    if text.trim() == "now" || text.trim().starts_with(['-', '+']) {
        return Err("give a date or a fixed time, such as 2026-03-01T12:00:00Z".to_owned());
    }
    match Timestamp::from_microsecond(time_arg(text)?.as_micros()) {
        Ok(time) if (Timestamp::UNIX_EPOCH..=Timestamp::now()).contains(&time) => Ok(time),
        _ => Err("give a time between 1970 and now".to_owned()),
    }
}

/// librdkafka would take a pattern too, which could match the dead-letter topic.
pub(crate) fn topic_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if !text.is_empty() && text.chars().all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err("give the name of one topic, which consists of letters, digits, '.', '_' and '-'")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_flags_do_not_collide_with_those_of_the_mapping() {
        Arguments::command().debug_assert();
    }
}
