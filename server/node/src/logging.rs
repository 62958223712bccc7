//! Sets up structured logging to standard error, as text or JSON lines.

use crate::settings::Settings;
use anyhow::{Context, Result};
use tracing_subscriber::EnvFilter;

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

/// Limits openraft to errors. It logs every step of every group at info, and every heartbeat to an unreachable node at
/// warn, which fills a disk in a day with a few hundred tablets. The liveness loop logs an unreachable node once.
fn filter(level: &str) -> Result<EnvFilter> {
    let quiet = format!("openraft=error,{level}");
    EnvFilter::try_new(&quiet).with_context(|| format!("log.level {level:?} is not a level or filter"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn openraft_logs_only_errors() {
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(filter("info").unwrap())
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            assert!(!tracing::enabled!(target: "openraft::core::heartbeat::worker", Level::WARN));
            assert!(tracing::enabled!(target: "openraft::core::raft_core", Level::ERROR));
            assert!(tracing::enabled!(target: "tidemark_control::liveness", Level::INFO));
        });
    }
}
