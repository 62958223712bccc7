//! Ingests Kafka topics into Tidemark (ADR 57). docs/guides/kafka.md describes its use.
//!
//! ```text
//! poll ─▶ map ─▶ chunk ─▶ Writer ─▶ dead letters ─▶ wait for the peers ─▶ commit
//! ```
//! One thread polls, maps and commits, and tasks wait for the results. A *run* is one membership in the consumer group
//! with one destination. Any failure ends it, and the next run starts at the last commit.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `arguments`, `properties` | The command line, and the settings of librdkafka |
//! | `oauth` | The tokens of SASL OAUTHBEARER |
//! | `service`, `run` | Starts runs until the process is stopped |
//! | `destination` | The region and table that take the writes, and changes to them |
//! | `topics` | Checks that topics exist, and notices when one is replaced |
//! | `consumer` | The poll loop and the callbacks of librdkafka |
//! | `pipeline` | The messages of a run, from the poll to the commit |
//! | `reader`, `decoder` | The cells of a message, which may be gzip, Avro or Protobuf |
//! | `peek` | Reads outside the group: `--dry-run`, and the search for a corrupt batch |
//! | `chunk`, `dead_letters` | Maps and writes messages, and sets aside those that cannot be stored |
//! | `offsets` | Where partitions start and end, and what may be committed |
//! | `publish` | The other direction: sends a table's change stream to a topic |
//! | `failure`, `metrics`, `client_log` | Why a run ends, and what is exported and logged |

mod arguments;
mod chunk;
mod client_log;
mod consumer;
mod dead_letters;
mod decoder;
mod destination;
mod failure;
mod metrics;
mod oauth;
mod offsets;
mod peek;
mod pipeline;
mod properties;
mod publish;
mod reader;
mod run;
mod service;
mod topics;

pub use arguments::Arguments;
pub use publish::{PublishArguments, publish};
pub use service::serve;
