//! Sets up the tables and links before a run, changes the schema during it, and collects the final state after it.

use crate::control::{Control, Stage};
use crate::retention::{self, FIRST_LIMIT, Schedule, VERSIONS};
use crate::scenario::Scenario;
use crate::site::{NODES, REGIONS, Site, address};
use crate::workload::{FAMILY, LATER_FAMILY, SHARED, connect, counter_family, own_table, rows};
use crate::{changes, dr, failover, rng, sync, time, topology};
use futures::future::try_join_all;
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_checkers::history::{
    Action, Family as FamilyRecord, FinalState, LinkCount, Mutation, Operation, Outcome, SeenRow, Table as TableRecord,
    TableState,
};
use tidemark_client::{
    Client, ClientError, Digest, ErrorKind, Family, LinkOptions, LinkStatus, Peer, TableChange, TableSpec, Timestamp,
};
use tidemark_tablet::ReplicationState;

/// Delay between retries.
pub(crate) const PAUSE: Duration = Duration::from_millis(200);
/// The region that links the tables without a story of ownership, and so is their home.
pub(crate) const HOME: usize = 0;
/// Split keys of the shared table. They differ by region, as they do for tables that were created independently.
const SPLITS: [&[&str]; 3] = [&["r-06"], &["r-04"], &["gone", "r-08"]];
/// Number of polls after which unequal link counts or digests are reported to the checkers.
const COUNT_TRIES: u64 = 50;

/// The tables, for the history.
pub fn tables(seed: u64, regions: usize) -> Vec<TableRecord> {
    let family = |name: &str| FamilyRecord {
        name: name.into(),
        ..FamilyRecord::default()
    };
    let versions = FamilyRecord {
        max_versions: Some(FIRST_LIMIT),
        ..family(VERSIONS)
    };
    let families = vec![family(FAMILY), versions];
    let own = (0..regions).map(|region| TableRecord {
        name: own_table(region),
        regions: vec![REGIONS[region].to_owned()],
        families: families.clone(),
    });
    let shared = TableRecord {
        name: SHARED.into(),
        regions: REGIONS[..regions].iter().map(|name| (*name).to_owned()).collect(),
        families: [
            vec![family(FAMILY), family(LATER_FAMILY)],
            Schedule::of(seed, regions).records(),
        ]
        .concat(),
    };
    own.chain([shared]).collect()
}

/// The tables of a region that the history covers.
fn table_specs(region: usize) -> [TableSpec; 2] {
    let versions = Family::new(VERSIONS).max_versions(FIRST_LIMIT);
    let shared = TableSpec::new(
        SHARED,
        [Family::new(FAMILY)].into_iter().chain(retention::first_families()),
    )
    .split_at(SPLITS[region]);
    let own = TableSpec::new(own_table(region), [counter_family(), versions]).local(true);
    [own, shared]
}

/// Creates the tables and links, and waits until their sync rounds have ended.
pub(crate) async fn setup(scenario: &Scenario) -> turmoil::Result {
    let (seed, regions) = (scenario.shape.seed, scenario.shape.regions);
    let (story, owned) = (scenario.sync.as_ref(), scenario.dr.as_ref());
    let clients = connect_all("setup", regions).await;
    let create = async |(region, client): (usize, &Client)| {
        let admin = client.admin();
        register_peers(client, region, regions).await?;
        let synced = story.and_then(|story| sync::table_spec(seed, story, region));
        for spec in table_specs(region)
            .into_iter()
            .chain([failover::table_spec()])
            .chain(synced)
            .chain(owned.map(|_| dr::table_spec(seed, region)))
        {
            let spec = spec.if_not_exists(true);
            until_done("table create", || admin.create_table(spec.clone())).await?;
        }
        turmoil::Result::Ok(())
    };
    try_join_all(clients.iter().enumerate().map(create)).await?;
    // The round in which the third region joins also links it with the second.
    let link = async |(table, owner, mode): (&str, usize, _)| {
        let admin = clients[owner].admin();
        let options = LinkOptions::default().mode(mode);
        for peer in (1..regions).map(|n| REGIONS[(owner + n) % regions]) {
            until_done("replication enable", || {
                admin.enable_replication_with(table, peer, options)
            })
            .await?;
        }
        turmoil::Result::Ok(())
    };
    let synced = story.filter(|story| story.starts_linked).map(|_| sync::TABLE);
    let tables = [SHARED, failover::TABLE].into_iter().chain(synced);
    let owned = owned.map(|story| (dr::TABLE, story.owner, Some(story.mode)));
    try_join_all(tables.map(|table| (table, HOME, None)).chain(owned).map(link)).await?;
    for client in &clients {
        let is_linked = |links: Vec<LinkStatus>| links.iter().all(|link| link.sync.is_none() && !link.incomplete);
        while !client
            .admin()
            .replication_status(None, false)
            .await
            .is_ok_and(is_linked)
        {
            tokio::time::sleep(PAUSE).await;
        }
    }
    changes::turn_on(scenario, &clients).await
}

