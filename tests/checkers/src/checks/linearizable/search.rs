//! Backtracking search for a linearization (Wing and Gong, "Testing and verifying concurrent objects", 1993), with
//! memoized configurations (Lowe, "Testing for linearizability", 2017).
//!
//! ```text
//! events, by time:   call and return of every certain operation, only the call of an unknown one
//! at an event
//!   call     if the state allows the operation's response and the resulting configuration is new:
//!            remove its events, push it on the stack, and restart at the first event
//!   return   the operation had to be linearized by now: backtrack and try the next event
//!   the end  every certain operation is linearized: success
//! ```
//! An operation with an unknown outcome has no return event, so it may be linearized anywhere after its call, or not at
//! all.

use super::model::{Input, Model, State, Undo, fingerprint};
use std::collections::HashSet;

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A linearization exists.
    Linearizable,
    /// No linearization exists.
    Violated {
        /// The operation that the deepest attempt could not linearize before its return.
        stuck: u64,
        /// Some operations that overlap it.
        concurrent: Vec<u64>,
    },
    /// The step limit was reached.
    Undecided,
}

/// A call or return in a doubly linked list. `u32::MAX` means none.
#[derive(Clone, Copy)]
struct Event {
    input: u32,
    is_call: bool,
    /// For a call, the index of its return.
    partner: u32,
    previous: u32,
    next: u32,
}

const NONE: u32 = u32::MAX;
/// The index of the list's sentinel.
const HEAD: u32 = 0;

/// Searches for a linearization of a row's operations.
pub fn search<'a>(model: &mut Model<'a>, inputs: &[Input<'a>], steps_max: u64) -> Verdict {
    let mut events = events(inputs);
    // A configuration is the XOR of the linearized operations' fingerprints, paired with the state's fingerprint.
    let mut done = 0u128;
    let mut tried: HashSet<(u128, u128)> = HashSet::new();
    let mut stack: Vec<(u32, Undo)> = Vec::new();
    let mut state = State::default();
    let mut at = events[HEAD as usize].next;
    let (mut deepest, mut stuck) = (0, NONE);
    for _ in 0..steps_max {
        if at == NONE {
            return Verdict::Linearizable;
        }
        let event = events[at as usize];
        if event.is_call {
            let with = done ^ fingerprint(&[event.input.into()]);
            match model.step(&mut state, &inputs[event.input as usize]) {
                Some(undo) if tried.insert((with, state.fingerprint())) => {
                    stack.push((at, undo));
                    done = with;
                    lift(&mut events, at);
                    at = events[HEAD as usize].next;
                }
                Some(undo) => {
                    state.undo(undo);
                    at = event.next;
                }
                None => at = event.next,
            }
            continue;
        }
        if stack.len() >= deepest || stuck == NONE {
            (deepest, stuck) = (stack.len(), event.input);
        }
        let Some((back, undo)) = stack.pop() else {
            return violated(inputs, stuck);
        };
        state.undo(undo);
        done ^= fingerprint(&[events[back as usize].input.into()]);
        unlift(&mut events, back);
        at = events[back as usize].next;
    }
    Verdict::Undecided
}

/// The events in time order, after the sentinel. At equal times calls come first, so the operations overlap.
fn events(inputs: &[Input<'_>]) -> Vec<Event> {
    let mut order: Vec<(u64, bool, u32)> = Vec::new();
    for (number, input) in inputs.iter().enumerate() {
        let number = u32::try_from(number).expect("a row's operations fit in u32");
        order.push((input.call, false, number));
        if input.is_certain() {
            order.push((input.returned, true, number));
        }
    }
    order.sort_unstable();
    let head = Event {
        input: NONE,
        is_call: false,
        partner: NONE,
        previous: NONE,
        next: NONE,
    };
    let mut events = vec![head];
    let mut calls = vec![NONE; inputs.len()];
    for (_, is_return, input) in order {
        let at = events.len() as u32;
        events[at as usize - 1].next = at;
        events.push(Event {
            input,
            is_call: !is_return,
            partner: NONE,
            previous: at - 1,
            next: NONE,
        });
        if is_return {
            events[calls[input as usize] as usize].partner = at;
        } else {
            calls[input as usize] = at;
        }
    }
    events
}

fn lift(events: &mut [Event], call: u32) {
    take_out(events, call);
    if events[call as usize].partner != NONE {
        take_out(events, events[call as usize].partner);
    }
}

/// Reverses [`lift`], in the opposite order so that the events' links are still valid.
fn unlift(events: &mut [Event], call: u32) {
    if events[call as usize].partner != NONE {
        put_back(events, events[call as usize].partner);
    }
    put_back(events, call);
}

fn take_out(events: &mut [Event], at: u32) {
    let Event { previous, next, .. } = events[at as usize];
    events[previous as usize].next = next;
    if next != NONE {
        events[next as usize].previous = previous;
    }
}

fn put_back(events: &mut [Event], at: u32) {
    let Event { previous, next, .. } = events[at as usize];
    events[previous as usize].next = at;
    if next != NONE {
        events[next as usize].previous = at;
    }
}

fn violated(inputs: &[Input<'_>], stuck: u32) -> Verdict {
    let Some(stuck) = inputs.get(stuck as usize) else {
        return Verdict::Violated {
            stuck: 0,
            concurrent: Vec::new(),
        };
    };
    let overlaps =
        |other: &&Input<'_>| other.id != stuck.id && other.call <= stuck.returned && stuck.call <= other.returned;
    Verdict::Violated {
        stuck: stuck.id,
        concurrent: inputs.iter().filter(overlaps).map(|input| input.id).take(8).collect(),
    }
}
