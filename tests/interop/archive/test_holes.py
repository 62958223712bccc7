"""The archive fills its holes, or reports them."""

import json
import shutil
import subprocess
import time

from conftest import (
    BIN_DIR,
    Archiver,
    archive,
    backfill,
    cli,
    environment,
    in_duckdb,
    in_spark,
    in_table,
    wait_for,
)
from test_archive import create, fill, wait_for_gap


def test_rows_without_an_archiver_are_reported(node, spawn, tmp_path):
    """INV-190"""
    url = tmp_path / "archive"
    create(node, "divided")
    whole = Archiver(spawn, node.address, "divided", url).catch_up()
    backfill(node, "divided", url, "--daily-from", "now")
    first = Archiver(spawn, node.address, "divided", url, "--prefix", "d1").catch_up()
    whole.catch_up()
    wait_for("the inherited backfill", lambda: first.metric("backfill_pending") == 0)
    fill(node, "divided", 1, [1, 7])
    assert first.catch_up().metric("uncovered_ranges") == 0
    whole.stop()
    cli(node, "table", "alter", "divided", "--changes", "10s", "--yes")
    # The keys before the prefix have no rows.
    wait_for("the report", lambda: first.metric("uncovered_ranges") == 1)
    assert "no archiver covers row d7" in first.process.log.read_text()
    second = Archiver(spawn, node.address, "divided", url, "--start", "d2").catch_up()
    wait_for("the end of the report", lambda: first.metric("uncovered_ranges") == 0)
    assert second.metric("backfill_pending") == 1
    replay = ["changes", "divided", "--archive", url, "--from", "-1h", "--until", "now", "--address", node.address]
    assert "replay each new range" in archive(*replay).stderr


def test_readings_that_expire_before_the_backfill_are_reported(node, spawn, tmp_path):
    """INV-190"""
    archivers = {}
    for table, age in [("young", "-60s"), ("full", "-3590s")]:
        cli(node, "table", "create", table, "--family", "m:type=float64,ttl=1h")
        cli(node, "table", "alter", table, "--changes", "1h")
        cli(node, "put", table, "d1", "m:v=1", "--timestamp", age)
        archivers[table] = Archiver(spawn, node.address, table, tmp_path / table).catch_up()
    wait_for("the TTL", lambda: not in_table(node, "full"))
    for table, archiver in archivers.items():
        output = backfill(node, table, tmp_path / table, "--daily-from", "now")
        assert ("expired before the backfill" in output) == (table == "full")
        wait_for("the archiver", lambda archiver=archiver: archiver.metric("backfill_pending") == 0)
        assert (archiver.metric("permanent_gap_timestamp_seconds") > 0) == (table == "full")


def test_an_undo_shows_the_expired_and_the_evicted_readings_again(node, spawn, spark, tmp_path):
    url = tmp_path / "archive"
    families = ["--family", "m:type=float64,ttl=1h", "--family", "meta:type=string,max-versions=1"]
    cli(node, "table", "create", "undone", *families)
    cli(node, "table", "alter", "undone", "--changes", "1h", "--history", "1h")
    archiver = Archiver(spawn, node.address, "undone", url).catch_up()
    rows = ["a", "b", "c", "column", "p1", "p2", "p3", "since", "until"]
    for row in rows:
        cli(node, "put", "undone", row, "m:v=2", "m:w=20", "meta:site=pune", "--timestamp", "-30m")
        cli(node, "put", "undone", row, "m:v=3", "meta:site=oslo", "--timestamp", "-10m")
    cli(node, "put", "undone", "silent", "meta:site=oslo")
    expiring_ms = time.time_ns() // 1_000_000 - 3_585_000
    for row in [*rows, "silent"]:
        cli(node, "put", "undone", row, "m:v=1", "m:w=10", "--timestamp", f"{expiring_ms}ms")
    undo = ["undo", "undone", "--from", f"{time.time_ns() // 1_000_000 + 1}ms"]
    # The first row is deleted twice.
    for row in ["a", "a", "b", "c", "column", "silent", "since", "until"]:
        cli(node, "delete", "undone", row)
    cli(node, "delete", "undone", "--prefix", "p", "--yes")
    archiver.catch_up()
    assert in_duckdb(url) == []
    wait_for("the TTL", lambda: time.time() * 1000 > expiring_ms + 3_601_000)

    # A late reading is no undo.
    cli(node, "put", "undone", "c", "m:v=4", "--timestamp", "-40m")
    cli(node, *undo, "--row", "column", "--column", "m:w")
    cli(node, *undo, "--row", "since", "--since", "-20m", "--column", "m")
    cli(node, *undo, "--row", "until", "--until", "-20m")
    cli(node, *undo, "--row", "a", "--row", "p2", "--row", "silent")
    everything = [1, 2, 3, 10, 20, "pune", "oslo"]
    expected = {
        "a": everything,
        "c": [4],
        "column": [10, 20],
        "p2": everything,
        "silent": [1, 10, "oslo"],
        "since": [3],
        "until": [1, 2, 10, 20],
    }
    values = [(row.encode(), value) for row, values in expected.items() for value in values]
    wait_for("the undo", lambda: archiver.is_running() and len(in_duckdb(url)) >= len(values) or time.sleep(1))
    archiver.catch_up().stop()
    found = in_duckdb(url)
    assert [(reading[0], reading[-1]) for reading in found] == values
    assert in_spark(spark, url) == found


def test_a_slow_replay_continues_in_the_archive(node, spawn, tmp_path):
    url = tmp_path / "archive"
    create(node, "outrun", changes="5s")
    archiver = Archiver(spawn, node.address, "outrun", url).catch_up()
    fill(node, "outrun", 1)
    archiver.catch_up().stop()
    command = [BIN_DIR / "tidemark-archive", "changes", "outrun", "--archive", url, "--from", "-1h"]
    options = {"stdout": subprocess.PIPE, "text": True, "env": environment()}
    with subprocess.Popen([*command, "--address", node.address], **options) as replay:
        try:
            # The replay waits for this reader once the pipe is full.
            replay.stdout.readline()
            stale = tmp_path / "stale"
            shutil.copytree(url, stale)
            archiver = Archiver(spawn, node.address, "outrun", url, create=False)
            cli(node, "put", "outrun", "archived", "m:v=1")
            archiver.catch_up()
            wait_for_gap(node, "outrun", stale)
            cli(node, "put", "outrun", "live", "m:v=1")
            rows = []
            for line in replay.stdout:
                rows.append(json.loads(line)["row"])
                if {"archived", "live"} <= set(rows[1999:]):
                    break
        finally:
            replay.kill()
    assert sorted(rows[1999:]) == ["archived", "live"]
