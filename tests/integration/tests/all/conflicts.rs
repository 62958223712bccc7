//! Both regions concurrently write and delete the same cells. They converge to the same winners (O5), and no winner was
//! superseded by a later write (O6).

use anyhow::{Result, ensure};
use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::time::{Duration, Instant};
use tidemark_client::{RowMutation, Table, Timestamp, TimestampRange};
use tidemark_integration::cluster::{FAMILY, TestCluster, run_test};
use tidemark_integration::expiring::fixed_timestamp;
use tidemark_integration::history::{Effect, History};
use tidemark_integration::scan;

const ROWS: u32 = 6;
const QUALIFIERS: [&str; 3] = ["a", "b", "q"];
const TIMESTAMPS: i64 = 3;
const WRITERS: u64 = 4;
const WRITES: u32 = 150;

/// Row, qualifier, timestamp.
type Coordinate = (String, String, i64);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_overwrites_and_deletes_converge_to_the_right_winners() {
    run_test(async {
        let cluster = TestCluster::two(3).await?;
        cluster.replicate(&["c-2", "c-4"]).await?;
        let writers = (0..2 * WRITERS).map(|n| {
            let region = usize::from(n >= WRITERS);
            tokio::spawn(write(cluster.table(region), n))
        });
        let mut history = History::new(Duration::from_millis(5));
        for writer in writers.collect::<Vec<_>>() {
            history.merge(writer.await??);
        }
        cluster.wait_equal().await?;
        let east = scan::map(&cluster.table(0)).await?;
        let west = scan::map(&cluster.table(1)).await?;
        ensure!(east == west, "the digests are equal and the contents are not");
        let mut puts = 0;
        for coordinate in all_coordinates() {
            let (row, qualifier, timestamp) = coordinate.clone();
            let cell = (Bytes::from(row), FAMILY.to_owned(), Bytes::from(qualifier), timestamp);
            let actual = east.get(&cell);
            puts += usize::from(actual.is_some());
            ensure!(
                history.allows(&coordinate, actual),
                "{coordinate:?} has {actual:?}, which was overwritten or deleted"
            );
        }
        ensure!(puts == east.len(), "the table has cells that were never written");
        ensure!(
            puts > 0 && history.coordinates().count() > puts,
            "vacuous test: {puts} puts won"
        );
        Ok(())
    })
    .await;
}

fn all_coordinates() -> impl Iterator<Item = Coordinate> {
    let rows = (0..ROWS).map(|n| format!("c-{n}"));
    rows.flat_map(|row| {
        QUALIFIERS.into_iter().flat_map(move |q| {
            let row = row.clone();
            (1..=TIMESTAMPS).map(move |timestamp| (row.clone(), q.to_owned(), fixed_timestamp() + timestamp))
        })
    })
}

/// Applies random mutations to a few rows, one at a time.
async fn write(table: Table, writer: u64) -> Result<History<Coordinate>> {
    let mut rng = ChaCha8Rng::seed_from_u64(writer);
    let mut history = History::new(Duration::ZERO);
    for count in 0..WRITES {
        let (mutation, effects) = random_mutation(&mut rng, &format!("{writer}/{count}"));
        let began = Instant::now();
        // Deletes are not retried, so a leader change can leave the outcome unknown.
        let ended = match table.mutate_row(mutation).await {
            Ok(_) => Some(Instant::now()),
            Err(error) if error.is_unknown_outcome() => None,
            Err(error) => return Err(error.into()),
        };
        for (coordinate, effect) in effects {
            history.record(coordinate, began, ended, effect);
        }
    }
    Ok(history)
}

/// Generates a mutation and its effect on every coordinate that it touches.
fn random_mutation(rng: &mut ChaCha8Rng, value: &str) -> (RowMutation, Vec<(Coordinate, Effect)>) {
    let row = format!("c-{}", rng.random_range(0..ROWS));
    let qualifier = QUALIFIERS[rng.random_range(0..QUALIFIERS.len())].to_owned();
    let timestamp = fixed_timestamp() + rng.random_range(1..=TIMESTAMPS);
    let put = Effect::Put(Bytes::from(value.to_owned()));
    let own: Coordinate = (row.clone(), qualifier.clone(), timestamp);
    let in_row = |of: &dyn Fn(&Coordinate) -> bool| {
        let touched = all_coordinates().filter(|c| c.0 == row && of(c));
        touched.map(|c| (c, Effect::Delete)).collect::<Vec<_>>()
    };
    let mutation = RowMutation::new(&row);
    match rng.random_range(0..100) {
        0..60 => (
            mutation.put(FAMILY, &qualifier, Timestamp::from_micros(timestamp), value),
            vec![(own, put)],
        ),
        60..70 => (
            mutation.delete_cell(FAMILY, &qualifier, Timestamp::from_micros(timestamp)),
            vec![(own, Effect::Delete)],
        ),
        70..80 => (
            mutation.delete_column(FAMILY, &qualifier),
            in_row(&|c| c.1 == qualifier),
        ),
        80..85 => (mutation.delete_family(FAMILY, TimestampRange::ALL), in_row(&|_| true)),
        85..90 => (mutation.delete_row(TimestampRange::ALL), in_row(&|_| true)),
        _ => {
            // A put after a delete in one mutation survives.
            let mut effects = in_row(&|c| *c != own);
            effects.push((own, put));
            (
                mutation.delete_row(TimestampRange::ALL).put(
                    FAMILY,
                    &qualifier,
                    Timestamp::from_micros(timestamp),
                    value,
                ),
                effects,
            )
        }
    }
}
