//! Runs an operator's disaster recovery commands through the admin API. During the faults, each may fail.

use super::late::Promotion;
use super::story::Step;
use super::{Ledger, TABLE};
use crate::audit::PAUSE;
use crate::control::{Control, Stage};
use crate::site::{REGIONS, Site};
use crate::topology::newest_view;
use crate::workload::connect_single_attempt;
use crate::{sync, time};
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::Writer;
use tidemark_client::{Admin, ClientError, ErrorKind, FailoverOptions, Ownership, Reason, ReplicationMode};

pub(crate) const SWITCHED_OVER: &str = "switchover during the faults";
pub(crate) const ABORTED: &str = "switchover refused or rolled back";
pub(crate) const MODE_CHANGED: &str = "mode changed";
pub(crate) const FORCED: &str = "failover from an unreachable owner";
pub(super) const MARKS: [&str; 4] = [SWITCHED_OVER, ABORTED, MODE_CHANGED, FORCED];

/// The operator abandons a mode change after this long.
const MODE_TIMEOUT: Duration = Duration::from_secs(2);

/// How far the story's forced failover has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failover {
    Pending,
    /// It has created this epoch, and no request is in flight.
    Done(u32),
    /// There is none, or an attempt without a response may still take effect at any time.
    Untracked,
}

pub(super) struct Operator<'a> {
    pub(super) links: sync::Operator,
    ledger: &'a Ledger,
    control: &'a Control,
    sites: &'a [Arc<Site>],
    began: Duration,
    failover: Cell<Failover>,
}

