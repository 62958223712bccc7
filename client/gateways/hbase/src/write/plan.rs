//! Divides a `Multi` into steps, and assembles the response from their outcomes.
//!
//! The steps are in the order in which HBase runs them. It collects the puts and deletes of a batch until an increment,
//! an append or the end, and then writes them at once. So a Get overtakes the collected mutations, and a delete masks a
//! put that follows it. Only the order within a row matters, so steps of different rows run together, in *stages*.

use super::mutation::{Block, Mutation};
use super::row_write::{Outcome, RowWrite};
use crate::call::{Caller, Reply};
use crate::catalog::MappedFamily;
use crate::exception::{Class, Exception, Result};
use crate::pb::{self, mutation_proto::MutationType};
use crate::{cell::Cell, read};
use bytes::Bytes;
use std::collections::{BTreeSet, HashMap};

/// The table of a region action.
#[derive(Clone, Copy)]
pub(super) struct Destination<'a> {
    /// The table's position among the tables of the request.
    pub(super) table: usize,
    pub(super) families: &'a [MappedFamily],
}

pub(super) enum Step<'a> {
    Get {
        /// The position of its region action.
        region: usize,
        table: Option<usize>,
        get: &'a pb::Get,
    },
    Write {
        table: usize,
        write: RowWrite<'a>,
    },
}

#[derive(Default)]
pub(super) struct Plan<'a> {
    pub(super) steps: Vec<Step<'a>>,
    /// The tables that lack a family which the request names. They may be out of date.
    pub(super) doubted: BTreeSet<usize>,
    /// One for each region action.
    shapes: Vec<Result<Shape>>,
    nonce_group: u64,
    has_request_condition: bool,
}

/// Where the results of a region action come from.
enum Shape {
    /// The client's index and the step of each action.
    Batch(Vec<(u32, Result<usize>)>),
    /// One step for all actions, unless there are none.
    Atomic {
        step: Option<usize>,
        actions: usize,
        has_condition: bool,
    },
}

/// Consecutive steps of a row can share a stage if they have the same kind, and that is not `Exact`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Get,
    Plain,
    Exact,
}

impl<'a> Plan<'a> {
    /// `destinations` has an entry for each region action, which is `None` for `hbase:meta`.
    pub(super) fn new(
        request: &'a pb::MultiRequest,
        cells: &'a [Cell],
        destinations: &[Result<Option<Destination<'_>>>],
    ) -> Result<Plan<'a>> {
        if request.condition.is_some() && request.region_action.len() > 1 {
            return Err(Exception::unsupported("one condition for several regions"));
        }
        let mut plan = Plan {
            nonce_group: request.nonce_group(),
            has_request_condition: request.condition.is_some(),
            ..Plan::default()
        };
        let mut block = Block(cells);
        for (region, (actions, destination)) in request.region_action.iter().zip(destinations).enumerate() {
            let mut shares = Vec::with_capacity(actions.action.len());
            for action in &actions.action {
                let count = action.mutation.as_ref().and_then(|proto| proto.associated_cell_count);
                shares.push((action, block.take(count)?));
            }
            let condition = request.condition.as_ref().or(actions.condition.as_ref());
            let shape = destination.clone().and_then(|destination| {
                if actions.atomic() || condition.is_some() {
                    plan.add_atomic(writable(destination)?, &shares, condition)
                } else {
                    Ok(plan.add_batch(region, destination, &shares))
                }
            });
            plan.shapes.push(shape);
        }
        block.finish()?;
        Ok(plan)
    }

    /// The positions of the steps of each stage, in ascending order.
    pub(super) fn stages(&self) -> Vec<Vec<usize>> {
        let all_are = |kind| self.steps.iter().all(|step| step.kind() == kind);
        if all_are(Kind::Plain) || all_are(Kind::Get) {
            return vec![(0..self.steps.len()).collect()];
        }
        let (mut stages, mut latest) = (Vec::<Vec<usize>>::new(), HashMap::new());
        for (at, step) in self.steps.iter().enumerate() {
            let kind = step.kind();
            let stage = match latest.get(&step.row()) {
                None => 0,
                Some(&(stage, before)) => stage + usize::from(before != kind || kind == Kind::Exact),
            };
            latest.insert(step.row(), (stage, kind));
            stages.resize_with(stages.len().max(stage + 1), Vec::new);
            stages[stage].push(at);
        }
        stages
    }

