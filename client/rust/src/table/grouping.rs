//! Finds the region and the tablet of rows, to divide a call into requests.

use crate::rpc::placement::Placement;
use crate::rpc::retry::Idempotency;
use crate::table::Table;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use tidemark_base::Reason;
use tokio::time::Instant;

/// Maximum row keys per read request.
const READ_KEYS_MAX: usize = 1_000;

impl Table {
    /// Where requests of this kind go now.
    pub(crate) async fn placement(&self, idempotency: Idempotency, deadline: Instant) -> Placement {
        self.shared
            .probed_placement(&self.name, self.region, idempotency, deadline)
            .await
    }

    /// Groups the indexes of rows by region, and by tablet where the routing is known. Groups keep the order.
    pub(super) async fn group_by_tablet(
        &self,
        rows: &[&Bytes],
        idempotency: Idempotency,
        deadline: Instant,
    ) -> Vec<Vec<usize>> {
        'placement: loop {
            let placement = self.placement(idempotency, deadline).await;
            let mut views = BTreeMap::new();
            let mut groups: BTreeMap<(usize, Option<usize>), Vec<usize>> = BTreeMap::new();
            for (at, row) in rows.iter().enumerate() {
                let route = placement.of_row(row);
                let view = match views.entry(route.region) {
                    Entry::Occupied(view) => view.into_mut(),
                    Entry::Vacant(slot) => {
                        let view = self
                            .shared
                            .request_routing(route, &self.name, idempotency, None, deadline)
                            .await;
                        let has_moved = matches!(&view, Err(failure) if failure.error.reason() == Reason::FailedOver);
                        if has_moved && Instant::now() < deadline {
                            continue 'placement;
                        }
                        slot.insert(view.ok())
                    }
                };
                let tablet = view.as_ref().and_then(|view| view.tablet_of(row));
                groups.entry((route.region, tablet)).or_default().push(at);
            }
            return groups.into_values().collect();
        }
    }

    /// Groups keys into requests.
    pub(super) async fn read_groups(&self, keys: Vec<Bytes>, deadline: Instant) -> Vec<Vec<Bytes>> {
        let rows: Vec<&Bytes> = keys.iter().collect();
        let groups = self.group_by_tablet(&rows, Idempotency::ReadOnly, deadline).await;
        let requests = groups.iter().flat_map(|group| group.chunks(READ_KEYS_MAX));
        requests
            .map(|group| group.iter().map(|at| keys[*at].clone()).collect())
            .collect()
    }
}
