//! A node rejects another cluster's data directory, a directory that is in use, and a corrupt SST file.

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidemark_client::now_micros;
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_harness::{NodeProcess, World, WorldOptions};
use tidemark_integration::cluster::{FAMILY, TIMEOUT, TestCluster, run_serially};
use tidemark_integration::load::Load;
use tidemark_integration::scan;

/// Starts a server with an edited copy of `owner`'s configuration. It must exit with an error that contains every
/// fragment.
fn ensure_rejects(
    owner: &NodeProcess,
    scratch: &Path,
    change: impl Fn(String) -> String,
    fragments: &[&str],
) -> Result<()> {
    let config = change(std::fs::read_to_string(owner.config_path())?);
    std::fs::create_dir_all(scratch)?;
    let path = scratch.join("other.toml");
    std::fs::write(&path, config)?;
    let output = std::process::Command::new("timeout")
        .arg(TIMEOUT.as_secs().to_string())
        .arg(binary("tidemarkd")?)
        .arg("--config")
        .arg(&path)
        .stdin(std::process::Stdio::null())
        .output()?;
    let text = String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    let code = output.status.code();
    ensure!(
        code.is_some_and(|c| c != 0 && c != 124),
        "the server started or hung, with exit code {code:?}: {text}"
    );
    for fragment in fragments {
        ensure!(text.contains(fragment), "the output lacks {fragment:?}: {text}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_belongs_to_one_process_and_one_cluster() {
    run_serially(async {
        let mut world = World::start(WorldOptions::one(1)).await?;
        let scratch = world.root().join("scratch");
        let with_other_ip = |config: String, owner: &NodeProcess| {
            let ip = owner.spec().grpc.split(':').next().unwrap_or_default().to_owned();
            config.replace(&ip, "127.8.0.9")
        };
        let node = world.regions[0].node(1)?;
        let dir = node.data_dir().display().to_string();
        ensure_rejects(node, &scratch, |c| with_other_ip(c, node), &[&dir])?;
        node.stop(TIMEOUT)?;
        let other =
            |c: String| with_other_ip(c, node).replace("name = \"east\"", "name = \"east\"\ncluster = \"other\"");
        ensure_rejects(node, &scratch, other, &["other", "east"])?;
        let other = |c: String| {
            c.replace("[node]\nid = 1", "[node]\nid = 2")
                .replace("[[seeds]]\nid = 1", "[[seeds]]\nid = 2")
        };
        ensure_rejects(node, &scratch, other, &["node"])?;
        // The directory's owner still starts.
        node.start()?;
        world.regions[0].wait_ready(TIMEOUT).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_sst_is_reported_and_no_cell_is_dropped_silently() {
    run_serially(async {
        let mut cluster = TestCluster::one(1, SMALL).await?;
        cluster.create(&[]).await?;
        let load = Load::start(&cluster.table(0), "k", 4, 16 << 10);
        let dir = cluster.world.regions[0].nodes[0].data_dir();
        wait_for("a flushed file", TIMEOUT, || async {
            let mut files = Vec::new();
            // Compaction may delete a file during the listing.
            let _ = collect(&dir, &mut files);
            // Wait for two: the newest may be incomplete, and would be deleted at shutdown.
            Ok((files.iter().filter(|(bytes, _)| *bytes > 1 << 20).count() > 1).then_some(()))
        })
        .await?;
        let result = load.end().await?;
        cluster.table(0).put("last", FAMILY, "q", now_micros(), "v").await?;
        let node = cluster.world.regions[0].node(1)?;
        node.stop(TIMEOUT)?;
        let corrupt = corrupt_largest_sst(&node.data_dir())?;
        let name = corrupt
            .file_name()
            .and_then(|n| n.to_str())
            .context("the file name is not UTF-8")?
            .to_owned();
        node.start()?;
        // Either startup or the first read reports the corruption. A scan must never succeed with cells missing.
        let actual = tokio::time::timeout(Duration::from_secs(60), scan::cells(&cluster.table(0))).await;
        if let Ok(Ok(cells)) = &actual {
            let found = result.acknowledged.audit(cells.clone());
            ensure!(found.missing == 0, "cells were dropped silently: {found:?}");
        }
        let node = cluster.world.regions[0].node(1)?;
        let output = format!("{:?}\n{}", actual.map(|s| s.map(|c| c.len())), node.log_tail(200));
        ensure!(output.contains(&name), "no error names {name}: {output}");
        ensure!(
            output.to_lowercase().contains("tablet"),
            "no error names the tablet: {output}"
        );
        Ok(())
    })
    .await;
}

/// Small memtables, so that a few seconds of writes are flushed.
const SMALL: &str = "[storage]\nmemtables = \"8MiB\"\n";

/// Flips bytes in the middle of the largest SST file.
fn corrupt_largest_sst(dir: &Path) -> Result<PathBuf> {
    let mut files = Vec::new();
    collect(dir, &mut files)?;
    let (length, path) = files
        .into_iter()
        .max()
        .context("there is no SST file: nothing was flushed")?;
    let mut bytes = std::fs::read(&path)?;
    let middle = usize::try_from(length / 2)?;
    for byte in &mut bytes[middle..middle + 64] {
        *byte = !*byte;
    }
    std::fs::write(&path, bytes)?;
    Ok(path)
}

fn collect(dir: &Path, files: &mut Vec<(u64, PathBuf)>) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|e| e == "sst") {
            files.push((path.metadata()?.len(), path));
        }
    }
    Ok(())
}
