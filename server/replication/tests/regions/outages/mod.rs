//! Checks automatic failover against combinations of failed and slow components (INV-113, INV-115, INV-162, INV-163).
//!
//! A run has two real regions with a protected table, a witness, and a client that writes wherever it can. The run
//! changes the conditions of some components, and judges the table 30 s after the last change. Either the table takes
//! writes, or a region reports one of the states in docs/operations/automatic-failover.md, and the command that the
//! report names brings the writes back. `world` checks all the time that the table never has two owners.

mod world;

use std::collections::BTreeMap;
use std::time::Duration;
use world::Component::{
    Link, Owner, OwnerBalancer, OwnerToWitness, Standby, StandbyBalancer, StandbyToWitness, Witness,
};
use world::Condition::{Failed, Healthy, Slow};
use world::{COMPONENTS, Component, Condition, Ending, World};

/// One change of a component, and the time until the next change.
#[derive(Clone, Copy)]
struct Change {
    component: Component,
    condition: Condition,
    pause: Duration,
}

impl std::fmt::Debug for Change {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:?} {:?} +{:?}", self.component, self.condition, self.pause)
    }
}

fn change(component: Component, condition: Condition, pause_secs: f64) -> Change {
    Change {
        component,
        condition,
        pause: Duration::from_secs_f64(pause_secs),
    }
}

/// Runs `story` on a new world. Each world has a runtime of its own, so that no task outlives it.
fn with_world<T>(story: impl AsyncFnOnce(&mut World) -> T) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async { story(&mut World::protected().await).await })
}

fn ending_of(changes: &[Change]) -> Result<Ending, String> {
    let ending = with_world(async |world| {
        for change in changes {
            world.set(change.component, change.condition);
            world.run_for(change.pause).await?;
        }
        world.judge().await
    });
    ending.map_err(|problem| format!("{problem}, after {changes:?}"))
}

/// One outage for each rule of the protocol, and one for each state that needs an operator.
#[test]
fn known_outages_end_as_documented() {
    let expect = |expected: Ending, changes: &[Change]| {
        let ending = ending_of(changes).unwrap();
        assert_eq!(ending, expected, "{ending:?} instead of {expected:?} after {changes:?}");
    };
    let fails = |component| change(component, Failed, 0.0);
    expect(Ending::Writes, &[fails(Owner)]);
    expect(Ending::Writes, &[fails(Link), fails(OwnerToWitness)]);
    expect(Ending::Writes, &[fails(OwnerBalancer)]);
    expect(Ending::Writes, &[fails(Witness), change(Link, Slow, 0.0)]);

    // The owner gets leases from the standby until the claim, and learns of the takeover only slowly.
    let standby_is_deaf = [change(OwnerBalancer, Slow, 0.0), change(Standby, Slow, 0.0)];
    expect(
        Ending::Writes,
        &[&standby_is_deaf[..], &[fails(OwnerToWitness)]].concat(),
    );

    // The standby dies after it has stored its claim.
    let owner_is_isolated = [fails(Link), change(OwnerToWitness, Failed, 5.0)];
    let standby_dies = [fails(Standby), change(OwnerToWitness, Healthy, 0.0)];
    expect(Ending::Writes, &[owner_is_isolated, standby_dies].concat());

    // The record still says "protected" when the witness returns, but the standby lacks more than max-rpo.
    let lag_without_witness = [fails(Witness), change(Link, Slow, 20.0)];
    let owner_dies = [fails(Owner), change(Witness, Healthy, 0.0)];
    expect(Ending::OwnerLost, &[lag_without_witness, owner_dies].concat());

    expect(Ending::OwnerLost, &[fails(Owner), fails(StandbyToWitness)]);
    expect(Ending::NoLease, &[fails(Standby), fails(Witness)]);
    expect(Ending::OwnerUnreachable, &[fails(Link), fails(OwnerBalancer)]);
    expect(Ending::OwnerUnreachable, &[fails(Witness), fails(OwnerBalancer)]);

    // The standby takes over, but no client can reach it, and it cannot hand the table back.
    let standby_is_unreachable = [fails(StandbyBalancer), fails(Link)];
    let owner_is_replaced = [
        change(OwnerToWitness, Failed, 10.0),
        change(OwnerToWitness, Healthy, 0.0),
    ];
    expect(
        Ending::OwnerUnreachable,
        &[standby_is_unreachable, owner_is_replaced].concat(),
    );
}

