//! Tests of slow links and of nodes that lack CPU, on the model of a region.

use super::Region;
use crate::health::Kind;
use crate::region::CpuPressure;
use std::time::Duration;
use tidemark_base::NodeId;

const THROTTLED: CpuPressure = CpuPressure {
    throttled_percent: 93,
    limit_millicores: 40,
    used_millicores: 39,
    run_queue_delay: Duration::ZERO,
    pause: Duration::ZERO,
};

fn set_round_trip(region: &mut Region, from: u64, to: u64, ms: u64) {
    let round_trips = &mut region.pong(from).health.round_trips;
    round_trips.insert(NodeId(to), Duration::from_millis(ms));
}

#[test]
fn a_slow_link_is_named_once_unless_one_of_its_nodes_lacks_cpu() {
    let mut region = Region::of("abc", 2);
    set_round_trip(&mut region, 1, 2, 99);
    assert_eq!(region.kinds(), []);
    set_round_trip(&mut region, 1, 3, 140);
    set_round_trip(&mut region, 3, 1, 141);
    assert_eq!(region.kinds(), [Kind::NodeLinkSlow]);
    region.assert_says(Kind::NodeLinkSlow, &["n1 and n3", "141 ms", "h1:1 and h3:1"]);
    region.pong(3).health.cpu.run_queue_delay = Duration::from_millis(20);
    assert_eq!(region.kinds(), [], "the pings wait for a core");
    region.pong(3).health.cpu = THROTTLED;
    assert_eq!(region.kinds(), [Kind::NodeOverloaded]);
}

#[test]
fn a_node_lacks_cpu_if_it_exhausts_its_limit_is_stopped_or_refuses_requests() {
    let mut region = Region::of("abc", 2);
    region.pong(2).health.cpu = THROTTLED;
    region.assert_says(
        Kind::NodeOverloaded,
        &["n2 is throttled", "0.04 cores", "93 %", "limits.cpu"],
    );
    region.pong(2).health.cpu.limit_millicores = 2_000;
    assert_eq!(region.kinds(), [], "another process exhausts the limit");
    region.pong(2).health.cpu.run_queue_delay = Duration::from_millis(700);
    region.assert_says(Kind::NodeOverloaded, &["n2 lacks CPU", "700 ms"]);
    region.pong(2).health.cpu.pause = Duration::from_millis(250);
    region.assert_says(Kind::NodeOverloaded, &["n2 is starved", "250 ms", "steal"]);
}
