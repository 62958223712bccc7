//! Determines which node of which region this process is: from its data directory, its settings, or a `Join` request.
//!
//! ```text
//! empty directory, a seed      -> only with --init: the ID and region of the settings; the catalog then bootstraps
//! empty directory, not a seed  -> store a new incarnation -> Join at any contact -> store the ID and region
//! otherwise                    -> the directory's; a setting that is given must agree with it
//! ```

use crate::identity::{DataDir, FORMAT, IDENTITY_FILE, Identity};
use crate::settings::{Purpose, RawSettings, Settings};
use anyhow::{Context, Result, bail, ensure};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, RegionId};
use tidemark_proto::Dialer;
use tidemark_runtime::RngSource;
use tidemark_runtime::release;
use tidemark_services::internode::join::{self, JoinRequest, JoinResponse};
use tracing::{info, warn};

/// How long a new node tries to join before it exits.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);
/// Delay between two rounds over the contacts.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Rounds between two warnings.
const WARN_ROUNDS: usize = 20;

/// INV-171: neither a forgotten `--join` nor a missing disk may found a region. `has_init` is the flag `--init`.
///
/// The check writes nothing, so a node whose disk is mounted late finds no other directory in its place.
pub(crate) fn check_may_start(settings: &Settings, has_init: bool) -> Result<()> {
    let data_dir = &settings.raw.node.data_dir;
    let dir = data_dir.display();
    let identity_file = data_dir.join(IDENTITY_FILE);
    if identity_file
        .try_exists()
        .with_context(|| format!("cannot read {dir}"))?
    {
        // A flag that was tolerated here would stay in the unit, and found a region on the day that the disks are
        // missing. A first start that has failed before it began the log may be repeated as it was.
        let has_run = Identity::peek(data_dir).is_some_and(|identity| identity.log_begun);
        ensure!(
            !(has_init && has_run),
            "--init is only for the first start, and the data directory {dir} is initialized already; start without \
             --init, and remove the flag from whatever starts this node"
        );
        return Ok(());
    }
    if !settings.is_seed() {
        ensure!(
            !has_init,
            "--init founds a region, but this node would join one, because it has node.join or is not listed in \
             [[seeds]]; start without --init to join, or correct the settings"
        );
        return Ok(());
    }
    if settings.purpose != Purpose::Production {
        return Ok(());
    }
    ensure!(
        !(has_init && settings.seeds.is_empty()),
        "--init founds a region of the seeds, but the settings list none; add the id and the address of each first node \
         as [[seeds]], also if this node is the only one"
    );
    ensure!(
        !settings.seeds.is_empty(),
        "the data directory {dir} belongs to no region yet; to add this node to a region, pass --join with the address \
         of one of its nodes; to found a new region, list its first nodes as [[seeds]] in the settings, and pass --init"
    );
    ensure!(
        has_init,
        "the data directory {dir} has no data, and a seed founds a region only with --init\n  \
         If this node has run before: mount its disk, or correct --data-dir.\n  \
         If its disk is lost and the region runs: remove node.id, and start with --join ADDRESS_OF_A_RUNNING_NODE.\n  \
         If the region is new, or all of its disks are lost: start each seed once with --init."
    );
    Ok(())
}

/// The identity of a new data directory.
pub(crate) fn new_identity(settings: &Settings, rng_source: &RngSource) -> Identity {
    Identity {
        format: FORMAT,
        cluster_version: release::supported().oldest.0,
        cluster: settings.cluster.clone(),
        region: settings.raw.region.name.clone(),
        region_id: settings.region.0,
        node: if settings.is_seed() { settings.node.0 } else { 0 },
        zone: settings.raw.node.zone.clone(),
        catalog_id: None,
        incarnation: format!("{:016x}{:016x}", rng_source.next_u64(), rng_source.next_u64()),
        log_begun: false,
    }
}

/// Joins a region if the directory belongs to none yet, and completes the settings from the directory.
pub(crate) async fn establish(settings: &mut Settings, data: &DataDir, dialer: &Dialer) -> Result<()> {
    if data.identity().node == 0 {
        let joined = join_region(settings, &data.identity(), dialer).await?;
        let region_id = u16::try_from(joined.region)?;
        info!(node = joined.node, region = joined.region_name, "joined the region");
        data.update(|identity| {
            (identity.cluster, identity.region, identity.region_id) = (joined.cluster, joined.region_name, region_id);
            (identity.node, identity.catalog_id) = (joined.node, Some(joined.catalog_id));
        })?;
    }
    adopt(settings, &data.identity())?;
    data.update(|identity| identity.zone.clone_from(&settings.raw.node.zone))
}

