//! The `Multi` RPC: batches, RowMutations and their conditions. It runs the stages of a [`Plan`].

use super::context::Context;
use super::plan::{Destination, Plan, Step};
use super::row_write::{Outcome, RowWrite};
use super::{exact, plain};
use crate::bulkheads::CallKind;
use crate::call::{Call, Reply};
use crate::catalog::{MappedTable, Target};
use crate::cell::Cell;
use crate::exception::{Class, Exception, Result};
use crate::gateway::Gateway;
use crate::limits::{MULTI_CONCURRENT_READS, MULTI_CONCURRENT_WRITES, MULTI_GETS_PER_READ, MULTI_RESULT_BYTES_MAX};
use crate::{pb, read};
use futures::future::join_all;
use futures::{StreamExt, stream};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Outcomes with the positions of their steps.
type Outcomes = Vec<(usize, Result<Outcome>)>;

struct Multi<'a> {
    context: Context<'a>,
    /// The target of each region action.
    targets: Vec<Result<Target>>,
    tables: Vec<Arc<MappedTable>>,
    /// The size of the cells in the response so far.
    result_bytes: AtomicUsize,
}

pub(crate) async fn multi(gateway: &Gateway, call: &Call) -> Result<Reply> {
    let request: pb::MultiRequest = call.decode()?;
    let mut multi = Multi {
        context: Context::new(gateway, call),
        targets: Vec::new(),
        tables: Vec::new(),
        result_bytes: AtomicUsize::new(0),
    };
    for actions in &request.region_action {
        let target = gateway.catalog.target(&actions.region).await;
        if let Ok(Target::Region(region)) = &target
            && multi.tables.iter().all(|table| table.name != region.table.name)
        {
            multi.tables.push(region.table.clone());
        }
        multi.targets.push(target);
    }
    let mut plan = Plan::new(&request, &call.cells, &multi.destinations())?;
    if !plan.doubted.is_empty() {
        for &table in &plan.doubted {
            multi.tables[table] = gateway.catalog.reload(&multi.tables[table].name).await?;
        }
        plan = Plan::new(&request, &call.cells, &multi.destinations())?;
    }
    let kinds = plan.steps.iter().map(|step| match step {
        Step::Get { .. } => CallKind::Get,
        Step::Write { write, .. } => write.kind(),
    });
    let _place = match multi.tables.first().zip(kinds.max()) {
        Some((table, kind)) => Some(gateway.bulkheads.enter(&table.name, kind).await?),
        None => None,
    };
    // From here on the call must not fail as a whole, or the client would repeat the actions that have succeeded.
    let mut outcomes = Vec::with_capacity(plan.steps.len());
    for stage in plan.stages() {
        outcomes.extend(multi.run(&plan.steps, &stage).await);
    }
    for error in outcomes.iter_mut().filter_map(|(_, outcome)| outcome.as_mut().err()) {
        if error.class == Class::ResultTooLarge && call.caller.version < (1, 2) {
            error.class = Class::RegionTooBusy;
        }
    }
    outcomes.sort_by_key(|(step, _)| *step);
    Ok(plan.reply(&call.caller, outcomes.into_iter().map(|(_, outcome)| outcome).collect()))
}

impl Multi<'_> {
    fn destinations(&self) -> Vec<Result<Option<Destination<'_>>>> {
        let destination = |target: &Target| {
            let Target::Region(region) = target else {
                return None;
            };
            let table = self.tables.iter().position(|table| table.name == region.table.name)?;
            let families = &self.tables[table].families[..];
            Some(Destination { table, families })
        };
        let targets = self.targets.iter();
        targets
            .map(|target| target.as_ref().map(destination).map_err(Exception::clone))
            .collect()
    }

    async fn run(&self, steps: &[Step<'_>], stage: &[usize]) -> Outcomes {
        let (mut gets, mut plain, mut exact) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for &at in stage {
            match &steps[at] {
                Step::Get { region, get, .. } => gets.entry(*region).or_default().push((at, *get)),
                Step::Write { table, write } if write.is_plain() => plain.entry(*table).or_default().push((at, write)),
                Step::Write { table, write } => exact.push(self.write_exact(at, *table, write)),
            }
        }
        let (mut reads, mut writes) = (Vec::new(), Vec::new());
        for (region, gets) in &gets {
            for chunk in gets.chunks(MULTI_GETS_PER_READ) {
                reads.push(self.read(*region, chunk));
            }
        }
        for (table, plain) in &plain {
            writes.push(self.write_plain(*table, plain));
        }
        let (reads, writes, mut outcomes) = tokio::join!(
            stream::iter(reads).buffer_unordered(MULTI_CONCURRENT_READS).concat(),
            join_all(writes),
            stream::iter(exact)
                .buffer_unordered(MULTI_CONCURRENT_WRITES)
                .collect::<Outcomes>(),
        );
        outcomes.extend(reads);
        outcomes.extend(writes.into_iter().flatten());
        outcomes
    }

    async fn read(&self, region: usize, gets: &[(usize, &pb::Get)]) -> Outcomes {
        let copies: Vec<pb::Get> = gets.iter().map(|(_, get)| (*get).clone()).collect();
        let found = match (self.check_room(), &self.targets[region]) {
            (Ok(()), Ok(target)) => {
                self.context
                    .in_time(read::get_many(self.context.gateway, target, &copies))
                    .await
            }
            (Err(error), _) => Err(error),
            (_, Err(error)) => Err(error.clone()),
        };
        let found = found.unwrap_or_else(|error| gets.iter().map(|_| Err(error.clone())).collect());
        let outcome = |found| {
            let (processed, result) = (true, Some(found));
            self.count(Outcome { processed, result })
        };
        gets.iter()
            .zip(found)
            .map(|((at, _), found)| (*at, found.map(outcome)))
            .collect()
    }

    async fn write_plain(&self, table: usize, steps: &[(usize, &RowWrite<'_>)]) -> Outcomes {
        let writes: Vec<_> = steps.iter().map(|(_, write)| *write).collect();
        let results = plain::apply(self.context, self.tables[table].clone(), &writes).await;
        let steps = steps.iter().zip(results);
        steps
            .map(|((at, _), result)| (*at, result.map(|()| Outcome::without_result(true))))
            .collect()
    }

    async fn write_exact(&self, at: usize, table: usize, write: &RowWrite<'_>) -> (usize, Result<Outcome>) {
        if let Err(error) = self.check_room() {
            return (at, Err(error));
        }
        let outcome = exact::apply(self.context, self.tables[table].clone(), write).await;
        (at, outcome.map(|outcome| self.count(outcome)))
    }

    /// The client sends the refused actions again in another request.
    fn check_room(&self) -> Result<()> {
        if self.result_bytes.load(Ordering::Relaxed) < MULTI_RESULT_BYTES_MAX {
            return Ok(());
        }
        let message = format!("the results of the batch exceed {MULTI_RESULT_BYTES_MAX} bytes");
        Err(Exception::new(Class::ResultTooLarge, message))
    }

    fn count(&self, outcome: Outcome) -> Outcome {
        let cells = outcome.result.iter().flat_map(|found| &found.cells);
        self.result_bytes
            .fetch_add(cells.map(Cell::encoded_len).sum(), Ordering::Relaxed);
        outcome
    }
}
