//! Gathers the regions' reports from which [`crate::dr::status`] decides whether a failover is safe.

use super::Replicator;
use crate::call::{PeerMethod, from_body, to_body};
use crate::dr::status::report::{FactsRequest, Observation, RegionFacts, TableFacts, is_incomplete};
use crate::dr::status::{Assessment, Candidate, DrStatus, Response, Survey};
use crate::protocol::RegionIdentity;
use crate::receive::receiver::check_peer;
use crate::status::lag::millis_up;
use bytes::Bytes;
use futures::future::{join_all, select_ok};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_catalog::{CatalogView, PeerRecord, TableRecord};
use tokio::time::timeout;

/// How long a peer has to respond.
const PEER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a peer's request waits for the region's nodes. A slow region must not be taken for a lost one, so this
/// ends before [`PEER_TIMEOUT`]. It outlasts one request to a frozen node.
const OBSERVE_TIMEOUT: Duration = Duration::from_millis(2_700);
const CATALOG_TIMEOUT: Duration = Duration::from_secs(2);
/// After this long, a peer's other nodes are asked too, because the first one may be frozen.
const HEDGE_AFTER: Duration = Duration::from_millis(750);
const HEDGE_LANES: usize = 3;

/// A peer's facts by table name, or why it did not respond.
type PeerFacts = std::result::Result<BTreeMap<String, TableFacts>, String>;

impl Replicator {
    /// Reports each table's owner, and whether its other regions could take over now. No names select every table that
    /// has an owner. It makes one call to each peer, and takes a few seconds if one does not respond.
    ///
    /// Errors: NOT_FOUND, FAILED_PRECONDITION (NOT_REPLICATED).
    pub async fn dr_status(&self, tables: &[String]) -> Result<Vec<DrStatus>> {
        let (started, view) = (self.inner.clock.monotonic(), self.inner.catalog.view());
        let records = select(&view, tables)?;
        if records.is_empty() {
            return Ok(Vec::new());
        }
        let requests = view.peers.values().map(|peer| self.ask_facts(&view, peer, &records));
        let (observed, peers) = tokio::join!(self.observe(&records), join_all(requests));
        let peers: BTreeMap<&String, PeerFacts> = view.peers.keys().zip(peers).collect();
        let elapsed_ms = millis_up(self.inner.clock.monotonic().saturating_sub(started));

        let latest = self.inner.catalog.view();
        let mut statuses = Vec::new();
        for record in records {
            // Facts of the latest view reveal a change of the owner during the survey.
            let own = TableFacts::of(&latest, latest.table_or_error(&record.name)?, Some(&observed));
            let mut responses = BTreeMap::from([(view.region_name.as_str(), Response::Facts(&own))]);
            for (peer, facts) in peers.iter().filter(|(peer, _)| record.links.contains_key(**peer)) {
                let response = match facts {
                    Ok(tables) => tables.get(&record.name).map_or(Response::NoTable, Response::Facts),
                    Err(why) => Response::Failed(why),
                };
                responses.insert(peer.as_str(), response);
            }
            let survey = Survey {
                table: &record.name,
                ownership: record.owner().ok_or_else(|| not_replicated(&record.name))?,
                max_rpo_ms: record.max_rpo.as_ref().map(|limit| limit.ms),
                lag_warn_ms: self.inner.settings.lag_warn_ms,
                elapsed_ms,
                responses,
            };
            statuses.push(survey.status());
        }
        Ok(statuses)
    }

    /// What this region would lack if it took over the table now. An owner lacks nothing.
    pub(crate) async fn assess_failover(&self, table: &str) -> Result<Assessment> {
        let status = self.dr_status(&[table.to_owned()]).await?.pop();
        let status = status.ok_or_else(|| not_replicated(table))?;
        let view = self.inner.catalog.view();
        let mut candidates = status.candidates.into_iter();
        let here = candidates.find(|candidate| candidate.region == view.region_name);
        Ok(Assessment {
            candidate: here.unwrap_or_else(|| Candidate {
                region: view.region_name.clone(),
                safe: true,
                rpo_ms: Some(0),
                ..Candidate::default()
            }),
            owner_reachable: status.owner_reachable,
            incomplete: is_incomplete(view.table_or_error(table)?),
        })
    }

