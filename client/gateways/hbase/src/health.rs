//! Whether the gateway can use Tidemark. One that cannot reach it stops advertising itself, so that clients move on.

use crate::access::Access;
use crate::exception::{Class, Exception, Result};
use crate::gateway::CLUSTER_ID;
use crate::limits::{HEALTH_INTERVAL, HEALTH_TIMEOUT};
use std::mem::discriminant;
use tidemark_client::ClientError;
use tokio::sync::watch;

/// The outcome of the last check.
#[derive(Clone, Debug)]
pub(crate) enum Status {
    /// Tidemark does not respond, or has no quorum.
    Unreachable {
        problem: String,
    },
    /// Tidemark denies every identity. Clients are still served, so that they learn why.
    Denied {
        problem: String,
    },
    Ready,
}

/// The current status. Clones share it.
#[derive(Clone)]
pub(crate) struct Health(watch::Sender<Status>);

impl Health {
    pub(crate) fn new() -> Health {
        let problem = "the first attempt to connect has not ended".to_owned();
        Health(watch::Sender::new(Status::Unreachable { problem }))
    }

    /// The cluster ID, if clients should be directed to this gateway.
    pub(crate) fn cluster_id(&self) -> Result<String> {
        match &*self.0.borrow() {
            Status::Ready | Status::Denied { .. } => Ok(CLUSTER_ID.to_owned()),
            Status::Unreachable { problem } => {
                let problem = format!("the gateway cannot reach Tidemark: {problem}");
                Err(Exception::new(Class::Io, problem))
            }
        }
    }

    /// Why the gateway is not ready.
    pub(crate) fn problem(&self) -> Option<String> {
        match &*self.0.borrow() {
            Status::Ready => None,
            Status::Unreachable { problem } | Status::Denied { problem } => Some(problem.clone()),
        }
    }

    pub(crate) fn set(&self, status: Status) {
        self.0.send_replace(status);
    }

    /// Checks again and again. Returns only if waiting cannot help, because no identity is able to connect.
    pub(crate) async fn monitor(&self, access: &Access) -> ClientError {
        let (mut next, mut logged) = (0, None);
        loop {
            let status = match check(access, &mut next).await {
                Ok(status) => status,
                Err(error) => return error,
            };
            let has_changed = logged.replace(discriminant(&status)) != Some(discriminant(&status));
            self.set(status);
            let problem = self.problem();
            access.metrics.ready.set(problem.is_none().into());
            match problem {
                None if has_changed => tracing::info!("ready"),
                Some(problem) if has_changed => tracing::warn!(problem, "waiting for Tidemark"),
                _ => {}
            }
            tokio::time::sleep(HEALTH_INTERVAL).await;
        }
    }
}

/// Lists the tables, which needs a quorum and any grant. One identity is enough; `next` is the last that succeeded.
async fn check(access: &Access, next: &mut usize) -> std::result::Result<Status, ClientError> {
    let identities = access.identities();
    let unreachable = |problem| Ok(Status::Unreachable { problem });
    let mut outcome = None;
    for at in (*next..identities.len()).chain(0..*next) {
        let gateway = match access.connect(identities[at]).await {
            Ok(gateway) => gateway,
            Err(error) if is_transient(&error) => return unreachable(error.to_string()),
            Err(error) => {
                outcome.get_or_insert(Err(error));
                continue;
            }
        };
        match tokio::time::timeout(HEALTH_TIMEOUT, gateway.client.admin().list_tables()).await {
            Ok(Ok(_)) => {
                *next = at;
                return Ok(Status::Ready);
            }
            Ok(Err(error)) if Exception::from(error.clone()).class == Class::AccessDenied => {
                let problem = error.to_string();
                outcome = Some(Ok(Status::Denied { problem }));
            }
            Ok(Err(error)) => return unreachable(error.to_string()),
            Err(_) => return unreachable(format!("no node with a quorum has responded in {HEALTH_TIMEOUT:?}")),
        }
    }
    outcome.expect("there is at least one identity")
}

fn is_transient(error: &ClientError) -> bool {
    Exception::from(error.clone()).class.is_retryable()
}
