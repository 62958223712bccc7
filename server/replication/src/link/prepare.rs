//! Handles a peer's requests to enable or disable replication of a table.
//!
//! Enabling ensures that the table exists here with the caller's families, is empty, and is linked to the caller. A
//! family that exists in both regions must have the same settings. Each region adds the families that only the other
//! has.

use crate::link::admin::{LinkAdmin, peer_family, stale};
use crate::protocol::{PeerFamily, PrepareTable, Prepared, RegionIdentity, ReleaseTable};
use crate::receive::receiver::check_peer;
use std::collections::BTreeMap;
use tidemark_base::{Error, ErrorKind, FamilyId, FamilySettings, Reason, RegionId, Result, TableId};
use tidemark_catalog::{
    CatalogView, Command, FamilyRecord, FamilySpec, LinkChange, LinkState, MergeMode, RequestId, TableFamilies,
    TableRecord,
};

impl LinkAdmin {
    /// Handles steps 1 (dry run) and 3 of [`crate::link::admin`].
    pub(crate) async fn on_prepare_table(&self, request: PrepareTable) -> Result<Prepared> {
        let view = self.catalog.view();
        check_peer(&view, &request.from)?;
        let plan = plan(&view, &request)?;
        let table = view.table(&request.table);
        let link = table.and_then(|table| table.links.get(&request.from.name));
        let linked = link.map(|link| link.state);
        if let Some(table) = table {
            self.check_empty(table, &request.from.name)?;
        }
        // INV-42: an enabled link is bound to one table ID of the caller. On a dry run, LINK_STALE is an error for a
        // caller without a link, and the expected confirmation for a caller whose link is enabled.
        let other = link.is_some_and(|link| link.peer_table != Some(request.table_id));
        if linked == Some(LinkState::Enabled) && (other || request.dry_run) {
            return Err(stale(&request.table, &view.region_name, &request.from.name));
        }
        if request.dry_run {
            return Ok(plan.prepared(table.map(|table| table.id)));
        }
        self.bind(view.peer_or_error(&request.from.name)?, &request.from.cluster_id)
            .await?;
        self.execute_plan(&request, &plan).await?;
        let id = self.catalog.view().table_or_error(&request.table)?.id;
        if linked != Some(LinkState::Enabled) {
            self.prepare_link(&request.table, id, &request.from.name, linked)
                .await?;
            let peer_table = request.table_id;
            self.set_link(&request.table, &request.from.name, LinkChange::Enable { peer_table })
                .await?;
            tracing::info!(
                table = request.table,
                peer = request.from.name,
                "replication enabled at the peer's request"
            );
        }
        Ok(plan.prepared(Some(id)))
    }

    async fn execute_plan(&self, request: &PrepareTable, plan: &Plan) -> Result<()> {
        if plan.create {
            let create = Command::CreateTable {
                request_id: RequestId::random(&self.rng_source),
                name: request.table.clone(),
                families: request.families.iter().map(spec).collect(),
                split_at: request.split_at.clone(),
                max_future_micros: Some(request.max_future_micros),
                if_not_exists: true,
                generations: Some(generations(&request.families)),
            };
            self.catalog.execute(create).await?;
        } else if !plan.add.is_empty() {
            self.add_families(&request.table, &plan.add).await?;
        }
        self.merge_generations(&request.table, &request.next_generations, &request.dropped_typed)
            .await
    }

    /// Records the family generations that the peer has used. Otherwise a row of a family that the peer dropped before
    /// this region ever had it would stay in quarantine forever.
    pub(crate) async fn merge_generations(
        &self,
        table: &str,
        theirs: &BTreeMap<String, u32>,
        dropped_typed: &[FamilyId],
    ) -> Result<()> {
        let view = self.catalog.view();
        let record = view.table_or_error(table)?;
        let ours = &record.next_generations;
        let is_newer = |(name, next): &(&String, &u32)| ours.get(*name).copied().unwrap_or(0) < **next;
        let used: BTreeMap<String, u32> = theirs
            .iter()
            .filter(is_newer)
            .map(|(n, next)| (n.clone(), *next))
            .collect();
        let mut dropped_typed = dropped_typed.to_vec();
        dropped_typed.retain(|id| !record.dropped_typed.contains(id));
        match used.is_empty() && dropped_typed.is_empty() {
            true => Ok(()),
            false => self.alter(table, &[], used, dropped_typed).await,
        }
    }

    /// Adds families with the peer's settings and generations.
    pub(crate) async fn add_families(&self, table: &str, families: &[PeerFamily]) -> Result<()> {
        self.alter(table, families, BTreeMap::new(), Vec::new()).await
    }

