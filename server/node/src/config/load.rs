//! Merges defaults, the file, the environment and flags, in increasing precedence.
//!
//! `TIDEMARK_NODE__ID=1` sets `node.id`: two underscores stand for the dot.

use crate::config::validate::check;
use crate::settings::{RawSettings, Settings};
use anyhow::{Result, anyhow, ensure};
use figment::Figment;
use figment::providers::{Env, Format, Serialized, Toml};
use std::collections::BTreeMap;
use std::path::Path;

/// Reads defaults, then `file`, then the environment, then `flags` (dotted name -> value).
pub(crate) fn load(file: Option<&Path>, flags: &BTreeMap<String, figment::value::Value>) -> Result<Settings> {
    let mut figment = Figment::from(Serialized::defaults(RawSettings::default()));
    if let Some(path) = file {
        ensure!(path.exists(), "configuration file {} does not exist", path.display());
        figment = figment.merge(Toml::file(path).search(false).required(true));
    }
    figment = figment.merge(
        Env::prefixed("TIDEMARK_")
            .filter(|name| {
                let value = std::env::var(format!("TIDEMARK_{name}")).unwrap_or_default();
                is_setting(name.as_str()) && !is_service_link(name.as_str(), &value)
            })
            .split("__"),
    );
    for (name, value) in flags {
        figment = figment.merge(Serialized::global(name, value.clone()));
    }
    let raw: RawSettings = figment.extract().map_err(explain)?;
    let origins = origins(&figment, &raw, flags);
    check(raw, origins)
}

/// Whether a variable, without its `TIDEMARK_` prefix, is a setting. The CLI and the tests use the prefix too.
fn is_setting(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_mutant_switch = cfg!(feature = "mutants") && name == "mutant";
    let others = "config log address region_addresses cluster expect_region ca cert key token token_file profile \
                  profiles schema_registry";
    !(others.split(' ').any(|other| other == name) || name.starts_with("test_") || is_mutant_switch)
}

/// Whether Kubernetes has set a variable for a Service whose name starts with `tidemark`, as it does in every pod of
/// the namespace. Other unknown variables stay errors, so that `TIDEMARK_NODE_ID` or `TIDEMARK_PORT=7311` is noticed.
fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    let is_url = ["tcp://", "udp://", "sctp://"].iter().any(|it| value.starts_with(it));
    matches!(
        words[..],
        [.., "SERVICE", "HOST"] | [.., "PORT", _, "TCP" | "UDP" | "SCTP", "PROTO" | "PORT" | "ADDR"]
    ) || words.windows(2).any(|pair| pair == ["SERVICE", "PORT"])
        || (words.contains(&"PORT") && is_url)
}

/// Turns parse errors into one message that names each setting and its source.
fn explain(error: figment::Error) -> anyhow::Error {
    let lines: Vec<String> = error.into_iter().map(|error| describe(&error)).collect();
    anyhow!("invalid configuration: {}", lines.join("; "))
}

fn describe(error: &figment::Error) -> String {
    let mut line = error.kind.to_string();
    if !error.path.is_empty() {
        line = format!("{}: {line}", error.path.join("."));
    }
    let Some(origin) = error.origins().first() else {
        return line;
    };
    match &origin.metadata.source {
        Some(source) => format!("{line} (in {source})"),
        None => format!("{line} (in {})", origin.metadata.name),
    }
}

