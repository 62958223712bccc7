//! Gathers the regions' reports from which [`crate::dr::status`] decides whether a failover is safe.

use super::Replicator;
use crate::call::{FromReply, PeerCall, PeerReply};
use crate::dr::status::report::{Observation, table_facts};
use crate::dr::status::{Assessment, Response, Survey};
use crate::peer_check::{check_peer, known_peer};
use crate::protocol::RegionIdentity;
use crate::status::lag::millis_up;
use futures::future::{join_all, select_ok};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_catalog::{CatalogView, PeerRecord, TableRecord};
use tidemark_proto::replication::{FactsRequest, Outage, RegionFacts, StatusRequest, TableFacts};
use tidemark_proto::v1::{Candidate, TableDrStatus};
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

/// An owner has lost a quorum if the same group has no leader again after this long, which allows for two elections.
const ELECTION_GRACE: Duration = Duration::from_secs(3);

/// A peer's facts by table name.
type PeerFacts = Result<BTreeMap<String, TableFacts>>;
/// The outages of the owners, by table name.
type Outages = BTreeMap<String, Outage>;

/// The result of a survey for one table.
struct Verdict {
    status: TableDrStatus,
    /// The links allow a switchover to this region.
    can_switch_over: bool,
    /// A region that would lose less than this one.
    better: Option<String>,
    /// The regions that would accept a failover.
    fit: BTreeSet<String>,
}

impl Replicator {
    /// A peer's record of the table with this name, if it has one. The caller limits the wait.
    pub async fn table_in_peer(&self, peer: &str, table: &str) -> Result<Option<TableRecord>> {
        let request = StatusRequest {
            table: table.to_owned(),
            ..StatusRequest::default()
        };
        let (view, call) = (self.inner.catalog.view(), PeerCall::RoundStatus(request));
        Ok(self.inner.admin.ask(&view, known_peer(&view, peer)?, call).await?.table)
    }

    /// Reports each table's owner, and whether its other regions could take over now. No names select every table that
    /// has an owner. It takes a few seconds if a peer does not respond or an owner lacks a leader.
    ///
    /// Errors: NOT_FOUND, FAILED_PRECONDITION (NOT_REPLICATED).
    pub async fn dr_status(&self, tables: &[String]) -> Result<Vec<TableDrStatus>> {
        let view = self.inner.catalog.view();
        let records = select(&view, tables)?;
        let consulted = join_all(records.iter().map(|record| self.inner.protector.consult(record)));
        let (verdicts, consulted) = tokio::join!(self.verdicts(tables), consulted);
        let mut verdicts = verdicts?;
        let latest = self.inner.catalog.view();
        let epoch_in = |view: &CatalogView, table: &str| Some(view.table(table)?.owner()?.epoch);
        if records
            .iter()
            .any(|record| epoch_in(&view, &record.name) != epoch_in(&latest, &record.name))
        {
            // The witness may have named another owner.
            verdicts = self.verdicts(tables).await?;
        }
        let of_witness: BTreeMap<&String, _> = records.iter().map(|record| &record.name).zip(consulted).collect();
        let mut statuses: Vec<TableDrStatus> = verdicts.into_iter().map(|verdict| verdict.status).collect();
        for status in &mut statuses {
            let (Some(protection), Some(Some(verdict))) = (&mut status.protection, of_witness.get(&status.table))
            else {
                continue;
            };
            protection.verdict = verdict.describe();
            protection.owner_renews = verdict.owner_renews();
            let ours = latest.table(&status.table).and_then(TableRecord::owner);
            if protection.protected && !ours.is_some_and(|ours| verdict.is_protected(ours)) {
                protection.protected = false;
                protection.cause = match verdict.error() {
                    Some(error) => format!("{} cannot use the witness: {error}", view.region_name),
                    None => "the witness does not call the table protected".to_owned(),
                };
            }
        }
        Ok(statuses)
    }