impl<'a> Operator<'a> {
    pub(super) async fn connect(ledger: &'a Ledger, control: &'a Control, sites: &'a [Arc<Site>]) -> Operator<'a> {
        Operator {
            began: time::elapsed(),
            links: sync::Operator::new(ledger.regions, control.clone()).await,
            ledger,
            control,
            sites,
            failover: Cell::new(if ledger.story.forces_a_failover() {
                Failover::Pending
            } else {
                Failover::Untracked
            }),
        }
    }

    /// Executes steps until the faults end. A planned failover is executed even if they end first.
    pub(super) async fn play(&self) -> turmoil::Result {
        for step in &self.ledger.story.steps {
            if self.control.stage() >= Stage::Healed && self.failover.get() != Failover::Pending {
                break;
            }
            tracing::info!(?step, "operator");
            if let Err(error) = self.execute(*step).await {
                tracing::info!(?step, %error, "operator failed");
                self.control.mark(ABORTED, error.reason() == Reason::SwitchoverAborted);
                ensure_explicable(error)?;
            }
        }
        Ok(())
    }

    async fn execute(&self, step: Step) -> Result<(), ClientError> {
        match step {
            Step::Wait(time) => tokio::time::sleep(time).await,
            Step::Until(time) => tokio::time::sleep((self.began + time).saturating_sub(time::elapsed())).await,
            Step::Switchover {
                via,
                by,
                catch_up_timeout,
                timeout,
            } => {
                let (admin, to) = (self.admin(via), REGIONS[(self.newest().0 + by) % self.ledger.regions]);
                let switchover = admin.switchover(TABLE, to, Some(catch_up_timeout));
                if let Ok(outcome) = tokio::time::timeout(timeout, switchover).await {
                    self.control.mark(SWITCHED_OVER, outcome?.from != to);
                }
            }
            Step::ChangeMode(via) => {
                let mode = match self.newest().1 {
                    ReplicationMode::ActiveActive => ReplicationMode::ActivePassive,
                    ReplicationMode::ActivePassive => ReplicationMode::ActiveActive,
                };
                let admin = self.admin(via);
                if let Ok(outcome) = tokio::time::timeout(MODE_TIMEOUT, admin.set_mode(TABLE, mode)).await {
                    self.control.mark(MODE_CHANGED, outcome?.mode == mode);
                }
            }
            Step::Failover(region) => self.fail_over(region).await?,
        }
        Ok(())
    }

    /// Repeats the failover until it succeeds. The client does not retry, so that every lost attempt is known.
    async fn fail_over(&self, region: usize) -> Result<(), ClientError> {
        let (dry_run, force) = (false, true);
        let mut is_tracked = true;
        self.ledger.begin_forced_period();
        let outcome = loop {
            let Ok(client) = connect_single_attempt(region).await else {
                self.links.pause(format!("{} is unreachable", REGIONS[region])).await;
                continue;
            };
            match client
                .admin()
                .failover(TABLE, FailoverOptions::default().dry_run(dry_run).force(force))
                .await
            {
                Ok(outcome) => break outcome,
                Err(error) => {
                    is_tracked = false;
                    self.links.pause(format!("the failover fails: {error}")).await;
                    ensure_explicable(error)?;
                }
            }
        };
        tracing::info!(?outcome, "operator");
        self.control
            .mark(FORCED, outcome.from != REGIONS[region] && !outcome.owner_reachable);
        if outcome.ownership.mode == ReplicationMode::ActivePassive {
            let (region, epoch) = (REGIONS[region], outcome.ownership.epoch);
            self.ledger.note_promotion(Promotion { region, epoch });
        }
        self.failover.set(if is_tracked {
            Failover::Done(outcome.ownership.epoch)
        } else {
            Failover::Untracked
        });
        Ok(())
    }

    /// Ends the period in which the checker accepts two writers, once all tablets have learned of the failover.
    pub(super) async fn close_forced_period(&self) {
        let agreed = || agreed_writer(self.sites, self.ledger.regions, TABLE);
        loop {
            match self.failover.get() {
                Failover::Untracked => return,
                Failover::Done(epoch) if agreed().is_ok_and(|writer| writer.epoch >= epoch) => {
                    return self.ledger.end_forced_period();
                }
                _ => tokio::time::sleep(PAUSE / 4).await,
            }
        }
    }

    /// Without faults, a switchover must eventually succeed, whatever the earlier ones have left behind.
    pub(super) async fn switch_over_when_healed(&self) -> turmoil::Result {
        let (admin, to) = (self.admin(0), REGIONS[(self.newest().0 + 1) % self.ledger.regions]);
        while let Err(error) = admin.switchover(TABLE, to, None).await {
            self.links.pause(format!("the last switchover fails: {error}")).await;
            ensure_explicable(error)?;
        }
        Ok(())
    }

    /// The owner and the mode of the greatest epoch that a running tablet has.
    fn newest(&self) -> (usize, ReplicationMode) {
        let tablets = self.sites.iter().flat_map(|site| site.tablets());
        let own = tablets.filter(|tablet| tablet.descriptor().table_name == TABLE);
        let writers = own.filter_map(|tablet| tablet.schema()?.writer.clone());
        let story = &self.ledger.story;
        let newest = writers.max_by_key(|writer| writer.epoch);
        newest.map_or((story.owner, story.mode), |writer| (region(&writer), writer.mode))
    }

    fn admin(&self, region: usize) -> Admin {
        self.links.clients[region].admin()
    }
}

/// Fails on an error that no fault explains.
pub(super) fn ensure_explicable(error: ClientError) -> Result<(), ClientError> {
    match error.kind() {
        ErrorKind::Internal | ErrorKind::InvalidArgument | ErrorKind::Unsupported => Err(error),
        _ => Ok(()),
    }
}

fn region(writer: &Writer) -> usize {
    usize::from(writer.owner.0) - 1
}

/// Waits until all tablets of the table have the same unfenced owner and every region reports it. Returns the owner.
pub(crate) async fn await_owner(operator: &sync::Operator, sites: &[Arc<Site>], table: &str) -> usize {
    let check = async || -> turmoil::Result<usize> {
        let writer = agreed_writer(sites, operator.clients.len(), table)?;
        if writer.fenced {
            return Err(format!("{writer:?} is fenced").into());
        }
        for client in &operator.clients {
            let status = client.admin().dr_status(&[table]).await?;
            let agrees = status.tables.first().is_some_and(|table| {
                let ownership = Ownership::of(table);
                (ownership.epoch, &ownership.owner, ownership.mode) == (writer.epoch, &writer.owner_name, writer.mode)
                    && ownership.switching_to.is_none()
                    && table.owner_reachable
            });
            if !agrees {
                return Err(format!("the tablets have {writer:?}, and a region reports {status:?}").into());
            }
        }
        Ok(region(&writer))
    };
    loop {
        match check().await {
            Ok(owner) => return owner,
            Err(why) => operator.pause(format!("{table} has no agreed owner: {why}")).await,
        }
    }
}

/// The ownership that every tablet of the table has applied, if all have the same epoch. It is fenced if any is.
fn agreed_writer(sites: &[Arc<Site>], regions: usize, table: &str) -> Result<Writer, String> {
    let mut writers = Vec::new();
    for (region, name) in REGIONS.iter().enumerate().take(regions) {
        let view = newest_view(sites, region).ok_or(format!("{name} is down"))?;
        let record = view.table(table).ok_or(format!("{name} lacks the table"))?;
        for tablet in view.tablets_of(record.id) {
            let nodes = sites.iter().filter(|site| site.region == region);
            let schemas = nodes.filter_map(|site| site.running()?.tablets.get(tablet.id)?.schema());
            let newest = schemas.max_by_key(|schema| schema.revision);
            let writer = newest.and_then(|schema| schema.writer.clone());
            writers.push(writer.ok_or(format!("{} of {name} has no owner", tablet.id))?);
        }
    }
    if writers.windows(2).any(|two| two[0].epoch != two[1].epoch) {
        return Err(format!("the tablets have {writers:?}"));
    }
    let writer = writers.into_iter().max_by_key(|writer| writer.fenced);
    writer.ok_or_else(|| "there is no tablet".to_owned())
}
