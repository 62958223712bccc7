//! The `Bootstrap` command: sets the cluster's id, name and region.

use crate::command::{BootstrapConfig, CommandOutput};
use crate::record::Identity;
use crate::state::{CatalogState, Outcome};
use tidemark_base::{Error, ErrorKind, Reason, Result};

/// Bootstraps the cluster, or returns the existing cluster's id. Rejected if that cluster has another identity.
pub(crate) fn apply(state: &mut CatalogState, cluster_id: &str, config: Option<&BootstrapConfig>) -> Result<Outcome> {
    let Some(config) = config else {
        return Err(Error::invalid(
            Reason::RequestInvalid,
            "the bootstrap command does not specify a region",
        ));
    };
    if let Some(id) = &state.view.cluster_id {
        let stored = state.identity();
        if !stored.admits(&config.identity) {
            return Err(identity_mismatch(&stored, &config.identity));
        }
        return Ok(Outcome::unchanged(CommandOutput::Cluster(id.clone())));
    }
    state.view.cluster_id = Some(cluster_id.to_owned());
    state.cluster = config.identity.cluster.clone();
    state.view.region_name = config.identity.region_name.clone();
    state.view.region = config.identity.region;
    state.seeds = config.seeds.clone();
    state.view.version = config.version;
    Ok(Outcome::changed(CommandOutput::Cluster(cluster_id.to_owned())))
}

/// The error for a node whose settings name a different cluster than its data.
pub(crate) fn identity_mismatch(stored: &Identity, configured: &Identity) -> Error {
    let message = format!(
        "the catalog belongs to cluster {:?}, region {:?} (ID {}), but the settings specify cluster {:?}, \
         region {:?} (ID {})",
        stored.cluster,
        stored.region_name,
        stored.region.0,
        configured.cluster,
        configured.region_name,
        configured.region.0
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::WrongCluster, message)
        .object(format!("cluster {}", stored.cluster))
        .action("correct cluster and region in the settings, or start with a new, empty data directory")
}
