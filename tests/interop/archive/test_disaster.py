"""Two archivers on Azurite lose a region under Kafka ingest, and follow the failback."""

import json
import random
import shutil
import threading
import time

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from conftest import BIN_DIR, LIMIT, Archiver, Azurite, cli, in_duckdb, in_spark, in_table, start_regions, wait_for

URL = "az://lake/archives/t"


class Fleet(threading.Thread):
    """Sends 200 messages a second. A tenth of them overwrite an earlier reading."""

    def __init__(self, broker):
        super().__init__(daemon=True)
        admin = AdminClient({"bootstrap.servers": broker})
        admin.create_topics([NewTopic("readings", 1)])["readings"].result(LIMIT)
        self.producer, self.stopping = Producer({"bootstrap.servers": broker}), threading.Event()
        self.start()

    def send(self, device, millis, value):
        message = {"device": device, "time": time.strftime("%FT%T", time.gmtime(millis // 1000)), "v": value}
        message["time"] += f".{millis % 1000:03}Z"
        self.producer.produce("readings", json.dumps(message))

    def run(self):
        sent, generator = [], random.Random(1)
        while not self.stopping.wait(0.05):
            for number in range(9):
                sent.append((f"d{number}", time.time_ns() // 1_000_000))
                self.send(*sent[-1], generator.random())
            self.send(*generator.choice(sent), generator.random())

    def mark(self, node, name):
        """Waits until the region has what has been sent."""
        self.send(name, time.time_ns() // 1_000_000, 1.5)
        wait_for(f"the reading {name}", lambda: "1.5" in cli(node, "get", "t", name, check=False))


def delete_some(node, row):
    cli(node, "delete", "t", row, "m")
    cli(node, "delete", "t", "--start", "d4", "--end", "d7", "--since", "-3s", "--until", "-2s", "--yes")


def test_a_region_without_a_link_is_reported(start_node, spawn, tmp_path):
    east, west = start_regions(start_node)
    cli(east, "table", "create", "t", "--family", "m:type=float64")
    cli(east, "replication", "enable", "t", "--peer", "west", "--mode", "active-active")
    cli(east, "table", "alter", "t", "--changes", "1h")
    url = tmp_path / "archive"
    of_both = Archiver(spawn, f"tidemark://east={east.address}/west={west.address}", "t", url).catch_up()
    # It loses every commit.
    of_west = Archiver(spawn, west.address, "t", url, interval="3s").catch_up()
    assert of_both.metric("unlinked_regions") == 0
    cli(east, "replication", "disable", "t", "--peer", "west", "--yes")
    wait_for("the missing link", lambda: of_both.metric("unlinked_regions"))
    wait_for("the lag of west", lambda: of_west.metric("lag_seconds") > 15)
    assert "has no link with west" in of_west.process.log.read_text()


def test_the_view_equals_a_scan_after_a_failover_and_a_failback(start_node, spawn, broker, spark, tmp_path):
    east, west = start_regions(start_node)
    families = ["--family", "m:type=float64,default=true", "--family", "brief:type=float64,ttl=20s"]
    cli(east, "table", "create", "t", *families, "--split-at", "d5")
    cli(east, "replication", "enable", "t", "--peer", "west", "--mode", "active-passive")
    cli(east, "table", "alter", "t", "--changes", "1h")
    address = f"tidemark://east={east.address}/west={west.address}"
    azurite, fleet = Azurite(spawn), Fleet(broker)
    flags = f"--brokers {broker} --topic readings --group g --table t --row {{device}} --address {address}"
    spawn(BIN_DIR / "tidemark-kafka", *flags.split())
    fleet.mark(east, "before-the-archive")

    def start_archiver():
        return Archiver(spawn, address, "t", URL, env=azurite.variables)

    def put_brief(node, row):
        cli(node, "put", "t", row, "brief:v=7")
        [reading] = in_table(node, "t", rows=[row], families=["brief"])
        return reading

    first, second = start_archiver(), start_archiver()
    first.catch_up()
    command = [BIN_DIR / "tidemark-archive", "backfill", "t", "--to", URL, "--address", address]
    assert spawn(*command, env=azurite.variables).wait(LIMIT) == 0
    expired = [put_brief(east, "in-east")]
    delete_some(east, "d1")
    wait_for("a conflict", lambda: first.metric("conflicts_total") + second.metric("conflicts_total"))
    first.process.kill()
    second.catch_up()
    first = start_archiver()
    # Kafka repeats the puts that are lost with east, but nothing would repeat a delete.
    cli(east, "replication", "wait", "t")
    cli(east, "table", "split", "t", "--at", "d2")
    fleet.mark(east, "before-the-loss")

    east.kill()
    shutil.rmtree(east.directory / "data")
    cli(west, "dr", "failover", "t", "--yes")
    fleet.mark(west, "after-the-failover")
    first.catch_up()
    expired.append(put_brief(west, "in-west"))
    delete_some(west, "d2")
    second.process.kill()
    second = start_archiver().catch_up()

    east.start()
    wait_for("the new east", lambda: cli(east, "table", "list", "--output", "json", check=False))
    cli(west, "dr", "failback", "t", "--yes", "--late-writes", tmp_path / "late", "--region-addresses", east.address)
    fleet.mark(east, "after-the-failback")
    delete_some(east, "d3")
    first.catch_up()
    fleet.stopping.set()
    fleet.join(LIMIT)
    fleet.mark(east, "last")
    cli(east, "replication", "wait", "t")
    wait_for("the TTL", lambda: not in_table(east, "t", families=["brief"]))
    # Both archivers have known the former east, and only the rebuilt east remains.
    west.kill()
    expired.append(put_brief(east, "in-the-rebuilt-east"))
    first.catch_up().stop()
    second.catch_up().stop()

    azurite.download(tmp_path / "lake")
    expected = sorted(in_table(east, "t", families=["m"]) + expired)
    print(f"{len(expected)} readings")
    assert len(expected) > 1000
    assert in_duckdb(tmp_path / "lake/archives/t") == expected
    assert in_spark(spark, tmp_path / "lake/archives/t") == expected
