//! Ingests Kafka topics into Tidemark.
