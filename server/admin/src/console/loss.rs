//! Answers "what would I lose if this region died now?" from the tables and the status of their links.
//!
//! It iterates over the catalog's tables and links, so a missing report makes a loss unknown, never zero (INV-43).

use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_proto::v1;
use tidemark_proto::v1::StreamState::{Blocked, Bootstrapping, Connecting, Expired, Lagging, Paused, Streaming};

/// A table as the catalog records it.
pub(super) struct TableLinks {
    pub(super) name: String,
    /// Each peer, and whether it is known to hold the rows that are older than the lag.
    pub(super) peers: Vec<(String, bool)>,
}

/// What the best peer lacks of a table, the least first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    Nothing,
    /// The writes of at most this many milliseconds.
    Recent(u64),
    Unknown,
    Everything,
}

/// How a finding is shown. Only `Ok` is green.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Ok,
    /// A risk that is normal for a development node.
    Excused,
    Warning,
    Unknown,
    Danger,
}

impl Level {
    pub(super) fn name(self) -> &'static str {
        match self {
            Level::Ok => "ok",
            Level::Excused => "excused",
            Level::Warning => "warning",
            Level::Unknown => "unknown",
            Level::Danger => "danger",
        }
    }

    /// The level of a link. `is_stale` means that the catalog has not confirmed this node's view.
    pub(super) fn of(link: Option<&v1::LinkStatus>, is_stale: bool) -> Level {
        let Some(link) = link else { return Level::Unknown };
        let quarantined = link.rows_quarantined + link.peer_rows_quarantined;
        let is_degraded = quarantined > 0 || link.incomplete || !link.warning.is_empty() || !link.action.is_empty();
        match link.state() {
            _ if link.broken => Level::Danger,
            Blocked | Expired => Level::Danger,
            _ if is_stale => Level::Unknown,
            Streaming if !is_degraded => Level::Ok,
            Streaming | Lagging | Paused | Bootstrapping => Level::Warning,
            _ => Level::Unknown,
        }
    }
}

#[derive(Debug)]
pub(super) struct TableLoss {
    pub(super) table: String,
    pub(super) loss: Loss,
    pub(super) level: Level,
    pub(super) text: String,
    /// The peer on which the answer relies, if its link is down: that peer may be lost too.
    unconfirmed_peer: Option<String>,
}

#[derive(Debug)]
pub(super) struct Summary {
    pub(super) level: Level,
    pub(super) sentence: String,
    /// The worst first.
    pub(super) tables: Vec<TableLoss>,
}

impl Summary {
    /// Turns the alarms for tables without a peer into notes. The summary still says that those tables would be lost.
    pub(super) fn excuse_unreplicated_tables(&mut self) {
        for table in &mut self.tables {
            if table.loss == Loss::Everything {
                table.level = Level::Excused;
            }
        }
        self.tables.sort_by_key(|table| std::cmp::Reverse(table.level));
        self.level = self.tables.first().map_or(Level::Ok, |worst| worst.level);
        if self.level == Level::Excused {
            self.sentence.push_str(super::NORMAL_IN_DEVELOPMENT);
        }
    }
}

/// Finds the status of a table's link with a peer.
pub(super) fn find<'a>(links: &'a [v1::LinkStatus], table: &str, peer: &str) -> Option<&'a v1::LinkStatus> {
    links.iter().find(|link| link.table == table && link.peer == peer)
}

/// INV-43: a survey measures the lag first and may then wait seconds for a silent peer, while the lag grows.
pub(super) fn aged(mut link: v1::LinkStatus, waited: Duration) -> v1::LinkStatus {
    let waited_ms = waited.as_millis() as u64;
    if link.state() != Streaming {
        (link.rpo_ms, link.rpo_exact) = (link.rpo_ms.saturating_add(waited_ms), false);
        if link.lag_ms > 0 {
            (link.lag_ms, link.lag_exact) = (link.lag_ms.saturating_add(waited_ms), false);
        }
    }
    link
}

pub(super) fn summarize(region: &str, tables: &[TableLinks], links: &[v1::LinkStatus], is_stale: bool) -> Summary {
    let mut tables: Vec<TableLoss> = tables.iter().map(|table| of_table(table, links, is_stale)).collect();
    tables.sort_by(|a, b| (b.level, &a.table).cmp(&(a.level, &b.table)));
    let (level, sentence) = if is_stale {
        // The view may lack whole tables.
        (
            Level::Unknown,
            format!("Unknown: this node reaches no quorum of the catalog of {region}."),
        )
    } else {
        (
            tables.first().map_or(Level::Ok, |worst| worst.level),
            format!(
                "If {region} died now, you would lose {}.{}",
                describe(&tables),
                caveat(&tables)
            ),
        )
    };
    Summary {
        level,
        sentence,
        tables,
    }
}

