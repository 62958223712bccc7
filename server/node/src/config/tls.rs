//! Validates the `[tls]` section and loads its files.

use crate::settings::RawSettings;
use anyhow::{Context, Result, anyhow, ensure};
use std::collections::BTreeMap;
use std::path::PathBuf;
use tidemark_tls::{Tls, TlsFiles};

/// Returns the certificates if TLS is configured, and takes the names of the cluster and region from them. These then
/// count as given, so the data directory and the region that the node joins must agree with them too (INV-62).
pub(crate) fn load(raw: &mut RawSettings, origins: &mut BTreeMap<String, String>) -> Result<Option<Tls>> {
    let given = |path: &PathBuf| (!path.as_os_str().is_empty()).then(|| path.clone());
    let files = match (given(&raw.tls.ca), given(&raw.tls.cert), given(&raw.tls.key)) {
        (None, None, None) => return Ok(None),
        (Some(ca), cert @ Some(_), key) => TlsFiles { ca, cert, key },
        _ => {
            return Err(anyhow!(
                "TLS needs both tls.ca and tls.cert; create them with: tidemark cert"
            ));
        }
    };
    ensure!(
        !raw.listen.insecure,
        "listen.insecure contradicts tls.cert: a node with a certificate accepts only TLS; remove one of them"
    );
    let tls = Tls::load_node(files).map_err(|error| anyhow!("invalid TLS configuration: {error}"))?;
    let identity = tls.certificate().and_then(|own| own.identity.clone());
    let identity = identity.context("the certificate has no identity")?;
    let defaults = RawSettings::default().region;
    for (name, value, default, certified) in [
        (
            "region.cluster",
            &mut raw.region.cluster,
            &defaults.cluster,
            &identity.cluster,
        ),
        ("region.name", &mut raw.region.name, &defaults.name, &identity.name),
    ] {
        let is_explicit = origins.get(name).is_some_and(|origin| origin != "default") && !value.is_empty();
        if *value == *default && !is_explicit {
            value.clone_from(certified);
            origins.insert(name.to_owned(), "certificate".to_owned());
        }
        ensure!(
            *value == *certified,
            "{name} is {value:?}, but the certificate {} names {identity}; use another certificate, or remove {name}",
            raw.tls.cert.display()
        );
    }
    Ok(Some(tls))
}

#[cfg(test)]
mod tests {
    use crate::settings::{RawSettings, Settings, check};
    use std::collections::BTreeMap;
    use tidemark_tls::Authority;

    fn settings(identity: &str, change: impl FnOnce(&mut RawSettings)) -> anyhow::Result<Settings> {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::create("prod", 1).unwrap();
        ca.save(dir.path()).unwrap();
        let issued = ca.issue(&identity.parse().unwrap(), &[], 1).unwrap();
        issued.save(dir.path(), "node").unwrap();
        let mut raw = RawSettings::default();
        (raw.tls.ca, raw.tls.cert) = (dir.path().join("ca.crt"), dir.path().join("node.crt"));
        change(&mut raw);
        check(raw, BTreeMap::new())
    }

    #[test]
    fn the_certificate_names_the_cluster_and_region_and_allows_any_address() {
        let expose = |raw: &mut RawSettings| raw.listen.admin = "0.0.0.0:7312".into();
        let east = settings("tidemark://prod/node/east", expose).unwrap();
        assert_eq!((&east.cluster[..], &east.raw.region.name[..]), ("prod", "east"));
        // Even the default name counts as given, or this node could join any region.
        let request = crate::join::request(&settings("tidemark://prod/node/local", |_| ()).unwrap(), "");
        assert_eq!((&request.cluster[..], &request.region_name[..]), ("prod", "local"));
    }

    /// INV-62
    #[test]
    fn the_data_directory_must_agree_with_the_certificate() {
        let adopt = |cluster: &str, region: &str| {
            let stored = crate::identity::Identity {
                cluster: cluster.into(),
                region: region.into(),
                ..Default::default()
            };
            let mut settings = settings("tidemark://prod/node/east", |_| ()).unwrap();
            crate::join::adopt(&mut settings, &stored).map(|()| settings.cluster)
        };
        assert_eq!(adopt("prod", "east").unwrap(), "prod");
        assert_eq!(
            adopt("east", "east").unwrap(),
            "prod",
            "the cluster had no name of its own"
        );
        for (cluster, region) in [("test", "east"), ("prod", "west"), ("west", "west")] {
            let error = adopt(cluster, region).unwrap_err().to_string();
            assert!(error.contains("the certificate names region east"), "{error}");
        }
    }

    /// INV-62
    #[test]
    fn settings_that_contradict_the_certificate_are_rejected() {
        let assert_rejected = |identity: &str, change: fn(&mut RawSettings), part: &str| {
            let error = settings(identity, change).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        };
        let node = "tidemark://prod/node/east";
        assert_rejected(node, |raw| raw.region.name = "west".into(), "region.name is \"west\"");
        assert_rejected(
            node,
            |raw| raw.region.cluster = "test".into(),
            "region.cluster is \"test\"",
        );
        assert_rejected(node, |raw| raw.tls.ca.clear(), "both tls.ca and tls.cert");
        assert_rejected(node, |raw| raw.listen.insecure = true, "listen.insecure");
        assert_rejected(
            node,
            |raw| raw.tls.key = raw.tls.ca.with_extension("key"),
            "does not belong",
        );
        assert_rejected("tidemark://prod/admin/east", |_| (), "a node needs");
    }
}