/// A request that registers this node, with the identity that the settings give explicitly.
pub(crate) fn request(settings: &Settings, incarnation: &str) -> JoinRequest {
    let (raw, default) = (&settings.raw, RawSettings::default());
    let has_name = is_given(settings, "region.name", raw.region.name != default.region.name);
    let has_id = is_given(settings, "region.id", raw.region.id != default.region.id);
    JoinRequest {
        cluster: raw.region.cluster.clone(),
        region_name: if has_name {
            raw.region.name.clone()
        } else {
            String::new()
        },
        region: if has_id { raw.region.id.into() } else { 0 },
        catalog_id: String::new(),
        node: raw.node.id,
        is_restart: false,
        incarnation: incarnation.to_owned(),
        address: settings.advertise.clone(),
        zone: raw.node.zone.clone(),
        version: release::name().to_owned(),
        oldest_cluster_version: release::supported().oldest.0,
        newest_cluster_version: release::supported().newest.0,
    }
}

fn is_given(settings: &Settings, name: &str, differs_from_default: bool) -> bool {
    differs_from_default || settings.origins.get(name).is_some_and(|origin| origin != "default")
}

fn has_zone(settings: &Settings) -> bool {
    is_given(
        settings,
        "node.zone",
        settings.raw.node.zone != RawSettings::default().node.zone,
    )
}

/// Takes over the directory's identity. Starting with another node's log or vote would break Raft's guarantees for
/// both, so settings that name another node or region are rejected.
pub(crate) fn adopt(settings: &mut Settings, identity: &Identity) -> Result<()> {
    let (given, mut identity) = (request(settings, ""), identity.clone());
    if settings.tls.is_some() {
        // Without TLS, the cluster defaults to the region's name. Such regions need a shared one to move to TLS.
        if identity.cluster == identity.region {
            identity.cluster.clone_from(&given.cluster);
        }
        ensure!(
            (&given.cluster, &given.region_name) == (&identity.cluster, &identity.region),
            "the data directory {} belongs to region {} of cluster {}, but the certificate names region {} of cluster \
             {}; use another certificate, or point --data-dir at the right directory",
            settings.raw.node.data_dir.display(),
            identity.region,
            identity.cluster,
            given.region_name,
            given.cluster
        );
    }
    let agrees = |given: &str, stored: &str| given.is_empty() || given == stored;
    ensure!(
        [0, identity.node].contains(&given.node)
            && [0, identity.region_id.into()].contains(&given.region)
            && agrees(&given.region_name, &identity.region)
            && agrees(&given.cluster, &identity.cluster),
        "the data directory {} belongs to node {} of cluster {:?} (region {}, ID {}), but the settings name node {} of \
         cluster {:?} (region {}, ID {}); point --data-dir at the right one, or remove node.id and [region] from the \
         settings",
        settings.raw.node.data_dir.display(),
        identity.node,
        identity.cluster,
        identity.region,
        identity.region_id,
        settings.node.0,
        settings.cluster,
        settings.raw.region.name,
        settings.region.0
    );
    if !has_zone(settings) {
        settings.raw.node.zone.clone_from(&identity.zone);
    }
    (settings.node, settings.region) = (NodeId(identity.node), RegionId(identity.region_id));
    (settings.raw.node.id, settings.raw.region.id) = (identity.node, identity.region_id);
    settings.cluster.clone_from(&identity.cluster);
    settings.raw.region.cluster.clone_from(&identity.cluster);
    settings.raw.region.name.clone_from(&identity.region);
    Ok(())
}

