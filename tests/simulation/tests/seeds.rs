//! Runs the simulation on a fixed set of seeds and checks its determinism. `./x soak` runs new seeds.

use std::process::{Command, Output};
use tidemark_simulation::site::regions;

/// The number of fixed seeds. It is large enough that the batch must cover every kind of fault.
const PINNED: u64 = 40;
/// These run first, and should cover everything; some have three regions. If a change of the code makes them
/// miss something, the other fixed seeds follow. Add the one that ends the run here.
const COVER: &str = "49083,49038,49063,29,49076,3,49079,49053,49082,174,166,4";

fn simulate(arguments: &[&str]) -> Output {
    // Simulated time does not mind a busy machine, and the tests that run beside these do.
    let mut command = Command::new("nice");
    command.args(["-n", "19", env!("CARGO_BIN_EXE_tidemark-simulate")]);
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
    let traces = [2, 3].map(|count| {
        let seed = (1..=PINNED).find(|seed| regions(*seed) == count).unwrap().to_string();
        let first = trace(&seed);
        assert_eq!(trace(&seed), first, "seed {seed}");
        first
    });
    assert_ne!(traces[0], traces[1]);
}

#[test]
fn pinned_seeds_have_two_regions_and_three() {
    let of_three = COVER
        .split(',')
        .filter(|seed| regions(seed.parse().unwrap()) == 3)
        .count();
    assert!((2..=6).contains(&of_three), "{of_three}");
}

#[test]
fn pinned_seeds_pass() {
    let output = simulate(&["--seed", "1", "--seeds", &PINNED.to_string(), "--cover", COVER]);
    println!("{}", text(&output));
    assert!(output.status.success());
}

/// One seed for each fault of automatic failover.
#[test]
fn pinned_seeds_of_a_protected_table_pass() {
    let first = tidemark_simulation::protected::SEEDS.start.to_string();
    let output = simulate(&["--seed", &first, "--seeds", &PINNED.to_string(), "--cover", &first]);
    assert!(output.status.success(), "{}", text(&output));
}
