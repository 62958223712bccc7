//! The settings of librdkafka: our defaults, then the file, then `-X`.

use crate::arguments::Arguments;
use anyhow::{Context, Result, anyhow, ensure};
use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaError;

const DEFAULTS: [(&str, &str); 8] = [
    ("client.id", "tidemark-kafka"),
    // librdkafka would pause for a second whenever its queue is full, and we empty the queue much sooner.
    ("fetch.queue.backoff.ms", "10"),
    ("check.crcs", "true"),
    ("socket.keepalive.enable", "true"),
    ("allow.auto.create.topics", "false"),
    ("message.timeout.ms", "30000"),
    // An added partition is not read until the next refresh.
    ("topic.metadata.refresh.interval.ms", "10000"),
    // librdkafka's default, which it would otherwise lower with the interval.
    ("metadata.max.age.ms", "900000"),
];

/// INV-85 or the metrics depend on these.
const FIXED: [(&str, &str); 6] = [
    ("enable.auto.commit", "false"),
    // With `latest`, a group that rewinds before its first commit would skip messages.
    ("auto.offset.reset", "earliest"),
    ("acks", "all"),
    ("delivery.report.only.error", "false"),
    ("enable.partition.eof", "false"),
    ("statistics.interval.ms", "2000"),
];

/// Set by a flag, or another name for a fixed property.
const RESERVED: [&str; 5] = [
    "bootstrap.servers",
    "metadata.broker.list",
    "group.id",
    "request.required.acks",
    "auto.commit.enable",
];

/// The configuration of both the consumer and the dead-letter producer. Each ignores the other's properties.
pub(crate) fn load(arguments: &Arguments) -> Result<ClientConfig> {
    let file = match &arguments.kafka_config {
        Some(path) => std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?,
        None => String::new(),
    };
    let mut config = combine(&file, &arguments.properties)?;
    config.set("bootstrap.servers", &arguments.brokers);
    // librdkafka needs a name even if no group is joined.
    config.set(
        "group.id",
        if arguments.group.is_empty() {
            "tidemark-dry-run"
        } else {
            &arguments.group
        },
    );
    config.create_native_config().map_err(|error| match error {
        // Its own text would include the value, which may be a password.
        KafkaError::ClientConfig(_, cause, key, _) => anyhow!("the Kafka property {key} is invalid: {cause}"),
        other => other.into(),
    })?;
    Ok(config)
}

fn combine(file: &str, flags: &[String]) -> Result<ClientConfig> {
    let mut config = ClientConfig::new();
    for (key, value) in DEFAULTS.into_iter().chain(FIXED) {
        config.set(key, value);
    }
    for (at, line) in file.lines().map(str::trim).enumerate() {
        if !line.is_empty() && !line.starts_with('#') {
            set(&mut config, line).with_context(|| format!("line {} of --kafka-config", at + 1))?;
        }
    }
    for flag in flags {
        set(&mut config, flag).context("-X")?;
    }
    // The other strategies revoke every partition in a rebalance, so that all uncommitted messages are read again.
    if config.get("partition.assignment.strategy").is_none() && config.get("group.protocol") != Some("consumer") {
        config.set("partition.assignment.strategy", "cooperative-sticky");
    }
    config.set_log_level(match config.get("debug") {
        Some(_) => RDKafkaLogLevel::Debug,
        None => RDKafkaLogLevel::Warning,
    });
    Ok(config)
}

fn set(config: &mut ClientConfig, property: &str) -> Result<()> {
    let (key, value) = property.split_once('=').context("write the property as KEY=VALUE")?;
    let key = key.trim();
    let name = key.strip_prefix("topic.").unwrap_or(key);
    ensure!(
        !RESERVED.contains(&name) && FIXED.iter().all(|(fixed, _)| *fixed != name),
        "tidemark-kafka sets {key} itself; remove it"
    );
    config.set(key, value.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_override_the_file_which_overrides_the_defaults() {
        let file = "# SASL\n\nclient.id = file\nsasl.username=file\nsasl.password=Endpoint=sb://x/;Key=a#b=\n";
        let config = combine(file, &["sasl.username=flag".to_owned()]).unwrap();
        assert_eq!(config.get("client.id"), Some("file"));
        assert_eq!(config.get("sasl.username"), Some("flag"));
        assert_eq!(config.get("sasl.password"), Some("Endpoint=sb://x/;Key=a#b="));
        config.create_native_config().unwrap();
    }

    #[test]
    fn properties_that_could_lose_messages_are_rejected() {
        for line in [
            "enable.auto.commit=true",
            "topic.auto.offset.reset=latest",
            "request.required.acks=0",
        ] {
            assert!(combine(line, &[]).is_err(), "{line}");
        }
    }

    #[test]
    fn a_malformed_line_is_named_and_not_shown() {
        let error = format!("{:#}", combine("a=b\nsecret", &[]).unwrap_err());
        assert!(error.contains("line 2") && !error.contains("secret"), "{error}");
    }
}