/// Registers all other regions as peers of `region`.
pub(crate) async fn register_peers(client: &Client, region: usize, regions: usize) -> turmoil::Result {
    let admin = client.admin();
    for other in (0..regions).filter(|other| *other != region) {
        let peer = Peer::new(
            REGIONS[other],
            other as u32 + 1,
            (1..=NODES).map(|node| address(other, node)),
        );
        until_done("peer add", || admin.add_peer(peer.clone())).await?;
    }
    Ok(())
}

/// Connects one client to each region.
pub(crate) async fn connect_all(who: &str, regions: usize) -> Vec<Client> {
    let mut clients = Vec::new();
    for region in 0..regions {
        loop {
            if let Ok(client) = connect(who, region, Duration::from_secs(2)).await {
                clients.push(client);
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
    clients
}

/// Retries an operation that can fail during elections. The driver enforces the overall timeout.
pub(crate) async fn until_done<T, F>(what: &str, attempt: impl Fn() -> F) -> turmoil::Result
where
    F: Future<Output = Result<T, ClientError>>,
{
    loop {
        match attempt().await {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::InvalidArgument => return Err(format!("{what}: {error}").into()),
            Err(error) => tracing::debug!(what, %error, "retrying"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The region in which [`change_schema`] adds its family.
pub(crate) fn altered_region(seed: u64, regions: usize) -> usize {
    rng::stream(seed, "altered region").random_range(0..regions)
}

/// When [`change_schema`] adds its family, in milliseconds since the faults began.
pub(crate) fn altered_at_ms(seed: u64) -> u64 {
    draw_alteration_delay_ms(&mut rng::stream(seed, "schema"))
}

fn draw_alteration_delay_ms(rng: &mut impl RngExt) -> u64 {
    rng.random_range(200..3_000)
}

/// Adds a family to the shared table in one region during the faults and writes to it there. If a peer is slow, the
/// first rows overtake the schema change, and wait in quarantine.
pub async fn change_schema(seed: u64, regions: usize, control: Control) -> turmoil::Result {
    control.reached(Stage::Begin).await;
    control.join();
    let mut rng = rng::stream(seed, "schema");
    let first = altered_region(seed, regions);
    tokio::time::sleep(Duration::from_millis(draw_alteration_delay_ms(&mut rng))).await;
    let clients = connect_all("schema", regions).await;
    add_family(&clients[first]).await;
    let table = clients[first].table(SHARED);
    let id = u64::MAX / 2;
    for n in 0..10 {
        let (row, value) = (format!("r-{n:02}"), format!("later-{n}"));
        let mutations = vec![Mutation::put(LATER_FAMILY, "q", 1, &value)];
        let action = Action::Write { mutations };
        let call = time::nanos();
        let (client, region) = (u64::MAX, REGIONS[first]);
        control
            .recorder
            .begin(Operation::begun(id + n, client, region, SHARED, &row, action, call));
        let response = table
            .put(&row, LATER_FAMILY, "q", Timestamp::from_micros(1), &value)
            .await;
        let outcome = match &response {
            Ok(_) => Outcome::Ok,
            Err(error) if error.is_unknown_outcome() => Outcome::Unknown,
            Err(_) => Outcome::Fail,
        };
        let error = response.err().map(|error| error.to_string());
        control.recorder.end(id + n, time::nanos(), outcome, None, error);
        tokio::time::sleep(Duration::from_millis(rng.random_range(10..200))).await;
    }
    control.leave();
    Ok(())
}

/// Returns as soon as the client's region has the family, while the command may still wait for the peers.
async fn add_family(client: &Client) {
    let admin = client.admin();
    let mut command: Option<tokio::task::JoinHandle<_>> = None;
    loop {
        if let Ok(table) = admin.get_table(SHARED).await
            && table.families.iter().any(|family| family.name == LATER_FAMILY)
        {
            return;
        }
        if command.as_ref().is_none_or(|command| command.is_finished()) {
            let (admin, change) = (
                client.admin(),
                TableChange::default().add_families([Family::new(LATER_FAMILY)]),
            );
            command = Some(tokio::task::spawn_local(async move {
                admin.alter_table(SHARED, change).await
            }));
        }
        tokio::time::sleep(PAUSE / 10).await;
    }
}

/// Follows the changes until the clients stop, waits for the regions to converge, then records their final states.
pub async fn audit(scenario: &Scenario, control: Control, sites: Vec<Arc<Site>>) -> turmoil::Result {
    let (seed, regions) = (scenario.shape.seed, scenario.shape.regions);
    let readers = changes::follow(scenario, &control).await;
    while control.clients() > 0 {
        tokio::time::sleep(PAUSE).await;
    }
    topology::await_settled(scenario.changes_nodes(), &sites, &control).await;
    let schedule = Schedule::of(seed, regions);
    while !schedule.is_applied(&sites) {
        control.awaits("a tablet has not applied the last TTLs and limits".to_owned());
        tokio::time::sleep(PAUSE).await;
    }
    let clients = connect_all("audit", regions).await;
    // Checked first, so that lost rows are reported as such and not as regions that never converge.
    failover_rows(&clients, &control).await?;
    let digests = settle(&clients, &control, &sites).await;
    let rows = loop {
        let mut all = failover_rows(&clients, &control).await?;
        let Some(pair) = all.windows(2).find(|pair| pair[0] != pair[1]) else {
            break all.swap_remove(0);
        };
        let differing: Vec<_> = pair[0].symmetric_difference(&pair[1]).collect();
        control.awaits(format!("regions differ in the failover client's rows {differing:?}"));
        tokio::time::sleep(PAUSE).await;
    };
    let mut finals = Vec::new();
    for ((region, client), digest) in clients.iter().enumerate().zip(digests) {
        let mut tables = Vec::new();
        for name in [own_table(region), SHARED.to_owned()] {
            control.awaits(format!("{} has not completed a scan of {name}", REGIONS[region]));
            let digest = (name == SHARED).then_some(&digest);
            tables.push(TableState {
                rows: scan_all(client, &name).await,
                table: name,
                content_hash: digest.map(|digest| format!("{:032x}", u128::from_be_bytes(digest.content_hash))),
                commit_ts_hash: digest.map(|digest| format!("{:032x}", u128::from_be_bytes(digest.commit_ts_hash))),
            });
        }
        finals.push(FinalState {
            region: REGIONS[region].to_owned(),
            now_micros: time::wall_micros(),
            tables,
            links: Vec::new(),
        });
    }
    let client = &clients[seed as usize % regions];
    let audit = async |mut reader: changes::Reader| reader.audit(client, &control).await;
    try_join_all(readers.into_iter().map(audit)).await?;
    count_links(&mut finals, &sites, &control).await;
    topology::await_healthy(&scenario.shape, &clients, &control).await;
    control.trace.event("audit", format!("{finals:?}").as_bytes());
    control.finish(finals, rows);
    control.enter(Stage::End);
    Ok(())
}

/// Reads the failover client's rows in each region, and fails if a region has lost one that it acknowledged.
async fn failover_rows(clients: &[Client], control: &Control) -> turmoil::Result<Vec<BTreeSet<String>>> {
    let mut all = Vec::new();
    for (region, client) in clients.iter().enumerate() {
        let rows = loop {
            match failover::row_keys(client).await {
                Ok(rows) => break rows,
                Err(error) => control.awaits(format!("{} has not completed a scan: {error}", REGIONS[region])),
            }
            tokio::time::sleep(PAUSE).await;
        };
        failover::check::durability(&control.puts(), region, &rows)?;
        all.push(rows);
    }
    Ok(all)
}

/// Returns each region's digest once they are equal. Also returns if they still differ some time after every write was
/// applied everywhere, so that the checkers can report the divergence.
async fn settle(clients: &[Client], control: &Control, sites: &[Arc<Site>]) -> Vec<Digest> {
    let mut applied = 0;
    loop {
        if let Some(digests) = digests(clients, control).await {
            let equal = digests.windows(2).all(|pair| pair[0] == pair[1]);
            if (equal && streams_are_idle(clients, control).await) || applied >= COUNT_TRIES {
                return digests;
            }
            let counted = (0..clients.len()).flat_map(|region| links(region, sites, control));
            let waiting = counted.filter(|link| link.applied != link.originated).count();
            if !equal {
                control.awaits(format!("digests differ, and {waiting} links have unapplied writes"));
            }
            applied = if waiting == 0 && !equal { applied + 1 } else { 0 };
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether every region reports zero lag. Lag that remains on an idle link violates O14.
async fn streams_are_idle(clients: &[Client], control: &Control) -> bool {
    for (region, client) in clients.iter().enumerate() {
        let links = match client.admin().replication_status(None, false).await {
            Ok(links) => links,
            Err(error) => {
                control.awaits(format!("{} has not reported its lag: {error}", REGIONS[region]));
                return false;
            }
        };
        let busy = |link: &LinkStatus| link.lag_ms > 0 || !link.lag_exact || link.rows_quarantined > 0;
        if let Some(link) = links.iter().find(|link| busy(link)) {
            control.awaits(format!(
                "regions are equal, and {} reports for {}: {} {}, lag {} ms (known: {}), {} rows in quarantine",
                REGIONS[region],
                link.peer,
                link.state(),
                link.cause,
                link.lag_ms,
                link.lag_exact,
                link.rows_quarantined
            ));
            return false;
        }
    }
    true
}

/// Returns `None` while a region is unavailable.
async fn digests(clients: &[Client], control: &Control) -> Option<Vec<Digest>> {
    let now = Some(time::wall_micros());
    let mut digests = Vec::new();
    for (region, client) in clients.iter().enumerate() {
        match client
            .table(SHARED)
            .digest(Vec::new(), now.map(Timestamp::from_micros))
            .await
        {
            Ok(digest) => digests.push(digest),
            Err(error) => {
                control.awaits(format!("{} has not returned a digest: {error}", REGIONS[region]));
                return None;
            }
        }
    }
    Some(digests)
}

async fn scan_all(client: &Client, table: &str) -> Vec<SeenRow> {
    loop {
        match rows(&client.table(table)).await {
            Ok(scan_all) => return scan_all,
            Err(error) => tracing::debug!(%error, "retrying"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Records the rows that crossed each link (O13). Polls for a while, because equal digests do not prove that every node
/// has applied the last writes, and an abandoned request can still commit.
async fn count_links(finals: &mut [FinalState], sites: &[Arc<Site>], control: &Control) {
    for _ in 0..COUNT_TRIES {
        for (region, state) in finals.iter_mut().enumerate() {
            state.links = links(region, sites, control);
        }
        let mut all = finals.iter().flat_map(|state| &state.links);
        if all.all(|link| link.applied == link.originated) {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The incoming links of a region.
fn links(region: usize, sites: &[Arc<Site>], control: &Control) -> Vec<LinkCount> {
    let regions = sites.iter().map(|site| site.region + 1).max().unwrap_or(0);
    let here = states(region, sites);
    let origins = (0..regions).filter(|origin| *origin != region);
    let count = |origin: usize| LinkCount {
        table: SHARED.to_owned(),
        origin: REGIONS[origin].to_owned(),
        peer: REGIONS[region].to_owned(),
        originated: control.originated(origin),
        applied: here.iter().map(|state| remote(state, origin)).sum(),
        foreign: 0,
    };
    origins.map(count).collect()
}

/// Rows that a tablet has applied from that region.
fn remote(state: &ReplicationState, origin: usize) -> u64 {
    let streams = state.streams.iter();
    let of_origin = streams.filter(|(stream, _)| stream.region.0 == origin as u16 + 1);
    of_origin.map(|(_, at)| at.rows_applied).sum()
}

/// The state of each tablet of the shared table in a region, from the replica that has applied the most. Children
/// divide their parent's counts between them.
fn states(region: usize, sites: &[Arc<Site>]) -> Vec<Arc<ReplicationState>> {
    let mut most: BTreeMap<u64, (Option<u64>, Arc<ReplicationState>)> = BTreeMap::new();
    let view = topology::newest_view(sites, region).unwrap_or_default();
    let tablets = sites
        .iter()
        .filter(|site| site.region == region)
        .flat_map(|site| site.tablets())
        .filter(|tablet| view.tablets.contains_key(&tablet.descriptor().tablet));
    for tablet in tablets.filter(|tablet| tablet.descriptor().table_name == SHARED) {
        let applied = tablet.group().status().applied_index;
        let known = most.get(&tablet.descriptor().tablet.0);
        if known.is_none_or(|(known, _)| applied > *known) {
            most.insert(tablet.descriptor().tablet.0, (applied, tablet.replication_state()));
        }
    }
    most.into_values().map(|(_, state)| state).collect()
}