    /// Records whether this node's disk and clock allow writes. Its tablets do not know that.
    pub fn set_can_write(&self, can_write: bool) {
        self.inner.can_write.store(can_write, Ordering::Relaxed);
    }

    /// Serves [`PeerMethod::DrStatus`].
    pub(super) async fn on_dr_status(&self, from: &RegionIdentity, body: Bytes) -> Result<Bytes> {
        let (request, view): (FactsRequest, _) = (from_body(body)?, self.inner.catalog.view());
        check_peer(&view, from)?;
        let names: BTreeSet<&String> = request.tables.iter().collect();
        let records = names.into_iter().filter_map(|name| view.table(name));
        let records: Vec<&TableRecord> = records.filter(|table| self.is_shared(table, &from.name)).collect();
        let observed = timeout(OBSERVE_TIMEOUT, self.observe(&records)).await.ok();
        let latest = self.inner.catalog.view();
        let records = records.iter().filter_map(|record| latest.table(&record.name));
        let tables = records.map(|record| TableFacts::of(&latest, record, observed.as_ref()));
        Ok(to_body(&RegionFacts {
            tables: tables.collect(),
        }))
    }

    /// INV-65: a peer learns nothing about a table that it is not granted.
    fn is_shared(&self, table: &TableRecord, peer: &str) -> bool {
        table.links.contains_key(peer) && self.inner.admin.grants.allow(peer, &table.name)
    }

    async fn observe(&self, records: &[&TableRecord]) -> Observation {
        let started_ms = self.inner.clock.now_ms();
        let only = match records {
            [record] => Some(record.name.as_str()),
            _ => None,
        };
        let barrier = timeout(CATALOG_TIMEOUT, self.inner.catalog.read_barrier());
        let (links, reports, barrier) = tokio::join!(self.status(only, false), self.inner.reports(), barrier);
        Observation {
            started_ms,
            // It fails only for a table that was just dropped.
            links: links.unwrap_or_default(),
            writable: reports.into_iter().flat_map(|report| report.writable).collect(),
            has_catalog_quorum: matches!(barrier, Ok(Ok(()))),
        }
    }

    async fn ask_facts(&self, view: &CatalogView, peer: &PeerRecord, records: &[&TableRecord]) -> PeerFacts {
        if !records.iter().any(|table| table.links.contains_key(&peer.name)) {
            return Ok(BTreeMap::new());
        }
        self.check_home().map_err(|error| error.message().to_owned())?;
        let shared = records.iter().filter(|table| self.is_shared(table, &peer.name));
        let body = to_body(&FactsRequest {
            tables: shared.map(|table| table.name.clone()).collect(),
        });
        let link = self.inner.admin.peers.link(peer);
        let ask = |lane| link.call_on_lane(lane, RegionIdentity::of(view), PeerMethod::DrStatus, body.clone());
        let hedged = async {
            let mut first = ask(0);
            if let Ok(response) = timeout(HEDGE_AFTER, &mut first).await {
                return response;
            }
            let attempts = std::iter::once(first).chain((1..HEDGE_LANES).map(ask));
            select_ok(attempts).await.map(|(response, _)| response)
        };
        let response = timeout(PEER_TIMEOUT, hedged).await;
        let response = response.map_err(|_| format!("timed out after {PEER_TIMEOUT:?}"))?;
        let facts = response.and_then(from_body::<RegionFacts>);
        let tables = facts.map_err(|error| error.message().to_owned())?.tables;
        Ok(tables.into_iter().map(|facts| (facts.table.clone(), facts)).collect())
    }
}

/// The named tables in order, or all that have an owner.
fn select<'a>(view: &'a CatalogView, names: &[String]) -> Result<Vec<&'a TableRecord>> {
    let mut names: BTreeSet<&String> = names.iter().collect();
    if names.is_empty() {
        let owned = view.tables.values().filter(|table| table.owner().is_some());
        names.extend(owned.map(|table| &table.name));
    }
    let mut records = Vec::new();
    for name in names {
        let record = view.table_or_error(name)?;
        record.owner().ok_or_else(|| not_replicated(name))?;
        records.push(record);
    }
    Ok(records)
}

fn not_replicated(table: &str) -> Error {
    let message = format!("table {table} is not replicated");
    Error::new(ErrorKind::FailedPrecondition, Reason::NotReplicated, message)
        .object(format!("table {table}"))
        .action(format!("tidemark replication enable {table} --peer NAME"))
}
