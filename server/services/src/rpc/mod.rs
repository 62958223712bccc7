//! Infrastructure shared by all RPCs: deadlines, metrics, admission control, leader forwarding, error mapping and
//! channels.

pub(crate) mod absent_peer;
pub mod admission;
pub mod call;
pub mod channel;
pub(crate) mod damage;
pub mod errors;
pub(crate) mod expectation;
pub mod forward;
pub(crate) mod http2;
pub(crate) mod memory;
mod message_size;
pub mod metrics;
mod throttle;

/// A layer of the gRPC server, with all the layers inside it.
pub type HttpService = tower::util::BoxCloneSyncService<
    http::Request<tonic::body::Body>,
    http::Response<tonic::body::Body>,
    std::convert::Infallible,
>;
