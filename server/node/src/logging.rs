//! Structured logs on standard error: text for people, JSON lines for collectors.

use crate::settings::Settings;
use anyhow::{Context, Result};
use tracing_subscriber::EnvFilter;

/// Installs the process's subscriber. Called once, before anything logs.
pub fn start(settings: &Settings) -> Result<()> {
    let level = &settings.typed.log.level;
    let filter = filter(level)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    let outcome = match settings.typed.log.format.as_str() {
        "json" => builder.json().try_init(),
        _ => builder.with_ansi(false).try_init(),
    };
    outcome.map_err(|e| anyhow::anyhow!("cannot start logging: {e}"))
}

/// openraft tells every step of every group at info, and at warn every heartbeat that a node which is away has missed: with some
/// hundred tablets that fills a disk in a day. That a neighbour is silent is said once, by `liveness`.
fn filter(level: &str) -> Result<EnvFilter> {
    let quiet = format!("openraft=error,{level}");
    EnvFilter::try_new(&quiet).with_context(|| format!("log.level {level:?} is not a level or filter"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn a_node_that_is_away_fills_no_log() {
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(filter("info").unwrap())
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            assert!(!tracing::enabled!(target: "openraft::core::heartbeat::worker", Level::WARN));
            assert!(tracing::enabled!(target: "openraft::core::raft_core", Level::ERROR));
            assert!(tracing::enabled!(target: "tidemark_node::health::liveness", Level::INFO));
        });
    }
}