#[test]
fn an_owner_behind_a_failed_balancer_hands_over_every_write() {
    with_world(async |world| {
        world.set(OwnerBalancer, Failed);
        assert_eq!(world.judge().await.unwrap(), Ending::Writes);
        assert_eq!(
            world.takeovers,
            [Duration::ZERO],
            "the span of the writes that each new owner lacks"
        );
    });
}

/// The standby sees the same phase as in a drill, but the operators must learn that the table has moved.
#[test]
fn a_hand_over_is_a_failover_even_if_the_balancer_returns_meanwhile() {
    with_world(async |world| {
        world.set(OwnerBalancer, Failed);
        while world.takes_writes(0) {
            world.run_for(Duration::from_secs(1)).await.unwrap();
        }
        world.run_for(Duration::from_secs(1)).await.unwrap();
        world.set(OwnerBalancer, Healthy);
        assert_eq!(world.judge().await.unwrap(), Ending::Writes);
        let ownership = crate::ownership::ownership(&world.regions[1]);
        assert!(!ownership.reports.last().unwrap().drill && ownership.failback.to == "east");
    });
}

#[test]
fn an_idle_owner_does_not_yield_to_a_standby_that_cannot_take_over() {
    with_world(async |world| {
        world.set(StandbyToWitness, Failed);
        world.run_for(Duration::from_secs(10)).await.unwrap();
        world.cut_standby_from_owner();
        world.is_client_paused = true;
        for _ in 0..30 {
            world.run_for(Duration::from_secs(1)).await.unwrap();
            assert!(world.takes_writes(0));
        }
    });
}

#[test]
fn occasional_writes_raise_no_alarm_while_the_standby_is_down() {
    with_world(async |world| {
        for pause_secs in [10, 30] {
            world.is_client_paused = true;
            world.run_for(Duration::from_secs(pause_secs)).await.unwrap();
            assert_eq!(world.regions[0].replicator.stopped_writes(), []);
            world.is_client_paused = false;
            world.run_for(Duration::from_secs(1)).await.unwrap();
            world.set(Standby, Failed);
        }
    });
}

#[test]
fn an_owner_that_only_its_standby_cannot_reach_keeps_a_table_that_is_written() {
    with_world(async |world| {
        world.cut_standby_from_owner();
        assert_eq!(world.judge().await.unwrap(), Ending::Writes);
        assert!(world.takeovers.is_empty());
    });
}

/// The standby cannot fetch the witness version that would end the protection.
#[test]
fn an_owner_stops_at_max_rpo_if_neither_the_witness_nor_the_standby_ends_the_protection() {
    with_world(async |world| {
        world.set(Witness, Failed);
        world.set(Link, Slow);
        world.cut_standby_from_owner();
        assert_eq!(world.judge().await.unwrap(), Ending::AtMaxRpo);
    });
}

#[test]
fn two_healthy_regions_write_without_a_pause_while_the_lag_grows_and_the_witness_is_down() {
    with_world(async |world| {
        world.set(Witness, Failed);
        world.set(Link, Slow);
        world.judge().await.unwrap();
        assert!(
            world.longest_pause <= world::WRITE_INTERVAL * 2,
            "{:?}",
            world.longest_pause
        );
    });
}

#[test]
fn protection_begins_at_a_steady_lag_within_max_rpo() {
    with_world(async |world| {
        world.set(Link, Slow);
        world.run_for(world::MAX_RPO).await.unwrap();
        assert!(!world.is_protected());
        world.set_max_rpo(Duration::from_secs(300)).await;
        world.run_for(Duration::from_secs(12)).await.unwrap();
        assert!(world.is_protected(), "the standby lags by 24 s of 300 s");
        world.set(Owner, Failed);
        assert_eq!(world.judge().await.unwrap(), Ending::Writes);
    });
}

/// INV-115.
#[test]
fn a_lowered_max_rpo_reaches_the_tablets_of_a_protected_table() {
    with_world(async |world| {
        world.set_max_rpo(Duration::from_secs(4)).await;
        world.run_for(Duration::from_secs(5)).await.unwrap();
        assert!(world.is_protected());
        world.set(Link, Slow);
        world.run_for(Duration::from_secs(7)).await.unwrap();
        world.set(Owner, Failed);
        assert_eq!(world.judge().await.unwrap(), Ending::OwnerLost);
    });
}

