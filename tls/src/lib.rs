//! Certificates and TLS connections.
