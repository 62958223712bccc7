//! The shared handle to the current certificates, and their replacement when the files change.

use crate::error::describe_identity;
use crate::material::{Contents, Material};
use crate::{Acceptor, Certificate, Connector, ExpectedServer, Protocol, TlsError, TlsFiles};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::pki_types::UnixTime;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// How often a client that is in use looks at its files.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// A node logs a failed handshake with one address at most this often, and with at most so many addresses in that time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const LOGGED_ADDRESSES_MAX: usize = 64;

type RevocationCheck = Box<dyn Fn(&Certificate) -> bool + Send + Sync>;

/// The trusted CAs, and this side's certificate and key. Clones share them, and see each reload.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    files: TlsFiles,
    is_node: bool,
    material: ArcSwap<Material>,
    revision: AtomicU64,
    /// When the files were last read. The lock also serializes reloads.
    read_at: Mutex<Instant>,
    is_revoked: OnceLock<RevocationCheck>,
    logged_at: Mutex<BTreeMap<String, Instant>>,
}

impl Tls {
    /// Loads a client's files, which are read again as the client is used. Its certificate is left to the server to
    /// verify, since the two may have different CAs.
    pub fn load(files: TlsFiles) -> Result<Tls, TlsError> {
        let material = Material::parse(&Contents::read(&files)?)?;
        Ok(Tls::new(files, material, false))
    }

    /// Loads a node's files, and requires now and at each reload a node certificate that verifies against the CA file.
    /// Only [`Tls::reload`] reads them again, so that a stalled file system cannot stall a request.
    pub fn load_node(files: TlsFiles) -> Result<Tls, TlsError> {
        let material = Material::parse(&Contents::read(&files)?)?;
        material.check_node(UnixTime::now())?;
        Ok(Tls::new(files, material, true))
    }

    fn new(files: TlsFiles, material: Material, is_node: bool) -> Tls {
        Tls(Arc::new(Shared {
            files,
            is_node,
            material: ArcSwap::from_pointee(material),
            revision: AtomicU64::new(0),
            read_at: Mutex::new(Instant::now()),
            is_revoked: OnceLock::new(),
            logged_at: Mutex::default(),
        }))
    }

    /// Reads the files again, and returns whether they have changed. Files that are unusable, half replaced or name
    /// another identity (INV-62) leave the previous material in use.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let mut read_at = self.0.read_at.lock();
        *read_at = Instant::now();
        let contents = Contents::read(&self.0.files)?;
        let old = self.material();
        if contents.hashes() == old.hashes {
            return Ok(false);
        }
        let new = Material::parse(&contents)?;
        if let (Some(old), Some(new), Some(path)) = (&old.credentials, &new.credentials, &self.0.files.cert)
            && old.certificate.identity != new.certificate.identity
        {
            let [old, new] = [old, new].map(|own| describe_identity(own.certificate.identity.as_ref()));
            return Err(TlsError::file(
                path,
                format!("the certificate names {new} instead of {old}"),
            ));
        }
        if self.0.is_node {
            new.check_node(UnixTime::now())?;
        }
        self.0.material.store(Arc::new(new));
        self.0.revision.fetch_add(1, Ordering::Release);
        Ok(true)
    }

    /// Counts the reloads that changed something. A connection keeps the certificate of its handshake, so code that
    /// caches connections should open new ones when this changes. Cheap enough to call for every request.
    pub fn revision(&self) -> u64 {
        let is_due = |read_at: &Instant| read_at.elapsed() >= REFRESH_INTERVAL;
        if !self.0.is_node && self.0.read_at.try_lock().is_some_and(|read_at| is_due(&read_at)) {
            self.refresh();
        }
        self.loaded_revision()
    }

    /// This side's current certificate.
    pub fn certificate(&self) -> Option<Arc<Certificate>> {
        Some(self.material().credentials.as_ref()?.certificate.clone())
    }

    /// The earliest expiry among the trusted CAs and this side's intermediates, in Unix seconds.
    pub fn ca_not_after(&self) -> i64 {
        self.material().ca_not_after
    }

    /// Fails if a node's certificate, or an intermediate that it needs, has expired since it was loaded.
    pub fn check_expiry(&self) -> Result<(), TlsError> {
        let (material, now) = (self.material(), UnixTime::now());
        let own = material
            .credentials
            .as_ref()
            .map_or(i64::MAX, |own| own.certificate.not_after);
        if now.as_secs() as i64 > own.min(material.ca_not_after) {
            material.check_node(now)
        } else {
            Ok(())
        }
    }

    /// Makes connectors refuse, and established connections drop, the servers whose certificate `is_revoked`. The check
    /// runs at every read and write. Only the first call has an effect.
    pub fn refuse_servers(&self, is_revoked: impl Fn(&Certificate) -> bool + Send + Sync + 'static) {
        self.0.is_revoked.get_or_init(|| Box::new(is_revoked));
    }

    /// Creates a connector, which uses the material that is current at each handshake.
    pub fn connector(&self, expected: ExpectedServer, protocol: Protocol) -> Connector {
        Connector::new(self.clone(), expected, protocol)
    }

    /// Creates an acceptor, which uses the material that is current at each handshake. It needs a certificate.
    pub fn acceptor(&self, protocol: Protocol) -> Result<Acceptor, TlsError> {
        Acceptor::new(self.clone(), protocol)
    }

    /// Reloads a client's files.
    pub(crate) fn refresh(&self) {
        if !self.0.is_node
            && let Err(error) = self.reload()
        {
            tracing::debug!(%error, "keeping the previous certificates");
        }
    }

    /// Most of a node's connections serve no caller who would see the error. A client's do.
    pub(crate) fn log_failure(&self, address: &str, error: &TlsError) {
        let mut logged_at = self.0.logged_at.lock();
        logged_at.retain(|_, at| at.elapsed() < LOG_INTERVAL);
        if self.0.is_node && logged_at.len() < LOGGED_ADDRESSES_MAX && !logged_at.contains_key(address) {
            logged_at.insert(address.to_owned(), Instant::now());
            let next = error.next_step();
            tracing::warn!(reason = "TLS_FAILED", address, %error, next, "cannot connect to a node");
        }
    }

    pub(crate) fn material(&self) -> Arc<Material> {
        self.0.material.load_full()
    }

    /// Read before [`Tls::material`], it is never newer than the material.
    pub(crate) fn loaded_revision(&self) -> u64 {
        self.0.revision.load(Ordering::Acquire)
    }

    pub(crate) fn check_not_revoked(&self, server: &Certificate) -> Result<(), TlsError> {
        match self.0.is_revoked.get() {
            Some(is_revoked) if is_revoked(server) => Err(TlsError::Revoked(server.fingerprint)),
            _ => Ok(()),
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.0.files).finish()
    }
}
