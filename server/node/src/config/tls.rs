//! Validates the `[tls]` section and loads its files.

use crate::certificates::date;
use crate::settings::{RawSettings, Settings};
use anyhow::{Context, Result, anyhow, ensure};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use tidemark_runtime::SystemClock;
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

/// What is unsafe, but no reason to keep a node from starting.
pub(crate) fn warnings(settings: &Settings) -> Vec<String> {
    let (raw, mut warnings) = (&settings.raw, Vec::new());
    let Some(tls) = &settings.tls else {
        // Only a secure node writes an audit log.
        if raw.node.data_dir.join(&raw.audit.file).is_file() {
            warnings
                .push("this node has run with TLS; without it, no grant is enforced and anyone may do anything".into());
        }
        return warnings;
    };
    if tls.ca_not_after() < SystemClock::shared().now_micros() / 1_000_000 {
        let expiry = date(tls.ca_not_after());
        warnings.push(format!(
            "a CA expired at {expiry}; browsers, Prometheus and other clients reject what it signed"
        ));
    }
    let key = if raw.tls.key.as_os_str().is_empty() {
        raw.tls.cert.with_extension("key")
    } else {
        raw.tls.key.clone()
    };
    if key.metadata().is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
        warnings.push(format!(
            "every user can read the key {}; run chmod o-r on it",
            key.display()
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use crate::config::validate::check;
    use crate::settings::{RawSettings, Settings};
    use std::collections::BTreeMap;
    use std::os::unix::fs::PermissionsExt;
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
    fn config_check_finds_what_the_start_would() {
        let dir = tempfile::tempdir().unwrap();
        let mut east = settings("tidemark://prod/node/east", |raw| raw.node.data_dir = dir.path().into()).unwrap();
        let check_files = crate::config::check::check_files;
        check_files(&east).unwrap();
        east.raw.audit.file = dir.path().join("missing/audit.log");
        assert!(check_files(&east).unwrap_err().to_string().contains("audit.file"));
        let stored = crate::identity::Identity {
            node: 1,
            cluster: "test".into(),
            region: "east".into(),
            ..Default::default()
        };
        std::fs::write(dir.path().join("identity.json"), serde_json::to_vec(&stored).unwrap()).unwrap();
        assert!(check_files(&east).unwrap_err().to_string().contains("of cluster test"));
    }

    #[test]
    fn a_readable_key_and_dropping_tls_are_warned_of() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut east = settings("tidemark://prod/node/east", |_| ()).unwrap();
        (east.raw.tls.key, east.raw.audit.file) = (file.path().into(), file.path().into());
        assert!(super::warnings(&east).is_empty());
        std::fs::set_permissions(file.path(), std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(super::warnings(&east).concat().contains("every user can read"));
        east.tls = None;
        assert!(super::warnings(&east).concat().contains("has run with TLS"));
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
