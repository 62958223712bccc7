//! The audit log: one JSON line for each admin action and each denial. docs/operations/security.md lists the fields.
//!
//! Requests only queue records; a thread writes them. Anyone can cause denials, so they are rate-limited, get only half
//! of the queue, and are dropped first in a rotation. A record is built from names and error texts, never from a
//! header, so it holds no secret.

mod file;
mod limit;
#[cfg(test)]
mod tests;

use crate::caller::{Caller, Credential, shorten};
use file::AuditFile;
use limit::{DenialLimit, WINDOW};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tidemark_base::{Error, Reason};
use tidemark_runtime::{Counter, CounterFamily, Metrics, SharedClock};
use tidemark_tls::ConnectionInfo;
use tokio::sync::oneshot;

/// Records that may wait for the disk.
const QUEUE_MAX: usize = 2_048;
/// Longer texts and lists in a record are cut.
const TEXT_CHARS_MAX: usize = 512;
const LIST_ITEMS_MAX: usize = 64;

/// An admin action that passed authorization.
#[derive(Clone, Debug)]
pub struct Action {
    /// The RPC, such as `Tables.DropTable`.
    pub method: &'static str,
    /// The table, if the action concerns one.
    pub table: Option<String>,
    /// The main arguments, as a JSON object.
    pub arguments: Value,
    /// `OK`, the reason of the error, or `UNKNOWN` if the caller did not wait for the result.
    pub outcome: String,
}

#[derive(Default, Serialize)]
struct Record<'a> {
    event: &'static str,
    time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    caller: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    credential: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remote: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    method: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    table: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    arguments: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
}

impl Record<'_> {
    fn of(caller: &Caller) -> Self {
        let known = caller.0.as_deref();
        let credential = known.and_then(|caller| match &caller.credential {
            Credential::Certificate(certificate) => Some(certificate.fingerprint.to_string()),
            Credential::Token(id) => Some(id.to_string()),
            Credential::Jwt(_) => None,
        });
        Record {
            caller: Some(caller.to_string()),
            credential,
            remote: known.and_then(|caller| caller.remote),
            ..Record::default()
        }
    }

    fn line(mut self, event: &'static str, clock: &SharedClock) -> String {
        let since_epoch = Duration::from_millis(clock.now_ms());
        let now = jiff::Timestamp::UNIX_EPOCH.checked_add(since_epoch);
        self.event = event;
        self.time = format!("{:.3}", now.unwrap_or(jiff::Timestamp::MAX));
        serde_json::to_string(&self).expect("a record has only string keys") + "\n"
    }
}

struct Entry {
    line: String,
    /// The sender that an admin action waits on. It is dropped once the action's record is on disk. Other entries have
    /// none.
    written: Option<oneshot::Sender<()>>,
}

/// A handle to the audit log. Its thread ends with the last clone.
#[derive(Clone)]
pub struct AuditLog {
    queue: mpsc::SyncSender<Entry>,
    shared: Arc<Shared>,
}

struct Shared {
    clock: SharedClock,
    queued: AtomicUsize,
    limit: Mutex<DenialLimit>,
    denials: CounterFamily,
    failures: Counter,
}

impl AuditLog {
    /// Opens or creates the log, which is rotated at `size` bytes.
    pub fn open(path: &Path, size: u64, clock: SharedClock, metrics: &Metrics) -> std::io::Result<AuditLog> {
        let file = AuditFile::open(path, size)?;
        let (denials, failures) = AuditLog::declare_metrics(metrics);
        let shared = Arc::new(Shared {
            clock,
            queued: AtomicUsize::new(0),
            limit: Mutex::default(),
            denials,
            failures,
        });
        let (queue, entries) = mpsc::sync_channel(QUEUE_MAX);
        let (writer, window_end) = (shared.clone(), shared.clock.monotonic() + WINDOW);
        let thread = std::thread::Builder::new().name("audit-log".into());
        thread.spawn(move || writer.write_all(&file, &entries, window_end))?;
        Ok(AuditLog { queue, shared })
    }

    /// Declares the counters of denials and of failures. A node without an audit log exports them too.
    pub fn declare_metrics(metrics: &Metrics) -> (CounterFamily, Counter) {
        let denials = metrics.counter(
            "tidemark_access_denials",
            "Requests and streams that access control refused or ended, by reason.",
            &["reason"],
        );
        // A series that appears with its first increment shows no increase.
        for reason in [
            Reason::AccessDenied,
            Reason::AccessRevoked,
            Reason::CertificateMismatch,
            Reason::CertificateRejected,
            Reason::CredentialsMissing,
            Reason::TokenRejected,
        ] {
            denials.with(&[reason.name()]);
        }
        let help = "Audit records that could not be written.";
        (
            denials,
            metrics.counter("tidemark_audit_failures", help, &[]).unlabelled(),
        )
    }

    /// The result completes once the record is on disk, or has failed.
    pub(crate) fn action(&self, caller: &Caller, action: Action) -> oneshot::Receiver<()> {
        self.send_action(Record::of(caller), action)
    }

