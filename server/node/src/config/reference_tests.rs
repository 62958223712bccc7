//! Generates docs/reference/settings.md and docs/reference/metrics.md from the code, and fails if they are out of date.
//! `UPDATE=1` rewrites them.

use crate::config::args::Cli;
use crate::config::validate;
use crate::serve::Node;
use crate::settings::{DECLARATIONS, RawSettings};
use clap::CommandFactory;
use std::path::Path;
use std::time::Duration;
use tidemark_catalog::{Command, RequestId};
use tidemark_runtime::RngSource;

const SETTINGS_INTRO: &str = r#"# Settings of tidemarkd

<!-- Generated from server/node/src/settings.rs and config/args.rs by `./x docs`. Do not edit. -->

Flags override environment variables, which override the TOML file (`--config`), which overrides the defaults. Unknown
settings are rejected. `tidemarkd config check --config FILE` validates a configuration and prints every value with its
origin.

A *size* is a number of bytes or a string such as `"64MiB"`. A *duration* is a string with a unit, such as `"150ms"`,
`"3s"` or `"1h"`, and must be a whole number of milliseconds.

## Settings

| Name | Environment variable | Default | Unit | Meaning |
|---|---|---|---|---|
"#;

const SEEDS: &str = r#"
## Seeds

`seeds` (`TIDEMARK_SEEDS`) lists the nodes that bootstrap the region, each with its `node.id` and advertised address.
They are the catalog's first voters, so use the same list on each of them. A node with an empty directory needs
this list, `node.join` or `--dev`, and a seed needs `--init` too. For a region of one node, list that node alone. Later,
the list only supplies addresses: a node that is not in it joins through them, and entries of removed nodes are ignored.

```toml
[[seeds]]
id = 1
address = "10.0.0.1:7311"
```

## Flags

| Flag | Meaning |
|---|---|
"#;

const METRICS_INTRO: &str = "# Metrics

<!-- Generated from the metrics that a running node registers by `./x docs`. Do not edit. -->

Each node serves these metrics as Prometheus text at `/metrics` on its admin listener (`listen.admin`). A metric
appears there after its first sample. A histogram is exported as `_bucket`, `_sum` and `_count` series.
See [monitoring](../operations/monitoring.md) for alert rules and a dashboard.
";

fn assert_page_is_current(name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../docs/reference")
        .join(name);
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, generated).unwrap();
    }
    let stored = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(
        stored, generated,
        "docs/reference/{name} is out of date: run ./x docs, or this test with UPDATE=1"
    );
}

fn unit(rust_type: &str) -> &'static str {
    match rust_type {
        "ByteSize" | "AutoSize" => "size",
        "Duration" => "duration",
        "PathBuf" => "path",
        "String" => "text",
        "Vec<String>" => "list of texts",
        "bool" => "boolean",
        "u16" | "u64" | "usize" => "integer",
        other => panic!("no unit is defined for settings of type {other}"),
    }
}

#[test]
fn settings_reference_page_is_current() {
    let defaults = serde_json::to_value(RawSettings::default()).unwrap();
    let mut page = SETTINGS_INTRO.to_owned();
    for (section, field, rust_type, doc) in DECLARATIONS {
        let variable = format!("TIDEMARK_{section}__{field}").to_uppercase();
        // Sizes serialize as "64.0 MiB".
        let default = defaults[section][field].to_string().replace(".0 ", "");
        let (unit, doc) = (unit(rust_type), doc.trim());
        page += &format!("| `{section}.{field}` | `{variable}` | `{default}` | {unit} | {doc} |\n");
    }
    page += SEEDS;
    for arg in Cli::command().get_arguments().filter(|arg| !arg.is_hide_set()) {
        let mut flag = format!("--{}", arg.get_long().unwrap());
        if arg.get_action().takes_values() {
            flag += &format!(" {}", arg.get_value_names().unwrap()[0]);
        }
        let variable = arg.get_env().map(|name| format!(" Also `{}`.", name.display()));
        let help = arg.get_help().unwrap();
        page += &format!("| `{flag}` | {help}.{} |\n", variable.unwrap_or_default());
    }
    assert_page_is_current("settings.md", &page);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_reference_page_is_current() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(validate::single_node(dir.path())).await.unwrap();
    // Tablets declare their metrics when they start. All other layers do so when the node starts.
    let create = Command::CreateTable {
        request_id: RequestId::random(&RngSource::from_os()),
        name: "t".into(),
        families: Vec::new(),
        split_at: Vec::new(),
        max_future_micros: None,
        precision: None,
        if_not_exists: false,
        is_restore: false,
        settings: Default::default(),
    };
    node.catalog().execute(create).await.unwrap();
    let started = async {
        while node.tablets().all().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), started).await.unwrap();
    let metrics = node.metrics().descriptors();
    node.stop("the test is over").await.unwrap();

    let mut page = METRICS_INTRO.to_owned();
    page += &format!(
        "\nA counter has at most {} label sets; further ones are counted under the label value `{}`.\n\n",
        tidemark_runtime::metrics::LABEL_SETS_MAX,
        tidemark_runtime::metrics::LABEL_OVERFLOW
    );
    page += "| Name | Type | Labels | Meaning |\n|---|---|---|---|\n";
    for metric in metrics {
        let suffix = if metric.kind == "counter" { "_total" } else { "" };
        let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
        let (name, kind, labels, help) = (metric.name, metric.kind, labels.join(", "), metric.help);
        page += &format!("| `{name}{suffix}` | {kind} | {labels} | {help}. |\n");
    }
    assert_page_is_current("metrics.md", &page);
}
