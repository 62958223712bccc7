//! Checks server/deploy/monitoring with `promtool`, and with a Prometheus server that scrapes the demo over TLS.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_harness::{TlsFiles, https_get};

const DEMO_TIMEOUT: Duration = Duration::from_secs(600);
const TIMEOUT: Duration = Duration::from_secs(180);
/// Alerts about the disk and the speed of the machine, which may rightly be pending or firing where the test runs.
/// It has no scheduled jobs either.
const OF_THE_MACHINE: &str = "Tidemark(DiskFilling|SlowDisk|WritesStalled|FrequentElections|ErrorRate|JobMissing)";

fn monitoring(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../server/deploy/monitoring")
        .join(file)
}

/// Runs `promtool`, and returns its output if it succeeds.
fn promtool(args: &[&str], input: &str) -> Result<String> {
    let mut command = Command::new("promtool");
    command.args(args).current_dir(monitoring("")).env("NO_PROXY", "*");
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().context("promtool")?;
    child.stdin.take().unwrap().write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    let (out, errors) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    ensure!(output.status.success(), "promtool {args:?}:\n{out}{errors}");
    Ok(out)
}

/// The kept demo. It stops its servers when its standard input closes, which `wait` does first.
struct Demo {
    process: Child,
    description: Value,
}

impl Demo {
    async fn start(dir: &Path) -> Result<Demo> {
        let mut command = Command::new(binary("tidemark-demo")?);
        command
            .args([
                "--keep",
                "--seconds",
                "12",
                "--rate",
                "200",
                "--devices",
                "200",
                "--dir",
            ])
            .arg(dir);
        let mut demo = Demo {
            process: command.stdin(Stdio::piped()).spawn()?,
            description: Value::Null,
        };
        let file = dir.join("demo.json");
        let settled = || std::future::ready(Ok((file.exists() || demo.has_ended()).then_some(())));
        wait_for("the demo to finish its phases", DEMO_TIMEOUT, settled).await?;
        demo.description = serde_json::from_slice(&fs::read(file).context("the demo failed")?)?;
        Ok(demo)
    }

    fn has_ended(&mut self) -> bool {
        !matches!(self.process.try_wait(), Ok(None))
    }

    fn path(&self, name: &str) -> &str {
        self.description[name].as_str().unwrap()
    }

    /// The nodes of east, then those of west.
    fn nodes(&self) -> Vec<&Value> {
        let regions = self.description["regions"].as_array().unwrap();
        regions
            .iter()
            .flat_map(|region| region["nodes"].as_array().unwrap())
            .collect()
    }

    fn admin(&self, node: usize) -> &str {
        self.nodes()[node]["admin"].as_str().unwrap()
    }

    fn kill(&self, node: usize) {
        let kill = format!("kill -KILL {}", self.nodes()[node]["pid"].as_u64().unwrap());
        assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
    }

    /// Runs a command in east.
    fn run(&self, line: &str) -> Result<()> {
        let output = Command::new(binary("tidemark")?)
            .args(["--address", self.nodes()[0]["grpc"].as_str().unwrap()])
            .args(["--ca", self.path("ca"), "--cert", self.path("admin_cert")])
            .args(line.split(' '))
            .output()?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(())
    }

    async fn scrape(&self, node: usize) -> Result<String> {
        let files = TlsFiles {
            ca: self.path("ca").into(),
            cert: None,
            key: None,
        };
        let token = fs::read_to_string(self.path("token_file"))?;
        let (code, text) = https_get(&files, self.admin(node), "/metrics", Some(&token)).await?;
        ensure!(code == 200, "{code}: {text}");
        Ok(text)
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        let _ = self.process.wait();
    }
}

struct Prometheus {
    process: Child,
    url: String,
}

