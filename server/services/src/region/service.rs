//! The service for other regions: hands what they ask to the replication layer.

use crate::context::ServiceContext;
use crate::convert::region as convert;
use crate::rpc::call::{ADMIN_LIMIT, answer};
use crate::rpc::forward::leader_of;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_proto::region::{self as wire, region_server::Region};
use tidemark_replication::Ship;
use tokio::sync::Mutex;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

/// The number of the region that a request is meant for. A release that does not say it is believed.
pub(crate) const MEANT_FOR: &str = "tidemark-region";

/// Between two questions to the catalog for those who ship.
const CATALOG_PAUSE: Duration = Duration::from_secs(1);

type Answered<T> = Result<Response<T>, Status>;

/// The service.
#[derive(Clone)]
pub struct RegionService {
    context: ServiceContext,
    /// When the catalog was asked last for somebody who ships (monotonic).
    asked_at: Arc<Mutex<Option<Duration>>>,
}

impl RegionService {
    /// Answers for this region.
    pub fn new(context: ServiceContext) -> RegionService {
        RegionService {
            context,
            asked_at: Arc::default(),
        }
    }

    /// True if the catalog has changed since that revision, for all streams of a second at once: each question may be an entry in the
    /// catalog's log, and streams whose link is over go on asking.
    async fn is_behind(&self, revision: u64) -> tidemark_base::Result<bool> {
        let mut asked_at = self.asked_at.lock().await;
        let now = self.context.clock.monotonic();
        if asked_at.is_some_and(|at| now.saturating_sub(at) < CATALOG_PAUSE) {
            return Ok(self.context.catalog.view().revision > revision);
        }
        let is_behind = self.context.newer_catalog(revision).await?;
        *asked_at = Some(self.context.clock.monotonic());
        Ok(is_behind)
    }

    /// Addresses are given by hand, and used again by others. What is taken here would count as taken by the region that was meant.
    fn check_meant(&self, metadata: &MetadataMap) -> tidemark_base::Result<()> {
        let here = &self.context.identity;
        let meant = metadata.get(MEANT_FOR).and_then(|number| number.to_str().ok());
        if meant.is_none_or(|number| number == here.region.0.to_string()) {
            return Ok(());
        }
        let text = format!(
            "what answers at this address is region {} number {}",
            here.region_name, here.region.0
        );
        let error = Error::unavailable(Reason::RegionMismatch, text, Duration::from_millis(100));
        Err(error.action("correct the peer's addresses: tidemark peer add"))
    }

    /// This node's disk counts only for tablets that it leads: what it passes on to a neighbour does not enter its log, and one full
    /// disk must not hold up what is for the others.
    fn check_disk(&self, ship: &Ship) -> tidemark_base::Result<()> {
        let view = self.context.catalog.view();
        // The replication layer says what is wrong with a table that is not there.
        let tablets = view
            .table(&ship.table)
            .map(|table| view.overlapping(table.id, &ship.range))
            .unwrap_or_default();
        let here = Some(self.context.identity.node);
        match tablets.iter().any(|tablet| leader_of(&self.context, tablet.id) == here) {
            true => self.context.admission.check_disk_for_peers(),
            false => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl Region for RegionService {
    async fn identify(&self, request: Request<wire::IdentifyRequest>) -> Answered<wire::IdentifyResponse> {
        let (metadata, _, message) = request.into_parts();
        answer(
            &self.context,
            "Region.Identify",
            &metadata,
            ADMIN_LIMIT,
            |_| async move {
                let asker = convert::region(message.from)?;
                let identity = self.context.replicator.on_identify(asker).await?;
                Ok(convert::wire_identity(identity))
            },
        )
        .await
    }

    async fn prepare_table(&self, request: Request<wire::PrepareTableRequest>) -> Answered<wire::PrepareTableResponse> {
        let (metadata, _, message) = request.into_parts();
        let meant = self.check_meant(&metadata);
        answer(
            &self.context,
            "Region.PrepareTable",
            &metadata,
            ADMIN_LIMIT,
            |_| async move {
                meant?;
                let request = convert::prepare(message)?;
                // As where the asking region begins: see `Replication::enable_replication`.
                self.context.check_clock()?;
                // That a table or a link is not there is said only by the catalog as it is now.
                self.context.newer_catalog(0).await?;
                let prepared = self.context.replicator.on_prepare_table(request).await?;
                Ok(convert::wire_prepared(prepared))
            },
        )
        .await
    }

    async fn release_table(&self, request: Request<wire::ReleaseTableRequest>) -> Answered<wire::ReleaseTableResponse> {
        let (metadata, _, message) = request.into_parts();
        let meant = self.check_meant(&metadata);
        answer(
            &self.context,
            "Region.ReleaseTable",
            &metadata,
            ADMIN_LIMIT,
            |_| async move {
                meant?;
                let request = convert::release(message)?;
                self.context.newer_catalog(0).await?;
                self.context.replicator.on_release_table(request).await?;
                Ok(wire::ReleaseTableResponse {})
            },
        )
        .await
    }

    async fn ship(&self, request: Request<wire::ShipRequest>) -> Answered<wire::ShipResponse> {
        let (metadata, _, message) = request.into_parts();
        let meant = self.check_meant(&metadata);
        answer(&self.context, "Region.Ship", &metadata, ADMIN_LIMIT, |_| async move {
            meant?;
            let ship = convert::ship(message)?;
            self.check_disk(&ship)?;
            let revision = self.context.catalog.view().revision;
            let shipped = self.context.replicator.on_ship(ship).await;
            if shipped.as_ref().is_err_and(ends_the_link) && self.is_behind(revision).await? {
                return Err(behind().into());
            }
            Ok(convert::wire_shipped(shipped?))
        })
        .await
    }
}

/// True for a rejection that ends a link, by what the catalog says. A node that has not heard of the link must not say it: the origin
/// stays with whoever does, and its operator is told to give the link up. "Not yet" ends nothing, and is asked five times a second.
fn ends_the_link(error: &Error) -> bool {
    error.kind() == ErrorKind::FailedPrecondition && error.reason() != Reason::LinkPreparing
}

fn behind() -> Error {
    let message = "this node had not heard of a change of its catalog, and now it has";
    Error::unavailable(Reason::CatalogStale, message, Duration::from_millis(10))
}
