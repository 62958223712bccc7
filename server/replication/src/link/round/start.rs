//! Starts a sync round in the coordinator's region: surveys the members, plans the round and joins it.

use super::MemberState;
use super::families::{added, check_keeps_cells, reconcile, retention_differs};
use super::plan::Survey;
use super::releases::{check_kept_links, check_versions, may_run_earlier_release};
use crate::call::PeerCall;
use crate::link::admin::{Enabled, LinkAdmin, LinkOptions, ResyncPlan};
use crate::peer_check::known_peer;
use crate::protocol::{FamilyQuery, RegionIdentity};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use tidemark_base::shell::quote;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result, TableId};
use tidemark_catalog::{
    CatalogView, Command, MergeMode, PeerRecord, RoundPlan, SigningKey, Stamp, TableFamilies, TableRecord,
};
use tidemark_proto::replication::StatusRequest;
use tidemark_runtime::mutant;

/// A round that has been planned. Nothing has changed yet.
pub(crate) struct Proposal {
    pub(crate) survey: Survey,
    table: TableId,
    pub(crate) plan: RoundPlan,
    /// The coordinator's families, with those that only other members have.
    families: TableFamilies,
    /// The effects on the peer that the operator named, as `enable` and `resync` report them.
    pub(crate) enabled: Enabled,
    pub(crate) resync: ResyncPlan,
}

impl Proposal {
    /// Fails unless the coordinator owns the table after the round. Only a switchover may move the owner.
    pub(crate) fn check_owner(&self, table: &str) -> Result<()> {
        let here = &self.survey.coordinator().name;
        let Some(other) = self.plan.ownership.as_ref().filter(|plan| plan.owner_name != *here) else {
            return Ok(());
        };
        let owner = &other.owner_name;
        let message = format!("{owner} owns table {table}, and enabling replication does not make {here} its owner");
        let action = format!(
            "run it without --mode, or in {owner}; to move the owner once the regions are linked: tidemark dr \
             switchover {table} --to {here}"
        );
        let error = Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, message);
        Err(error.object(format!("table {table}")).action(action))
    }

    /// INV-179: fails if the round would do what only a confirmed `enable` may.
    pub(crate) fn check_harmless(&self, peer: &str) -> Result<()> {
        self.survey.check_no_consequences(peer, &self.enabled.consequences)
    }

    fn of(survey: Survey, peer: &str, now: Stamp, options: LinkOptions) -> Result<Proposal> {
        survey.check()?;
        if !options.force {
            survey.check_separations()?;
        }
        let here = survey.coordinator();
        let table = here.table.as_ref();
        let table = table.ok_or_else(|| Error::internal("the coordinator has no such table"))?;
        let (mut families, mut unlinking) = (TableFamilies::of(table), BTreeSet::new());
        let (mut enabled, mut resync) = (Enabled::default(), ResyncPlan::default());
        resync.members = survey.members.iter().map(|member| member.name.clone()).collect();
        // A healthy link carries schema changes by itself, except for those of retention.
        let differs = |theirs: &TableRecord| retention_differs(&TableFamilies::of(table), &TableFamilies::of(theirs));
        let is_new = |member: &&MemberState| {
            survey.healthy_token(here, member).is_none() || member.table.as_ref().is_some_and(differs)
        };
        let mut raising = None;
        for member in survey.others().iter().filter(is_new) {
            if member.name == peer {
                (enabled.created_at_peer, resync.creates_table) = (member.table.is_none(), member.table.is_none());
                resync.new_cluster = survey.is_rebuilt(member);
                resync.replaces_link = here.link(peer).is_some() || member.link(&here.name).is_some();
            }
            let Some(theirs) = &member.table else { continue };
            // The record came from another region, and decoding validates it.
            let theirs = TableFamilies::decode(&TableFamilies::of(theirs).encode())?;
            let now = survey.resync.then_some(now);
            let both = reconcile(&survey.table, &here.name, &families, &member.name, &theirs, now)?;
            if !survey.is_overruled(member) {
                check_keeps_cells(&survey.table, &both.member, &member.name, &here.name)?;
            }
            // INV-51: even with equal TTLs. It may have merged a raise late, before its rollback was noticed.
            if survey.resync {
                unlinking.insert(member.name.clone());
            }
            if both.raises_retention() {
                raising = Some(member);
            }
            for (merged, name) in [(&both.coordinator, &here.name), (&both.member, &member.name)] {
                let changes = merged.changes.iter();
                let notes = changes.map(|change| format!("the table is altered in {name}: {change}"));
                resync.notes.extend(notes);
            }
            enabled.families_added_here.extend(added(&both.coordinator));
            if member.name == peer {
                enabled.families_added.extend(added(&both.member));
            }
            families = both.coordinator.families;
        }
        let mut plan = survey.plan(&unlinking);
        // `enable` starts no round if all links exist.
        let starts_round = survey.resync || !survey.is_full_mesh();
        if starts_round {
            check_kept_links(&survey, &plan)?;
        }
        plan.ownership = Some(survey.ownership(options.mode)?);
        plan.is_forced = options.force && table.versions.shared >= ClusterVersion::CHECKED_MERGES;
        if starts_round {
            let notes = decide_history(&survey, &mut plan, families.history_micros, raising)?;
            if survey.resync {
                resync.notes.extend(notes);
            } else {
                enabled.consequences = notes;
            }
        }
        Ok(Proposal {
            table: table.id,
            plan,
            survey,
            families,
            enabled,
            resync,
        })
    }
}

