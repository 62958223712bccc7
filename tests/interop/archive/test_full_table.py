"""An archiver starts on a full table, and can read only twice the rate of ingest, as with 2 million devices.

The table holds 100 times as much as its change log, like a TTL of 30 days beside a log of 7 hours.
"""

import socket
import threading
import time
from contextlib import suppress

import pyarrow as pa
import tidemark
from conftest import (
    BIN_DIR, LIMIT, Archiver, cli, connect_duckdb, count_records, free_address, start_regions, wait_for
)

LOG_SECONDS = 2
TTL_SECONDS = 100 * LOG_SECONDS
DEVICES = 200
METRICS = 10


class Balancer:
    """Forwards connections to a node. Each connection delivers at most `bytes_per_second` to its client."""

    def __init__(self, node):
        self.address = free_address()
        self.target = node.address
        self.bytes_per_second = float("inf")
        self.delivered_bytes = 0
        self.listener = socket.create_server(split(self.address))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            client, _ = self.listener.accept()
            server = socket.socket()
            server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
            server.connect(split(self.target))
            threading.Thread(target=self.forward, args=(client, server, False), daemon=True).start()
            threading.Thread(target=self.forward, args=(server, client, True), daemon=True).start()

    def forward(self, source, destination, is_limited):
        free_at = time.monotonic()
        with suppress(OSError):
            while data := source.recv(16_384):
                destination.sendall(data)
                if is_limited:
                    self.delivered_bytes += len(data)
                    free_at = max(free_at, time.monotonic() - 0.1) + len(data) / self.bytes_per_second
                    time.sleep(max(0, free_at - time.monotonic()))
        with suppress(OSError):
            destination.shutdown(socket.SHUT_RDWR)


def split(address):
    host, port = address.split(":")
    return host, int(port)


class Fleet(threading.Thread):
    """Writes one reading of each device for each second, from a TTL ago until it is stopped."""

    def __init__(self, address):
        super().__init__(daemon=True)
        self.table = tidemark.connect(address, timeout=LIMIT).table("t", family="m")
        self.stopping = threading.Event()
        self.next_second = int(time.time())
        # The newest readings come first, so that the oldest ones can be left out once they have expired.
        for second in range(self.next_second - 10, self.next_second - TTL_SECONDS, -10):
            self.write([it for it in range(second, second + 10) if it > time.time() - TTL_SECONDS + 10])
        self.start()

    def write(self, seconds):
        rows = [f"device-{device:03}" for _ in seconds for device in range(DEVICES)]
        times = pa.array([second for second in seconds for _ in range(DEVICES)], pa.timestamp("s", "UTC"))
        values = {f"metric_{metric}": [float(metric)] * len(rows) for metric in range(METRICS)}
        if rows:
            self.table.write(pa.table({"row": rows, "timestamp": times, **values}))

    def run(self):
        while not self.stopping.wait(0.1):
            now = int(time.time())
            self.write(range(self.next_second, now))
            self.next_second = now

    def wait(self, seconds):
        end = max(self.next_second, int(time.time())) + seconds
        wait_for("the fleet", lambda: self.next_second >= end)


def limit_to_twice_the_ingest(spawn, balancers, fleet):
    """Measures what a reader of the changes receives."""
    fleet.wait(1)
    reader = spawn(BIN_DIR / "tidemark", "changes", "t", "--address", balancers[0].address)
    fleet.wait(4)
    reader.terminate()
    reader.wait(LIMIT)
    bytes_per_sample = balancers[0].delivered_bytes / reader.log.read_text().count('"put"')
    for balancer in balancers:
        balancer.bytes_per_second = 2 * bytes_per_sample * DEVICES * METRICS


def test_an_archiver_starts_on_a_full_table_and_survives_a_drill_a_resync_and_an_outage(start_node, spawn, tmp_path):
    url = tmp_path / "archive"
    # The clients must not find a way around the balancers.
    east, west = start_regions(start_node, {"TIDEMARK_LISTEN__ADVERTISE": free_address()})
    family = f"m:type=float64,ttl={TTL_SECONDS}s,block=10s"
    cli(east, "table", "create", "t", "--family", family, "--split-at", "device-100")
    cli(east, "replication", "enable", "t", "--peer", "west", "--mode", "active-passive")
    cli(east, "table", "alter", "t", "--changes", f"{LOG_SECONDS}s")
    direct = f"tidemark://east={east.address}/west={west.address}"
    fleet = Fleet(direct)
    balancers = [Balancer(east), Balancer(west)]
    limit_to_twice_the_ingest(spawn, balancers, fleet)
    address = f"tidemark://east={balancers[0].address}/west={balancers[1].address}"

    archiver = Archiver(spawn, address, "t", url).catch_up()
    oldest_second = int(time.time()) - TTL_SECONDS * 3 // 4
    command = [BIN_DIR / "tidemark-archive", "backfill", "t", "--to", url, "--address", address, "--parallel", 1]
    backfill = spawn(*command)
    fleet.wait(5)
    assert archiver.metric("gaps_total") == 0
    cli(east, "dr", "drill", "t", "--yes", "--rto", "60s", "--rpo", "60s", "--region-addresses", west.address)
    cli(east, "replication", "resync", "t", "--peer", "west", "--yes")
    backfill.kill()
    backfill = spawn(*command)
    archiver.catch_up().process.kill()
    fleet.wait(5 * LOG_SECONDS)
    archiver = Archiver(spawn, address, "t", url, create=False).catch_up()
    assert archiver.metric("gaps_total") > 0
    assert backfill.wait(2 * LIMIT) == 0
    fleet.stopping.set()
    fleet.join(LIMIT)
    archiver.catch_up().stop()

    query = "SELECT epoch(timestamp)::bigint, count(*) FROM readings GROUP BY 1"
    counts = dict(connect_duckdb(url).execute(query).fetchall())
    seconds = range(oldest_second, fleet.next_second)
    assert {second: counts.get(second) for second in seconds} == dict.fromkeys(seconds, DEVICES * METRICS)
    records = count_records(url)
    print(f"{sum(counts.values())} readings in {records} records")
    assert records < 1.25 * sum(counts.values())