    /// `outcomes` has one entry for each step.
    pub(super) fn reply(&self, caller: &Caller, outcomes: Vec<Result<Outcome>>) -> Reply {
        let mut results = Results {
            caller,
            outcomes,
            cells: Vec::new(),
        };
        let mut response = pb::MultiResponse {
            processed: (self.has_request_condition && self.shapes.is_empty()).then_some(true),
            ..pb::MultiResponse::default()
        };
        for shape in &self.shapes {
            let region = match shape {
                Err(error) => Err(error.clone()),
                Ok(Shape::Batch(actions)) => Ok(results.of_batch(actions)),
                Ok(Shape::Atomic {
                    step,
                    actions,
                    has_condition,
                }) => results.of_atomic(*step, *actions, *has_condition).inspect(|region| {
                    // Clients before 2.4 look here.
                    if self.has_request_condition || !has_condition {
                        response.processed = region.processed;
                    }
                }),
            };
            response
                .region_action_result
                .push(region.unwrap_or_else(|error| pb::RegionActionResult {
                    exception: Some(to_pair(error)),
                    ..pb::RegionActionResult::default()
                }));
        }
        Reply::with_cells(&response, results.cells)
    }

    fn add_atomic(
        &mut self,
        destination: Destination<'_>,
        actions: &[(&'a pb::Action, &'a [Cell])],
        condition: Option<&pb::Condition>,
    ) -> Result<Shape> {
        let mut mutations = Vec::new();
        for (action, cells) in actions {
            mutations.push(to_mutation(action, cells)?);
        }
        let mut step = None;
        if !mutations.is_empty() {
            let write = RowWrite::atomic(mutations, condition, self.nonce_group, destination.families);
            let write = write.inspect_err(|error| self.doubt(destination, error))?;
            step = Some(self.add_write(destination.table, write));
        }
        Ok(Shape::Atomic {
            step,
            actions: actions.len(),
            has_condition: condition.is_some(),
        })
    }

    fn add_batch(
        &mut self,
        region: usize,
        destination: Option<Destination<'_>>,
        actions: &[(&'a pb::Action, &'a [Cell])],
    ) -> Shape {
        let table = destination.map(|destination| destination.table);
        let (mut results, mut collected) = (Vec::with_capacity(actions.len()), Vec::with_capacity(actions.len()));
        for (position, (action, cells)) in (0..).zip(actions) {
            let index = action.index.unwrap_or(position);
            if let (Some(get), None, None) = (&action.get, &action.mutation, &action.service_call) {
                results.push((index, Ok(self.steps.len())));
                self.steps.push(Step::Get { region, table, get });
                continue;
            }
            let checked = to_mutation(action, cells).and_then(|mutation| {
                let destination = writable(destination)?;
                let checked = mutation.check(destination.families);
                checked.inspect_err(|error| self.doubt(destination, error))?;
                Ok((destination.table, mutation))
            });
            match checked {
                Err(error) => results.push((index, Err(error))),
                Ok((table, mutation)) if mutation.is_delta() => {
                    self.add_collected(table, &mut collected, &mut results);
                    let step = self.add_write(table, RowWrite::single(mutation, self.nonce_group));
                    results.push((index, Ok(step)));
                }
                Ok((_, mutation)) => collected.push((index, mutation)),
            }
        }
        if let Some(table) = table {
            self.add_collected(table, &mut collected, &mut results);
        }
        Shape::Batch(results)
    }

