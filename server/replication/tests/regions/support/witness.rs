//! A witness in memory. The content of an object is its version.

use super::{Wire, Wires};
use async_trait::async_trait;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_replication::{OpenWitness, WitnessObject, WitnessStore};

struct Connection {
    wires: Arc<Wires>,
    wire: Arc<Wire>,
}

pub(super) fn open(wires: &Arc<Wires>, region: &str) -> OpenWitness {
    let connection: Arc<dyn WitnessStore> = Arc::new(Connection {
        wires: wires.clone(),
        wire: wires.wire(region, "witness"),
    });
    Arc::new(move |_| Ok(connection.clone()))
}

#[async_trait]
impl WitnessStore for Connection {
    async fn get(&self, name: &str) -> Result<Option<WitnessObject>, String> {
        self.wire.travel().await;
        if self.wire.partitioned.load(Ordering::Relaxed) {
            return Err("partitioned".to_owned());
        }
        Ok(self.wires.witness.lock().get(name).map(|content| WitnessObject {
            content: content.clone(),
            version: content.clone(),
        }))
    }

    async fn put(&self, name: &str, content: &str, version: Option<&str>) -> Result<bool, String> {
        self.get(name).await?;
        let mut objects = self.wires.witness.lock();
        let holds = objects.get(name).map(String::as_str) == version;
        if holds {
            objects.insert(name.to_owned(), content.to_owned());
        }
        Ok(holds)
    }
}
