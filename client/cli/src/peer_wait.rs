//! The `--wait-for-peer` flag of the commands that write.

use crate::syntax::time::duration_arg;
use clap::Args;
use std::time::Duration;
use tidemark_client::{Durable, Table};

/// Whether a command waits for the peer regions.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct PeerWait {
    /// Succeed only once every peer region has the write; exit with code 6 if it is durable here but not confirmed
    /// within this time [default: 10s]
    #[arg(
        long,
        value_name = "DURATION",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "10s",
        value_parser = duration_arg
    )]
    pub(crate) wait_for_peer: Option<Duration>,
}

impl PeerWait {
    /// Runs `write`, and waits for the peers if the flag is given. Print the value before returning `peer`.
    pub(crate) async fn run<T, F>(
        self,
        table: Table,
        write: impl FnOnce(Table) -> F,
    ) -> tidemark_client::Result<Durable<T>>
    where
        F: Future<Output = tidemark_client::Result<T>>,
    {
        match self.wait_for_peer {
            Some(timeout) => table.wait_for_peer(timeout, write).await,
            None => Ok(Durable {
                value: write(table).await?,
                peer: Ok(()),
            }),
        }
    }
}