/// A table survives in whichever peer has the most of it.
fn of_table(table: &TableLinks, links: &[v1::LinkStatus], is_stale: bool) -> TableLoss {
    let peers = table.peers.iter().map(|(peer, has_older_rows)| {
        let link = find(links, &table.name, peer);
        let (loss, text) = of_link(peer, *has_older_rows, link, is_stale);
        let floor = if loss == Loss::Unknown {
            Level::Unknown
        } else {
            Level::Ok
        };
        let is_down = link.is_some_and(|link| matches!(link.state(), Blocked | Connecting));
        let unconfirmed_peer = (is_down && loss != Loss::Unknown).then(|| peer.clone());
        (loss, Level::of(link, is_stale).max(floor), text, unconfirmed_peer)
    });
    let unreplicated = || {
        (
            Loss::Everything,
            Level::Danger,
            "Everything: not replicated".to_owned(),
            None,
        )
    };
    let (loss, level, text, unconfirmed_peer) = peers.min().unwrap_or_else(unreplicated);
    TableLoss {
        table: table.name.clone(),
        loss,
        level,
        text,
        unconfirmed_peer,
    }
}

fn of_link(peer: &str, has_older_rows: bool, link: Option<&v1::LinkStatus>, is_stale: bool) -> (Loss, String) {
    let Some(link) = link else {
        return (Loss::Unknown, format!("Unknown: no status of the link to {peer}"));
    };
    match link.lag_ms {
        _ if link.broken => (Loss::Unknown, format!("Unknown: the link to {peer} needs a resync")),
        _ if !has_older_rows => (Loss::Unknown, format!("Unknown: {peer} may lack rows of any age")),
        _ if is_stale => (Loss::Unknown, "Unknown: the catalog is unavailable".to_owned()),
        0 if link.lag_exact => (Loss::Nothing, format!("Nothing: {peer} has every write")),
        lag_ms => {
            let text = format!("Up to {} of writes", duration(lag_ms.max(1)));
            (Loss::Recent(lag_ms.max(1)), text)
        }
    }
}