#[test]
fn a_slow_region_is_no_target_of_a_switchover_and_no_safe_candidate() {
    with_world(async |world| {
        world.set(Standby, Slow);
        let owner = &world.regions[0].replicator;
        let refused = owner.switchover("t", "west", Duration::ZERO).await.unwrap_err();
        assert!(refused.message().contains("west is slow"), "{refused}");
        let status = owner.dr_status(&[]).await.unwrap().remove(0);
        assert!(!status.candidates[0].safe && status.candidates[0].problems[0].contains("west is slow"));
    });
}

#[test]
fn slowness_moves_a_table_again_after_a_failback() {
    with_world(async |world| {
        for takeovers in [1, 3] {
            world.set(Owner, Slow);
            world.run_for(Duration::from_secs(15)).await.unwrap();
            assert_eq!(world.takeovers.len(), takeovers);
            world.set(Owner, Healthy);
            let west = &world.regions[1].replicator;
            west.switchover("t", "east", Duration::ZERO).await.unwrap();
            world.run_for(Duration::from_secs(8)).await.unwrap();
        }
    });
}

mod extended {
    use super::*;

    /// The pauses between two changes: during the suspicion, during the claim, and after the protection has ended.
    const PAUSES_SECS: [f64; 3] = [2.5, 5.0, 16.0];
    /// The runs are divided among this many tests. A CI run selects one of them; see tests/tools/ci.sh.
    const SHARDS: usize = 8;

    /// Every assignment of conditions, apart from those in which a failed component hides the condition of another.
    fn simultaneous_changes() -> Vec<Vec<Change>> {
        let mut assignments: Vec<Vec<Change>> = vec![Vec::new()];
        for component in COMPONENTS {
            let earlier = assignments.clone();
            for condition in [Slow, Failed] {
                for mut changes in earlier.iter().cloned() {
                    let hides = |other: &Change| other.condition == Failed && other.component.hides(component);
                    if !changes.iter().any(hides) {
                        changes.push(change(component, condition, 0.0));
                        assignments.push(changes);
                    }
                }
            }
        }
        assignments
    }

    /// Every ordered pair of changes from a healthy start. The second change may repair the first.
    fn consecutive_changes() -> Vec<Vec<Change>> {
        let mut pairs = Vec::new();
        for pause in PAUSES_SECS {
            let firsts =
                COMPONENTS.map(|component| [Slow, Failed].map(|condition| change(component, condition, pause)));
            for first in firsts.into_iter().flatten() {
                for component in COMPONENTS {
                    let before = if component == first.component {
                        first.condition
                    } else {
                        Healthy
                    };
                    for condition in [Healthy, Slow, Failed].into_iter().filter(|next| *next != before) {
                        pairs.push(vec![first, change(component, condition, 0.0)]);
                    }
                }
            }
        }
        pairs
    }

    fn check_shard(shard: usize) {
        let all = [simultaneous_changes(), consecutive_changes()].concat();
        let mut endings: BTreeMap<Ending, usize> = BTreeMap::new();
        let mut failures = Vec::new();
        for changes in all.iter().skip(shard).step_by(SHARDS) {
            match ending_of(changes) {
                Ok(ending) => *endings.entry(ending).or_default() += 1,
                Err(failure) => failures.push(failure),
            }
        }
        eprintln!("this shard of {} combinations ended in {endings:?}", all.len());
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }

    macro_rules! shards {
        ($($name:ident = $shard:literal),*) => {
            $(#[test]
            fn $name() {
                check_shard($shard);
            })*
        };
    }

    shards!(
        shard_0 = 0,
        shard_1 = 1,
        shard_2 = 2,
        shard_3 = 3,
        shard_4 = 4,
        shard_5 = 5,
        shard_6 = 6,
        shard_7 = 7
    );

    /// The cuts last from 0.2 s to 10 s, and the link works for 0.3 s to 2.7 s in between.
    #[test]
    fn fifty_flaps_of_the_link_move_no_table() {
        with_world(async |world| {
            for flap in 1..=50 {
                world.set(Link, Failed);
                world.run_for(Duration::from_millis(200) * flap).await.unwrap();
                world.set(Link, Healthy);
                world
                    .run_for(Duration::from_millis(300) * (flap % 9 + 1))
                    .await
                    .unwrap();
            }
            assert!(world.takeovers.is_empty());
            eprintln!("the longest pause of the writes took {:?}", world.longest_pause);
        });
    }
}