    /// The mutations of a row that has a delete become one step, so that they affect each other as in HBase.
    fn add_collected(
        &mut self,
        table: usize,
        collected: &mut Vec<(u32, Mutation<'a>)>,
        results: &mut Vec<(u32, Result<usize>)>,
    ) {
        let deletes = collected
            .iter()
            .filter(|(_, mutation)| mutation.kind == MutationType::Delete);
        let mut shared: HashMap<Bytes, Option<usize>> = deletes.map(|(_, delete)| (delete.row.clone(), None)).collect();
        self.steps.reserve(collected.len());
        for (index, mutation) in collected.drain(..) {
            let next = self.steps.len();
            let step = shared
                .get_mut(&mutation.row)
                .map_or(next, |step| *step.get_or_insert(next));
            if let Some(Step::Write { write, .. }) = self.steps.get_mut(step) {
                write.mutations.push(mutation);
            } else {
                self.add_write(table, RowWrite::single(mutation, self.nonce_group));
            }
            results.push((index, Ok(step)));
        }
    }

    fn add_write(&mut self, table: usize, write: RowWrite<'a>) -> usize {
        self.steps.push(Step::Write { table, write });
        self.steps.len() - 1
    }

    fn doubt(&mut self, destination: Destination<'_>, error: &Exception) {
        if error.class == Class::NoSuchColumnFamily {
            self.doubted.insert(destination.table);
        }
    }
}

impl Step<'_> {
    fn kind(&self) -> Kind {
        match self {
            Step::Get { .. } => Kind::Get,
            Step::Write { write, .. } if write.is_plain() => Kind::Plain,
            Step::Write { .. } => Kind::Exact,
        }
    }

    fn row(&self) -> (Option<usize>, &[u8]) {
        match self {
            Step::Get { table, get, .. } => (*table, &get.row),
            Step::Write { table, write } => (Some(*table), &write.row),
        }
    }
}

/// Moves outcomes into the response. The cell block must have the order of the results.
struct Results<'a> {
    caller: &'a Caller,
    outcomes: Vec<Result<Outcome>>,
    cells: Vec<Cell>,
}

impl Results<'_> {
    /// Whether the step was processed, and its result.
    fn take(&mut self, step: usize) -> Result<(bool, Option<pb::Result>)> {
        let outcome = self.outcomes[step].as_mut().map_err(|error| error.clone())?;
        let result = outcome
            .result
            .take()
            .map(|found| read::to_result(self.caller, found, &mut self.cells));
        Ok((outcome.processed, result))
    }

    /// Returns the result or exception of each action of a batch. The result must not say `processed`, or clients would
    /// ignore the exceptions of the actions.
    fn of_batch(&mut self, actions: &[(u32, Result<usize>)]) -> pb::RegionActionResult {
        let mut region = pb::RegionActionResult::default();
        region.result_or_exception.reserve(actions.len());
        for (index, step) in actions {
            let (result, exception) = match step.clone().and_then(|step| self.take(step)) {
                Ok((_, result)) => (Some(result.unwrap_or_default()), None),
                Err(error) => (None, Some(to_pair(error))),
            };
            region.result_or_exception.push(pb::ResultOrException {
                index: Some(*index),
                result,
                exception,
                ..pb::ResultOrException::default()
            });
        }
        region
    }

    /// The actions carry no index, so their results are numbered by position. The first has all returned cells.
    fn of_atomic(
        &mut self,
        step: Option<usize>,
        actions: usize,
        has_condition: bool,
    ) -> Result<pb::RegionActionResult> {
        let (processed, mut first) = step.map_or(Ok((true, None)), |step| self.take(step))?;
        let entry = |index| pb::ResultOrException {
            index: Some(index),
            // Client 2.1 reports the outcome of a condition only if there is no result.
            result: first.take().or_else(|| (!has_condition).then(pb::Result::default)),
            ..pb::ResultOrException::default()
        };
        Ok(pb::RegionActionResult {
            result_or_exception: (0..).take(actions).map(entry).collect(),
            exception: None,
            processed: Some(processed),
        })
    }
}

fn writable(destination: Option<Destination<'_>>) -> Result<Destination<'_>> {
    destination.ok_or_else(|| Exception::unsupported("writes to hbase:meta"))
}

fn to_mutation<'a>(action: &pb::Action, cells: &'a [Cell]) -> Result<Mutation<'a>> {
    match (&action.mutation, &action.get, &action.service_call) {
        (_, _, Some(_)) => Err(Exception::unsupported("coprocessors")),
        (Some(proto), None, None) => Mutation::new(proto, cells),
        _ => Err(Exception::invalid(
            "an action must be one mutation, or a Get that is not atomic",
        )),
    }
}

fn to_pair(error: Exception) -> pb::NameBytesPair {
    pb::NameBytesPair {
        name: error.class.java_name().to_owned(),
        value: Some(error.message.into()),
    }
}
