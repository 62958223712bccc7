//! Reads every file of backups and compares it with its checksum.

use crate::error::{BackupError, Result};
use crate::id::BackupId;
use crate::inventory::Backup;
use crate::manifest::{FileRef, Manifest, Part};
use crate::page::Page;
use crate::store::Store;
use crate::{Meter, Progress};
use futures::{StreamExt, stream};
use std::collections::BTreeMap;
use tidemark_base::codec::Malformed;

/// The result of [`verify`] for one backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The backup.
    pub id: BackupId,
    /// One sentence for each damaged or missing file of the backup and its chain.
    pub problems: Vec<String>,
    /// Why some of those files could not be checked, if they are offline.
    pub offline: Option<String>,
}

/// Separates damage, which is a finding, from errors that prevent the check.
fn finding<T>(result: Result<T>, problems: &mut Vec<String>) -> Result<Option<T>> {
    match result {
        Err(error @ BackupError::Damaged { .. }) => {
            problems.push(error.to_string());
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// Verifies the `chosen` backups and their chains, reading each file once. `all` is the listing that they are from.
/// Fails if one of them is unfinished.
pub async fn verify(
    store: &Store,
    all: &[Backup],
    chosen: &[&Backup],
    parallel: usize,
    progress: &dyn Fn(Progress),
) -> Result<Vec<Verified>> {
    let needs = |backup: &Backup, id: &BackupId| backup.id == *id || backup.chain.contains(id);
    let needed = all
        .iter()
        .filter(|other| chosen.iter().any(|backup| needs(backup, &other.id)));
    let manifests: Vec<&Manifest> = needed.filter_map(|backup| backup.manifest.as_ref()).collect();
    let meter = Meter::new(manifests.iter().map(|manifest| manifest.parts.len()).sum(), progress);
    let mut found: BTreeMap<&BackupId, Vec<String>> = BTreeMap::new();
    let mut unchecked: BTreeMap<&BackupId, String> = BTreeMap::new();
    for manifest in manifests {
        let sizes = store.sizes(&manifest.id).await?;
        let checks = stream::iter(&manifest.parts).map(|part| verify_part(store, manifest, part, &sizes, &meter));
        let mut checks = checks.buffer_unordered(parallel.max(1));
        while let Some(checked) = checks.next().await {
            match checked {
                Err(error @ BackupError::Offline { .. }) => _ = unchecked.insert(&manifest.id, error.to_string()),
                checked => found.entry(&manifest.id).or_default().extend(checked?),
            }
        }
    }
    let mut results = Vec::new();
    for backup in chosen {
        let of_chain = found.iter().filter(|(id, _)| needs(backup, id));
        let mut problems: Vec<String> = of_chain.flat_map(|(_, problems)| problems.clone()).collect();
        let offline = match backup.complete() {
            Err(error @ BackupError::Offline { .. }) => Some(error.to_string()),
            state => {
                finding(state, &mut problems)?;
                let of_chain = unchecked.iter().find(|(id, _)| needs(backup, id));
                of_chain.map(|(_, why)| why.clone())
            }
        };
        problems.sort();
        problems.dedup();
        let id = backup.id.clone();
        results.push(Verified { id, problems, offline });
    }
    Ok(results)
}

async fn verify_part(
    store: &Store,
    manifest: &Manifest,
    part: &Part,
    sizes: &BTreeMap<String, u64>,
    meter: &Meter<'_>,
) -> Result<Vec<String>> {
    let (mut problems, mut wrong_size) = (Vec::new(), Vec::new());
    let index = finding(manifest.index(store, part).await, &mut problems)?.unwrap_or_default();
    for (name, bytes) in &index.objects {
        let checked = store.check_size(&manifest.id, name, *bytes, sizes.get(name).copied());
        if finding(checked, &mut problems)?.is_none() {
            wrong_size.push(name);
        }
    }
    for page in index.pages().filter(|page| !wrong_size.contains(&&page.name)) {
        let cells = finding(count_cells(store, &manifest.id, page).await, &mut problems)?;
        meter.add(0, cells.unwrap_or(0));
    }
    meter.add(1, 0);
    Ok(problems)
}

async fn count_cells(store: &Store, id: &BackupId, file: &FileRef) -> Result<u64> {
    let mut page = Page::read(store, id, file).await?;
    let mut cells = page.blocks.iter().map(|block| block.cells).sum();
    let malformed = |error: Malformed| store.damaged(id, &file.name, format!("has {error}"));
    while page.cells.advance().map_err(malformed)? {
        cells += 1;
    }
    Ok(cells)
}
