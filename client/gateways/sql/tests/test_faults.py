"""Hostile statements fail alone, and a fault gives the full result or an error."""

import signal
import threading
import time
from contextlib import contextmanager

import psycopg
import pyarrow as pa
import pytest
from conftest import FAMILIES, NOW, Gateway, cli, wait_for
from psycopg import errors

import tidemark

ENDLESS = "SELECT max(a % b + c) FROM " + ", ".join(f"generate_series(1, 2000) {name}" for name in "abc")
#: More than the buffers between a node and the client hold.
NOTES = 1500


@pytest.mark.parametrize(
    "statement",
    [
        "COPY (SELECT 1) TO '{new}'",
        "EXPLAIN ANALYZE COPY (SELECT 1) TO '{new}'",
        "CREATE EXTERNAL TABLE t STORED AS CSV LOCATION '{old}'",
        "SELECT * FROM '{old}'",
        "SELECT 1 AS a INTO t",
        "DELETE FROM telemetry.m",
        "WITH t AS (SELECT 1) DELETE FROM telemetry.m",
        "SET datafusion.runtime.memory_limit = '1T'",
        "BEGIN ISOLATION LEVEL SERIALIZABLE",
    ],
)
def test_only_queries_run(connection, tmp_path, statement):
    old, new = tmp_path / "old.csv", tmp_path / "new.csv"
    old.write_text("a\n1\n")
    with pytest.raises(psycopg.Error):
        connection.execute(statement.format(old=old, new=new))
    assert not new.exists() and connection.execute("SELECT 1").fetchone() == (1,)


def test_a_costly_statement_fails_alone(node):
    with Gateway(node, "--query-memory", "16MiB") as gateway, gateway.connect() as bystander:
        with pytest.raises(errors.OutOfMemory):
            bystander.execute("SELECT * FROM generate_series(1, 10000) a, generate_series(1, 10000) b ORDER BY b, a")
        with pytest.raises(errors.OutOfMemory, match="process ended"):
            gateway.connect().execute("SELECT length(repeat('x', 1000000000))")
        with pytest.raises(errors.QueryCanceled, match="closing its connection"):
            hasty = gateway.connect(options="-c statement_timeout=2s")
            hasty.execute("SELECT translate(repeat('a', 1000000), repeat('b', 1000000), '')")
        assert bystander.execute("SELECT count(*) > 0 FROM telemetry.m").fetchone() == (True,)


def test_all_connections_share_one_budget_of_memory(node):
    with Gateway(node, "--memory", "200MiB") as gateway, gateway.connect() as bystander:
        with pytest.raises(errors.OutOfMemory, match="--memory"):
            gateway.connect().execute("SELECT repeat('x', 10000) || a FROM generate_series(1, 40000) a ORDER BY 1")
        assert bystander.execute("SELECT 1").fetchone() == (1,)


def test_a_subquery_times_out_without_ending_its_connection(gateway):
    with gateway.connect(options="-c statement_timeout=1s") as connection:
        with pytest.raises(errors.QueryCanceled, match="after 1s"):
            connection.execute(f"SELECT ({ENDLESS})")
        assert connection.execute("SELECT 1").fetchone() == (1,)


def test_a_client_cannot_raise_the_limits(node):
    with Gateway(node, "--query-timeout", "1s", "--max-connections", 1) as gateway:
        with gateway.connect(options="-c statement_timeout=1h") as only:
            with pytest.raises(errors.QueryCanceled, match="after 1s"):
                only.execute(ENDLESS)
            with pytest.raises(psycopg.OperationalError, match="1 connections"):
                gateway.connect()


def test_a_scan_survives_a_split_and_a_kill_or_fails_and_can_be_cancelled(start_node):
    node, rows = start_node(), [f"r{number:04}" for number in range(NOTES)]
    cli(node, "table", "create", "t", "--family", "m:type=string")
    notes = pa.table({"row": rows, "timestamp": [NOW] * NOTES, "note": ["x" * 65536] * NOTES})
    tidemark.connect(node.address).table("t").write(notes)

    def is_scanning():
        return "DoGet" in cli(node, "request", "list")

    def scan(fault):
        with gateway.connect() as connection:
            records = connection.cursor().stream("SELECT row, note FROM t.m")
            first = next(records)[0]
            assert is_scanning()
            fault(connection)
            try:
                return [first, *(row for row, _ in records)]
            except errors.QueryCanceled:
                wait_for("the node to stop", lambda: not is_scanning())
                return connection.execute("SELECT 'cancelled'").fetchone()

    with Gateway(node) as gateway:
        assert scan(lambda _: cli(node, "table", "split", "t", "--at", "r0010", "r1400")) == rows
        assert scan(lambda connection: connection.cancel_safe()) == ("cancelled",)
        assert scan(lambda _: node.restart()) == rows
        with pytest.raises(errors.SystemError):
            scan(lambda _: node.kill())


