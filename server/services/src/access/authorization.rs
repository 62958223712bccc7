//! [`Authorization`]: the caller of one call, and what it has been allowed so far.

use super::requests::{Inspect, NamedTable};
use super::rules::{HISTORY, Rule};
use crate::rpc::errors::to_status;
use crate::rpc::registry::Running;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_access::{AccessControl, Action, Caller, Need, Permission};
use tidemark_base::limits::NAME_BYTES_MAX;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_runtime::{SharedClock, next_tick};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

/// Request header that the layer sets and that [`authorize`] removes.
pub(super) const UNCHECKED: &str = "tidemark-unchecked";
/// How often an open stream checks its credentials and grants.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Tables whose revocation ends an idle stream. Every message is checked regardless.
const TABLES_MAX: usize = 1_024;

/// The access rights of one call. The default, for a node without access control, allows everything.
#[derive(Clone, Default)]
pub struct Authorization(Option<Arc<Checked>>, Option<Arc<Running>>);

struct Checked {
    access: AccessControl,
    clock: SharedClock,
    caller: Caller,
    method: &'static str,
    rule: Rule,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The tables that a watched call has used.
    tables: BTreeSet<String>,
    /// The call has read its tables as of a time.
    reads_history: bool,
    /// When a message was last denied by an up-to-date view.
    denied_at: Option<Duration>,
    /// The audit record, until the outcome is known.
    action: Option<Action>,
}

/// Checks the message of a unary request, and splits the request.
pub async fn authorize<M: Inspect>(request: Request<M>) -> std::result::Result<(MetadataMap, M), Status> {
    let (metadata, authorization, message) = authorize_later(request);
    let checked = authorization.check(&message).await;
    checked.map_err(|error| to_status(&error, None))?;
    Ok((metadata, message))
}

/// Splits a request that is a stream, or whose table is known only after parsing. The handler must
/// [check](Authorization::check_table) every table that it names.
pub fn authorize_later<S>(request: Request<S>) -> (MetadataMap, Authorization, S) {
    let (mut metadata, mut extensions, stream) = request.into_parts();
    metadata.remove(UNCHECKED);
    (metadata, extensions.remove().unwrap_or_default(), stream)
}

/// Fails if a handler has forgotten [`authorize`].
pub(crate) fn check_authorized(metadata: &MetadataMap) -> Result<()> {
    if metadata.contains_key(UNCHECKED) {
        Err(Error::internal(
            "the request was not run, because it has not been authorized",
        ))
    } else {
        Ok(())
    }
}

impl Authorization {
    pub(super) fn new(
        access: AccessControl,
        clock: SharedClock,
        caller: Caller,
        method: &'static str,
        rule: Rule,
    ) -> Authorization {
        let checked = Checked {
            access,
            clock,
            caller,
            method,
            rule,
            state: Mutex::default(),
        };
        Authorization(Some(Arc::new(checked)), None)
    }

    /// Reports the call's table to the list of running requests.
    pub(crate) fn of_running(self, running: Arc<Running>) -> Authorization {
        Authorization(self.0, Some(running))
    }

