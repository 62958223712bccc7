//! Runs the simulation on a fixed set of seeds and checks its determinism. `./x soak` runs new seeds.

use std::process::{Command, Output};
use tidemark_simulation::site::regions;

/// The number of fixed seeds. It is large enough that the batch must cover every kind of fault.
const PINNED: u64 = 40;

fn simulate(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark-simulate"));
    command.args(arguments).output().expect("the simulation starts")
}

fn text(output: &Output) -> String {
    let (out, err) = (&output.stdout, &output.stderr);
    format!("{}\n{}", String::from_utf8_lossy(out), String::from_utf8_lossy(err))
}

#[test]
fn two_runs_of_one_seed_end_in_the_same_trace() {
    let trace = |seed: &str| {
        let output = simulate(&["--seed", seed, "--fault-seconds", "5"]);
        let text = text(&output);
        let trace = text.split("trace ").nth(1).and_then(|rest| rest.split(' ').next());
        trace.unwrap_or_else(|| panic!("no trace in {text}")).to_owned()
    };
    assert_eq!(trace("3"), trace("3"));
    assert_ne!(trace("3"), trace("4"));
    let of_three = (1..=PINNED)
        .find(|seed| regions(*seed) == 3)
        .map(|seed| seed.to_string());
    let of_three = of_three.expect("some pinned seeds have three regions");
    assert_eq!(trace(&of_three), trace(&of_three));
}

#[test]
fn pinned_seeds_have_two_regions_and_three() {
    let of_three = (1..=PINNED).filter(|seed| regions(*seed) == 3).count() as u64;
    assert!((4..=PINNED / 2).contains(&of_three), "{of_three}");
}

#[test]
fn pinned_seeds_pass() {
    let output = simulate(&["--seed", "1", "--seeds", &PINNED.to_string()]);
    assert!(output.status.success(), "{}", text(&output));
}
