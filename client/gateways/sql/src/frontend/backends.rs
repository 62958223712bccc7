//! [`Backends`]: the limits that all connections share, so that no caller can take them from the others.

use crate::arguments::Arguments;
use crate::error::{Error, LESS_MEMORY, Result, code};
use bytesize::ByteSize;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::{Notify, SetOnce};

/// The backends, each under the random key that only its client knows.
#[derive(Default)]
pub(super) struct Backends(Mutex<HashMap<[i32; 2], Weak<Backend>>>);

/// A connection's place, which it has for as long as this lives.
pub(super) struct Backend {
    pub(super) key: [i32; 2],
    /// The name of its token. `None` without passwords.
    pub(super) caller: Option<String>,
    pub(super) pid: OnceLock<u32>,
    /// Cancels its statement.
    pub(super) cancel: Notify,
    /// Setting an error here ends the connection with that error.
    pub(super) eviction: SetOnce<Error>,
}

impl Backends {
    pub(super) fn admit(&self, caller: Option<String>, arguments: &Arguments) -> Result<Arc<Backend>> {
        let mut backends = self.0.lock();
        backends.retain(|_, backend| backend.strong_count() > 0);
        let full = |message, hint| Err(Error::new(code::TOO_MANY_CONNECTIONS, message).hint(hint));
        if backends.len() >= usize::from(arguments.max_connections) {
            return full(
                format!("the gateway has {} connections", backends.len()),
                "close some, or raise --max-connections",
            );
        }
        let own = backends
            .values()
            .filter_map(Weak::upgrade)
            .filter(|it| it.caller == caller)
            .count();
        if caller.is_some() && own >= arguments.token_connections_max() {
            let hint = "close some, make the pool smaller, or raise --max-connections-per-token";
            return full(format!("this token has {own} connections"), hint);
        }
        let backend = Arc::new(Backend {
            key: [rand::random_range(1..i32::MAX), rand::random()],
            caller,
            pid: OnceLock::new(),
            cancel: Notify::new(),
            eviction: SetOnce::new(),
        });
        backends.insert(backend.key, Arc::downgrade(&backend));
        Ok(backend)
    }

    pub(super) fn cancel(&self, key: [i32; 2]) {
        if let Some(backend) = self.0.lock().get(&key).and_then(Weak::upgrade) {
            backend.cancel.notify_one();
        }
    }

    /// While they use more than the budget, ends the largest backend of the caller that uses the most.
    pub(super) fn limit_memory(&self, budget: ByteSize) {
        let all = Vec::from_iter(self.0.lock().values().filter_map(Weak::upgrade));
        let running = all.iter().filter(|backend| !backend.eviction.initialized());
        let mut sizes = Vec::from_iter(running.map(|backend| (backend, backend.memory_bytes().unwrap_or(0))));
        while sizes.iter().map(|(_, bytes)| bytes).sum::<u64>() > budget.as_u64() {
            let of_caller = |caller| {
                sizes
                    .iter()
                    .filter(|(it, _)| it.caller == caller)
                    .map(|(_, bytes)| bytes)
                    .sum::<u64>()
            };
            let Some(at) = (0..sizes.len()).max_by_key(|at| (of_caller(sizes[*at].0.caller.clone()), sizes[*at].1))
            else {
                return;
            };
            let error = Error::new(
                code::OUT_OF_MEMORY,
                format!("all connections together need more than --memory, {budget}"),
            );
            let _ = sizes.swap_remove(at).0.eviction.set(error.hint(LESS_MEMORY));
        }
    }
}

impl Backend {
    /// Without the pages of the program, which all share. It needs Linux.
    fn memory_bytes(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid.get()?)).ok()?;
        let kilobytes = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"))?;
        Some(kilobytes.trim().parse::<u64>().ok()? << 10)
    }
}