    async fn alter(
        &self,
        table: &str,
        families: &[PeerFamily],
        used: BTreeMap<String, u32>,
        dropped_typed: Vec<FamilyId>,
    ) -> Result<()> {
        let view = self.catalog.view();
        let record = view.table_or_error(table)?;
        let mut all = TableFamilies {
            next_generations: used,
            dropped_typed,
            max_future_micros: 0,
            ..TableFamilies::default()
        };
        for family in families {
            all.next_generations.insert(family.name.clone(), family.generation + 1);
            all.live.push(FamilyRecord {
                settings: FamilySettings {
                    ttl_micros: family.ttl_micros,
                    max_versions: family.max_versions,
                    compression: family.compression,
                    layout: family.layout,
                    ..FamilySettings::typed(&family.name, family.generation, family.types.clone())
                },
                generation: family.generation,
                stamps: Default::default(),
            });
        }
        let merge = Command::MergeFamilies {
            table: record.id,
            families: all,
            mode: MergeMode::Newest,
        };
        self.catalog.execute(merge).await.map(|_| ())
    }

    /// Disables replication of a table with the calling region. Idempotent.
    pub(crate) async fn on_release_table(&self, request: ReleaseTable) -> Result<()> {
        let view = self.catalog.view();
        check_peer(&view, &request.from)?;
        match view.table(&request.table) {
            Some(table) if table.links.contains_key(&request.from.name) => {
                self.release(table, &request.from.name).await
            }
            _ => Ok(()),
        }
    }
}

/// The changes that make the local table match the caller's.
#[derive(Debug, PartialEq, Eq)]
struct Plan {
    create: bool,
    add: Vec<PeerFamily>,
    /// Families that exist only here.
    missing: Vec<PeerFamily>,
    /// The next unused generation of each family of the local table.
    next_generations: BTreeMap<String, u32>,
    dropped_typed: Vec<FamilyId>,
}

impl Plan {
    fn prepared(&self, table_id: Option<TableId>) -> Prepared {
        Prepared {
            next_generations: self.next_generations.clone(),
            dropped_typed: self.dropped_typed.clone(),
            created: self.create,
            families_added: match self.create {
                true => Vec::new(),
                false => self.add.iter().map(|family| family.name.clone()).collect(),
            },
            families_missing: self.missing.clone(),
            table_id,
        }
    }
}

fn plan(view: &CatalogView, request: &PrepareTable) -> Result<Plan> {
    plan_for(view.table(&request.table), &view.region_name, request)
}

fn plan_for(table: Option<&TableRecord>, region: &str, request: &PrepareTable) -> Result<Plan> {
    let from = &request.from.name[..];
    let mismatch = |family: &PeerFamily, why: String, action: String| {
        Error::new(ErrorKind::FailedPrecondition, Reason::FamilyMismatch, why)
            .object(format!("table {} family {}", request.table, family.name))
            .action(action)
    };
    for family in &request.families {
        if family.id != FamilyId::derive_typed(&family.name, family.generation, &family.types) {
            let why = "the calling region derives family IDs differently";
            let action = "check that both regions run compatible releases";
            return Err(mismatch(family, why.to_owned(), action.to_owned()));
        }
    }
    let Some(table) = table else {
        return Ok(Plan {
            create: true,
            add: request.families.clone(),
            missing: Vec::new(),
            next_generations: BTreeMap::new(),
            dropped_typed: Vec::new(),
        });
    };
    let mut add = Vec::new();
    for family in &request.families {
        match table.family(&family.name) {
            Some(local) if local.generation == family.generation && local.settings.types != family.types => {
                let conflict = tidemark_catalog::SchemaConflict::Types {
                    family: family.name.clone(),
                    ours: local.settings.types.clone(),
                    theirs: family.types.clone(),
                };
                let (why, action) = conflict.describe(&request.table, region, from);
                return Err(mismatch(family, why, action));
            }
            Some(local) if local.settings.id == family.id => {
                check_same_settings(&request.table, &peer_family(local), region, family, &request.from.name)?;
            }
            Some(local) => {
                let why = format!(
                    "family {} has generation {} in region {region} and {} in region {}: it was dropped and \
                     recreated in one of them",
                    family.name, local.generation, family.generation, request.from.name
                );
                let (older, newer) = match local.generation < family.generation {
                    true => (region, from),
                    false => (from, region),
                };
                let then = format!("then rerun tidemark replication enable, which adds the family of region {newer}");
                return Err(mismatch(family, why, drop_family_action(request, family, older, &then)));
            }
            None => {
                let unused = table.next_generations.get(&family.name).copied().unwrap_or(0);
                if family.generation < unused {
                    let why = format!(
                        "family {} of generation {} was dropped in region {region}",
                        family.name, family.generation
                    );
                    let then = format!(
                        "if it is needed, add it in region {region} only; then rerun tidemark replication enable"
                    );
                    return Err(mismatch(family, why, drop_family_action(request, family, from, &then)));
                }
                add.push(family.clone());
            }
        }
    }
    let named = |name: &str| request.families.iter().any(|family| family.name == name);
    let missing = table.families.iter().filter(|family| !named(&family.settings.name));
    Ok(Plan {
        create: false,
        add,
        missing: missing.map(peer_family).collect(),
        next_generations: table.next_generations.clone(),
        dropped_typed: table.dropped_typed.clone(),
    })
}

