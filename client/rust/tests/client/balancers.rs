//! Two regions with one load balancer each, whose nodes advertise the same names. The network is in memory, and time is
//! paused.

use crate::fake::{FakeRegion, eventually};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tidemark_client::{Client, ClientOptions, ClientOptionsBuilder, Reason, SERVER_TIMESTAMP};
use tidemark_proto::dial::Dialing;
use tidemark_proto::{Dial, Dialer};
use tokio::time::{Instant, sleep};

const NODES: usize = 3;
/// Less than any timeout of the client.
const PROMPT: Duration = Duration::from_millis(500);

/// Where the advertised names lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Names {
    Unresolvable,
    BlackHoled,
    Refused,
    /// To something that accepts connections and closes them.
    Closed,
    East,
    West,
}

/// Gives each connection to the next node, and starts with the first.
struct Balancer {
    nodes: Vec<Arc<dyn Dial>>,
    connections: AtomicUsize,
    is_down: AtomicBool,
}

struct Network {
    balancers: [Balancer; 2],
    names: Names,
    /// Until then, connection attempts hang as they do after a lost DNS query.
    resolves_at: Instant,
}

fn failing(kind: io::ErrorKind) -> Dialing {
    Box::pin(std::future::ready(Err(kind.into())))
}

impl Dial for Network {
    fn dial(&self, address: String) -> Dialing {
        if Instant::now() < self.resolves_at {
            return Box::pin(std::future::pending());
        }
        if let Some(region) = ["east:1", "west:1"].iter().position(|own| *own == address) {
            let balancer = &self.balancers[region];
            if balancer.is_down.load(Ordering::Relaxed) {
                return failing(io::ErrorKind::ConnectionRefused);
            }
            return balancer.nodes[balancer.connections.fetch_add(1, Ordering::Relaxed) % NODES].dial(address);
        }
        let at = (0..NODES).position(|at| pod(at) == address).unwrap();
        match self.names {
            Names::Unresolvable => failing(io::ErrorKind::HostUnreachable),
            Names::BlackHoled => Box::pin(std::future::pending()),
            Names::Refused => failing(io::ErrorKind::ConnectionRefused),
            Names::Closed => {
                let stream: Box<dyn tidemark_proto::ByteStream> = Box::new(tokio::io::duplex(64).0);
                Box::pin(std::future::ready(Ok(stream)))
            }
            Names::East => self.balancers[0].nodes[at].dial(address),
            Names::West => self.balancers[1].nodes[at].dial(address),
        }
    }
}

fn pod(at: usize) -> String {
    format!("pod-{at}:1")
}

/// East and west, each with one tablet that its last node leads.
fn start(names: Names, dns_delay: Duration) -> ([FakeRegion; 2], Arc<Network>) {
    let regions = ["east", "west"].map(|name| FakeRegion::start(name, NODES, &[]));
    for region in &regions {
        let mut state = region.state.lock();
        state.addresses = (0..NODES).map(pod).collect();
        state.tablets[0].leader = NODES - 1;
    }
    let balancers = regions.each_ref().map(|region| Balancer {
        nodes: (0..NODES).map(|at| region.dial(at)).collect(),
        connections: AtomicUsize::new(0),
        is_down: AtomicBool::new(false),
    });
    let network = Network {
        balancers,
        names,
        resolves_at: Instant::now() + dns_delay,
    };
    (regions, Arc::new(network))
}

fn east_only(network: &Arc<Network>) -> ClientOptionsBuilder {
    let dialer = Dialer::through(network.clone());
    ClientOptions::builder().dialer(dialer).unnamed_region(["east:1"])
}

fn both(network: &Arc<Network>) -> ClientOptionsBuilder {
    east_only(network).unnamed_region(["west:1"])
}

async fn connect(options: ClientOptionsBuilder) -> Client {
    Client::connect(options.build().unwrap()).await.unwrap()
}

/// A write that would end as an unknown outcome if it were sent to a bad address. Returns the region that took it.
async fn put(client: &Client) -> String {
    let table = client.table("t");
    table.put("a", "m", "q", SERVER_TIMESTAMP, "v").await.unwrap().region
}