/// Completes "you would lose".
fn describe(tables: &[TableLoss]) -> String {
    let name = |select: fn(&TableLoss) -> bool| {
        let selected: Vec<&TableLoss> = tables.iter().filter(|table| select(table)).collect();
        match selected[..] {
            [] => None,
            [one] => Some(format!("table {}", one.table)),
            _ => Some(format!("{} tables", selected.len())),
        }
    };
    let lags = tables.iter().filter_map(|table| match table.loss {
        Loss::Recent(lag_ms) => Some(lag_ms),
        _ => None,
    });
    let recent = lags.max().zip(name(|table| matches!(table.loss, Loss::Recent(_))));
    let parts = [
        name(|table| table.loss == Loss::Everything).map(|tables| format!("all of {tables}")),
        name(|table| table.loss == Loss::Unknown).map(|tables| format!("an unknown part of {tables}")),
        recent.map(|(lag_ms, tables)| format!("up to {} of writes to {tables}", duration(lag_ms))),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    match (parts.split_last(), name(|table| table.level != Level::Ok)) {
        (Some((last, [])), _) => last.clone(),
        (Some((last, others)), _) => format!("{} and {last}", others.join(", ")),
        (None, Some(tables)) => format!("nothing yet, but the replication of {tables} needs attention"),
        (None, None) if tables.is_empty() => "nothing: it has no tables".to_owned(),
        (None, None) => "nothing: every write has reached another region".to_owned(),
    }
}

fn caveat(tables: &[TableLoss]) -> String {
    let peers = tables.iter().filter_map(|table| table.unconfirmed_peer.as_deref());
    let peers: Vec<&str> = peers.collect::<BTreeSet<_>>().into_iter().collect();
    match peers[..] {
        [] => String::new(),
        [peer] => format!(" This assumes that {peer} is intact; its link is down."),
        _ => format!(
            " This assumes that {} are intact; their links are down.",
            peers.join(" and ")
        ),
    }
}

/// Rounds up, because the result is a bound.
pub(super) fn duration(ms: u64) -> String {
    match ms {
        ..1_000 => format!("{ms} ms"),
        1_000..10_000 => format!("{:.1} s", ms.div_ceil(100) as f64 / 10.0),
        10_000..120_000 => format!("{} s", ms.div_ceil(1_000)),
        120_000..7_200_000 => format!("{} min", ms.div_ceil(60_000)),
        7_200_000..172_800_000 => format!("{} h", ms.div_ceil(3_600_000)),
        _ => format!("{} d", ms.div_ceil(86_400_000)),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::console) fn link(table: &str, peer: &str, state: v1::StreamState, lag_ms: u64) -> v1::LinkStatus {
        v1::LinkStatus {
            table: table.to_owned(),
            peer: peer.to_owned(),
            state: state.into(),
            lag_ms,
            lag_exact: true,
            backlog_bytes: 100,
            ..Default::default()
        }
    }

    fn table(name: &str, peers: &[&str]) -> TableLinks {
        TableLinks {
            name: name.to_owned(),
            peers: peers.iter().map(|peer| ((*peer).to_owned(), true)).collect(),
        }
    }

    #[track_caller]
    fn expect(tables: &[TableLinks], links: &[v1::LinkStatus], level: Level, loss: &str) {
        let summary = summarize("east", tables, links, false);
        assert_eq!(summary.sentence, format!("If east died now, you would lose {loss}."));
        assert_eq!(summary.level, level);
    }

    #[test]
    fn a_table_loses_what_its_best_peer_lacks() {
        expect(&[], &[], Level::Ok, "nothing: it has no tables");
        let tables = [table("a", &["north", "west"])];
        let mut links = [link("a", "north", Blocked, 90_000), link("a", "west", Streaming, 0)];
        expect(
            &tables,
            &links,
            Level::Ok,
            "nothing: every write has reached another region",
        );
        links[1] = link("a", "west", Streaming, 1_201);
        expect(&tables, &links, Level::Ok, "up to 1.3 s of writes to table a");
        expect(
            &tables,
            &links[..1],
            Level::Danger,
            "up to 90 s of writes to table a. This assumes that north is intact; its link is down",
        );
    }

    #[test]
    fn the_sentence_names_every_kind_of_loss() {
        let linked = |name| table(name, &["west"]);
        let tables = [linked("a"), linked("b"), linked("c"), table("d", &[])];
        let links = [link("a", "west", Streaming, 20), link("b", "west", Lagging, 120_001)];
        let loss = "all of table d, an unknown part of table c and up to 3 min of writes to 2 tables";
        expect(&tables, &links, Level::Danger, loss);
        let summary = summarize("east", &tables, &links, false);
        let order: Vec<&str> = summary.tables.iter().map(|loss| loss.table.as_str()).collect();
        assert_eq!(order, ["d", "c", "b", "a"]);
    }

    #[test]
    fn a_development_node_is_excused_a_missing_link_but_not_a_blocked_one() {
        let tables = [table("a", &[]), table("b", &["west"])];
        for (state, level) in [(Streaming, Level::Excused), (Blocked, Level::Danger)] {
            let mut summary = summarize("east", &tables, &[link("b", "west", state, 0)], false);
            summary.excuse_unreplicated_tables();
            assert_eq!(summary.level, level);
            assert!(summary.sentence.contains("all of table a"), "{summary:?}");
            assert_eq!(summary.sentence.contains("is normal"), level == Level::Excused);
        }
    }

    #[test]
    fn an_idle_link_that_does_not_stream_is_not_green() {
        let loss = "nothing yet, but the replication of table a needs attention";
        let down = format!("{loss}. This assumes that west is intact; its link is down");
        for (state, level, loss) in [
            (Blocked, Level::Danger, down.as_str()),
            (Paused, Level::Warning, loss),
            (Connecting, Level::Unknown, down.as_str()),
            (v1::StreamState::Unspecified, Level::Unknown, loss),
        ] {
            expect(&[table("a", &["west"])], &[link("a", "west", state, 0)], level, loss);
        }
    }

    #[test]
    fn the_wait_for_a_silent_peer_counts_as_lag() {
        for (state, expected) in [(Connecting, (3_060, false)), (Streaming, (60, true))] {
            let link = aged(link("a", "west", state, 60), Duration::from_secs(3));
            assert_eq!((link.lag_ms, link.lag_exact), expected);
        }
    }

    /// INV-43.
    #[test]
    fn the_lag_bounds_nothing_without_a_report_a_complete_copy_or_the_catalog() {
        let (mut tables, mut links) = ([table("a", &["west"])], [link("a", "west", Streaming, 0)]);
        expect(&tables, &[], Level::Unknown, "an unknown part of table a");

        let stale = summarize("east", &tables, &links, true);
        assert!(stale.sentence.starts_with("Unknown"), "{stale:?}");
        assert_eq!((stale.level, stale.tables[0].level), (Level::Unknown, Level::Unknown));
        assert_eq!(summarize("east", &[], &[], true).level, Level::Unknown);

        tables[0].peers[0].1 = false;
        expect(&tables, &links, Level::Unknown, "an unknown part of table a");
        (tables[0].peers[0].1, links[0].broken) = (true, true);
        expect(&tables, &links, Level::Danger, "an unknown part of table a");
    }
}
