//! The sending side of replication: one stream per tablet led here and peer region.
//!
//! | module | contents |
//! |---|---|
//! | `shipper` | starts and stops the streams |
//! | [`stream`] | a stream's async task |
//! | [`stream_core`] | its synchronous state machine |
//! | [`window`] | its sliding window of in-flight messages |
//! | [`feed_reader`] | reads and encodes batches from the feed |
//! | [`pace`] | stretches its intervals when many streams are active |
//! | `heartbeat` | reports idle streams to the peer |
//! | [`stream_view`] | the status that a stream publishes |

pub mod feed_reader;
pub(crate) mod heartbeat;
pub mod pace;
pub(crate) mod shipper;
pub mod stream;
pub mod stream_core;
pub mod stream_view;
pub mod window;