fn origins(
    figment: &Figment,
    raw: &RawSettings,
    flags: &BTreeMap<String, figment::value::Value>,
) -> BTreeMap<String, String> {
    let mut out = BTreeMap::new();
    let Ok(serde_json::Value::Object(sections)) = serde_json::to_value(raw) else {
        return out;
    };
    for (section, fields) in sections {
        let serde_json::Value::Object(fields) = fields else {
            continue;
        };
        for field in fields.keys() {
            let name = format!("{section}.{field}");
            let origin = if flags.contains_key(&name) {
                "flag".to_owned()
            } else {
                match figment.find_metadata(&name) {
                    Some(m) if m.name.contains("RawSettings") => "default".to_owned(),
                    Some(m) => m.source.as_ref().map_or_else(|| m.name.to_string(), |s| s.to_string()),
                    None => "default".to_owned(),
                }
            };
            out.insert(name, origin);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;
    use tidemark_base::{NodeId, RegionId};

    fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("t.toml");
        std::fs::write(&path, text).unwrap();
        (dir, path)
    }

    #[test]
    fn defaults_are_one_node_on_loopback() {
        let s = load(None, &BTreeMap::new()).unwrap();
        assert_eq!(
            (s.node, s.region, s.cluster.as_str()),
            (NodeId(1), RegionId(1), "local")
        );
        assert!(s.grpc.ip().is_loopback() && s.is_seed());
    }

    #[test]
    fn flags_override_the_file_and_origins_are_reported() {
        let (_dir, path) = file("[node]\nid = 3\nzone = \"c\"\n");
        let flags = BTreeMap::from([("node.zone".to_owned(), figment::value::Value::from("d"))]);
        let s = load(Some(&path), &flags).unwrap();
        assert_eq!((s.raw.node.id, s.raw.node.zone.as_str()), (3, "d"));
        assert_eq!(s.origins["node.zone"], "flag");
        assert!(s.origins["node.id"].contains("t.toml"), "{:?}", s.origins["node.id"]);
        assert_eq!(s.origins["region.name"], "default");
    }

    #[test]
    fn only_the_variables_of_a_kubernetes_service_are_ignored() {
        for service in ["", "KAFKA_", "NODE__A_"] {
            for (name, value) in [
                ("SERVICE_HOST", "fd00::1"),
                ("SERVICE_PORT", "7311"),
                ("SERVICE_PORT_LINE_PROTOCOL", "8086"),
                ("PORT", "tcp://10.0.0.1:7311"),
                ("PORT_7311_TCP", "tcp://10.0.0.1:7311"),
                ("PORT_7311_TCP_PORT", "7311"),
                ("PORT_53_UDP_ADDR", "10.0.0.1"),
            ] {
                assert!(is_service_link(&format!("{service}{name}"), value), "{service}{name}");
            }
        }
        for name in ["PORT", "HOST", "NODE_ID", "LISTEN__PORT"] {
            assert!(!is_service_link(name, "7311"), "{name}");
        }
    }

    #[test]
    fn durations_reach_the_layers_in_milliseconds() {
        let (_dir, path) = file("[consensus]\nelection_timeout_max = \"1s 500ms\"\nquiesce_after = \"0s\"\n");
        let consensus = crate::env::LayerSettings::of(&load(Some(&path), &BTreeMap::new()).unwrap()).consensus;
        assert_eq!(
            (consensus.heartbeat_ms, consensus.election_timeout_max_ms),
            (150, 1_500)
        );
        assert_eq!(consensus.quiesce_after_ms, 0);
    }

    #[test]
    fn errors_name_the_setting() {
        for (text, part) in [
            ("[node]\nidd = 3\n", "idd"),
            ("[node]\nid = \"x\"\n", "node.id"),
            ("[listen]\ngrpc = \"0.0.0.0:1\"\n", "--insecure"),
            ("[listen]\ngrpc = \"nowhere\"\n", "listen.grpc"),
            ("[region]\nname = \"a b\"\n", "region"),
            ("[consensus]\nheartbeat_interval = \"400ms\"\n", "heartbeats"),
            ("[consensus]\nheartbeat_interval = 150\n", "such as \"150ms\""),
            (
                "[consensus]\nheartbeat_interval = \"fast\"\n",
                "consensus.heartbeat_interval",
            ),
            (
                "[consensus]\nelection_timeout_max = \"500ms\"\n",
                "election_timeout_max",
            ),
            ("[consensus]\nquiesce_after = \"500us\"\n", "whole milliseconds"),
            (
                "[replication]\nclosed_timestamp_interval = \"2m\"\n",
                "between 20ms and 60s",
            ),
            ("[storage]\ngc_interval = \"0s\"\n", "storage.gc_interval"),
            ("[consensus]\nheartbeat_ms = 150\n", "unknown field"),
            ("[cluster]\nsnapshot_rate = 100\n", "cluster.snapshot_rate"),
            ("[region]\nnumber = 1\n", "unknown field"),
            (
                "[node]\nid = 1\n[[seeds]]\nid = 1\naddress = \"127.0.0.1:9\"\n",
                "make them agree",
            ),
            ("[node]\njoin = [\"no-port\"]\n", "node.join"),
            (
                "[cluster]\ndead_node_timeout = \"500ms\"\n",
                "cluster.dead_node_timeout",
            ),
            ("[node]\nmemory = \"64MiB\"\n", "node.memory must be"),
            ("[node]\nmemory = \"plenty\"\n", "\"auto\" or a size"),
            ("[storage]\nrow_cache = -1\n", "storage.row_cache"),
            ("[limits]\nconnections = 3\n", "limits.connections"),
            ("[limits]\nidle_timeout = \"0s\"\n", "limits.idle_timeout"),
            ("[cluster]\nmoves_per_node = 0\n", "cluster.moves_per_node"),
        ] {
            let (_dir, path) = file(text);
            let error = load(Some(&path), &BTreeMap::new()).unwrap_err().to_string();
            assert!(error.contains(part), "{text:?}: {error}");
        }
    }
}