#[tokio::test(start_paused = true)]
async fn advertised_addresses_are_only_a_shortcut() {
    use Names::{BlackHoled, Closed, East, Refused, Unresolvable, West};
    for names in [Unresolvable, BlackHoled, Refused, Closed, West, East] {
        for options in [east_only, both] {
            let ([east, west], network) = start(names, Duration::ZERO);
            let client = connect(options(&network)).await;
            for _ in 0..12 {
                let started = Instant::now();
                assert_eq!(put(&client).await, "east", "{names:?}");
                assert!(started.elapsed() < PROMPT, "{names:?}");
                sleep(PROMPT).await;
            }
            assert!(west.state.lock().writes.is_empty(), "{names:?}");
            let direct = east.state.lock().writes.get(&(NODES - 1)).copied().unwrap_or(0);
            assert_eq!(direct >= 11, names == East, "{names:?}: {direct}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_listed_leader_that_is_unreachable_is_reached_through_another_node() {
    let (_regions, network) = start(Names::BlackHoled, Duration::ZERO);
    let options = ClientOptions::builder().dialer(Dialer::through(network));
    let client = connect(options.region("east", ["east:1".to_owned(), pod(NODES - 1)])).await;
    assert_eq!(put(&client).await, "east");
}

#[tokio::test(start_paused = true)]
async fn a_client_fails_over_and_back_through_balancers() {
    // The client runs in east, so west's names lead to east's nodes.
    let ([east, _west], network) = start(Names::East, Duration::ZERO);
    let client = connect(both(&network)).await;
    assert_eq!(put(&client).await, "east");
    east.state.lock().disks_low = true;
    eventually("the client fails over", || client.active_region() == "west").await;
    assert_eq!(put(&client).await, "west");
    east.state.lock().disks_low = false;
    eventually("the client fails back", || client.active_region() == "east").await;
    assert_eq!(put(&client).await, "east");

    network.balancers[0].is_down.store(true, Ordering::Relaxed);
    assert_eq!(put(&connect(both(&network)).await).await, "west");
}

#[tokio::test(start_paused = true)]
async fn a_region_without_a_majority_is_left_although_its_balancer_responds() {
    let ([east, _west], network) = start(Names::Unresolvable, Duration::ZERO);
    let client = connect(both(&network)).await;
    assert_eq!(put(&client).await, "east");
    east.state.lock().silent = Some(1);
    east.state.lock().cut_off = Some(2);
    eventually("the client fails over", || client.active_region() == "west").await;
}

#[tokio::test(start_paused = true)]
async fn one_bad_node_behind_a_balancer_causes_no_failover() {
    for (silent, cut_off) in [(Some(0), None), (None, Some(0))] {
        for is_running in [true, false] {
            let ([east, _west], network) = start(Names::Unresolvable, Duration::ZERO);
            let mut running = None;
            if is_running {
                running = Some(connect(both(&network)).await);
            }
            east.state.lock().silent = silent;
            east.state.lock().cut_off = cut_off;
            let client = match running {
                Some(client) => client,
                None => connect(both(&network)).await,
            };
            sleep(Duration::from_secs(5)).await;
            assert_eq!(put(&client).await, "east");
            assert!(!east.state.lock().writes.contains_key(&0));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_of_one_region_reconnects_to_leave_a_node_without_a_quorum() {
    let ([east, _west], network) = start(Names::Unresolvable, Duration::ZERO);
    east.state.lock().cut_off = Some(0);
    assert_eq!(put(&connect(east_only(&network)).await).await, "east");
    assert_eq!(network.balancers[0].connections.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn only_closed_ports_end_the_startup_early() {
    let (_regions, network) = start(Names::Unresolvable, Duration::from_secs(5));
    let options = east_only(&network)
        .startup_timeout(Duration::from_secs(30))
        .closed_port_timeout(PROMPT);
    connect(options.clone()).await;

    network.balancers[0].is_down.store(true, Ordering::Relaxed);
    let started = Instant::now();
    let error = Client::connect(options.build().unwrap()).await.unwrap_err();
    assert_eq!(error.reason(), Reason::NodeUnreachable);
    assert!(started.elapsed() < 2 * PROMPT);
}