/// The next step after a generation mismatch: drop the older family, because generations are never reused. Enabling
/// again then copies the newer one, even if the table is already linked and has rows.
fn drop_family_action(request: &PrepareTable, family: &PeerFamily, region: &str, then: &str) -> String {
    let (table, family) = (&request.table, &family.name);
    format!(
        "in region {region}: tidemark table alter {table} --drop-family {family} (its cells there are lost); {then}"
    )
}

fn generations(families: &[PeerFamily]) -> BTreeMap<String, u32> {
    let generation = |family: &PeerFamily| (family.name.clone(), family.generation);
    families.iter().map(generation).collect()
}

/// Builds a request that adds, in this region, the families that only the peer has. Fails if they cannot get the same
/// IDs here.
pub(crate) fn plan_local_families(
    view: &CatalogView,
    table: &TableRecord,
    peer: &str,
    region: RegionId,
    prepared: &Prepared,
) -> Result<PrepareTable> {
    let mut request = PrepareTable {
        from: RegionIdentity {
            name: peer.to_owned(),
            region,
            cluster_id: String::new(),
        },
        table: table.name.clone(),
        table_id: table.id,
        families: prepared.families_missing.clone(),
        split_at: Vec::new(),
        max_future_micros: table.max_future_micros,
        dry_run: true,
        next_generations: BTreeMap::new(),
        dropped_typed: Vec::new(),
    };
    request.families = plan_for(Some(table), &view.region_name, &request)?.add;
    Ok(request)
}

/// R10, R11: a family's limits must hide the same cells in both regions, or the regions never converge (O5).
fn check_same_settings(table: &str, local: &PeerFamily, region: &str, remote: &PeerFamily, peer: &str) -> Result<()> {
    let ttl = |family: &PeerFamily| {
        family
            .ttl_micros
            .map_or("none".to_owned(), |ttl| format!("{} ms", ttl / 1_000))
    };
    let max_versions = |family: &PeerFamily| family.max_versions.map_or("no limit".to_owned(), |max| max.to_string());
    let compression = |family: &PeerFamily| format!("{:?}", family.compression).to_lowercase();
    let settings: [(&str, String, String); 3] = [
        ("ttl", ttl(local), ttl(remote)),
        ("max-versions", max_versions(local), max_versions(remote)),
        ("compression", compression(local), compression(remote)),
    ];
    let Some((what, ours, theirs)) = settings.into_iter().find(|(_, ours, theirs)| ours != theirs) else {
        return Ok(());
    };
    let why = format!(
        "family {}: {what} is {ours} in region {region} and {theirs} in region {peer}",
        local.name
    );
    let action = format!(
        "use the same value in both regions: tidemark table alter {table} --set-family {}:…",
        local.name
    );
    Err(
        Error::new(ErrorKind::FailedPrecondition, Reason::FamilySettingsMismatch, why)
            .object(format!("table {table} family {}", local.name))
            .action(action),
    )
}

