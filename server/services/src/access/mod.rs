//! Enforces access control on the gRPC listener (INV-64).
//!
//! ```text
//! layer     finds the method's rule, authenticates, and checks what does not depend on the message
//! handler   `authorize` checks the table and the region that the message names; `handle` refuses to run without it
//! layer     audits an admin action; ends a stream when its credentials or grants are revoked
//! ```
//! The node that a client contacts decides. It forwards requests under its own certificate.
//!
//! A new RPC needs a line in `rules`, an `Inspect` in `requests` if the rule looks at the message, and a line in the
//! matrix test and in docs/reference/permissions.md.

pub(crate) mod authorization;
pub(crate) mod imports;
mod layer;
mod requests;
mod revocable;
pub(crate) mod rules;

pub use authorization::{Authorization, authorize, authorize_later};
pub(crate) use layer::layer;
pub use requests::{Inspect, Subject};
pub(crate) use revocable::serve_until;
