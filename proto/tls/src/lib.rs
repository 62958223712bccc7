//! Certificates and TLS connections, for nodes and clients alike (ADR 38).
//!
//! | Module | Contents |
//! |---|---|
//! | `identity` | The cluster, role and name in a certificate's URI. |
//! | `certificate` | The parsed form of a certificate. |
//! | `authority` | Creates a CA and issues certificates. Needs the feature `authority`. |
//! | `material` | Parses and validates the CA, certificate and key files. |
//! | `reload` | [`Tls`], the shared handle to the current material. |
//! | `connector` | Opens connections and verifies the server (INV-62). |
//! | `acceptor` | Accepts connections, and tells plaintext clients to use TLS. |
//! | `stream` | An established connection, which closes when the other side is no longer trusted. |
//! | `error` | What can go wrong, and the next step. |

mod acceptor;
#[cfg(any(test, feature = "authority"))]
mod authority;
mod certificate;
mod connector;
mod error;
mod identity;
mod material;
mod reload;
mod stream;
#[cfg(test)]
mod tests;

pub use acceptor::{Acceptor, ConnectionInfo};
#[cfg(any(test, feature = "authority"))]
pub use authority::{Authority, Issued};
pub use certificate::{Certificate, Fingerprint};
pub use connector::{Connector, ExpectedServer};
pub use error::{TlsError, handshake_error, is_file_contents};
pub use identity::{Identity, Role};
pub use material::TlsFiles;
pub use reload::Tls;
pub use stream::{ClientStream, Protocol, ServerStream, TlsStream};