fn spec(family: &PeerFamily) -> FamilySpec {
    FamilySpec {
        types: Some(family.types.clone()),
        name: family.name.clone(),
        ttl_micros: family.ttl_micros,
        max_versions: family.max_versions,
        compression: family.compression,
        layout: Some(family.layout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::schema::{Compression, FamilySettings, Layout};
    use tidemark_catalog::FamilyRecord;

    fn family(name: &str, generation: u32) -> PeerFamily {
        PeerFamily {
            types: Default::default(),
            name: name.to_owned(),
            id: FamilyId::derive(name, generation),
            generation,
            ttl_micros: None,
            max_versions: None,
            compression: Compression::Lz4,
            layout: Layout::Cells,
        }
    }

    fn request(families: Vec<PeerFamily>) -> PrepareTable {
        PrepareTable {
            from: RegionIdentity {
                name: "east".into(),
                region: RegionId(1),
                cluster_id: "c1".into(),
            },
            table: "t".into(),
            table_id: TableId(9),
            families,
            split_at: Vec::new(),
            max_future_micros: 1,
            dry_run: false,
            next_generations: BTreeMap::new(),
            dropped_typed: Vec::new(),
        }
    }

    fn table(families: &[(&str, u32)], next: &[(&str, u32)]) -> TableRecord {
        TableRecord {
            id: TableId(1),
            name: "t".into(),
            revision: 1,
            families: families
                .iter()
                .map(|(name, generation)| FamilyRecord {
                    settings: FamilySettings::new(name, *generation),
                    generation: *generation,
                    stamps: Default::default(),
                })
                .collect(),
            next_generations: next.iter().map(|(name, next)| ((*name).to_owned(), *next)).collect(),
            dropped_typed: Vec::new(),
            max_future_micros: 1,
            max_future_stamp: Default::default(),
            links: BTreeMap::new(),
            sync: None,
        }
    }

    #[test]
    fn families_are_created_added_or_rejected() {
        let incoming = request(vec![family("m", 1), family("n", 0)]);
        assert!(plan_for(None, "west", &incoming).unwrap().create);
        let plan = plan_for(Some(&table(&[("m", 1)], &[("m", 2)])), "west", &incoming).unwrap();
        assert_eq!(
            (plan.create, plan.prepared(None).families_added),
            (false, vec!["n".to_owned()])
        );
        let other = plan_for(Some(&table(&[("m", 0)], &[("m", 1)])), "west", &incoming).unwrap_err();
        assert_eq!(other.reason(), Reason::FamilyMismatch);
        let dropped = plan_for(Some(&table(&[], &[("m", 2)])), "west", &incoming).unwrap_err();
        assert!(dropped.message().contains("was dropped"));
        let mut wrong_id = family("m", 1);
        wrong_id.id = FamilyId(1);
        assert!(plan_for(None, "west", &request(vec![wrong_id])).is_err());
    }

    /// Following the error's next step resolves the mismatch.
    #[test]
    fn a_generation_mismatch_advises_dropping_the_older_family() {
        let (old, new) = (request(vec![family("m", 0)]), request(vec![family("m", 1)]));
        let action = |families: &[(&str, u32)], next: u32, incoming: &PrepareTable| {
            let error = plan_for(Some(&table(families, &[("m", next)])), "west", incoming).unwrap_err();
            assert!(error.next_action().contains("table alter t --drop-family m"), "{error}");
            error.next_action().to_owned()
        };
        assert!(action(&[("m", 0)], 1, &new).starts_with("in region west:"));
        let dropped = plan_for(Some(&table(&[], &[("m", 1)])), "west", &new).unwrap();
        assert_eq!(dropped.add, [family("m", 1)]);
        assert!(action(&[("m", 1)], 2, &old).starts_with("in region east:"));
        let unused = action(&[], 2, &old);
        assert!(unused.starts_with("in region east:") && unused.contains("add it in region west only"));
    }

    #[test]
    fn families_that_the_caller_lacks_are_reported() {
        let local = table(&[("m", 0), ("only", 2)], &[("m", 1), ("only", 3)]);
        let plan = plan_for(Some(&local), "west", &request(vec![family("m", 0)])).unwrap();
        assert_eq!(plan.missing, [family("only", 2)]);
        assert_eq!(plan.prepared(Some(TableId(1))).families_missing, [family("only", 2)]);
        let whole = plan_for(Some(&local), "west", &request(vec![family("m", 0), family("only", 2)])).unwrap();
        assert!(whole.missing.is_empty() && whole.add.is_empty());
    }

    /// Otherwise the regions would diverge silently (R10, R11, O5).
    #[test]
    fn families_with_other_limits_are_rejected_with_both_values() {
        let differs = |change: &dyn Fn(&mut PeerFamily)| {
            let mut theirs = family("m", 0);
            change(&mut theirs);
            let error = plan_for(Some(&table(&[("m", 0)], &[("m", 1)])), "west", &request(vec![theirs])).unwrap_err();
            assert_eq!(error.reason(), Reason::FamilySettingsMismatch);
            assert!(error.next_action().contains("table alter t"), "{error}");
            error.message().to_owned()
        };
        assert_eq!(
            differs(&|family| family.ttl_micros = Some(7_000_000)),
            "family m: ttl is none in region west and 7000 ms in region east"
        );
        assert_eq!(
            differs(&|family| family.max_versions = Some(3)),
            "family m: max-versions is no limit in region west and 3 in region east"
        );
        assert_eq!(
            differs(&|family| family.compression = Compression::Zstd),
            "family m: compression is lz4 in region west and zstd in region east"
        );
    }
}
