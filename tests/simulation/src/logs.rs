//! Captures each node's log in memory, so that the checkers can search it for panics, user data and unexpected errors.
//!
//! All nodes share one subscriber, so a line is attributed by its tokio runtime. turmoil's per-host span would do the
//! same, but recreating it at every step cost 5% of the run time.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, Write};
use tidemark_checkers::NodeLog;
use tokio::runtime::{Handle, Id};
use tracing_subscriber::fmt::MakeWriter;

/// Captures what a server logs by default, and warnings from libraries.
pub const FILTER: &str = "warn,openraft=off,tidemark=info";
/// Maximum number of captured lines. Exceeding it logs an ERROR, which fails the run.
const LINES_MAX: usize = 100_000;

/// The captured lines, each with its node.
static LINES: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());
/// Maps runtimes to nodes. A restarted node has a new runtime.
static NODES: Mutex<Vec<(Id, String)>> = Mutex::new(Vec::new());

/// Attributes the current runtime's log lines to `node`.
pub(crate) fn attribute_to(node: &str) {
    NODES.lock().push((Handle::current().id(), node.to_owned()));
}

fn current_node() -> String {
    let here = Handle::try_current().map(|handle| handle.id());
    let nodes = NODES.lock();
    let found = nodes
        .iter()
        .rev()
        .find(|(id, _)| here.as_ref().is_ok_and(|here| here == id));
    found.map_or_else(|| "driver".to_owned(), |(_, node)| node.clone())
}

/// The writer that captures log lines.
#[derive(Clone, Copy, Debug)]
pub struct Capture;

impl Write for Capture {
    /// The formatter writes each event in one call.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let node = current_node();
        let mut lines = LINES.lock();
        let text = String::from_utf8_lossy(bytes).into_owned();
        match lines.len().cmp(&LINES_MAX) {
            std::cmp::Ordering::Less => lines.push((node, text)),
            std::cmp::Ordering::Equal => lines.push((node, "ERROR more lines than are kept\n".to_owned())),
            std::cmp::Ordering::Greater => {}
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Capture {
    type Writer = Capture;

    fn make_writer(&'a self) -> Capture {
        Capture
    }
}

/// What was logged so far, by node.
pub fn captured() -> Vec<NodeLog> {
    let mut logs: BTreeMap<String, String> = BTreeMap::new();
    for (node, line) in LINES.lock().iter() {
        logs.entry(node.clone()).or_default().push_str(line);
    }
    logs.into_iter().map(|(node, text)| NodeLog { node, text }).collect()
}
