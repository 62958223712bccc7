"""Retries, failover and interruption, against servers that fail at exact points."""

import signal
import subprocess
import sys
import threading

import pyarrow as pa
import pytest
from conftest import LIMIT, free_address, wait_for
from fake import ALL, SCHEMA, TABLETS, Fake, error

import tidemark
from tidemark import _convert, _routing, _spark_tasks, _transport

DATA = pa.table({"row": ["a", "b", "c"]})


@pytest.fixture
def fake(monkeypatch):
    # On a busy machine, a slow probe must not look like a lost region.
    monkeypatch.setattr(_routing, "PROBE_TIMEOUT", LIMIT)
    servers = []

    def start(*args, **status):
        servers.append(Fake(*args, **status))
        return servers[-1]

    yield start
    for server in servers:
        server.released.set()
        server.shutdown()


def table(*servers, **options):
    return tidemark.connect({s.status["region"]: s.address for s in servers}, **options).table("t")


def numbers(table):
    return table.scan().to_arrow()["n"].to_pylist()


def fail(kind="UNAVAILABLE", reason="NO_LEADER", when=lambda *_: True):
    def hook(*args):
        if when(*args):
            raise error(kind, reason)

    return hook


def test_a_scan_that_breaks_before_every_batch_has_no_duplicates_or_gaps(fake):
    east, seen = fake(), set()
    east.on_batch = fail("BUSY", "NODE_BUSY", lambda n: n not in seen and not seen.add(n))
    assert numbers(table(east)) == ALL
    assert seen == set(ALL)


def test_a_scan_continues_in_the_peer_when_a_region_responds_but_cannot_serve(fake, monkeypatch, caplog):
    monkeypatch.setattr(_routing, "FAILOVER_DELAY", 0.05)
    east, west = fake(), fake("west")
    east.on_batch = fail(when=lambda n: n >= 14)
    assert table(east, west).scan().to_reader().read_all()["n"].to_pylist() == ALL
    assert (east.sent, west.sent) == (ALL[:14], ALL[14:])
    assert "using region west" in caplog.text


def test_a_table_that_was_created_again_is_not_read_in_place_of_the_original(fake):
    east, west = fake(history="new"), fake("west", members=["east"], known=["east"])
    assert numbers(table(east, west)) == ALL
    assert east.sent == []


def test_a_silent_stream_continues_in_the_peer(fake):
    east, west = fake(), fake("west")
    east.on_batch = lambda n: n == 4 and east.block()
    assert numbers(table(east, west, timeout=2)) == ALL
    assert 4 in west.sent


def test_retries_end_although_keepalives_arrive(fake):
    east = fake()
    east.on_batch = fail(when=lambda n: n == 4)
    with pytest.raises(tidemark.UnavailableError):
        numbers(table(east, timeout=0.5))


def test_a_permanent_error_is_not_retried_and_never_gives_a_short_result(fake):
    east, west = fake(), fake("west")
    east.on_batch = fail("PERMISSION_DENIED", "ACCESS_DENIED", lambda n: n == 25)
    scan = table(east, west).scan()
    for read in (scan.to_arrow, scan.to_pandas, scan.to_reader().read_all):
        with pytest.raises(tidemark.AccessError, match="^it failed; do this") as raised:
            read()
        assert (raised.value.kind, raised.value.reason) == ("PERMISSION_DENIED", "ACCESS_DENIED")
    assert not west.sent


INCOMPLETE, STALE = ("FAILED_PRECONDITION", "COPY_INCOMPLETE"), ("UNAVAILABLE", "COPY_STALE")


def test_an_incomplete_copy_is_read_only_with_allow_stale(fake, caplog):
    east, west = fake(complete=False), fake("west", writable=False)
    east.stale, east.refusal = "incomplete", INCOMPLETE
    assert numbers(table(east, west)) == ALL
    assert numbers(table(east, west, allow_stale=True)) == ALL
    west.on_status = fail()
    for regions in ([east, west], [east]):
        with pytest.raises(tidemark.TidemarkError) as raised:
            numbers(table(*regions, timeout=0.2))
        assert raised.value.reason == "COPY_INCOMPLETE"
    assert not east.sent and "rows may be missing" not in caplog.text
    for regions in ([east, west], [east]):
        t = table(*regions, allow_stale=True)
        assert numbers(t) == ALL and t.is_stale()
    assert "is incomplete: rows may be missing" in caplog.text


def test_a_merge_does_not_stop_the_reads_of_the_region_in_use(fake):
    east, west = fake(complete=False, readable=True), fake("west", complete=False)
    assert numbers(table(west, east)) == ALL and not west.sent


@pytest.mark.parametrize("refusal, status", [(INCOMPLETE, {"complete": False}), (STALE, {"recovering": True})])
def test_a_refusal_moves_the_read_to_another_region(fake, refusal, status):
    east, west = fake(), fake("west")
    t = table(east, west)
    assert not t.is_stale()
    east.refusal = refusal
    east.status |= status
    assert numbers(t) == ALL and not east.sent


