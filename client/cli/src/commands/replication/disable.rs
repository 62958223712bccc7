//! `tidemark replication disable`: removes a link, after saying what the regions will lack.

use super::{Link, describe_lag, resolve_peer};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{Failure, Result};
use clap::Args;
use tidemark_client::{LinkStatus, Reason};

/// Disable replication of a table in both regions; each keeps its data
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark replication disable telemetry --peer west
  tidemark replication disable telemetry --peer west --local-only --yes    # west is lost")]
pub(crate) struct Disable {
    #[command(flatten)]
    link: Link,
    /// Disable it in this region even if the peer is unreachable
    #[arg(long)]
    local_only: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(disable: Disable, context: &Context) -> Result<()> {
    let Disable { link, local_only, yes } = disable;
    let admin = context.admin().await?;
    let (table, peer) = (&link.table, resolve_peer(&admin, &link, true).await?);
    let losses = match admin.replication_status(Some(table), false).await {
        Ok(links) => losses(&links, &peer),
        // The peer may still have its side of the link.
        Err(error) if error.reason() == Reason::NotReplicated => Vec::new(),
        // A failing status must not keep an operator from removing the link.
        Err(error) if yes => vec![format!("what the regions will lack is unknown: {}", error.message())],
        Err(error) => return Err(error.into()),
    };
    confirm(&format!("disabling replication of {table} with {peer}"), &losses, yes)?;
    let disabled = admin.disable_replication(table, &peer, local_only).await;
    disabled.map_err(|error| {
        if error.is_unknown_outcome() && !local_only {
            Failure::from(error).replace_hint(format!(
                "if {peer} is unreachable: tidemark replication disable {table} --peer {peer} --local-only"
            ))
        } else {
            error.into()
        }
    })?;
    eprintln!("disabled replication of {table} with {peer}");
    Ok(())
}

/// What removing the link with `peer` leaves behind, given all links of the table.
fn losses(links: &[LinkStatus], peer: &str) -> Vec<String> {
    let Some(link) = links.iter().find(|link| link.peer == peer) else {
        return Vec::new();
    };
    let table = &link.table;
    let mut lines = vec![format!(
        "later writes and deletes no longer pass between this region and {peer}"
    )];
    if link.lag_ms > 0 {
        let lag = describe_lag(link.lag_ms, link.lag_exact);
        lines.push(format!(
            "{peer} will lack this region's unshipped writes, the oldest {lag} old"
        ));
    }
    if link.rpo_ms > 0 {
        let rpo = describe_lag(link.rpo_ms, link.rpo_exact);
        lines.push(format!("this region may lack {peer}'s latest writes, those of {rpo}"));
    }
    let quarantined = link.rows_quarantined + link.peer_rows_quarantined;
    if quarantined > 0 {
        lines.push(format!("{quarantined} quarantined row mutations have not been applied"));
    }
    if link.sync.is_some() {
        lines.push("the copy is unfinished, so either region may keep only part of the other's data".to_owned());
    } else if link.incomplete {
        lines.push(format!("this region's copy stays incomplete: it lacks data of {peer}"));
    }
    if link.sync.is_some() || link.incomplete || link.broken {
        lines.push(format!(
            "clients keep avoiding a copy that lacks data; to remove it, export the writes that only it has, and run \
             there: tidemark table drop {table}"
        ));
    }
    for other in links.iter().map(|link| &link.peer).filter(|other| *other != peer) {
        lines.push(format!(
            "{other} may have received other writes of {peer} than this region; if {peer} is gone for good, disable \
             it there too, then run: tidemark replication resync {table} --peer {other}"
        ));
    }
    lines.push("a later merge is refused if any region but the present owner takes increments or locks".to_owned());
    lines.push(format!(
        "to merge the regions again: tidemark replication enable {table} --peer {peer}"
    ));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_client::SyncStatus;

    #[test]
    fn every_kind_of_loss_is_named() {
        let link = |peer: &str| LinkStatus {
            table: "t".into(),
            peer: peer.into(),
            ..LinkStatus::default()
        };
        assert_eq!(losses(&[link("west")], "west").len(), 3);
        let behind = LinkStatus {
            lag_ms: 7,
            rpo_ms: 9,
            rows_quarantined: 3,
            sync: Some(SyncStatus::default()),
            ..link("west")
        };
        let text = losses(&[link("north"), behind], "west").join("\n");
        for part in [
            "7 ms",
            "9 ms",
            "3 quarantined",
            "unfinished",
            "table drop t",
            "resync t --peer north",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