    /// Surveys the regions, and does so again if an owner lacks a leader, to tell an election from a lost quorum.
    async fn verdicts(&self, tables: &[String]) -> Result<Vec<Verdict>> {
        let (verdicts, outages) = Box::pin(self.survey(tables, &Outages::new())).await?;
        if outages.is_empty() {
            return Ok(verdicts);
        }
        tokio::time::sleep(self.inner.catalog.allow_for_delay(ELECTION_GRACE)).await;
        Ok(Box::pin(self.survey(tables, &outages)).await?.0)
    }

    async fn survey(&self, tables: &[String], earlier: &Outages) -> Result<(Vec<Verdict>, Outages)> {
        let (started, view) = (self.inner.clock.monotonic(), self.inner.catalog.view());
        let records = select(&view, tables)?;
        if records.is_empty() {
            return Ok((Vec::new(), Outages::new()));
        }
        let requests = view
            .peers
            .values()
            .map(|peer| self.ask_facts(&view, peer, &records, !earlier.is_empty()));
        let (observed, peers) = tokio::join!(self.observe(&records), join_all(requests));
        let peers: BTreeMap<&String, PeerFacts> = view.peers.keys().zip(peers).collect();
        let elapsed_ms = millis_up(self.inner.clock.monotonic().saturating_sub(started));

        let latest = self.inner.catalog.view();
        let (mut verdicts, mut outages) = (Vec::new(), Outages::new());
        for record in records {
            // Facts of the latest view reveal a change of the owner during the survey.
            let own = table_facts(
                &self.inner.owners,
                &latest,
                latest.table_or_error(&record.name)?,
                Some(&observed),
            );
            let mut responses = BTreeMap::from([(view.region_name.as_str(), Response::Facts(&own))]);
            for (peer, facts) in peers.iter().filter(|(peer, _)| record.links.contains_key(**peer)) {
                let response = match facts {
                    Ok(tables) => tables.get(&record.name).map_or(Response::NoTable, Response::Facts),
                    Err(error) if error.reason() == Reason::PeerNotFound => Response::Mismatch(error.message()),
                    Err(error) => Response::Failed(error.message()),
                };
                responses.insert(peer.as_str(), response);
            }
            let survey = Survey {
                table: &record.name,
                ownership: record.owner().ok_or_else(|| not_replicated(&record.name))?,
                max_rpo_ms: record.max_rpo.as_ref().map(|limit| limit.ms),
                elapsed_ms,
                earlier_outage: earlier.get(&record.name),
                responses,
            };
            outages.extend(survey.outage().map(|outage| (record.name.clone(), outage.clone())));
            verdicts.push(Verdict {
                status: survey.status(),
                can_switch_over: survey.can_switch_over(&view.region_name),
                better: survey.better_than(&view.region_name).map(str::to_owned),
                fit: survey.fit_regions(),
            });
        }
        Ok((verdicts, outages))
    }