/// Decides whether the round keeps the history window, whose length becomes `merged_micros`. Returns what the operator
/// must know before the round.
fn decide_history(
    survey: &Survey,
    plan: &mut RoundPlan,
    merged_micros: i64,
    raising: Option<&MemberState>,
) -> Result<Vec<String>> {
    if !survey.resync {
        plan.keeps_history = survey.may_keep_history(plan, merged_micros);
    }
    let mut cause = None;
    if plan.keeps_history {
        cause = why_history_ends(survey, raising)?;
        plan.keeps_history = cause.is_none();
    }
    if survey.resync {
        let note = cause.map(|cause| format!("the table's history starts again, because {cause}"));
        return Ok(Vec::from_iter(note));
    }
    Ok(survey.consequences(plan, merged_micros, cause.as_deref()))
}

/// INV-97: only a freeze that empties the history window purges the entries of a recent raise. `raising` is a member
/// in which this resync raises a setting.
///
/// Fails while a member's tablets are slow to respond, because a later attempt may keep the history.
fn why_history_ends(survey: &Survey, raising: Option<&MemberState>) -> Result<Option<String>> {
    mutant!(RaiseKeptInHistory => return Ok(None));
    let raised = survey.members.iter().find(|member| member.has_raise == Some(true));
    if let Some(member) = raising.or(raised) {
        return Ok(Some(format!(
            "it includes a raise of a TTL or a version limit in {}",
            member.name
        )));
    }
    let Some(unknown) = survey.members.iter().find(|member| member.may_have_raise()) else {
        return Ok(None);
    };
    let name = &unknown.name;
    if may_run_earlier_release(unknown) && unknown.has_rows.is_some() {
        return Ok(Some(format!("{name} has not finished its upgrade from release 0.2.0")));
    }
    let message = format!(
        "a tablet of table {} in {name} does not respond, or has an old schema",
        survey.table
    );
    let error = Error::unavailable(Reason::SyncPending, message, Duration::from_secs(1));
    Err(error.action(format!(
        "run in region {name}: tidemark cluster health; then repeat this command"
    )))
}

impl LinkAdmin {
    /// Plans a round with `peer` and all regions that are linked with a member. All of them must respond.
    pub(crate) async fn propose(
        &self,
        table: &str,
        peer: &str,
        resync: bool,
        options: LinkOptions,
    ) -> Result<Proposal> {
        self.catalog.read_barrier().await?;
        let view = self.catalog.view();
        view.table_or_error(table)?;
        let mut members = vec![self.survey_here(&view, table).await];
        let (state, version) = self.inspect(&view, table, known_peer(&view, peer)?, resync).await?;
        let mut versions = vec![view.version, version];
        members.push(state);
        let links_of = |member: &MemberState| -> Vec<(String, String)> {
            let peers = member.live_peers();
            peers.map(|peer| (member.name.clone(), peer.clone())).collect()
        };
        // This ends, because each member must be a registered peer.
        let mut links: VecDeque<_> = members.iter().flat_map(links_of).collect();
        while let Some((linked, name)) = links.pop_front() {
            if members.iter().any(|member| member.name == name) {
                continue;
            }
            let state = async { self.inspect(&view, table, known_peer(&view, &name)?, false).await };
            let (state, version) = state
                .await
                .map_err(|error| of_third_region(error, table, &linked, &name))?;
            links.extend(links_of(&state));
            versions.push(version);
            members.push(state);
        }
        check_versions(table, &members, &versions)?;
        let table = table.to_owned();
        let now = Stamp::new(self.clock.now_ms(), view.region);
        Proposal::of(Survey { table, members, resync }, peer, now, options)
    }

