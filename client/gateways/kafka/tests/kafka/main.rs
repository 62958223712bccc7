//! Runs `tidemark-kafka` between librdkafka's mock broker and real regions. `./x interop kafka` uses a real broker.

mod fixture;
mod messages;
mod paths;
mod promotion;
mod regions;
