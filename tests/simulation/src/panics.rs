//! Records panics anywhere in the process, so that one that a library catches still fails the run.

use std::sync::atomic::{AtomicBool, Ordering};

static ANY: AtomicBool = AtomicBool::new(false);

/// Installs a hook that records panics and then prints them as usual.
pub fn watch() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        ANY.store(true, Ordering::Relaxed);
        before(info);
    }));
}

/// Whether any thread has panicked.
pub fn any() -> bool {
    ANY.load(Ordering::Relaxed)
}