    /// What this region would lack if it took over the table now. An owner lacks nothing.
    pub(crate) async fn assess_failover(&self, table: &str) -> Result<Assessment> {
        let verdict = self.verdicts(&[table.to_owned()]).await?.pop();
        let Verdict {
            status,
            can_switch_over,
            better,
            fit,
        } = verdict.ok_or_else(|| not_replicated(table))?;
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
            can_switch_over,
            better,
            fit,
        })
    }

    /// Records whether this node's disk and clock allow writes. Its tablets do not know that.
    pub fn set_can_write(&self, can_write: bool) {
        self.inner.can_write.store(can_write, Ordering::Relaxed);
    }

    /// Serves [`PeerCall::DrStatus`].
    pub(super) async fn on_dr_status(&self, from: &RegionIdentity, request: &FactsRequest) -> Result<RegionFacts> {
        let view = self.inner.catalog.view();
        check_peer(&view, from)?;
        let names: BTreeSet<&String> = request.tables.iter().collect();
        let records = names.into_iter().filter_map(|name| view.table(name));
        let records: Vec<&TableRecord> = records.filter(|table| self.is_shared(table, &from.name)).collect();
        let limit = self.inner.catalog.allow_for_delay(OBSERVE_TIMEOUT);
        let observed = timeout(limit, self.observe(&records)).await.ok();
        let latest = self.inner.catalog.view();
        let records = records.iter().filter_map(|record| latest.table(&record.name));
        let tables = records.map(|record| table_facts(&self.inner.owners, &latest, record, observed.as_ref()));
        Ok(RegionFacts {
            tables: tables.collect(),
        })
    }

    /// True if the peer may replicate the table.
    pub fn is_granted(&self, peer: &str, table: &str) -> bool {
        self.inner.admin.grants.allow(peer, table)
    }

    /// INV-65: a peer learns nothing about a table that it is not granted.
    fn is_shared(&self, table: &TableRecord, peer: &str) -> bool {
        table.links.contains_key(peer) && self.is_granted(peer, &table.name)
    }

    async fn observe(&self, records: &[&TableRecord]) -> Observation {
        let started_ms = self.inner.clock.now_ms();
        let only = match records {
            [record] => Some(record.name.as_str()),
            _ => None,
        };
        let limit = self.inner.catalog.allow_for_delay(CATALOG_TIMEOUT);
        let barrier = timeout(limit, self.inner.catalog.read_barrier());
        let (links, reports, barrier) = tokio::join!(self.status(only, true), self.inner.reports(), barrier);
        Observation {
            started_ms,
            // It fails only for a table that was just dropped.
            links: links.unwrap_or_default(),
            led: reports.iter().flat_map(|report| &report.led).copied().collect(),
            writable: reports.into_iter().flat_map(|report| report.writable).collect(),
            has_catalog_quorum: matches!(barrier, Ok(Ok(()))),
        }
    }

    /// With `ask_all`, several nodes are asked and the best report counts: one may be cut off from a healthy majority.
    pub(super) async fn ask_facts(
        &self,
        view: &CatalogView,
        peer: &PeerRecord,
        records: &[&TableRecord],
        ask_all: bool,
    ) -> PeerFacts {
        if !records.iter().any(|table| table.links.contains_key(&peer.name)) {
            return Ok(BTreeMap::new());
        }
        self.check_address()?;
        let shared = records.iter().filter(|table| self.is_shared(table, &peer.name));
        let call = PeerCall::DrStatus(FactsRequest {
            tables: shared.map(|table| table.name.clone()).collect(),
        });
        let link = self.inner.admin.peers.link(peer);
        let ask = |lane| link.call_on_lane(lane, RegionIdentity::of(view), call.clone());
        let limit = self.inner.catalog.allow_for_delay(PEER_TIMEOUT) + self.inner.monitor.peer_slack(&peer.name);
        if ask_all {
            let mut calls = Vec::new();
            for lane in 0..HEDGE_LANES {
                calls.push(receive_facts(limit, ask(lane)));
            }
            let best = join_all(calls).await.into_iter().min_by_key(severity);
            return best.unwrap_or_else(|| Err(timed_out()));
        }
        let hedged = async {
            let mut first = ask(0);
            if let Ok(response) = timeout(HEDGE_AFTER, &mut first).await {
                return response;
            }
            let attempts = std::iter::once(first).chain((1..HEDGE_LANES).map(ask));
            select_ok(attempts).await.map(|(response, _)| response)
        };
        receive_facts(limit, hedged).await
    }
}

async fn receive_facts(limit: Duration, call: impl Future<Output = Result<PeerReply>>) -> PeerFacts {
    let response = timeout(limit, call).await.map_err(|_| timed_out())??;
    let tables = RegionFacts::from_reply(response)?.tables;
    Ok(tables.into_iter().map(|facts| (facts.table.clone(), facts)).collect())
}

fn timed_out() -> Error {
    let message = format!("timed out after {PEER_TIMEOUT:?}");
    Error::unavailable(Reason::PeerUnreachable, message, HEDGE_AFTER)
}

/// The number of tables with an outage. No report is worse than any.
fn severity(facts: &PeerFacts) -> usize {
    match facts {
        Ok(tables) => tables.values().filter(|table| table.outage.is_some()).count(),
        Err(_) => usize::MAX,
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
