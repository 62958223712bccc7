//! Runs the commands of the gRPC guide. The output of each must have the lines of the `text` block that follows it.

use anyhow::{Result, ensure};
use std::path::Path;
use tidemark_harness::world::binary;
use tidemark_integration::cluster::{TestCluster, run_test};
use tokio::process::Command;

const GUIDE: &str = include_str!("../../../../docs/guides/grpc.md");

async fn run(script: &str, address: &str, dir: &Path) -> Result<String> {
    let script = format!(
        "tidemark() {{ \"$0\" \"$@\"; }}; exec 2>&1\n{}",
        script.replace("127.0.0.1:7311", address)
    );
    let mut bash = Command::new("bash");
    bash.args(["-e", "-c", &script])
        .arg(binary("tidemark")?)
        .env("TIDEMARK_ADDRESS", address)
        .current_dir(dir)
        .kill_on_drop(true);
    Ok(String::from_utf8(bash.output().await?.stdout)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_examples_of_the_guide_print_what_it_shows() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        let address = &cluster.world.regions[0].addresses()[0];
        // The guide generates stubs in the root of the repository.
        let root = tempfile::tempdir()?;
        let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
        std::os::unix::fs::symlink(proto, root.path().join("proto"))?;
        let mut output = String::new();
        let mut checked = 0;
        for block in GUIDE.split("```").skip(1).step_by(2) {
            if let Some(script) = block.strip_prefix("sh\n") {
                output = run(script, address, root.path()).await?;
            } else if let Some(expected) = block.strip_prefix("text\n") {
                for line in expected.lines().map(|line| line.trim().trim_end_matches("...")) {
                    ensure!(output.contains(line), "{line:?} is not in: {output}");
                }
                checked += 1;
            }
        }
        ensure!(checked >= 7, "only {checked} examples were checked");
        Ok(())
    })
    .await;
}
