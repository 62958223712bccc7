//! INV-124: a `Writer` outlives the owner, whose link has stalled. It reaches the survivor only after that has changed
//! some of its rows, and the old owner returns last.

use super::story::TAKEOVER_LIMIT;
use super::{Driver, TABLE, WAIT_LIMIT};
use crate::audit::until_done;
use crate::failover::connect;
use crate::site::{NODES, REGIONS, name};
use crate::time;
use anyhow::Result;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tidemark_client::{RowMutation, Table, Timestamp, TimestampRange, WriterOptions};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The writer puts 1 into each of these rows. A correction puts 2, and `-` is no row.
const ROWS: [&str; 7] = [
    "kept",
    "corrected by writer",
    "deleted by writer",
    "corrected by owner",
    "deleted by owner",
    "corrected by survivor",
    "deleted by survivor",
];
const STALLED: &str = "-------";
/// Only the lost region knows what its other clients did.
const RESENT: &str = "12-112-";
const CONVERGED: &str = "12-2-2-";

#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Stage {
    Stalled,
    Written,
    Corrected,
    Resent,
    Converged,
}

#[derive(Clone)]
struct Story {
    /// The writer's host, and the prefix of its rows.
    host: String,
    owner: usize,
    stage: Rc<Cell<Stage>>,
}

impl Driver {
    pub(super) fn lose_owner_of_writer(&mut self, owner: usize) -> Result<()> {
        let standby = 1 - owner;
        let story = Story {
            host: format!("writer-{}", self.steps),
            owner,
            stage: Rc::new(Cell::new(Stage::Stalled)),
        };
        let has_reached = |stage| story.stage.get() >= stage;
        self.cut_link();
        self.sim.client(story.host.as_str(), story.clone().write());
        self.until(WAIT_LIMIT, "the writer's rows", |_| has_reached(Stage::Written))?;

        (1..=NODES).for_each(|node| self.sim.partition(story.host.as_str(), name(standby, node)));
        let killed = self.sim.elapsed();
        self.kill(owner, 0);
        self.run_for(Duration::from_secs(1))?;
        let needs_operator = self.ledger.borrow().needs_operator(standby);
        if needs_operator {
            self.fail_over(standby, true)?;
        } else {
            self.expect_writes(standby, killed, TAKEOVER_LIMIT)?;
        }
        let reader = format!("reader-{}", self.steps);
        self.sim
            .client(reader.as_str(), story.clone().correct_and_check(reader.clone()));
        self.until(WAIT_LIMIT, "the survivor's corrections", |_| {
            has_reached(Stage::Corrected)
        })?;

        (1..=NODES).for_each(|node| self.sim.repair(story.host.as_str(), name(standby, node)));
        self.until(WAIT_LIMIT, "the resent rows", |_| has_reached(Stage::Resent))?;
        self.heal();
        self.until(2 * WAIT_LIMIT, "the old owner's rows", |_| {
            has_reached(Stage::Converged)
        })
    }
}

impl Story {
    async fn write(self) -> turmoil::Result {
        let table = connect(&self.host, self.owner, 2).await?.table(TABLE);
        let writer = table.writer(WriterOptions::default());
        for row in ROWS {
            writer.write(self.put(row, "1")).await?;
        }
        writer.flush().await?;
        for change in self.changes("writer") {
            until_done("a change by the writer", || async {
                writer.write(change.clone()).await?.await
            })
            .await?;
        }
        self.change(&table, "owner").await?;
        self.stage.set(Stage::Written);
        // The writer is idle, so the rows arrive without any call of its own.
        while self.stage.get() < Stage::Converged {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn correct_and_check(self, host: String) -> turmoil::Result {
        let table = connect(&host, 1 - self.owner, 2).await?.table(TABLE);
        let survivor = table.in_region(REGIONS[1 - self.owner])?;
        self.expect(&survivor, STALLED).await?;
        self.change(&survivor, "survivor").await?;
        self.stage.set(Stage::Corrected);
        self.expect(&survivor, RESENT).await?;
        self.stage.set(Stage::Resent);
        self.expect(&survivor, CONVERGED).await?;
        self.expect(&table.in_region(REGIONS[self.owner])?, CONVERGED).await?;
        self.stage.set(Stage::Converged);
        Ok(())
    }

    fn key(&self, row: &str) -> String {
        format!("{}/{row}", self.host)
    }

    fn put(&self, row: &str, value: &str) -> RowMutation {
        RowMutation::new(self.key(row)).put("a", "q", Timestamp::from_micros(1), value)
    }

    fn changes(&self, by: &str) -> [RowMutation; 2] {
        let deleted = RowMutation::new(self.key(&format!("deleted by {by}")));
        [
            self.put(&format!("corrected by {by}"), "2"),
            deleted.delete_row(TimestampRange::ALL),
        ]
    }

    async fn change(&self, table: &Table, by: &str) -> turmoil::Result {
        for change in self.changes(by) {
            until_done("a change", || table.mutate_row(change.clone())).await?;
        }
        Ok(())
    }

    /// Waits until the rows have these values. A second version of a cell would add a character.
    async fn expect(&self, table: &Table, expected: &str) -> turmoil::Result {
        let deadline = time::elapsed() + TAKEOVER_LIMIT;
        loop {
            let mut found = String::new();
            for row in ROWS {
                match table.get(self.key(row)).await? {
                    Some(row) => found.extend(row.cells.iter().map(|cell| String::from_utf8_lossy(&cell.value))),
                    None => found.push('-'),
                }
            }
            if found == expected {
                return Ok(());
            }
            if time::elapsed() > deadline {
                return Err(format!("INV-124: {ROWS:?} have the values {found}, and not {expected}").into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
