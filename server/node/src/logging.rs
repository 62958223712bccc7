//! Sets up structured logging to standard error, as text or JSON lines.

use crate::settings::Settings;
use anyhow::{Context, Result, ensure};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// Installs the process's subscriber. Called once, before anything logs.
pub fn start(settings: &Settings) -> Result<()> {
    let level = &settings.raw.log.level;
    let filter = filter(level)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    let outcome = match settings.raw.log.format.as_str() {
        "json" => builder.json().try_init(),
        _ => builder.with_ansi(false).try_init(),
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
}