def test_the_response_says_that_it_is_stale(fake, caplog):
    east = fake()
    scan = table(east).scan()
    assert scan.schema == SCHEMA and not caplog.text
    east.stale = "behind"
    assert scan.to_arrow()["n"].to_pylist() == ALL
    assert caplog.text.count("has not caught up") == 1


@pytest.mark.parametrize("hook", ["on_status", "on_plan"])
def test_a_bad_node_behind_a_load_balancer_is_left_without_a_failover(fake, monkeypatch, hook):
    bad, good, west = fake(), fake(), fake("west")
    setattr(bad, hook, fail())
    # Only the first connection to east leads to the bad node.
    first, connect = [bad.address], _transport.flight.FlightClient

    def balance(url, **options):
        if url == "grpc://east:1":
            url = f"grpc://{first.pop() if first else good.address}"
        return connect(url, **options)

    monkeypatch.setattr(_transport.flight, "FlightClient", balance)
    monkeypatch.setattr(_transport, "RECONNECT_AFTER", 0)
    assert numbers(tidemark.connect({"east": "east:1", "west": west.address}).table("t")) == ALL
    assert good.sent and not west.sent


def test_a_table_is_not_reported_missing_while_a_region_is_down(fake):
    west = fake("west")
    west.on_status = fail("NOT_FOUND", "TABLE_NOT_FOUND")
    with pytest.raises(tidemark.UnavailableError):
        numbers(tidemark.connect({"east": free_address(), "west": west.address}, timeout=0.2).table("t"))
    with pytest.raises(tidemark.NotFoundError):
        numbers(tidemark.connect([free_address(), west.address]).table("t"))


@pytest.mark.parametrize("other", [{"cluster": "other"}, {"region": "west"}])
def test_the_addresses_of_a_region_must_agree(fake, monkeypatch, other):
    monkeypatch.setattr(_routing, "PROBE_GRACE", LIMIT)
    with pytest.raises(tidemark.TidemarkError) as raised:
        numbers(tidemark.connect([fake().address, fake(**other).address]).table("t"))
    assert raised.value.reason == "WRONG_CLUSTER"


def test_writes_follow_the_owner_and_carry_the_highest_epoch(fake):
    east, west = fake(owner="east", epoch=1), fake("west", owner="east", epoch=1, writable=False)
    t = table(west, east)
    assert t.write(DATA).records == 3 and len(east.written) == 1

    # East has not heard of the failover, and only the epoch stops it from taking writes.
    west.status.update(owner="west", epoch=3, writable=True)
    east.on_put = fail(reason="WRITES_FENCED")
    t.write(DATA)
    assert west.commands == [{"table": "t", "epoch": 3}]

    def recover(command):
        west.on_status = west.on_put = lambda *_: None
        raise error("UNAVAILABLE", "WRITES_FENCED")

    west.on_status = west.on_put = fail()
    east.on_put = recover
    t.write(DATA)
    assert east.commands[-1]["epoch"] == 3
    assert (len(east.written), len(west.written)) == (1, 2)


def test_a_write_without_a_reachable_primary_names_it(fake):
    west = fake("west", owner="east", writable=False)
    for other, reason in [("north", "NOT_PRIMARY"), ("east", "REGION_NOT_SERVING")]:
        with pytest.raises(tidemark.TidemarkError, match="owner, east") as raised:
            tidemark.connect({"west": west.address, other: free_address()}, timeout=0.2).table("t").write(DATA)
        assert raised.value.reason == reason


@pytest.mark.parametrize("kind, reason", [("STORAGE_FULL", "DISK_FULL"), ("FAILED_PRECONDITION", "NOT_PRIMARY")])
def test_the_only_region_explains_why_it_takes_no_writes(fake, kind, reason):
    east = fake(writable=False)
    east.on_put = fail(kind, reason)
    with pytest.raises(tidemark.TidemarkError) as raised:
        table(east).write(DATA)
    assert (raised.value.reason, len(east.commands)) == (reason, 1)


def test_a_write_from_a_generator_repeats_only_the_failed_request(fake, monkeypatch):
    monkeypatch.setattr(_convert, "CHUNK_BYTES", 1)
    east = fake()
    east.on_put = fail("UNKNOWN_OUTCOME", "INTERRUPTED", lambda _: len(east.commands) == 2)
    assert table(east).write(batch for batch in DATA.to_batches(1)) == tidemark.Written(3, 3)
    assert pa.concat_tables(east.written) == DATA


def test_a_rejection_reaches_a_client_that_is_still_sending(fake):
    east = fake()
    east.on_put = fail("INVALID_ARGUMENT", "TYPE_MISMATCH", lambda _: east.written)
    with pytest.raises(tidemark.InvalidArgumentError, match="the first 8 records") as raised:
        table(east).write(pa.table({"row": ["x" * (1 << 20)] * 16}))
    assert raised.value.reason == "TYPE_MISMATCH"


