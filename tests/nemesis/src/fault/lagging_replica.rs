//! A node that is down until the others have forgotten the log that it lacks: it must take a whole snapshot.

use super::{Done, Ground, NOTICED_MAX};
use crate::arena::At;
use crate::load::{FAMILY, PULSE, Patience, connect};
use crate::plan::{NODES, Target};
use crate::watch::Page;
use anyhow::Result;
use rand::{RngCore, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tidemark_client::now_micros;

/// What a follower says when it took a snapshot.
pub(crate) const SNAPSHOT_INSTALLED: &str = "snapshot installed";
/// Nodes keep 16 MiB of a group's log for whoever lags, behind what is flushed; and the rig's servers flush at 14 MiB. So some thirty
/// of these make them forget.
const PUT_BYTES: usize = 1 << 20;
/// As many at a time: one waits for the disks, and they are not busy with one.
const PUTS_AT_A_TIME: usize = 4;
/// They have forgotten within this, on a machine ten times slower too.
const FORGOTTEN_MAX: Duration = Duration::from_secs(60);

/// kill -9; then its region writes large values to a table of its own until the log no longer reaches back to the kill.
pub(super) async fn fall_behind(ground: &Ground<'_>, target: Target) -> Result<Done> {
    let at = ground.watch.who(target)?;
    let mut server = ground.arena.lock(at).await;
    server.process.kill()?;
    let others: Vec<At> = (1..=NODES)
        .filter(|node| *node != at.node)
        .map(|node| At { node, ..at })
        .collect();
    // What it had and a quorum has, the others have, and they say it from now on.
    let pages = ground.watch.fresh_pages(&others, NOTICED_MAX).await?;
    let had = last(pages.iter().map(|(_, page)| page));
    let client = connect(at.region, &ground.arena.addresses(at.region), Patience::Steady).await?;
    let table = client.table(PULSE);
    // Chance cannot be compressed.
    let mut ballast = vec![0; PUT_BYTES];
    ChaCha8Rng::seed_from_u64(0).fill_bytes(&mut ballast);
    let began = Instant::now();
    let mut forgotten = None;
    let mut puts = 0;
    while forgotten.is_none() && began.elapsed() < FORGOTTEN_MAX {
        // A rejection changes nothing: it goes on until enough is written.
        let put = |row| table.put(format!("ballast-{row}"), FAMILY, "b", now_micros(), &ballast);
        futures::future::join_all((0..PUTS_AT_A_TIME).map(put)).await;
        puts += PUTS_AT_A_TIME;
        let now: Option<Vec<Page>> = others.iter().map(|at| ground.watch.page(*at, NOTICED_MAX)).collect();
        forgotten = now.and_then(|now| beyond(&had, &now));
    }
    let (lasted, started) = (began.elapsed(), Instant::now());
    server.process.start()?;
    let ready = ground.arena.wait_ready(at, &mut server).await?;
    let installed = super::noticed(NOTICED_MAX, || {
        let page = ground.watch.page_since(at, started)?;
        page.marks.get(SNAPSHOT_INSTALLED).copied().filter(|count| *count > 0)
    })
    .await;
    let effect = forgotten.zip(installed).map(|((tablet, from, had), snapshots)| {
        format!(
            "after {puts} MiB in {} ms nobody had the log of tablet {tablet} before {from} any more, it had {had} at most; it took \
             {snapshots} snapshot(s); ready after {} ms",
            lasted.as_millis(),
            ready.as_millis()
        )
    });
    Ok(Done::to(at, effect))
}

/// The last entry of each tablet that anybody has.
fn last<'a>(pages: impl Iterator<Item = &'a Page>) -> BTreeMap<u64, u64> {
    let mut last: BTreeMap<u64, u64> = BTreeMap::new();
    for tablet in pages.flat_map(|page| &page.tablets) {
        let known = last.entry(tablet.tablet).or_default();
        *known = (*known).max(tablet.last.unwrap_or(0));
    }
    last
}

/// A tablet of which every page says that its log begins behind that entry: the tablet, where it begins at the earliest, the entry.
fn beyond(then: &BTreeMap<u64, u64>, now: &[Page]) -> Option<(u64, u64, u64)> {
    then.iter().find_map(|(tablet, had)| {
        let of = |page: &Page| page.tablets.iter().find(|t| t.tablet == *tablet)?.purged;
        let purged: Option<Vec<u64>> = now.iter().map(of).collect();
        let least = purged?.into_iter().min()?;
        (least > *had).then_some((*tablet, least, *had))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::TabletPage;

    #[test]
    fn all_must_have_forgotten() {
        let page = |last, purged| Page {
            tablets: vec![TabletPage {
                tablet: 7,
                last: Some(last),
                purged: Some(purged),
                ..TabletPage::default()
            }],
            ..Page::default()
        };
        let then = last([page(90, 0), page(100, 0)].iter());
        assert_eq!(beyond(&then, &[page(200, 101), page(200, 100)]), None);
        assert_eq!(beyond(&then, &[page(200, 101), page(200, 150)]), Some((7, 101, 100)));
        assert_eq!(beyond(&then, &[Page::default(), page(200, 150)]), None);
    }
}
