//! Reaches each region by its name: at the configured addresses, or at those that another region has registered.

use super::select::Survey;
use super::state::View;
use super::{Operator, Result, Route};
use crate::{Admin, ErrorKind, Peer, Permission, ProcedureError, ProcedureErrorKind, RegionEndpoints, TableInfo};
use futures::future::{join_all, select_ok};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

/// How long a region may take to report. It allows for an election, or a node that is down.
const REPORT_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) struct Regions<'a> {
    pub(super) operator: &'a dyn Operator,
    /// See [`Procedure::verify_rate`](super::Procedure::verify_rate).
    pub(super) verify_rate: Option<NonZeroU64>,
    /// A region that has responded has its name.
    configured: RefCell<Vec<RegionEndpoints>>,
    peers: RefCell<BTreeMap<String, Peer>>,
    connected: RefCell<BTreeMap<String, Admin>>,
    /// Held while a resync starts. The first one with a rebuilt region changes the links of all tables.
    pub(super) resyncing: tokio::sync::Mutex<()>,
}

impl<'a> Regions<'a> {
    pub(super) fn new(operator: &'a dyn Operator, configured: Vec<RegionEndpoints>) -> Regions<'a> {
        Regions {
            operator,
            verify_rate: None,
            configured: RefCell::new(configured),
            peers: RefCell::default(),
            connected: RefCell::default(),
            resyncing: tokio::sync::Mutex::default(),
        }
    }

    /// Lists the tables of the configured regions and of their peers, as far as they respond.
    pub(super) async fn survey(&self) -> Result<Survey> {
        let configured = self.configured.borrow().clone();
        let visit = async |(at, region): (usize, RegionEndpoints)| {
            let name = self.operator.connect(Route::Configured(region)).await?.active_region();
            self.configured.borrow_mut()[at].name = Some(name.clone());
            Ok::<_, ProcedureError>((name.clone(), self.list(&name).await?))
        };
        let (mut survey, mut failure) = (Survey::new(), None);
        for visited in join_all(configured.into_iter().enumerate().map(visit)).await {
            match visited {
                Ok((name, tables)) => _ = survey.insert(name, tables),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        let mut others: Vec<String> = self.peers.borrow().keys().cloned().collect();
        others.retain(|name| !survey.contains_key(name));
        let lists = join_all(others.iter().map(|name| self.list(name))).await;
        survey.extend(
            others
                .into_iter()
                .zip(lists)
                .filter_map(|(name, tables)| Some((name, tables.ok()?))),
        );
        // The region that responded may be the redeployed one.
        let has_tables = survey.values().flatten().any(|table| table.ownership.is_some());
        match failure {
            Some(failure) if !has_tables => Err(failure),
            _ => Ok(survey),
        }
    }

    async fn list(&self, region: &str) -> Result<Vec<TableInfo>> {
        let list = async |admin: Admin| Ok(tokio::try_join!(admin.list_tables(), admin.list_peers())?);
        let (tables, peers) = self.ask(region, list).await?;
        let peers = peers.into_iter().map(|peer| (peer.name.clone(), peer));
        self.peers.borrow_mut().extend(peers);
        Ok(tables)
    }

    /// The table and its links in one region. `confirm` also compares the schema with its peers.
    pub(super) async fn view(&self, region: &str, table: &str, confirm: bool) -> Result<View> {
        let view = async |admin: Admin| {
            let info = match admin.get_table(table).await {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(View::default()),
                info => info?,
            };
            let links = if info.peers.is_empty() {
                Vec::new()
            } else if confirm {
                admin.confirmed_replication_status(table).await?
            } else {
                admin.replication_status(Some(table), false).await?
            };
            Ok(View {
                table: Some(info),
                links,
            })
        };
        self.ask(region, view).await
    }

    async fn ask<T>(&self, region: &str, request: impl AsyncFnOnce(Admin) -> Result<T>) -> Result<T> {
        let response = tokio::time::timeout(REPORT_TIMEOUT, request(self.admin(region).await?)).await;
        let silent = || ProcedureError {
            location: format!("region {region}"),
            ..ProcedureError::unavailable(format!("no response within {REPORT_TIMEOUT:?}"))
        };
        let response = response.unwrap_or_else(|_| Err(silent()));
        if response.is_err() {
            // It may come back at its other addresses, or behind a load balancer that now leads elsewhere.
            self.connected.borrow_mut().remove(region);
        }
        response
    }

    /// A handle whose every request goes to the region of this name.
    pub(super) async fn admin(&self, region: &str) -> Result<Admin> {
        if let Some(admin) = self.connected.borrow().get(region) {
            return Ok(admin.clone());
        }
        let (peer, mut attempts) = (self.peer(region), Vec::new());
        for known in self.configured.borrow().iter() {
            if known.name.as_deref().is_none_or(|name| name == region) {
                let named = RegionEndpoints::new(Some(region.to_owned()), known.addresses.clone());
                attempts.push(self.operator.connect(Route::Configured(named)));
            }
        }
        attempts.extend(peer.map(|peer| self.operator.connect(Route::Registered(peer))));
        if attempts.is_empty() {
            let message = format!("the addresses of region {region} are unknown");
            let error = ProcedureError::new(ProcedureErrorKind::Misconfigured, message);
            return Err(error.with_action("give them in --region-addresses"));
        }
        let admin = select_ok(attempts).await?.0.admin();
        self.connected.borrow_mut().insert(region.to_owned(), admin.clone());
        Ok(admin)
    }

    /// The region as the others have registered it.
    pub(super) fn peer(&self, region: &str) -> Option<Peer> {
        self.peers.borrow().get(region).cloned()
    }

    /// The region as it describes itself. If it is configured under other addresses than its nodes advertise, such as
    /// that of a load balancer, those are the ones that work from outside.
    pub(super) async fn describe(&self, region: &str) -> Result<Peer> {
        let status = self.admin(region).await?.cluster_status(false).await?;
        let advertised: Vec<String> = status.nodes.into_iter().map(|node| node.address).collect();
        let configured = self.configured.borrow();
        let outside = configured.iter().find(|known| {
            known.name.as_deref() == Some(region) && known.addresses.iter().all(|one| !advertised.contains(one))
        });
        let addresses = outside.map_or(advertised, |known| known.addresses.clone());
        Ok(Peer::new(status.region, status.region_id, addresses))
    }

    /// Gives a redeployed region what it needs to replicate the table with `peer`. A registration that exists stays.
    pub(super) async fn introduce(&self, region: &str, peer: &str, table: &str) -> Result<()> {
        let admin = self.admin(region).await?;
        if admin.list_peers().await?.iter().all(|known| known.name != peer) {
            admin.add_peer(self.describe(peer).await?).await?;
        }
        if admin.who_am_i().await?.is_enforced {
            let principal = format!("region:{peer}");
            admin.grant(&principal, &[Permission::Replicate], Some(table)).await?;
        }
        Ok(())
    }
}
