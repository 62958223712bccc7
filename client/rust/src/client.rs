//! The [`Client`] handle: connects to the configured regions and creates table and admin handles.

#[cfg(feature = "admin")]
use crate::admin::Admin;
use crate::error::Result;
use crate::options::ClientOptions;
use crate::rpc::shared::Shared;
use crate::rpc::stale_responses::StaleResponses;
use crate::table::Table;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// A client for one or more regions. Clones are cheap and share connections, routing and failover state.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
}

impl Client {
    /// Connects to the preferred region, or to another one if the preferred region is unreachable.
    ///
    /// # Errors
    ///
    /// Fails if no region responds within the [startup timeout](crate::ClientOptionsBuilder::startup_timeout),
    /// typically with [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable). Fails at once if a credential file is
    /// unreadable, or the preferred region's TLS handshake fails, or it rejects the credentials, or its addresses lead
    /// to the wrong cluster. A token that only another region accepts makes the client start there.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), tidemark_client::ClientError> {
    /// use tidemark_client::{Client, ClientOptions};
    /// let client = Client::connect(ClientOptions::single(["127.0.0.1:7311"])?).await?;
    /// println!("{}", client.active_region());
    /// # Ok(()) }
    /// ```
    pub async fn connect(options: ClientOptions) -> Result<Client> {
        let shared = Arc::new(Shared::new(options)?);
        if shared.regions.len() > 1 {
            // The probers count the references, so all of theirs exist before the first starts.
            for (region, shared) in vec![shared.clone(); shared.regions.len()].into_iter().enumerate() {
                tokio::spawn(crate::failover::probe::run(shared, region));
            }
            tokio::spawn(crate::failover::failback::run(Arc::downgrade(&shared)));
        }
        crate::failover::probe::wait_for_region(&shared).await?;
        Ok(Client { shared })
    }

    /// The name of the active region, which receives the requests that no table's owner or weights send elsewhere.
    pub fn active_region(&self) -> String {
        self.shared.watch_active().borrow().clone()
    }

    /// The name of the cluster that the active region belongs to.
    pub fn cluster(&self) -> String {
        let region = &self.shared.regions[self.shared.active()];
        region.connections.expectation.identity().cluster.to_string()
    }

    /// Subscribes to changes of the active region's name.
    pub fn watch_region(&self) -> watch::Receiver<String> {
        self.shared.watch_active()
    }

    /// Returns a handle to a table. This sends no request: if the table does not exist, the first operation fails.
    pub fn table(&self, name: &str) -> Table {
        Table::new(self.shared.clone(), name)
    }

    /// Returns a handle that administers the active region. Use [`Admin::in_region`] to pin it to one region.
    #[cfg(feature = "admin")]
    pub fn admin(&self) -> Admin {
        Admin::new(self.shared.clone())
    }

    /// [`Table::stale_responses`] of each table that has had such a response.
    pub fn stale_responses(&self) -> BTreeMap<String, StaleResponses> {
        self.shared.stale_counts.all()
    }

    /// The options that the client was created with.
    pub fn options(&self) -> &ClientOptions {
        &self.shared.options
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn a_client_of_two_regions_leaves_no_task_behind() {
        let options = ClientOptions::builder().unnamed_region(["127.0.0.1:1"]);
        let options = options.unnamed_region(["127.0.0.1:2"]).build().unwrap();
        assert!(Client::connect(options).await.is_err());
        tokio::time::sleep(Duration::from_secs(120)).await;
        assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 0);
    }
}
