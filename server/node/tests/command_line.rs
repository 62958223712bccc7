//! Runs the `tidemarkd` binary's help and `config check`.
//!
//! Having an integration test also makes a plain `cargo test` build the binary, which the cluster tests need.

use std::process::{Command, Output};

/// Runs `tidemarkd` with only these `TIDEMARK_` variables.
fn tidemarkd(args: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TIDEMARK_") {
            command.env_remove(name);
        }
    }
    command.args(args).envs(variables.iter().copied());
    command.output().expect("cargo builds the binary before this test")
}

#[test]
fn help_lists_the_flags() {
    let output = tidemarkd(&["--help"], &[]);
    let help = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(help.contains("--config") && help.contains("--region-id"), "{help}");
}

#[test]
fn config_check_prints_each_value_with_its_origin() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    let file = "[node]\nid = 2\n[region]\nid = 2\n[consensus]\nheartbeat_interval = \"100ms\"\n";
    std::fs::write(&path, file).unwrap();
    let args = [
        "config",
        "check",
        "--config",
        path.to_str().unwrap(),
        "--region-id",
        "7",
    ];
    let variables = [
        ("TIDEMARK_NODE__ID", "3"),
        ("TIDEMARK_REGION__ID", "3"),
        // Those of the CLI are not settings.
        ("TIDEMARK_CLUSTER", "prod"),
        ("TIDEMARK_PROFILE", "east"),
        ("TIDEMARK_TOKEN", "tmk_x"),
    ];
    let output = tidemarkd(&args, &variables);
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8_lossy(&output.stdout);
    for (name, value, origin) in [
        ("consensus.quiesce_after", "\"3s\"", "default"),
        ("consensus.heartbeat_interval", "\"100ms\"", "node.toml"),
        ("node.id", "3", "environment"),
        ("region.id", "7", "flag"),
    ] {
        let line = printed.lines().find(|line| line.starts_with(name)).unwrap();
        assert_eq!(line.split_whitespace().nth(1), Some(value), "{line}");
        assert!(line.contains(origin), "{line}");
    }
}

#[test]
fn config_check_fails_on_an_invalid_or_unknown_setting() {
    for (variable, expected) in [
        (("TIDEMARK_CONSENSUS__HEARTBEAT_INTERVAL", "150"), "a duration"),
        (("TIDEMARK_CONSENSUS__HEARTBEAT_MS", "150"), "unknown field"),
    ] {
        let output = tidemarkd(&["config", "check"], &[variable]);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{output:?}");
    }
}
