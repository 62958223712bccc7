//! Probes of one address, and the first contact with a region. That asks all seeds who they are, and fails if they
//! disagree or refuse the client.

use crate::error::{ClientError, Delivery, Failure};
use crate::rpc::connections::Connection;
use crate::rpc::expectation::Identity;
use crate::rpc::shared::Shared;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tokio::time::Instant;

/// How long to wait for a seed that is unlikely to contradict the first one. A frozen seed adds this to the startup.
const AGREEMENT_WAIT: Duration = Duration::from_millis(100);

/// What a probe asks.
#[derive(Clone, Copy)]
pub(crate) struct Question<'a> {
    pub(crate) tables: &'a [String],
    /// Whether the node should add the reports of the other nodes.
    pub(crate) is_relayed: bool,
    pub(crate) deadline: Instant,
}

/// One node's reaction to a probe.
pub(crate) struct Probed {
    pub(crate) address: Arc<str>,
    /// The node's identity, which is present even if the node responded with an error.
    identity: Option<Identity>,
    pub(crate) outcome: Result<v1::ProbeResponse, Failure>,
}

impl Probed {
    /// The failure that makes the node useless to this client. Lacking a grant, or an overload, does not.
    fn failure(&self) -> Option<&Failure> {
        let failure = self.outcome.as_ref().err()?;
        (self.identity.is_none() || failure.error.kind() == ErrorKind::Unauthenticated).then_some(failure)
    }

    /// The number of nodes that the response reports on.
    fn reports(&self) -> usize {
        self.outcome.as_ref().map_or(0, |response| 1 + response.others.len())
    }

    /// Whether another node behind the same address would tell no more.
    fn is_conclusive(&self, question: Question<'_>) -> bool {
        match &self.outcome {
            Ok(_) if !question.is_relayed => true,
            Ok(response) => !response.nodes.is_empty() && self.reports() > response.nodes.len() / 2,
            Err(failure) => failure.is_refusal() || matches!(failure.delivery, Delivery::Local | Delivery::Responded),
        }
    }
}

impl Shared {
    /// How long a probe of the region waits now.
    pub(crate) fn probe_timeout(&self, region: usize) -> Duration {
        self.regions[region].probe_latency.timeout(self.options.probe_timeout)
    }

    /// How long a request waits for a probe of each region. A running probe may have to finish first.
    pub(crate) fn probe_wait(&self) -> Duration {
        let timeouts = (0..self.regions.len()).map(|region| self.probe_timeout(region));
        2 * timeouts.max().unwrap_or_default()
    }

    /// Makes first contact, unless the request's headers already single out the region.
    pub(crate) async fn ensure_identified(&self, region: usize, deadline: Instant) -> Result<(), Failure> {
        if self.regions[region].connections.expectation.is_specific() {
            Ok(())
        } else {
            self.identify(region, deadline).await
        }
    }

    /// Learns the region's identity from its seeds. A failure is [`Delivery::Local`] if trying again is pointless, and
    /// otherwise [`Delivery::Unsent`].
    pub(crate) async fn identify(&self, region: usize, deadline: Instant) -> Result<(), Failure> {
        let state = &self.regions[region];
        let started = Instant::now();
        let answers = self.ask_seeds(region, deadline).await;
        let identities = answers.iter().filter_map(|answer| answer.identity.as_ref());
        if identities.clone().next().is_some() {
            if !state.connections.expectation.learn(identities) {
                return Err(Failure::local(disagreement(&answers)));
            }
            self.publish_active();
        }
        if answers.iter().any(|a| a.identity.is_some() && a.failure().is_none()) {
            // The first requests must not wait for a seed that is frozen.
            let silent = state
                .seeds
                .iter()
                .filter(|seed| answers.iter().all(|a| a.address != **seed));
            for (node, _) in silent.filter_map(|seed| state.connections.node(seed).ok()) {
                node.record_unreachable();
            }
            return Ok(());
        }
        let failures = answers.iter().filter_map(Probed::failure);
        let refusals: Vec<&Failure> = failures.clone().filter(|f| f.is_refusal()).collect();
        let Some(failure) = refusals.first().copied().or(failures.clone().next_back()) else {
            let message = format!("no node responded within {} ms", started.elapsed().as_millis());
            let error = ClientError::new(ErrorKind::Unavailable, Reason::NoRegion, message)
                .with_action("check that the region's servers are running and that the address is correct");
            return Err(Failure::unsent(error.at(&state.name(), &state.seeds.join(","))));
        };
        // The region may be down, with some of its addresses reused. Another region can then take over.
        let about_client = refusals.iter().filter(|f| f.error.reason() != Reason::WrongCluster);
        let is_final = refusals.len() == state.seeds.len()
            || about_client.count() > state.seeds.len() / 2
            || (self.regions.len() == 1 && !refusals.is_empty() && answers.len() == state.seeds.len());
        let error = failure.error.clone().at(&state.name(), failure.error.node());
        Err(if is_final {
            Failure::local(error)
        } else {
            Failure::unsent(error)
        })
    }