def test_queries_follow_a_failover_beside_an_unreplicated_table(start_node):
    east, west = start_node("--region", "east"), start_node("--region", "west", "--region-id", 2)
    cli(east, "peer", "add", "west", "--addresses", west.address)
    cli(west, "peer", "add", "east", "--addresses", east.address)
    for table in "t", "scratch":
        cli(east, "table", "create", table, *FAMILIES)
    cli(east, "replication", "enable", "t", "--peer", "west")
    cli(east, "put", "t", "a", "m:v=1", "--wait-for-peer")
    query = "SELECT sum(v), (SELECT count(*) FROM t.m_latest) FROM t.m"
    with Gateway(east, "--region-addresses", west.address) as gateway, gateway.connect() as earlier:
        assert earlier.execute(query).fetchone() == (1, 1)
        earlier.execute("SELECT * FROM scratch.m")
        east.kill()
        cli(west, "put", "t", "b", "m:v=2")
        with gateway.connect() as later:
            assert earlier.execute(query).fetchone() == later.execute(query).fetchone() == (3, 2)
        start_node("--region", "east", address=east.address)
        with gateway.connect() as rebuilt:
            listed = rebuilt.execute("SELECT schemaname FROM pg_tables WHERE tablename = 'm'").fetchall()
            assert listed == [("t",)] and rebuilt.execute(query).fetchone() == (3, 2)


def test_a_region_that_lacks_writes_serves_only_single_devices_by_default(start_node):
    east, west = start_node("--region", "east"), start_node("--region", "west", "--region-id", 2)
    cli(east, "peer", "add", "west", "--addresses", west.address)
    cli(west, "peer", "add", "east", "--addresses", east.address)
    cli(east, "table", "create", "t", *FAMILIES)
    cli(east, "replication", "enable", "t", "--peer", "west")
    cli(east, "put", "t", "a", "m:v=1", "--wait-for-peer")
    cli(west, "replication", "pause", "t")
    cli(west, "put", "t", "b", "m:v=2")
    east.restart()
    wait_for("the refusal", lambda: not cli(east, "count", "t", "--timeout", "3s", check=False))
    with Gateway(east) as gateway, gateway.connect() as connection:
        notices = []
        connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        assert connection.execute("SELECT v FROM t.m WHERE row = 'a'").fetchall() == [(1,)]
        with pytest.raises(psycopg.Error, match="lacks writes that region west has taken"):
            connection.execute("SELECT sum(v) FROM t.m")
        connection.execute("SET tidemark.allow_stale = on")
        assert connection.execute("SELECT sum(v) FROM t.m").fetchone() == (1,)
        assert len(notices) == 2 and all("may lack recent writes" in notice for notice in notices)


@contextmanager
def slowed(process):
    """Lets a process run for a fiftieth of the time."""
    done = threading.Event()

    def throttle():
        while not done.wait(0.002):
            process.send_signal(signal.SIGSTOP)
            time.sleep(0.1)
            process.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def test_a_hopeless_read_is_refused_before_its_time_is_up(start_node):
    node, points = start_node(), 6000
    cli(node, "table", "create", "large", "--family", "m:type=float64")
    times = pa.array([int(NOW.timestamp() - at) * 10**6 for at in range(points)], pa.timestamp("us", "UTC"))
    devices = [pa.table({"row": [f"d{n:03}"] * points, "timestamp": times, "v": [0.5] * points}) for n in range(1000)]
    tidemark.connect(node.address).table("large").write(pa.concat_tables(devices))
    query = "SELECT row, date_trunc('second', timestamp), avg(v) FROM large.m GROUP BY 1, 2"
    with Gateway(node) as gateway, gateway.connect() as connection:
        assert connection.execute("SELECT stddev(v) FROM large.m").fetchone() == (0,)
        connection.execute("SET statement_timeout = '20s'")
        with slowed(node._process), pytest.raises(errors.ProgramLimitExceeded, match="rollup"):
            connection.execute(query)
