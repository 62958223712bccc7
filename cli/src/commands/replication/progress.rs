//! Shows the progress of a sync round on stderr: one updating line on a terminal, and occasional lines otherwise.

use crate::syntax::size::format_size;
use crate::syntax::time::format_duration;
use indicatif::{ProgressBar, ProgressStyle};
use std::time::{Duration, Instant};
use tidemark_client::{LinkStatus, SyncStatus};

/// The interval between progress lines when stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// The least interval between reports of a problem, whose text may change with every poll.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(5);

/// The display of one wait. Dropping it clears the line.
pub(super) struct CopyDisplay {
    bar: ProgressBar,
    line_at: Option<Instant>,
    problem: Option<(String, Instant)>,
}

impl CopyDisplay {
    pub(super) fn new() -> CopyDisplay {
        let style = ProgressStyle::with_template("{elapsed_precise} {wide_msg}");
        CopyDisplay {
            bar: ProgressBar::new_spinner().with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner())),
            line_at: None,
            problem: None,
        }
    }

    /// Shows the status of a table's links.
    pub(super) fn show(&mut self, links: &[LinkStatus]) {
        let syncing = links.iter().filter_map(|link| Some((link, link.sync.as_ref()?)));
        let parts: Vec<String> = syncing.map(|(link, sync)| describe(&link.peer, sync)).collect();
        if parts.is_empty() {
            return;
        }
        let line = parts.join("; ");
        if self.line_at.is_none() {
            self.print("copying existing data; Ctrl-C leaves the copy running");
        }
        if self.line_at.is_none_or(|at| at.elapsed() >= LINE_INTERVAL) {
            self.line_at = Some(Instant::now());
            if self.bar.is_hidden() {
                self.print(&line);
            }
        }
        self.bar.set_message(line);
        let is_news = |text: &String| {
            let last = self.problem.as_ref();
            last.is_none_or(|(last, at)| last != text && at.elapsed() >= PROBLEM_INTERVAL)
        };
        if let Some(text) = links.iter().find_map(problem).filter(is_news) {
            self.print(&text);
            self.problem = Some((text, Instant::now()));
        }
    }

    fn print(&self, line: &str) {
        self.bar.suspend(|| eprintln!("{line}"));
    }
}

impl Drop for CopyDisplay {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// The progress of the copy to one peer.
pub(super) fn describe(peer: &str, sync: &SyncStatus) -> String {
    let sent = format_size(sync.bytes_sent);
    let mut text = match sync.phase.as_str() {
        "FREEZING" => format!("to {peer}: preparing"),
        "COPIED" => format!("to {peer}: done, {sent} sent"),
        _ => format!("to {peer}: {}%, {sent} sent", sync.fraction_ppm / 10_000),
    };
    if let Some(seconds) = sync.seconds_left.filter(|seconds| *seconds > 0) {
        // The estimate is too rough for seconds to mean anything beyond a few minutes.
        let seconds = if seconds < 300 { seconds } else { seconds / 60 * 60 };
        text += &format!(", about {} left", format_duration(Duration::from_secs(seconds)));
    }
    if !sync.waiting_for.is_empty() {
        text += &format!(", waiting for {}", sync.waiting_for.join(", "));
    }
    text
}

/// Why the link's copy does not advance, with the next step.
fn problem(link: &LinkStatus) -> Option<String> {
    let is_stalled = link.sync.is_some() && matches!(link.state.as_str(), "BLOCKED" | "PAUSED");
    is_stalled.then(|| match link.action.as_str() {
        "" => format!("stalled: {}", link.cause),
        action => format!("stalled: {}\nnext:    {action}", link.cause),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_the_share_the_time_left_and_what_is_awaited() {
        let copying = SyncStatus {
            phase: "COPYING".into(),
            bytes_sent: 3 << 30,
            fraction_ppm: 429_999,
            seconds_left: Some(3_725),
            waiting_for: Vec::new(),
        };
        assert_eq!(
            describe("west", &copying),
            "to west: 42%, 3.0 GiB sent, about 1h2m left"
        );
        let copied = SyncStatus {
            phase: "COPIED".into(),
            seconds_left: Some(0),
            waiting_for: vec!["north".into()],
            ..copying
        };
        assert_eq!(
            describe("west", &copied),
            "to west: done, 3.0 GiB sent, waiting for north"
        );
    }
}