    /// Probes all seeds. After the first response, the others have only a short time.
    async fn ask_seeds(&self, region: usize, mut deadline: Instant) -> Vec<Probed> {
        let state = &self.regions[region];
        let is_specific = state.connections.expectation.is_specific();
        let question = Question {
            tables: &[],
            is_relayed: false,
            deadline,
        };
        let ask = |seed: &Arc<str>| self.probe_address(region, seed.clone(), question);
        let mut probes: FuturesUnordered<_> = state.seeds.iter().map(ask).collect();
        let mut answers: Vec<Probed> = Vec::new();
        while let Ok(Some(answer)) = tokio::time::timeout_at(deadline, probes.next()).await {
            let Some(answer) = answer else { continue };
            let members = answer.outcome.as_ref().map_or(&[][..], |response| &response.nodes);
            let is_accounted_for = |seed: &Arc<str>| {
                let has_answered = answers.iter().chain([&answer]).any(|other| other.address == *seed);
                has_answered || members.iter().any(|node| *node.address == **seed)
            };
            let wait = match answer.failure() {
                None if is_specific || state.seeds.iter().all(is_accounted_for) => Some(AGREEMENT_WAIT),
                // A seed that this cluster does not know may belong to a more distant one.
                None => Some(AGREEMENT_WAIT.max(self.probe_timeout(region) / 2)),
                Some(failure) => failure.is_refusal().then_some(self.probe_timeout(region)),
            };
            deadline = wait.map_or(deadline, |wait| deadline.min(Instant::now() + wait));
            answers.push(answer);
        }
        answers
    }

    /// Probes one address. Returns `None` if it is silent until the deadline.
    ///
    /// A load balancer may have given the pooled connection to a node that is dead, frozen or cut off, which says
    /// nothing about the region. So spare connections repeat the probe, and one that does better joins the pool.
    pub(crate) async fn probe_address(
        &self,
        region: usize,
        address: Arc<str>,
        question: Question<'_>,
    ) -> Option<Probed> {
        let state = &self.regions[region];
        // Once the region is down, no verdict depends on them.
        let is_down = self.read_failover(|failover, now| failover.is_down(region, now));
        let mut spares = if is_down { 0 } else { state.spares(&address) };
        let spares_at = question.deadline.min(Instant::now() + self.probe_timeout(region) / 3);
        let mut probes = FuturesUnordered::new();
        probes.push(self.probe_over(region, &address, state.connections.node(&address), question));
        let mut best: Option<Probed> = None;
        loop {
            let until = if spares > 0 { spares_at } else { question.deadline };
            let next = tokio::time::timeout_at(until, probes.next()).await;
            match next {
                Ok(Some(probed)) if probed.is_conclusive(question) => return Some(probed),
                Ok(Some(probed)) => {
                    if best.as_ref().is_none_or(|best| probed.reports() > best.reports()) {
                        best = Some(probed);
                    }
                }
                _ if spares > 0 && Instant::now() < question.deadline => {
                    for _ in 0..std::mem::take(&mut spares) {
                        probes.push(self.probe_over(region, &address, state.connections.spare(&address), question));
                    }
                }
                _ => return best,
            }
        }
    }

    async fn probe_over(
        &self,
        region: usize,
        address: &Arc<str>,
        connection: Result<Connection, Failure>,
        question: Question<'_>,
    ) -> Probed {
        let state = &self.regions[region];
        let probed = |identity: Option<Identity>, outcome: Result<v1::ProbeResponse, Failure>| Probed {
            address: address.clone(),
            identity,
            outcome: outcome.map_err(|failure| Failure {
                error: failure.error.at(&state.name(), address),
                ..failure
            }),
        };
        let (node, headers) = match connection {
            Ok(connection) => connection,
            Err(failure) => return probed(None, Err(failure)),
        };
        // The other half of the time is for the network.
        let wait = question.deadline.saturating_duration_since(Instant::now()) / 2;
        let request = v1::ProbeRequest {
            tables: question.tables.to_vec(),
            wait_ms: if question.is_relayed {
                wait.as_millis() as u32
            } else {
                0
            },
        };
        let (identity, outcome) = node.probe(headers, request).await;
        let probed = probed(identity, outcome);
        if probed.outcome.is_ok() && probed.is_conclusive(question) {
            state.connections.adopt(address, node);
        }
        probed
    }
}

fn disagreement(answers: &[Probed]) -> ClientError {
    let by_address = answers.iter().filter_map(|a| Some((&a.address, a.identity.as_ref()?)));
    let by_address: BTreeMap<_, _> = by_address.collect();
    let described: Vec<String> = by_address.iter().map(|(at, who)| format!("{at} is {who}")).collect();
    let message = format!("the addresses belong to different clusters: {}", described.join("; "));
    ClientError::new(ErrorKind::FailedPrecondition, Reason::WrongCluster, message)
        .with_action("remove the wrong addresses, or name the expected region and cluster (--expect-region, --cluster)")
}
