//! Reports progress on standard error: a status line on a terminal, and plain lines otherwise.

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// The progress display.
#[derive(Debug)]
pub struct Progress {
    bar: Option<ProgressBar>,
    started: Instant,
    last_line: Mutex<Instant>,
}

/// Interval between status lines when standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// The current state of the workload.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// Points acknowledged so far.
    pub acknowledged: u64,
    /// Points acknowledged per second, over the last interval.
    pub rate: u64,
    /// Replication lag reported by the active region, if available.
    pub lag_ms: Option<u64>,
    /// The region that the client is writing to.
    pub active: String,
}

impl Progress {
    /// Chooses the display according to whether standard error is a terminal.
    pub fn new() -> Progress {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new_spinner();
            let style = ProgressStyle::with_template("{elapsed_precise} {spinner} {prefix:.bold} {wide_msg}");
            bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
            bar.enable_steady_tick(Duration::from_millis(120));
            bar
        });
        let now = Instant::now();
        Progress {
            bar,
            started: now,
            last_line: Mutex::new(now),
        }
    }

    /// Prints an event with the elapsed time.
    pub fn log(&self, text: &str) {
        let line = format!("[{:6.1} s] {text}", self.started.elapsed().as_secs_f64());
        match &self.bar {
            Some(bar) => bar.println(line),
            None => eprintln!("{line}"),
        }
    }

    /// Announces a new phase.
    pub fn phase(&self, name: &str) {
        self.log(name);
        if let Some(bar) = &self.bar {
            bar.set_prefix(name.to_owned());
        }
    }

    /// Updates the status line. Without a terminal, prints it at most every two seconds.
    pub fn show(&self, status: &Status) {
        let lag = status.lag_ms.map_or_else(|| "?".to_owned(), |ms| format!("{ms} ms"));
        let text = format!(
            "active {:<5} {:>6} points/s {:>9} acknowledged, lag {lag}",
            status.active, status.rate, status.acknowledged
        );
        match &self.bar {
            Some(bar) => bar.set_message(text),
            None => {
                let mut last = self.last_line.lock();
                if last.elapsed() >= LINE_INTERVAL {
                    *last = Instant::now();
                    self.log(&text);
                }
            }
        }
    }

    /// Clears the status line.
    pub fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

impl Default for Progress {
    fn default() -> Self {
        Progress::new()
    }
}
