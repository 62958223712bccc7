//! Inputs for which stores are known to give plausible wrong answers, each with its right result.

mod aggregates;
mod import;
mod parquet;
mod reads;
mod retention;
mod tables;
mod text;
mod types;
mod writes;

use anyhow::Result;
use tidemark_integration::cluster::TestCluster;
use tidemark_integration::command::Tidemark;

/// One node and the CLI. Use it inside `run_test`.
#[allow(dead_code)]
struct Fixture {
    cluster: TestCluster,
    cli: Tidemark,
}

#[allow(dead_code)]
impl Fixture {
    async fn start() -> Result<Fixture> {
        let cluster = TestCluster::one(1, "").await?;
        let cli = cluster.cli(0)?;
        Ok(Fixture { cluster, cli })
    }

    /// Runs a command line that must succeed, split at spaces, and returns its standard output.
    async fn ok(&self, line: &str) -> Result<String> {
        self.cli.ok(&line.split(' ').collect::<Vec<_>>()).await
    }

    /// Writes a temporary file and returns its path.
    fn file(&self, name: &str, content: impl AsRef<[u8]>) -> Result<String> {
        let path = self.cluster.world.root().join(name);
        std::fs::write(&path, content)?;
        Ok(path.display().to_string())
    }
}