    /// The rights of the request's caller.
    pub fn of<M>(request: &Request<M>) -> Authorization {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// The rights of the same caller under the rule of the method with this HTTP path.
    pub fn for_method(&self, path: &str) -> Result<Authorization> {
        let (method, rule) = super::rules::find(path).ok_or_else(|| Error::internal(format!("{path} has no rule")))?;
        let of = |call: &Arc<Checked>| {
            Authorization::new(
                call.access.clone(),
                call.clock.clone(),
                call.caller.clone(),
                method,
                rule,
            )
        };
        Ok(self.0.as_ref().map(of).unwrap_or_default())
    }

    /// Who has sent the request.
    pub fn caller(&self) -> Caller {
        self.0
            .as_ref()
            .map_or_else(Caller::anonymous, |call| call.caller.clone())
    }

    /// Whether a list may show this table.
    pub fn may_see(&self, table: &str) -> bool {
        let call = self.0.as_ref();
        call.is_none_or(|call| call.access.meets(&call.caller, Need::Describe, Some(table)))
    }

    /// Whether a list may show what this table contains.
    pub fn may_read(&self, table: &str) -> bool {
        let (call, need) = (self.0.as_ref(), Need::Permission(Permission::Read));
        call.is_none_or(|call| call.access.meets(&call.caller, need, Some(table)))
    }

    /// Checks the method's rule for a table, whether or not that exists.
    pub async fn check_table(&self, table: &str) -> Result<()> {
        self.check_read(table, None).await
    }

    /// Checks access like [`Authorization::check_table`], for a read that may be as of a time.
    pub async fn check_read(&self, table: &str, as_of_micros: Option<i64>) -> Result<()> {
        self.check(&NamedTable(table, as_of_micros)).await
    }

    /// Checks what a message names, whether or not that exists.
    pub async fn check(&self, message: &impl Inspect) -> Result<()> {
        if let Some(running) = self.1.as_ref().filter(|running| running.table.get().is_none()) {
            running.note_table(&message.subject()?.table.unwrap_or_default());
        }
        let Some(call) = &self.0 else { return Ok(()) };
        let subject = message.subject()?;
        let table = subject.table.as_deref();
        if let Some(claimed) = subject
            .region
            .filter(|claimed| call.caller.peer_region() != Some(*claimed))
        {
            return Err(call.deny(table, impersonation(&call.caller, claimed)));
        }
        // Each check includes the credentials, because a body may arrive long after its headers.
        let needs = table.map_or(call.rule.entry.as_slice(), |_| call.rule.table);
        for need in needs.iter().chain(subject.reads_history.then_some(&HISTORY)) {
            call.require(*need, table).await?;
        }
        let mut state = call.state.lock();
        state.reads_history |= subject.reads_history;
        if let Some(table) = table.filter(|table| call.rule.is_watched && table.len() <= NAME_BYTES_MAX)
            && !state.tables.contains(table)
            && state.tables.len() < TABLES_MAX
        {
            state.tables.insert(table.to_owned());
        }
        state.action = subject.arguments.map(|arguments| Action {
            method: call.method,
            table: table.map(str::to_owned),
            arguments,
            outcome: "UNKNOWN".to_owned(),
        });
        state.action.take_if(|action| {
            let is_repeated = call.access.note_action(&call.caller, action, call.clock.monotonic());
            is_repeated && subject.continues
        });
        Ok(())
    }

    /// Fails with `ACCESS_REVOKED` if the caller has lost anything that the call has relied on.
    pub fn recheck(&self) -> Result<()> {
        let Some(call) = &self.0 else { return Ok(()) };
        let check = |need: &Need, table| {
            let checked = call.access.check(&call.caller, *need, table);
            checked.map_err(|cause| call.deny(table, revoked(&cause)))
        };
        let tables = call.state.lock().tables.clone();
        let history = call.state.lock().reads_history.then_some(&HISTORY);
        call.rule.entry.iter().try_for_each(|need| check(need, None))?;
        for table in &tables {
            call.rule
                .table
                .iter()
                .chain(history)
                .try_for_each(|need| check(need, Some(table.as_str())))?;
        }
        Ok(())
    }

    /// Returns once [`Authorization::recheck`] fails.
    pub(super) async fn revoked(&self) -> Error {
        let Some(call) = &self.0 else {
            return std::future::pending().await;
        };
        loop {
            next_tick(&call.clock, RECHECK_INTERVAL).await;
            if let Err(error) = self.recheck() {
                return error;
            }
        }
    }

    /// Removes the names of similar tables from an error, unless the caller may list all tables. A node may be
    /// forwarding for a caller that may not.
    pub(crate) fn redact(&self, error: Error) -> Error {
        let sees_all =
            |call: &Arc<Checked>| !call.caller.is_node() && call.access.meets(&call.caller, Need::Describe, None);
        if error.reason() != Reason::TableNotFound || self.0.as_ref().is_none_or(sees_all) {
            error
        } else {
            error.action("list the tables: tidemark table list")
        }
    }

    /// Writes the audit record, if the call is an admin action.
    pub async fn finish(&self, outcome: impl FnOnce() -> String) {
        let Some(call) = &self.0 else { return };
        let Some(action) = call.state.lock().action.take() else {
            return;
        };
        let outcome = outcome();
        call.access.record(&call.caller, Action { outcome, ..action }).await;
    }
}

impl Checked {
    async fn require(&self, need: Need, table: Option<&str>) -> Result<()> {
        let Err(denial) = self.access.check(&self.caller, need, table) else {
            return Ok(());
        };
        // A stream waits for each refresh, so one that is full of denied messages would hardly advance.
        let denied_at = self.state.lock().denied_at;
        if denied_at.is_some_and(|at| self.clock.monotonic() < at + RECHECK_INTERVAL) {
            return Err(self.deny(table, denial));
        }
        let required = self.access.require(&self.caller, need, table, self.method).await;
        if required
            .as_ref()
            .is_err_and(|error| error.reason() == Reason::AccessDenied)
        {
            self.state.lock().denied_at = Some(self.clock.monotonic());
        }
        required
    }

    fn deny(&self, table: Option<&str>, error: Error) -> Error {
        self.access.deny(&self.caller, table, self.method, error)
    }
}

/// An action whose caller has disconnected may still take effect, so it is recorded too.
impl Drop for Checked {
    fn drop(&mut self) {
        if let Some(action) = self.state.get_mut().action.take() {
            drop(self.access.record(&self.caller, action));
        }
    }
}

fn impersonation(caller: &Caller, claimed: &str) -> Error {
    let message = format!("the request claims to come from region {claimed:.64}, but its certificate is of {caller}");
    Error::new(ErrorKind::PermissionDenied, Reason::CertificateMismatch, message)
        .action("give each node a node certificate of its own region: tidemark cert show FILE")
}

/// The outcome is unknown, because writes that were in flight may have been applied.
fn revoked(cause: &Error) -> Error {
    let message = format!("the stream was ended: {}", cause.message());
    Error::new(ErrorKind::UnknownOutcome, Reason::AccessRevoked, message)
        .object(cause.object_name())
        .action(cause.next_action())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_proto::v1::DropTableRequest;

    #[tokio::test]
    async fn a_marked_request_runs_only_after_authorize() {
        let mut request = Request::new(DropTableRequest::default());
        request.metadata_mut().insert(UNCHECKED, 1.into());
        assert!(check_authorized(request.metadata()).is_err());
        assert!(check_authorized(&authorize(request).await.unwrap().0).is_ok());
    }
}
