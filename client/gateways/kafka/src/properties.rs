//! The settings of librdkafka: our defaults, then the file, then `-X`.

use crate::arguments::Arguments;
use crate::oauth;
use anyhow::{Context, Result, anyhow, ensure};
use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaError;
use std::path::Path;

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

const PUBLISHING_DEFAULTS: [(&str, &str); 3] = [
    // The producer's own retries then neither repeat nor reorder records.
    ("enable.idempotence", "true"),
    // That of Kafka's Java client, so that a consumer can join the topic with others by key.
    ("partitioner", "murmur2_random"),
    ("queue.buffering.max.kbytes", "65536"),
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

/// The reserved properties. Each is either set by a flag, or is another name for a fixed property.
const RESERVED: [&str; 5] = [
    "bootstrap.servers",
    "metadata.broker.list",
    "group.id",
    "request.required.acks",
    "auto.commit.enable",
];

/// The configuration of the consumer.
pub(crate) fn load(arguments: &Arguments) -> Result<ClientConfig> {
    let file = read(arguments.kafka_config.as_deref())?;
    let mut config = combine("--kafka-config", &file, &arguments.properties)?;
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
    checked(config)
}

/// The configuration of the dead-letter producer. By default it is the consumer's, as each ignores the other's
/// properties. Other brokers inherit nothing, so that they are never sent the source's credentials.
pub(crate) fn load_for_dead_letters(arguments: &Arguments, consumer: &ClientConfig) -> Result<ClientConfig> {
    let (brokers, path) = (&arguments.dead_letter_brokers, arguments.dead_letter_config.as_deref());
    if brokers.is_none() && path.is_none() {
        return Ok(consumer.clone());
    }
    let mut config = combine("--dead-letter-config", &read(path)?, &[])?;
    config.set("bootstrap.servers", brokers.as_ref().unwrap_or(&arguments.brokers));
    checked(config)
}

/// The configuration of the producer of `publish`.
pub(crate) fn load_for_publishing(brokers: &str, file: Option<&Path>, flags: &[String]) -> Result<ClientConfig> {
    let mut config = combine("--kafka-config", &read(file)?, flags)?;
    config.set("bootstrap.servers", brokers);
    for (key, value) in PUBLISHING_DEFAULTS {
        if config.get(key).is_none() {
            config.set(key, value);
        }
    }
    checked(config)
}

fn read(path: Option<&Path>) -> Result<String> {
    let Some(path) = path else { return Ok(String::new()) };
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn checked(mut config: ClientConfig) -> Result<ClientConfig> {
    oauth::configure(&mut config, |name| {
        std::env::var(name).ok().filter(|value| !value.is_empty())
    })?;
    config.create_native_config().map_err(|error| match error {
        // Its own text would include the value, which may be a password.
        KafkaError::ClientConfig(_, cause, key, _) => anyhow!("the Kafka property {key} is invalid: {cause}"),
        other => other.into(),
    })?;
    Ok(config)
}

fn combine(file_flag: &str, file: &str, flags: &[String]) -> Result<ClientConfig> {
    let mut config = ClientConfig::new();
    for (key, value) in DEFAULTS.into_iter().chain(FIXED) {
        config.set(key, value);
    }
    for (at, line) in file.lines().map(str::trim).enumerate() {
        if !line.is_empty() && !line.starts_with('#') {
            set(&mut config, line).with_context(|| format!("line {} of {file_flag}", at + 1))?;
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
        let config = combine("file", file, &["sasl.username=flag".to_owned()]).unwrap();
        assert_eq!(config.get("client.id"), Some("file"));
        assert_eq!(config.get("sasl.username"), Some("flag"));
        assert_eq!(config.get("sasl.password"), Some("Endpoint=sb://x/;Key=a#b="));
        config.create_native_config().unwrap();
    }

    #[test]
    fn other_brokers_for_dead_letters_get_no_credentials_of_the_source() {
        let producer = |flags: &str| {
            let line = format!("x --brokers a --topic t --dry-run -X sasl.password=p --dead-letter-topic d {flags}");
            let arguments = <Arguments as clap::Parser>::parse_from(line.split_whitespace());
            let config = load_for_dead_letters(&arguments, &load(&arguments).unwrap()).unwrap();
            ["bootstrap.servers", "sasl.password", "acks"].map(|key| config.get(key).unwrap_or("").to_owned())
        };
        assert_eq!(producer(""), ["a", "p", "all"]);
        assert_eq!(producer("--dead-letter-brokers b"), ["b", "", "all"]);
    }

    #[test]
    fn properties_that_could_lose_messages_are_rejected() {
        for line in [
            "enable.auto.commit=true",
            "topic.auto.offset.reset=latest",
            "request.required.acks=0",
        ] {
            assert!(combine("file", line, &[]).is_err(), "{line}");
        }
    }

    #[test]
    fn a_malformed_line_is_named_and_not_shown() {
        let error = format!("{:#}", combine("file", "a=b\nsecret", &[]).unwrap_err());
        assert!(error.contains("line 2") && !error.contains("secret"), "{error}");
    }
}