def test_an_unconfirmed_write_is_finished_before_it_is_reported(fake, monkeypatch):
    monkeypatch.setattr(_convert, "CHUNK_BYTES", 1)
    east = fake()
    east.on_put = fail("DEADLINE_EXCEEDED", "PEER_PENDING", lambda command: "wait_for_peer_ms" in command)
    with pytest.raises(tidemark.PeerPendingError):
        table(east).write(DATA.to_batches(1), wait_for_peer=1.5)
    assert [command.get("wait_for_peer_ms") for command in east.commands] == [1500, None, None, None]


def test_an_unconfirmed_write_still_reports_its_rejected_records(fake):
    east = fake()
    east.on_put = fail("DEADLINE_EXCEEDED", "PEER_PENDING", lambda command: "wait_for_peer_ms" in command)
    east.result = {"rejected": [{"reason": "CELL_EXPIRED", "message": "too old", "action": "", "records": [1]}]}
    with pytest.raises(tidemark.RejectedRecordsError, match="PEER_PENDING") as raised:
        table(east).write(DATA, wait_for_peer=True)
    assert raised.value.rejected.to_pylist() == [{"row": "b", "_position": 1, "_reason": "CELL_EXPIRED"}]
    assert isinstance(raised.value.__cause__, tidemark.PeerPendingError)
    with pytest.raises(tidemark.PeerPendingError):
        table(east).write(DATA, wait_for_peer=True, on_error="skip")


def test_an_abandoned_scan_leaves_no_thread(fake):
    east = fake()
    east.on_batch = lambda n: n == 2 and east.block()
    reader = table(east).scan().to_reader()
    reader.read_next_batch()
    del reader
    wait_for("the threads to end", lambda: not [t for t in threading.enumerate() if t.name.startswith("tidemark")])


@pytest.mark.parametrize(
    "hook, call",
    [
        ("on_plan", "scan().to_arrow()"),
        ("on_batch", "scan().to_arrow()"),
        ("on_batch", "scan().to_reader().read_all()"),
        ("on_put", "write(pyarrow.table({'row': ['a']}))"),
    ],
)
def test_ctrl_c_interrupts_a_blocked_call(fake, hook, call):
    east = fake()
    setattr(east, hook, east.block)
    script = f"""
import pyarrow, signal, tidemark
signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    tidemark.connect("{east.address}", timeout=3600).table("t").{call}
except KeyboardInterrupt:
    raise SystemExit(42)
"""
    child = subprocess.Popen([sys.executable, "-c", script])
    try:
        assert east.blocked.wait(LIMIT)
        child.send_signal(signal.SIGINT)
        assert child.wait(LIMIT / 2) == 42
    finally:
        child.kill()
        child.wait()


@pytest.mark.parametrize(
    ("of_east", "lag_ms", "is_east_used"),
    [
        ({}, 29_000, True),
        ({}, 31_000, False),
        ({"recovering": True}, 5_000, False),
        ({"behind": ["west"]}, 5_000, False),
        ({"behind": ["west"]}, 0, True),
        ({"unheard": ["west"]}, 12_000, False),
        ({"unheard": ["west"]}, 50, True),
    ],
)
def test_reads_prefer_a_current_region(fake, of_east, lag_ms, is_east_used):
    east, west = fake(**of_east), fake("west", lag_ms={"east": lag_ms}, max_rpo_ms=30_000)
    t = table(east, west)
    assert numbers(t) == ALL and not t.is_stale()
    assert (bool(east.sent), bool(west.sent)) == (is_east_used, not is_east_used)


def test_a_stale_region_is_the_last_resort_and_the_caller_can_tell(fake, caplog):
    east, west = fake(recovering=True), fake("west")
    west.on_status = fail()
    t = table(east, west)
    assert numbers(t) == ALL and t.is_stale()
    assert "has not caught up" in caplog.text


def test_a_spark_task_can_refuse_a_stale_region(fake):
    east = fake(recovering=True)

    def plan(on_stale):
        options = {"address": east.address, "table": "t", "on_stale": on_stale}
        return _spark_tasks.partitions(_spark_tasks.Options(options, _spark_tasks.READ), SCHEMA)

    assert len(plan("warn")) == TABLETS
    with pytest.raises(tidemark.UnavailableError, match="has caught up"):
        plan("fail")


def test_a_spark_task_reads_a_region_with_a_backlog_only_with_allow_stale(fake):
    east = fake()
    east.refusal = STALE

    def plan(**more):
        options = {"address": east.address, "table": "t", "timeout": "0.2", **more}
        return _spark_tasks.partitions(_spark_tasks.Options(options, _spark_tasks.READ), SCHEMA)

    with pytest.raises(tidemark.UnavailableError) as raised:
        plan()
    assert raised.value.reason == "COPY_STALE"
    assert len(plan(allow_stale="true")) == TABLETS
    with pytest.raises(ValueError, match="true or false"):
        plan(allow_stale="yes")
