//! What `tidemarkd --dev` does once the node is ready: it says how to reach the node, and runs the sample fleet.

use crate::health::status::NodeStatus;
use crate::settings::{Purpose, Settings};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tidemark_admin::sample::{self, SampleFleet};
use tidemark_base::shell::quote;
use tidemark_ops::Readiness;
use tidemark_runtime::CancellationToken;
use tidemark_services::ServiceContext;
use tracing::warn;

/// The address that the CLI uses without `--address`.
const CLI_DEFAULT_ADDRESS: &str = "127.0.0.1:7311";
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs until `stop` is cancelled, or until there is nothing left to do.
pub(crate) async fn run(status: Arc<NodeStatus>, context: ServiceContext, stop: CancellationToken) {
    let work = async {
        while status.ready().is_err() {
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
        let settings = status.settings();
        let mut fleet = None;
        if settings.purpose == Purpose::DevelopmentWithSample {
            match SampleFleet::load(context).await {
                Ok(loaded) => fleet = Some(loaded),
                Err(error) => warn!("cannot load the sample fleet: {error}"),
            }
        }
        // The greeting is no log line, because it must appear at every log level. It would break a log in JSON.
        if settings.raw.log.format == "text" {
            let _ = std::io::stderr().write_all(greeting(settings, fleet.as_ref()).as_bytes());
        }
        if let Some(fleet) = fleet {
            keep_reporting(fleet).await;
        }
    };
    stop.run_until_cancelled(work).await;
}

async fn keep_reporting(mut fleet: SampleFleet) {
    let mut was_reporting = true;
    loop {
        tokio::time::sleep(sample::INTERVAL).await;
        let outcome = fleet.report().await;
        if let Err(error) = &outcome
            && was_reporting
        {
            warn!("the sample fleet cannot write its readings, and keeps trying: {error}");
        }
        was_reporting = outcome.is_ok();
    }
}

fn greeting(settings: &Settings, fleet: Option<&SampleFleet>) -> String {
    let scheme = if settings.tls.is_some() { "https" } else { "http" };
    let address = reachable(settings.grpc).to_string();
    let console = format!("{scheme}://{}/", reachable(settings.admin));
    let version = tidemark_runtime::release::name();
    let data_dir = settings.raw.node.data_dir.display();

    let mut lines = vec![
        format!("Tidemark {version} is ready for development, with its data in {data_dir}. Ctrl-C stops it."),
        format!("  Address      {address}"),
        format!("  Console      {console}"),
    ];
    if let Some(influx) = settings.influx {
        lines.push(format!("  HTTP writes  {scheme}://{}/api/v2/write", reachable(influx)));
    }
    let cli = if address == CLI_DEFAULT_ADDRESS {
        "tidemark".to_owned()
    } else {
        format!("tidemark --address {}", quote(&address))
    };
    if let Some(fleet) = fleet {
        let table = sample::TABLE;
        let devices = fleet.device_count();
        lines.push(format!("  {devices} devices   {console}#/table?table={table}"));
        lines.push(format!("  Try          {cli} get {table} pump-1"));
    } else {
        lines.push(format!("  Try          {cli} cluster status"));
    }
    if settings.purpose == Purpose::Development {
        lines.push("For a table with live readings, start tidemarkd with --dev --sample.".to_owned());
    }
    lines.join("\n") + "\n"
}

/// An address at which a program on this machine reaches a listener, which may listen on all interfaces.
fn reachable(listener: SocketAddr) -> SocketAddr {
    if listener.ip().is_unspecified() {
        SocketAddr::from((Ipv4Addr::LOCALHOST, listener.port()))
    } else {
        listener
    }
}
