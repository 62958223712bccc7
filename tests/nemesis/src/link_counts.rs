//! What crossed each link, by the counts that replicas keep on their disks (O13).
//!
//! ```text
//! origin   rows_local            ──feed, link──>   peer   rows_from[origin]        of each tablet the replica that applied most
//! ```
//! What a node says of its links will not do: those counts begin anew with its process. Whether a row mutation of a third region
//! came over a link cannot be seen from outside; with two regions it would be one that came back, and the counts would differ.

use crate::arena::{Arena, At};
use crate::plan::REGIONS;
use crate::stage::REPLICATED;
use crate::watch::{Page, TabletPage, Watch};
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tidemark_checkers::history::{FinalState, LinkCount};

/// After this, links that do not count alike are a finding: equal digests do not say that every replica has applied what came
/// last, and what a client gave up may still arrive.
const ALIKE_MAX: Duration = Duration::from_secs(10);
/// All servers answer within this, on a machine ten times slower too.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// Adds to each region's final state what came over its incoming links.
pub async fn count(arena: &Arena, watch: &Watch, finals: &mut [FinalState]) -> Result<()> {
    let began = Instant::now();
    loop {
        let pages = watch.fresh_pages(&arena.all(), ANSWER_MAX).await?;
        for (region, state) in finals.iter_mut().enumerate() {
            state.links = links(region, &pages);
        }
        let mut all = finals.iter().flat_map(|state| &state.links);
        if all.all(|link| link.applied == link.originated) || began.elapsed() >= ALIKE_MAX {
            return Ok(());
        }
    }
}

/// The incoming links of a region.
fn links(region: usize, pages: &[(At, Page)]) -> Vec<LinkCount> {
    let origin = 1 - region;
    let count = |table: &&str| {
        let number = u16::try_from(origin + 1).expect("there are two regions");
        let (made, here) = (replicas(origin, table, pages), replicas(region, table, pages));
        let arrived = here.iter().filter_map(|tablet| tablet.rows_from.get(&number));
        LinkCount {
            table: (*table).to_owned(),
            origin: REGIONS[origin].to_owned(),
            peer: REGIONS[region].to_owned(),
            originated: made.iter().map(|tablet| tablet.rows_local).sum(),
            applied: arrived.sum(),
            foreign: 0,
        }
    };
    REPLICATED.iter().map(count).collect()
}

/// Of each tablet of a table the replica that has applied most.
fn replicas<'a>(region: usize, table: &str, pages: &'a [(At, Page)]) -> Vec<&'a TabletPage> {
    let mut most: BTreeMap<u64, &TabletPage> = BTreeMap::new();
    let here = pages.iter().filter(|(at, _)| at.region == region);
    for tablet in here.flat_map(|(_, page)| &page.tablets).filter(|t| t.table == table) {
        let known = most.entry(tablet.tablet).or_insert(tablet);
        if tablet.applied > known.applied {
            *known = tablet;
        }
    }
    most.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(region: usize, node: u64, tablets: &[(u64, u64, u64, u64)]) -> (At, Page) {
        let tablets = tablets.iter().map(|(tablet, applied, rows_local, came)| TabletPage {
            tablet: *tablet,
            table: REPLICATED[0].to_owned(),
            applied: Some(*applied),
            rows_local: *rows_local,
            rows_from: BTreeMap::from([(2 - region as u16, *came)]),
            ..TabletPage::default()
        });
        let page = Page {
            tablets: tablets.collect(),
            ..Page::default()
        };
        (At { region, node }, page)
    }

    #[test]
    fn the_replica_that_is_ahead_counts_and_tablets_add_up() {
        let pages = [
            page(0, 1, &[(7, 90, 50, 8), (8, 10, 5, 1)]),
            page(0, 2, &[(7, 80, 40, 7)]),
            page(1, 1, &[(3, 30, 8, 44)]),
            page(1, 2, &[(3, 31, 9, 55)]),
        ];
        let east = &links(0, &pages)[0];
        assert_eq!((&*east.origin, east.originated, east.applied), ("west", 9, 9));
        let west = &links(1, &pages)[0];
        assert_eq!((&*west.origin, west.originated, west.applied), ("east", 55, 55));
    }

    #[test]
    fn what_did_not_cross_shows() {
        let pages = [page(0, 1, &[(7, 90, 50, 8)]), page(1, 1, &[(3, 30, 8, 49)])];
        let west = &links(1, &pages)[0];
        assert_eq!((west.originated, west.applied), (50, 49));
    }
}
