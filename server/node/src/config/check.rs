//! `tidemarkd config check`: validates the settings and prints each value with its origin.

use crate::certificates::date;
use crate::config::args::Options;
use crate::identity::Identity;
use crate::settings::Settings;
use anyhow::{Result, ensure};
use std::io::Write;

/// Loads the settings as the server would and prints them. Fails with the same error as the server.
pub fn check(options: &Options) -> Result<()> {
    let settings = options.settings()?;
    check_files(&settings)?;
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
    let mib = |bytes: u64| bytes >> 20;
    let memory = &settings.memory;
    eprintln!(
        "memory: {} MiB, of which memtables take {}, the block cache {} and the row cache {}",
        mib(memory.total),
        mib(memory.memtables),
        mib(memory.block_cache),
        mib(memory.row_cache)
    );
    for warning in super::tls::warnings(&settings) {
        eprintln!("warning: {warning}");
    }
    if settings.is_seed() {
        let (node, region) = (settings.node.0, &settings.raw.region);
        eprintln!("ok: node {node} of region {} (ID {})", region.name, region.id);
    } else {
        eprintln!("ok: joins the region at {}", settings.contacts().join(","));
    }
    Ok(())
}

/// Makes the checks that the server makes only as it starts, without changing any file.
pub(super) fn check_files(settings: &Settings) -> Result<()> {
    let (raw, data_dir) = (&settings.raw, &settings.raw.node.data_dir);
    if let Some(identity) = Identity::peek(data_dir).filter(|identity| identity.node != 0) {
        crate::join::adopt(&mut settings.clone(), &identity)?;
    }
    super::access::load_jwt_keys(&raw.auth)?;
    let audit = data_dir.join(&raw.audit.file);
    ensure!(
        settings.tls.is_none() || audit.parent().is_some_and(|dir| dir == data_dir || dir.is_dir()),
        "the directory of audit.file {} does not exist",
        audit.display()
    );
    Ok(())
}
