//! Progress messages on standard error.

use std::time::Instant;

/// Prints lines prefixed with the elapsed time.
#[derive(Debug)]
pub struct Progress {
    started: Instant,
}

impl Progress {
    /// Starts the clock.
    pub fn new() -> Progress {
        Progress {
            started: Instant::now(),
        }
    }

    /// Prints one line.
    pub fn log(&self, text: &str) {
        eprintln!("[{:7.1} s] {text}", self.started.elapsed().as_secs_f64());
    }
}

impl Default for Progress {
    fn default() -> Self {
        Progress::new()
    }
}
