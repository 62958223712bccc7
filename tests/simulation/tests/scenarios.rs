//! Runs every named scenario, and checks that runs can be repeated. `./x soak` runs new seeds and random scenarios.

use std::collections::BTreeSet;
use std::process::Command;

/// Any other would do.
const SEED: &str = "1";

/// Runs a scenario, and returns its trace.
fn simulate(scenario: &str) -> String {
    // Simulated time does not mind a busy machine, and the tests that nextest runs beside these do.
    let niceness = if std::env::var_os("NEXTEST").is_some() {
        "19"
    } else {
        "0"
    };
    let mut command = Command::new("nice");
    command.args(["-n", niceness, env!("CARGO_BIN_EXE_tidemark-simulate")]);
    command.args(["--scenario", &scenario.replace('_', "-"), "--seed", SEED]);
    let output = command.output().expect("the simulation starts");
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{out}\n{err}");
    let trace = out.split("trace ").nth(1).and_then(|rest| rest.split(' ').next());
    trace.expect("a run prints its trace").to_owned()
}

macro_rules! scenarios {
    ($($name:ident)*) => {
        pub const NAMES: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            fn $name() {
                crate::simulate(stringify!($name));
            }
        )*
    };
}

/// A region is lost and writes resume, with an operator and with a witness. Slow links stop nothing (INV-198).
mod essential {
    scenarios! { region_loss owner_killed delay_250 }
}

/// `./x test` leaves these out. CI runs `series_crashes` for every commit, and the others in a group.
mod extended {
    use crate::simulate;

    scenarios! {
        power_loss partitions lost_responses failing_disks damaged_files lost_nodes scale_out decommission
        late_link relink quorum_loss clock_jumps switchovers frozen_owner partitioned_owner
        owner_isolated owner_without_quorum owner_stalled standby_killed link_cut_one_way witness_cut standby_lagging
        puts_delayed flapping gradual_loss claims series_crashes writer_outlives_owner
        delay_140 delay_500 delay_800 starved_nodes
    }

    /// They have two regions and three. Runs on RocksDB do not always repeat.
    pub const REPEATED: [&str; 2] = ["slow-peer", "split-with-backlog"];

    #[test]
    fn two_runs_of_a_scenario_have_the_same_trace() {
        let traces = REPEATED.map(|name| {
            let first = simulate(name);
            assert_eq!(simulate(name), first, "{name}");
            first
        });
        assert_ne!(traces[0], traces[1]);
    }
}

#[test]
fn every_named_scenario_has_a_test() {
    let tested = essential::NAMES
        .iter()
        .chain(extended::NAMES)
        .chain(&extended::REPEATED);
    let tested: BTreeSet<String> = tested.map(|name| name.replace('_', "-")).collect();
    assert_eq!(
        tested,
        tidemark_simulation::scenario::names().map(str::to_owned).collect()
    );
}
