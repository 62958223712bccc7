//! Maps JSON and line protocol to cells, for import, Kafka and HTTP.