impl Prometheus {
    /// Runs the example configuration with the demo's addresses and credentials, and shorter intervals.
    fn start(dir: &Path, demo: &Demo) -> Result<Prometheus> {
        let mut config = fs::read_to_string(monitoring("prometheus.yml"))?
            .replace("15s", "2s")
            .replace("alerts.yml", monitoring("alerts.yml").to_str().unwrap())
            .replace("/etc/prometheus/tidemark/ca.crt", demo.path("ca"))
            .replace("/etc/prometheus/tidemark/token", demo.path("token_file"));
        for (node, host) in ["east-1", "east-2", "east-3", "west-1", "west-2", "west-3"]
            .iter()
            .enumerate()
        {
            config = config.replace(&format!("{host}.example.com:7312"), demo.admin(node));
        }
        fs::write(dir.join("prometheus.yml"), config)?;
        // Only the demo uses this loopback address.
        let address = format!("{}:9091", demo.admin(0).rsplit_once(':').unwrap().0);
        let mut command = Command::new("prometheus");
        command.args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=tsdb",
            "--log.level=warn",
        ]);
        command.arg(format!("--web.listen-address={address}")).current_dir(dir);
        Ok(Prometheus {
            process: command.spawn().context("prometheus")?,
            url: format!("http://{address}"),
        })
    }

    /// The series that `expression` returns now.
    fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let json = promtool(&["query", "instant", "-o", "json", &self.url, expression], "")?;
        Ok(serde_json::from_str(&json)?)
    }

    async fn wait_for_series(&self, expression: &str) -> Result<()> {
        let found = || std::future::ready(self.query(expression).map(|series| (!series.is_empty()).then_some(())));
        wait_for(&format!("a series of {expression}"), TIMEOUT, found).await
    }

    /// Waits until exactly these alerts are pending or firing, as `NAME in REGION`.
    async fn wait_for_alerts(&self, expected: &[&str]) -> Result<()> {
        let check = || async {
            let alerts = self.query(&format!("ALERTS{{alertname!~\"{OF_THE_MACHINE}\"}}"))?;
            let label = |alert: &Value, name: &str| alert["metric"][name].as_str().unwrap_or("-").to_owned();
            let describe = |alert: &Value| format!("{} in {}", label(alert, "alertname"), label(alert, "region"));
            let active: BTreeSet<String> = alerts.iter().map(describe).collect();
            ensure!(
                active == expected.iter().map(|name| name.to_string()).collect(),
                "active: {active:?}"
            );
            Ok(Some(()))
        };
        wait_for(&format!("the alerts {expected:?}"), TIMEOUT, check).await
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The series selectors in `text`, each with its label matchers.
fn selectors(text: &str) -> BTreeSet<&str> {
    let starts = ["tidemark_", "process_", "up{"]
        .into_iter()
        .flat_map(|prefix| text.match_indices(prefix));
    let selector = |(start, _): (usize, &str)| {
        let rest = &text[start..];
        let name = rest
            .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .unwrap_or(rest.len());
        if rest[name..].starts_with('{') {
            &rest[..=rest.find('}').unwrap()]
        } else {
            &rest[..name]
        }
    };
    starts.map(selector).collect()
}

/// The queries of the dashboard's panels and variables, for one region and table.
fn dashboard_queries() -> Result<Vec<String>> {
    let dashboard: Value = serde_json::from_slice(&fs::read(monitoring("dashboard.json"))?)?;
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.filter_map(|panel| panel["targets"].as_array()).flatten();
    let variables = dashboard["templating"]["list"].as_array().unwrap().iter();
    let variables = variables.flat_map(|variable| selectors(variable["query"].as_str().unwrap()));
    let queries = targets.map(|target| target["expr"].as_str().unwrap()).chain(variables);
    let bind = |query: &str| {
        let query = query.replace("$region", "east").replace("$table", "telemetry");
        query.replace("$__rate_interval", "1m")
    };
    Ok(queries.map(bind).collect())
}

#[test]
fn the_alert_rules_pass_their_tests() -> Result<()> {
    promtool(&["check", "rules", "alerts.yml"], "")?;
    promtool(&["test", "rules", "alerts.test.yml"], "")?;
    Ok(())
}

#[tokio::test]
async fn prometheus_scrapes_the_demo_and_the_dashboard_and_alerts_find_their_series() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let demo = Demo::start(&dir.path().join("demo")).await?;
    let prometheus = Prometheus::start(dir.path(), &demo)?;
    prometheus.wait_for_series("count(up == 1) == 6").await?;
    let queries = dashboard_queries()?;
    assert!(queries.len() > 30, "{queries:?}");
    for query in queries {
        prometheus.wait_for_series(&query).await?;
    }
    for node in 0..demo.nodes().len() {
        promtool(&["check", "metrics"], &demo.scrape(node).await?)?;
    }
    // The demo has ended with a failover.
    let failed_over = ["TidemarkFailedOver in east", "TidemarkFailedOver in west"];
    prometheus.wait_for_alerts(&failed_over).await?;
    let expected = format!("{OF_THE_MACHINE}|TidemarkFailedOver");
    let fired = format!("count_over_time(ALERTS{{alertstate=\"firing\", alertname!~\"{expected}\"}}[1h])");
    assert_eq!(prometheus.query(&fired)?, Vec::<Value>::new());

    demo.kill(5);
    let node_lost = [
        "TidemarkHealthProblem in west",
        "TidemarkNodeDown in west",
        "TidemarkNodeNotScraped in west",
        "TidemarkRedundancyLost in west",
    ];
    prometheus
        .wait_for_alerts(&[&failed_over[..], &node_lost].concat())
        .await?;

    demo.kill(4);
    demo.kill(3);
    for alert in [
        "ALERTS{alertname='TidemarkRegionSilent', region='west'}",
        "ALERTS{alertname='TidemarkLinkDown', region='east', peer='west', table='telemetry'}",
        "ALERTS{alertname='TidemarkTableUnprotected', region='east', table='telemetry'}",
        "ALERTS{alertname='TidemarkRpoHigh', region='east', peer='west', table='telemetry'}",
    ] {
        prometheus.wait_for_series(alert).await?;
    }
    demo.run("table create boilers --family m:type=float64")?;
    demo.run("rollup create hourly --from boilers --every 1h")?;
    // Some series exist only during an outage, and others only before it.
    let rules = fs::read_to_string(monitoring("alerts.yml"))?;
    for selector in selectors(&rules)
        .into_iter()
        .filter(|name| !name.starts_with("tidemark_job_") && !name.starts_with("tidemark_kafka_"))
        .filter(|name| !name.starts_with("tidemark_archive_"))
        // No credential of the demo expires soon. The integration test `expiry` scrapes this gauge.
        .filter(|name| *name != "tidemark_credential_expiry_timestamp_seconds")
    {
        prometheus
            .wait_for_series(&format!("count_over_time({selector}[1h])"))
            .await?;
    }
    Ok(())
}
