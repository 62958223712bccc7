//! Sets up structured logging to standard error, as text or JSON lines.

use crate::settings::Settings;
use anyhow::{Context, Result, ensure};
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;
use tidemark_base::terminal::{log_line, printable_json};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// Further lines are dropped while the output hangs.
const LINES_QUEUED_MAX: usize = 4_096;
const WRITE_WAIT: Duration = Duration::from_millis(250);

/// Writes lines on a thread of its own, because the output may be on a disk that hangs, or a pipe that nobody reads.
/// Until that happens the caller waits for its line, so that a crash loses none.
struct Output {
    lines: SyncSender<(Vec<u8>, SyncSender<()>)>,
    hangs: Arc<AtomicBool>,
    is_json: bool,
}

impl Output {
    fn start(mut target: impl Write + Send + 'static, is_json: bool) -> io::Result<Output> {
        let (lines, queued) = sync_channel::<(Vec<u8>, SyncSender<()>)>(LINES_QUEUED_MAX);
        let hangs = Arc::new(AtomicBool::new(false));
        let output = Output {
            lines,
            hangs: hangs.clone(),
            is_json,
        };
        std::thread::Builder::new()
            .name("tidemark-log".to_owned())
            .spawn(move || {
                for (line, _dropped_when_written) in queued {
                    let _ = target.write_all(&line);
                    hangs.store(false, Ordering::Relaxed);
                }
            })?;
        Ok(output)
    }
}

impl Write for &Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = if self.is_json {
            printable_json(&String::from_utf8_lossy(line)).into_owned()
        } else {
            log_line(line)
        };
        let (done, written) = sync_channel(0);
        let is_queued = self.lines.try_send((text.into_bytes(), done)).is_ok();
        if is_queued && !self.hangs.load(Ordering::Relaxed) {
            let has_timed_out = written.recv_timeout(WRITE_WAIT) == Err(std::sync::mpsc::RecvTimeoutError::Timeout);
            self.hangs.store(has_timed_out, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Installs the process's subscriber. Called once, before anything logs.
pub fn start(settings: &Settings) -> Result<()> {
    let level = &settings.raw.log.level;
    let filter = filter(level)?;
    let is_json = settings.raw.log.format == "json";
    let output = Output::start(std::io::stderr(), is_json).context("cannot start logging")?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Arc::new(output));
    let outcome = if is_json {
        builder.json().try_init()
    } else {
        builder.with_ansi(false).try_init()
    };
    outcome.map_err(|e| anyhow::anyhow!("cannot start logging: {e}"))
}

/// Turns openraft's log off unless `level` names it. It logs every step of every group at info, and every heartbeat to
/// an unreachable node at warn. Its errors are either harmless (a caller timed out, a group was stopped) or end the
/// group's task, which `tidemark-consensus` logs as an ERROR with the group and the cause.
///
/// Likewise for h2, which warns of protocol violations without a rate limit, so that anyone could flood the log.
pub(crate) fn filter(level: &str) -> Result<EnvFilter> {
    // `EnvFilter` reads any other bare word as a module name, so a typo such as `warning` would turn all logging off.
    for word in level.split(',').filter(|directive| !directive.contains('=')) {
        ensure!(
            !word.is_empty() && word.parse::<LevelFilter>().is_ok(),
            "log.level: {word:?} is not a level; use error, warn, info, debug, trace, off or MODULE=LEVEL"
        );
    }
    let quiet = format!("openraft=off,h2=off,{level}");
    EnvFilter::try_new(&quiet).with_context(|| format!("log.level {level:?} is not a level or filter"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn a_misspelled_level_is_rejected() {
        for bad in ["warning", "info,verbose", ""] {
            assert!(filter(bad).is_err(), "{bad}");
        }
        for good in ["WARN", "info,tidemark_replication=debug"] {
            assert!(filter(good).is_ok(), "{good}");
        }
    }

    #[test]
    fn openraft_and_h2_are_silent() {
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(filter("info").unwrap())
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            assert!(!tracing::enabled!(target: "openraft::core::heartbeat::worker", Level::WARN));
            assert!(!tracing::enabled!(target: "openraft::core::raft_core", Level::ERROR));
            assert!(!tracing::enabled!(target: "h2::proto::ping_pong", Level::WARN));
            assert!(tracing::enabled!(target: "tidemark_consensus::group", Level::ERROR));
            assert!(tracing::enabled!(target: "tidemark_control::liveness", Level::INFO));
        });
    }

    #[test]
    fn a_field_brings_no_control_character_into_the_log() {
        for (is_json, expected) in [(false, r"\x1b[2J\xc2\x9b\x0a"), (true, r"\u001b[2J\u009b\n")] {
            let (reader, pipe) = io::pipe().unwrap();
            let output = Arc::new(Output::start(pipe, is_json).unwrap());
            let builder = tracing_subscriber::fmt().with_ansi(false).with_writer(output);
            let log = || tracing::warn!(row = %"\u{1b}[2J\u{9b}\n.", "refused");
            if is_json {
                tracing::subscriber::with_default(builder.json().finish(), log);
            } else {
                tracing::subscriber::with_default(builder.finish(), log);
            }
            let line = io::BufRead::lines(io::BufReader::new(reader)).next().unwrap().unwrap();
            assert!(line.contains(expected), "{line}");
        }
    }

    #[test]
    fn an_output_that_hangs_blocks_nobody() {
        let (mut reader, pipe) = io::pipe().unwrap();
        let output = Output::start(pipe, false).unwrap();
        for _ in 0..2 * LINES_QUEUED_MAX {
            (&output).write_all(&[b'x'; 99]).unwrap();
        }
        drop(output);
        let written = io::copy(&mut reader, &mut io::sink()).unwrap() as usize / 100;
        assert!((LINES_QUEUED_MAX..2 * LINES_QUEUED_MAX).contains(&written), "{written}");
    }
}
