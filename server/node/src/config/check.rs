//! `tidemarkd config check`: validates the settings and prints each value with its origin.

use crate::certificates::date;
use crate::config::args::Options;
use anyhow::Result;
use std::io::Write;

/// Loads the settings as the server would and prints them. Fails with the same error as the server.
pub fn check(options: &Options) -> Result<()> {
    let settings = options.settings()?;
    let mut out = std::io::stdout().lock();
    let raw = serde_json::to_value(&settings.raw)?;
    for (name, origin) in &settings.origins {
        let value = name
            .split_once('.')
            .and_then(|(section, field)| raw.get(section)?.get(field));
        let value = value.map(ToString::to_string).unwrap_or_default();
        writeln!(out, "{name:<40} {value:<32} {origin}")?;
    }
    for (node, address) in &settings.seeds {
        writeln!(out, "{:<40} {address}", format!("seed {}", node.0))?;
    }
    match settings.tls.as_ref().and_then(|tls| tls.certificate()) {
        Some(own) => eprintln!(
            "TLS is on: {} is valid until {}",
            own.uris.join(" "),
            date(own.not_after)
        ),
        None => eprintln!("TLS and access control are off"),
    }
    if settings.is_seed() {
        let (node, region) = (settings.node.0, &settings.raw.region);
        eprintln!("ok: node {node} of region {} (ID {})", region.name, region.id);
    } else {
        eprintln!("ok: joins the region at {}", settings.contacts().join(","));
    }
    Ok(())
}