async fn join_region(settings: &Settings, identity: &Identity, dialer: &Dialer) -> Result<JoinResponse> {
    let contacts = settings.contacts();
    ensure!(
        !contacts.is_empty(),
        "this node has not joined a region yet: give --join the address of another node; to start a new region \
         instead, list its first nodes as [[seeds]], and start them with --init on empty data directories"
    );
    // A forgotten zone would count as one of its own, and let two replicas share a real one.
    ensure!(
        has_zone(settings),
        "a node that joins needs its availability zone: pass --zone"
    );
    let request = request(settings, &identity.incarnation);
    let mut last = String::from("no response");
    let attempts = async {
        for (attempt, address) in contacts.iter().cycle().enumerate() {
            match join::send(dialer, address, request.clone()).await {
                Ok(joined) => return Some(Ok(joined)),
                Err(error) if is_permanent(&error) => return Some(Err(format!("{address}: {error}"))),
                Err(error) => last = format!("{address}: {error}"),
            }
            if (attempt + 1).is_multiple_of(contacts.len()) {
                if (attempt / contacts.len()).is_multiple_of(WARN_ROUNDS) {
                    warn!(error = last, "cannot join yet; retrying");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        None
    };
    match tokio::time::timeout(JOIN_TIMEOUT, attempts).await {
        Ok(Some(Ok(joined))) => Ok(joined),
        Ok(Some(Err(error))) => bail!("cannot join through {error}"),
        _ => bail!("could not join within {JOIN_TIMEOUT:?}; check --join and start the node again; {last}"),
    }
}

fn is_permanent(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::InvalidArgument | ErrorKind::FailedPrecondition | ErrorKind::Unsupported
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::validate::check;
    use crate::settings::SeedSection;

    fn settings(change: impl FnOnce(&mut RawSettings)) -> Settings {
        let mut raw = RawSettings::default();
        change(&mut raw);
        check(raw, Default::default()).unwrap()
    }

    fn stored() -> Identity {
        Identity {
            cluster: "c".into(),
            region: "east".into(),
            region_id: 7,
            node: 4,
            zone: "b".into(),
            ..Identity::default()
        }
    }

    #[test]
    fn a_restart_needs_only_the_directory() {
        let mut bare = settings(|_| {});
        adopt(&mut bare, &stored()).unwrap();
        assert_eq!((bare.node, bare.region), (NodeId(4), RegionId(7)));
        assert_eq!(
            [&bare.cluster, &bare.raw.region.name, &bare.raw.node.zone],
            ["c", "east", "b"]
        );
    }

    #[test]
    fn settings_that_name_another_owner_are_rejected() {
        let changes: [fn(&mut RawSettings); 4] = [
            |raw| raw.node.id = 2,
            |raw| raw.region.id = 2,
            |raw| raw.region.name = "west".into(),
            |raw| raw.region.cluster = "other".into(),
        ];
        for change in changes {
            let error = adopt(&mut settings(change), &stored()).unwrap_err();
            assert!(error.to_string().contains("belongs to node 4"), "{error}");
        }
    }

    /// INV-171
    #[test]
    fn init_is_needed_once_and_accepted_only_from_a_seed() {
        let root = tempfile::tempdir().unwrap();
        let seed = crate::config::validate::single_node(root.path());
        let refusal = |settings: &Settings, has_init| check_may_start(settings, has_init).unwrap_err().to_string();
        assert!(refusal(&seed, false).contains("mount its disk"));
        check_may_start(&seed, true).unwrap();

        let mut development = seed.clone();
        development.purpose = Purpose::Development;
        check_may_start(&development, false).unwrap();

        let mut joining = seed.clone();
        joining.raw.node.join = vec!["h:1".into()];
        check_may_start(&joining, false).unwrap();
        assert!(refusal(&joining, true).contains("would join one"));

        let mut alone = seed.clone();
        alone.seeds.clear();
        assert!(refusal(&alone, true).contains("the settings list none"));
        assert!(refusal(&alone, false).contains("pass --join"));

        let identity = new_identity(&seed, &RngSource::from_seed(1));
        let data = DataDir::open(&seed.raw.node.data_dir, &identity, &tidemark_consensus::SystemDisk).unwrap();
        check_may_start(&seed, true).unwrap();
        data.mark_log_begun().unwrap();
        assert!(refusal(&seed, true).contains("start without --init"));
        check_may_start(&seed, false).unwrap();
    }

    #[test]
    fn only_a_listed_seed_without_join_addresses_may_bootstrap() {
        let first_id = |own_address: &str, join: &[&str]| {
            let settings = settings(|raw| {
                raw.seeds = vec![SeedSection {
                    id: 2,
                    address: "h:2".into(),
                }];
                raw.listen.advertise = own_address.into();
                raw.node.join = join.iter().map(ToString::to_string).collect();
            });
            new_identity(&settings, &RngSource::from_seed(1)).node
        };
        assert_eq!(
            [first_id("h:2", &[]), first_id("h:2", &["h:1"]), first_id("h:4", &[])],
            [2, 0, 0]
        );
    }
}
