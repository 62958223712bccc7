//! Tests of the order of a `Multi`, and of the shape of its response.

use super::fixtures::{NOW, comparison, families, in_row, long, proto, put};
use super::plan::{Destination, Plan, Step};
use super::row_write::Outcome;
use crate::call::Caller;
use crate::cell::Cell;
use crate::exception::{Class, Result};
use crate::pb::mutation_proto::MutationType::{self, Delete, Increment, Put};
use crate::pb::{self, CompareType};
use prost::Message;

fn mutation(kind: MutationType, cells: &[Cell]) -> pb::Action {
    let mutation = Some(proto(kind, cells));
    pb::Action {
        mutation,
        ..pb::Action::default()
    }
}

fn get(row: &'static str) -> pb::Action {
    let get = Some(pb::Get {
        row: row.into(),
        ..pb::Get::default()
    });
    pb::Action {
        get,
        ..pb::Action::default()
    }
}

fn request(atomic: bool, action: Vec<pb::Action>) -> pb::MultiRequest {
    let atomic = Some(atomic);
    let region_action = vec![pb::RegionAction {
        atomic,
        action,
        ..pb::RegionAction::default()
    }];
    pb::MultiRequest {
        region_action,
        ..pb::MultiRequest::default()
    }
}

fn plan<'a>(request: &'a pb::MultiRequest, cells: &'a [Cell]) -> Result<Plan<'a>> {
    let (table, families) = (0, &families()[..]);
    Plan::new(request, cells, &[Ok(Some(Destination { table, families }))])
}

fn respond(request: &pb::MultiRequest, processed: bool) -> pb::MultiResponse {
    let plan = plan(request, &[]).expect("the request is well-formed");
    let outcomes = plan
        .steps
        .iter()
        .map(|_| Ok(Outcome::without_result(processed)))
        .collect();
    let caller = Caller {
        version: (2, 6),
        uses_cell_blocks: true,
    };
    pb::MultiResponse::decode(&plan.reply(&caller, outcomes).message[..]).expect("the response is well-formed")
}

#[test]
fn steps_follow_the_order_of_a_region_server() {
    let (to_r, to_s) = (
        mutation(Put, &[put("f:a", NOW, "")]),
        mutation(Put, &[in_row("s", put("f:a", NOW, ""))]),
    );
    let (increment, delete) = (mutation(Increment, &[long("f:n", NOW, 1)]), mutation(Delete, &[]));
    let actions = vec![
        delete,
        to_s.clone(),
        to_r.clone(),
        to_s,
        get("r"),
        increment.clone(),
        increment,
        to_r,
    ];
    let request = request(false, actions);
    let plan = plan(&request, &[]).unwrap();
    let describe = |step: &Step<'_>| match step {
        Step::Get { .. } => "get".to_owned(),
        Step::Write { write, .. } => format!("{}{}", write.row.escape_ascii(), write.mutations.len()),
    };
    let steps: Vec<String> = plan.steps.iter().map(describe).collect();
    assert_eq!(steps, ["get", "r2", "s1", "s1", "r1", "r1", "r1"]);
    assert_eq!(plan.stages(), [vec![0, 2, 3], vec![1], vec![4], vec![5], vec![6]]);
}

#[test]
fn a_refused_action_fails_alone_in_a_batch_and_fails_all_if_atomic() {
    let mut actions = vec![mutation(Put, &[put("other:a", 1, "")]), mutation(Delete, &[])];
    (actions[0].index, actions[1].index) = (Some(7), Some(3));
    let batch = request(false, actions.clone());
    assert!(plan(&batch, &[]).unwrap().doubted.contains(&0));
    let region = respond(&batch, true).region_action_result.remove(0);
    let entries = region.result_or_exception.iter();
    let entries: Vec<_> = entries
        .map(|entry| (entry.index(), entry.result.is_some(), entry.exception.is_some()))
        .collect();
    assert_eq!(
        (entries, region.processed),
        (vec![(7, false, true), (3, true, false)], None)
    );
    let region = respond(&request(true, actions), true).region_action_result.remove(0);
    assert_eq!(region.exception.unwrap().name, Class::NoSuchColumnFamily.java_name());
}

#[test]
fn atomic_results_are_numbered_by_position_and_old_clients_find_the_outcome() {
    let shape = |request: &pb::MultiRequest, processed| {
        let response = respond(request, processed);
        let region = &response.region_action_result[0];
        let entries = region
            .result_or_exception
            .iter()
            .map(|entry| (entry.index(), entry.result.is_some()));
        (response.processed, region.processed, entries.collect::<Vec<_>>())
    };
    let mut request = request(true, vec![mutation(Put, &[put("f:a", 1, "")]), mutation(Delete, &[])]);
    assert_eq!(
        shape(&request, true),
        (Some(true), Some(true), vec![(0, true), (1, true)])
    );
    request.region_action[0].condition = Some(comparison("f:a", CompareType::Equal, "1"));
    assert_eq!(
        shape(&request, false),
        (None, Some(false), vec![(0, false), (1, false)])
    );
    request.condition = request.region_action[0].condition.take();
    assert_eq!(
        shape(&request, false),
        (Some(false), Some(false), vec![(0, false), (1, false)])
    );
}

#[test]
fn the_cell_counts_must_match_the_cell_block() {
    let cells = [put("f:a", 1, ""), put("f:b", 1, "")];
    for (count, is_valid) in [(-1, false), (1, false), (2, true), (3, false)] {
        let mut action = mutation(Put, &[]);
        action.mutation.as_mut().unwrap().associated_cell_count = Some(count);
        assert_eq!(plan(&request(false, vec![action]), &cells).is_ok(), is_valid);
    }
}