    /// Joins the planned round. From then on it continues in the background, also after a crash.
    pub(crate) async fn begin(&self, proposal: &Proposal) -> Result<()> {
        let (table, round) = (&proposal.survey.table, proposal.survey.round_id());
        let merge = Command::MergeFamilies {
            table: proposal.table,
            families: proposal.families.clone(),
            mode: MergeMode::Newest,
        };
        self.catalog.execute(merge).await?;
        let with_key = |signing_key| RoundPlan {
            signing_key,
            ..proposal.plan.clone()
        };
        let join = Command::JoinRound {
            table: table.clone(),
            round,
            plan: Box::new(with_key(Some(SigningKey::random()))),
            create: None,
        };
        self.catalog.execute(join).await?;
        let view = self.catalog.view();
        // Concurrent commands in one region choose the same ID, and only the first has an effect.
        let joined = view.table_or_error(table)?.sync.as_ref();
        if joined.is_some_and(|joined| joined.id == round && joined.plan != with_key(joined.plan.signing_key.clone())) {
            let message = "another command has started a sync round of the table at the same time";
            let error = Error::new(ErrorKind::FailedPrecondition, Reason::SyncOutdated, message);
            return Err(error.action("run the command again"));
        }
        tracing::info!(table, round, members = ?proposal.resync.members, "sync round started");
        Ok(())
    }

    /// Fetches a peer's state after checking its identity. Only with `may_be_rebuilt` may it be another cluster.
    async fn inspect(
        &self,
        view: &CatalogView,
        table: &str,
        peer: &PeerRecord,
        may_be_rebuilt: bool,
    ) -> Result<(MemberState, ClusterVersion)> {
        let (link, here) = (self.peers.link(peer), RegionIdentity::of(view));
        let response = link.identify(here, FamilyQuery::default()).await?;
        let found = &response.region;
        let same_cluster = peer.check_cluster(&found.cluster_id);
        if found.name != peer.name || (found.region != peer.region && same_cluster.is_ok()) {
            return Err(misregistered(peer, found));
        }
        if !may_be_rebuilt {
            same_cluster?;
        }
        if !response.knows_caller {
            return Err(unknown_at_peer(&MemberState::of(view, table), table, &peer.name));
        }
        let found = PeerRecord {
            region: found.region,
            cluster_id: Some(found.cluster_id.clone()),
            ..peer.clone()
        };
        let request = StatusRequest {
            table: table.to_owned(),
            linearizable: true,
            advance: false,
        };
        let state = self.ask(view, &found, PeerCall::RoundStatus(request)).await?;
        Ok((state, response.cluster_version))
    }
}

/// Explains the failure at a region that the operator did not name.
fn of_third_region(error: Error, table: &str, linked: &str, third: &str) -> Error {
    let message = format!(
        "{linked} replicates table {table} with {third}, which must take part: {}",
        error.message()
    );
    let disable = format!(
        "if {third} is lost, first run in region {linked}: tidemark replication disable {table} --peer {third} \
         --local-only"
    );
    let action = match error.next_action() {
        "" => disable,
        action => format!("{action}; {disable}"),
    };
    Error::new(error.kind(), error.reason(), message)
        .object(format!("peer {third}"))
        .action(action)
}

fn misregistered(peer: &PeerRecord, found: &RegionIdentity) -> Error {
    let (name, addresses) = (&peer.name, peer.addresses.join(","));
    let message = format!(
        "{addresses} belongs to region {} (ID {}), but is registered here as {name} (ID {})",
        found.name, found.region.0, peer.region.0
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::PeerNotFound, message)
        .object(format!("peer {name}"))
        .action(format!(
            "correct the peer: tidemark peer remove {name}, then tidemark peer add {} --region-id {} --addresses {}",
            found.name,
            found.region.0,
            quote(&addresses)
        ))
}

fn unknown_at_peer(here: &MemberState, table: &str, peer: &str) -> Error {
    let (name, id) = (&here.name, here.region);
    let message = format!("{peer} has not registered region {name} (ID {id}), or knows another cluster by that name");
    Error::new(ErrorKind::FailedPrecondition, Reason::PeerNotFound, message)
        .object(format!("peer {peer}"))
        .action(format!(
            "run in region {peer}: {}; or, if {name} was rebuilt, run there: tidemark replication resync {table} \
             --peer {name} --yes",
            here.peer_add_command()
        ))
}