    pub(crate) fn import(&self, peer: &str, action: Action) {
        let origin = Record {
            caller: Some(format!("region:{peer}")),
            ..Record::default()
        };
        drop(self.send_action(origin, action));
    }

    fn send_action(&self, origin: Record<'static>, mut action: Action) -> oneshot::Receiver<()> {
        bound(&mut action.arguments);
        let record = Record {
            method: Some(action.method.to_owned()),
            table: action.table.as_deref().map(shorten),
            arguments: Some(action.arguments),
            outcome: Some(&action.outcome),
            ..origin
        };
        let (written, waiter) = oneshot::channel();
        self.send(record.line("action", &self.shared.clock), Some(written));
        waiter
    }

    pub(crate) fn denied(&self, caller: &Caller, table: Option<&str>, method: &str, error: &Error) {
        if self.admit(true, caller.to_string(), error) {
            let table = table.map(shorten);
            self.send_denial(
                Record {
                    table,
                    ..Record::of(caller)
                },
                method,
                error,
            );
        }
    }

    pub(crate) fn unauthenticated(&self, connection: &ConnectionInfo, method: &str, error: &Error) {
        let host = connection.remote.map(|remote| remote.ip().to_string());
        if self.admit(false, host.unwrap_or_default(), error) {
            let record = Record {
                credential: connection.certificate.as_ref().map(|own| own.fingerprint.to_string()),
                remote: connection.remote,
                ..Record::of(&Caller::anonymous())
            };
            self.send_denial(record, method, error);
        }
    }

    /// Counts a denial, and decides whether it gets a record of its own.
    fn admit(&self, is_authenticated: bool, source: String, error: &Error) -> bool {
        self.shared.denials.with(&[error.reason().name()]).inc();
        let has_space = self.shared.queued.load(Ordering::Relaxed) < QUEUE_MAX / 2;
        self.shared.limit.lock().admit(is_authenticated, source, has_space)
    }

    fn send_denial(&self, record: Record<'_>, method: &str, error: &Error) {
        let reason = error.reason();
        let record = Record {
            method: Some(cut(method)),
            outcome: Some(reason.name()),
            message: Some(cut(error.message())),
            ..record
        };
        self.send(record.line("denial", &self.shared.clock), None);
    }

    fn send(&self, line: String, written: Option<oneshot::Sender<()>>) {
        use mpsc::TrySendError::{Disconnected, Full};
        self.shared.queued.fetch_add(1, Ordering::Relaxed);
        if let Err(Full(entry) | Disconnected(entry)) = self.queue.try_send(Entry { line, written }) {
            self.shared.queued.fetch_sub(1, Ordering::Relaxed);
            self.shared.report_lost(&[entry], "the disk is too slow");
        }
    }
}

impl Shared {
    fn write_all(&self, file: &AuditFile, queue: &mpsc::Receiver<Entry>, mut window_end: Duration) {
        loop {
            let first = queue.recv_timeout(window_end.saturating_sub(self.clock.monotonic()));
            let is_closed = matches!(first, Err(mpsc::RecvTimeoutError::Disconnected));
            let mut entries: Vec<Entry> = first.into_iter().chain(queue.try_iter().take(QUEUE_MAX)).collect();
            self.queued.fetch_sub(entries.len(), Ordering::Relaxed);
            if is_closed || self.clock.monotonic() >= window_end {
                window_end = self.clock.monotonic() + WINDOW;
                entries.extend(self.end_window());
            }
            let is_durable = entries.iter().any(|entry| entry.written.is_some());
            if let Err(error) = file.append(entries.iter().map(|entry| entry.line.as_str()), is_durable) {
                self.report_lost(&entries, &error.to_string());
            }
            if is_closed {
                return;
            }
        }
    }

    /// Resets the rate limit, and returns the record of the denials that it suppressed.
    fn end_window(&self) -> Option<Entry> {
        let count = std::mem::take(&mut *self.limit.lock()).suppressed;
        let record = Record {
            count: Some(count),
            ..Record::default()
        };
        (count > 0).then(|| Entry {
            line: record.line("suppressed", &self.clock),
            written: None,
        })
    }

    /// The action has happened, and refusing further ones would also refuse the repair. The server's log gets it.
    fn report_lost(&self, entries: &[Entry], cause: &str) {
        self.failures.add(entries.len() as u64);
        for entry in entries.iter().filter(|entry| entry.written.is_some()) {
            tracing::error!(cause, record = entry.line.trim_end(), "cannot write to the audit log");
        }
    }
}

fn cut(text: &str) -> String {
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Arguments are recorded before they are validated, so they may be as large as a request.
fn bound(value: &mut Value) {
    match value {
        Value::String(text) => *text = cut(text),
        Value::Array(items) => {
            if items.len() > LIST_ITEMS_MAX {
                items.truncate(LIST_ITEMS_MAX);
                items.push("…".into());
            }
            items.iter_mut().for_each(bound);
        }
        Value::Object(fields) => fields.values_mut().for_each(bound),
        _ => {}
    }
}
