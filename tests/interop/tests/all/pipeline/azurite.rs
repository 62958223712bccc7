//! Azurite, Microsoft's emulator of Azure Blob Storage.

use anyhow::{Context, Result, ensure};
use std::process::Stdio;
use tidemark_harness::LoopbackNet;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::TIMEOUT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

/// The account that every Azurite has, and its published key.
const ACCOUNT: &str = "devstoreaccount1";
const KEY: &str = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";
/// An account SAS that is signed with `KEY`. It lets a plain HTTP request create a container.
const SAS: &str = "sv=2019-12-12&ss=b&srt=co&sp=rwc&se=2999-01-01&sig=kuCbpvdBB7tngR95IhheVJk71ETvVud93x95ctkH6ZQ%3D";

/// A running server that keeps its data in memory. Dropping it kills the process.
pub struct Azurite {
    _process: Child,
    address: String,
    _net: LoopbackNet,
}

impl Azurite {
    /// Starts the program in `TIDEMARK_TEST_AZURITE`, and creates a container.
    pub async fn start(container: &str) -> Result<Azurite> {
        let program = std::env::var_os("TIDEMARK_TEST_AZURITE");
        let program = program.context("TIDEMARK_TEST_AZURITE is not set; use ./x interop")?;
        let net = LoopbackNet::claim()?;
        let process = Command::new(program)
            .args(["--blobHost", &net.ip(1), "--inMemoryPersistence"])
            .args(["--skipApiVersionCheck", "--disableTelemetry", "--silent"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start Azurite")?;
        let address = format!("{}:10000", net.ip(1));
        let connect = || async { Ok(Some(TcpStream::connect(&address).await?)) };
        let mut stream = wait_for("Azurite to start", TIMEOUT, connect).await?;

        let path = format!("/{ACCOUNT}/{container}?restype=container&{SAS}");
        let request = format!("PUT {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await??;
        ensure!(response.starts_with("HTTP/1.1 201"), "no container: {response}");
        Ok(Azurite {
            _process: process,
            address,
            _net: net,
        })
    }

    /// The variables that direct `az://` URLs here.
    pub fn environment(&self) -> [(String, String); 5] {
        let endpoint = format!("http://{}/{ACCOUNT}", self.address);
        let variables = [
            ("AZURE_STORAGE_ENDPOINT", endpoint.as_str()),
            ("AZURE_ALLOW_HTTP", "true"),
            ("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT),
            ("AZURE_STORAGE_ACCOUNT_KEY", KEY),
            ("NO_PROXY", "*"),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned()))
    }
}
