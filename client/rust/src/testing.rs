//! A real server for the tests of a service, so that types, TTLs, filters and errors behave as in production.
//!
//! ```no_run
//! use tidemark_client::testing::TestServer;
//! use tidemark_client::{Family, TableSpec};
//!
//! # async fn example() -> tidemark_client::Result<()> {
//! let mut server = TestServer::start().await?;
//! let client = server.client().await?;
//! client.admin().create_table(TableSpec::new("telemetry", [Family::new("m")])).await?;
//! server.kill().await; // The service now sees an outage.
//! server.restart().await?;
//! # Ok(()) }
//! ```

use crate::client::Client;
use crate::error::{ClientError, Result};
use crate::options::{ClientOptions, RetryPolicy};
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tidemark_base::{ErrorKind, Reason};
use tokio::process::{Child, Command};
use tokio::time::Instant;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DEADLINE: Duration = Duration::from_secs(5);
const LOG: &str = "tidemarkd.log";

/// A `tidemarkd --dev` with its own loopback address and directory. Dropping it ends the process and deletes the data.
#[derive(Debug)]
pub struct TestServer {
    process: Option<Child>,
    program: PathBuf,
    address: SocketAddr,
    admin_address: SocketAddr,
    dir: TempDir,
}

impl TestServer {
    /// Starts the program in the variable `TIDEMARKD`, or else `tidemarkd` from the `PATH`, and waits until it serves.
    pub async fn start() -> Result<TestServer> {
        TestServer::start_program(std::env::var_os("TIDEMARKD").unwrap_or_else(|| "tidemarkd".into())).await
    }

    /// Starts a server like [`TestServer::start`], but runs the `tidemarkd` at this path.
    pub async fn start_program(program: impl Into<PathBuf>) -> Result<TestServer> {
        let (address, admin_address) = free_addresses().map_err(not_started)?;
        let mut server = TestServer {
            process: None,
            program: program.into(),
            address,
            admin_address,
            dir: tempfile::tempdir().map_err(not_started)?,
        };
        server.restart().await?;
        Ok(server)
    }

    /// Returns the server's connection string, for a service that creates its own client.
    pub fn connection_string(&self) -> String {
        format!("tidemark://{}", self.address)
    }

    /// A client that gives up after 5 s, so that a test of an outage is short.
    pub async fn client(&self) -> Result<Client> {
        let options = ClientOptions::builder()
            .unnamed_region([self.address.to_string()])
            .closed_port_timeout(POLL_INTERVAL)
            .retry(RetryPolicy::default().deadline(RETRY_DEADLINE));
        Client::connect(options.build()?).await
    }

    /// Kills the process. Its data stays.
    pub async fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // It may have exited already.
            let _ = process.kill().await;
        }
    }

    /// Kills the process if it runs, and starts it with the same data and address.
    pub async fn restart(&mut self) -> Result<()> {
        self.kill().await;
        let mut process = self.spawn().map_err(|error| {
            not_started(format_args!("{}: {error}", self.program.display()))
                .with_action("install tidemarkd on the PATH, or set TIDEMARKD to its path")
        })?;
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = async { self.client().await?.admin().list_tables().await }.await {
            if Instant::now() > deadline || !matches!(process.try_wait(), Ok(None)) {
                return Err(not_started(format_args!("{error}; its log:\n{}", self.log())));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.process = Some(process);
        Ok(())
    }

    /// What the server has logged since its last start.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join(LOG)).unwrap_or_default()
    }

    fn spawn(&self) -> io::Result<Child> {
        // The developer's own settings could point at real data.
        let inherited = std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"TIDEMARK_"));
        Command::new(&self.program)
            .env_clear()
            .envs(inherited)
            .env("TIDEMARK_NODE__MEMORY", "1GiB")
            .env("TIDEMARK_LOG__LEVEL", "info")
            .args(["--dev", "--until-stdin-closes", "--data-dir"])
            .arg(self.dir.path().join("data"))
            .args(["--listen", &self.address.to_string()])
            .args(["--admin-listen", &self.admin_address.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(File::create(self.dir.path().join(LOG))?)
            .kill_on_drop(true)
            .spawn()
    }
}

/// On Linux they have a random loopback address, so that no other test takes a port while the server is down.
fn free_addresses() -> io::Result<(SocketAddr, SocketAddr)> {
    let [a, b, c] = [(); 3].map(|()| rand::random_range(2..250));
    let bind = || TcpListener::bind((Ipv4Addr::new(127, a, b, c), 0)).or_else(|_| TcpListener::bind("127.0.0.1:0"));
    let listeners = [bind()?, bind()?];
    Ok((listeners[0].local_addr()?, listeners[1].local_addr()?))
}

fn not_started(cause: impl std::fmt::Display) -> ClientError {
    let message = format!("the test server did not start: {cause}");
    ClientError::new(ErrorKind::FailedPrecondition, Reason::NodeUnreachable, message)
}
