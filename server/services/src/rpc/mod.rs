//! Infrastructure shared by all RPCs: deadlines, metrics, admission control, leader forwarding, error mapping and
//! channels.

pub(crate) mod absent_peer;
pub mod admission;
pub mod call;
pub mod channel;
pub(crate) mod damage;
pub(crate) mod decoding;
pub mod errors;
pub(crate) mod expectation;
pub mod forward;
pub(crate) mod http2;
pub mod memory;
mod message_size;
pub mod metrics;
pub(crate) mod off_thread;
pub(crate) mod registry;
pub mod requests;
pub mod running;
mod service;
pub(crate) mod slots;
mod throttle;
mod write_backlog;
mod write_shares;

/// The path prefix of the Arrow Flight service, which the `flight` crate implements. Its descriptors are not ours.
const FLIGHT_PATH: &str = "/arrow.flight.protocol.FlightService/";
/// The methods of that service, and whether each streams its responses.
const FLIGHT_METHODS: [(&str, bool); 10] = [
    ("Handshake", true),
    ("ListFlights", true),
    ("GetFlightInfo", false),
    ("PollFlightInfo", false),
    ("GetSchema", false),
    ("DoGet", true),
    ("DoPut", true),
    ("DoExchange", true),
    ("DoAction", true),
    ("ListActions", true),
];

/// A layer of the gRPC server, with all the layers inside it.
pub type HttpService = tower::util::BoxCloneSyncService<
    http::Request<tonic::body::Body>,
    http::Response<tonic::body::Body>,
    std::convert::Infallible,
>;
