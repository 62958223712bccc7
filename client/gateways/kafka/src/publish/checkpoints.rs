//! The cell that holds a publisher's token. It is in a replicated table, so that it outlives a region.

use super::PublishArguments;
use crate::failure::Failure;
use bytes::Bytes;
use tidemark_client::{Client, ClientError, CopyUse, Table, Timestamp, Value};

const FAMILY: &str = "checkpoint";
const QUALIFIER: &str = "token";
/// With one timestamp, each token replaces the previous one, whatever the clocks of the publishers show.
const TIMESTAMP: Timestamp = Timestamp::from_secs(946_684_800);

pub(super) struct CheckpointRow {
    table: Table,
    row: String,
}

impl CheckpointRow {
    pub(super) fn new(client: &Client, arguments: &PublishArguments) -> CheckpointRow {
        CheckpointRow {
            // An old token only repeats changes, and `check_table` handles a missing one.
            table: client.table(&arguments.checkpoint_table).allow_stale(),
            row: arguments.checkpoint_row(),
        }
    }

    /// The stored token of the stream of the table `published`.
    pub(super) async fn load(&self, client: &Client, published: &str) -> Result<Option<Bytes>, Failure> {
        let row = self.table.get(&self.row).await.map_err(|error| self.failure(error))?;
        let token = row.and_then(|row| row.value(FAMILY, QUALIFIER).cloned());
        if token.is_none() {
            self.check_table(client, published).await?;
        }
        Ok(token)
    }

    pub(super) async fn store(&self, token: Bytes) -> Result<(), Failure> {
        let put = self
            .table
            .put(&self.row, FAMILY, QUALIFIER, TIMESTAMP, Value::Bytes(token));
        put.await.map(drop).map_err(|error| self.failure(error))
    }

    /// A publisher that finds no token starts anew, and so would skip changes without an error.
    async fn check_table(&self, client: &Client, published: &str) -> Result<(), Failure> {
        let name = self.table.name();
        let own = client.admin().get_table(name).await?;
        if !own.state.allows(CopyUse::Read) {
            return Err(Failure::Transient(format!(
                "table {name} has no token, but its copy {}; see: tidemark replication status {name}",
                own.state.describe()
            )));
        }
        if !own.families.iter().any(|it| it.name == FAMILY && it.ttl.is_none()) {
            return Err(Failure::Setup(format!(
                "table {name} needs a family {FAMILY} without a ttl; run: tidemark table alter {name} --add-family \
                 {FAMILY}"
            )));
        }
        let peers = client.admin().get_table(published).await?.peers;
        match peers.iter().find(|peer| !own.peers.contains(peer)) {
            Some(peer) => Err(Failure::Setup(format!(
                "region {peer} has table {published}, and would not have the token; run: tidemark replication enable \
                 {name} --peer {peer}"
            ))),
            None => Ok(()),
        }
    }

    fn failure(&self, error: ClientError) -> Failure {
        let name = self.table.name();
        let cause = format!("cannot use the checkpoint table {name}: {}", error.message());
        match Failure::from(error) {
            Failure::Setup(_) => Failure::Setup(format!(
                "{cause}; it needs the permissions read and write, and is created by: tidemark table create {name} \
                 --family {FAMILY}"
            )),
            _ => Failure::Transient(cause),
        }
    }
}
