"""An archive in a directory, of one region."""

import json
import re
import shutil
import time

import pyarrow as pa
import pytest
import tidemark
from conftest import (
    BIN_DIR, LIMIT, REPOSITORY, Archiver, archive, backfill, cli, connect_duckdb, count_records, fetch, free_address,
    in_duckdb, in_spark, in_table, view, wait_for
)

FAMILIES = ["--family", "m:type=float64,type.count=int64,type.on=bool,type.state=string", "--family", "raw"]
DAY = "2026-03-01"
DAY_MICROS = 1_772_323_200_000_000


def create(node, table, changes="1h"):
    cli(node, "table", "create", table, *FAMILIES, "--split-at", "d5")
    if changes:
        cli(node, "table", "alter", table, "--changes", changes)


def fill(node, table, value, rows=range(10)):
    """Writes 100 readings of two columns to each row, from the last hour before DAY to the first one after it."""
    cells = [(f"d{row}", DAY_MICROS + (step - 2) * 900_000_000) for row in rows for step in range(100)]
    columns = {
        "row": [row for row, _ in cells],
        "timestamp": pa.array([micros for _, micros in cells], pa.timestamp("us", "UTC")),
        "v": [value + number / 8 for number in range(len(cells))],
        "count": list(range(len(cells))),
    }
    with tidemark.connect(node.address) as client:
        client.table(table, family="m").write(pa.table(columns))


def change(node, table):
    """Every type of value and every kind of delete, and puts that come after a delete of their cells."""
    cells = ["m:on=true", "m:state=größe", r"raw:b=\x00\xff"]
    for row in ("d1", "d2", r"\xff\x00"):
        cli(node, "put", table, row, *cells, "--timestamp", f"{DAY}T06:00:00Z")
    cli(node, "put", table, "d0", "m:v=1.5")
    cli(node, "delete", table, "d0", "m:v", "--timestamp", f"{DAY}T01:00:00Z")
    cli(node, "delete", table, "d1", "m:count", "--since", f"{DAY}T02:00:00Z", "--until", f"{DAY}T03:00:00Z")
    cli(node, "delete", table, "d2", "raw")
    cli(node, "delete", table, "d3")
    cli(node, "delete", table, "--start", "d4", "--end", "d7", "--until", f"{DAY}T12:00:00Z", "--yes")
    cli(node, "delete", table, "--start", "d9", "--since", f"{DAY}T20:00:00Z", "--yes")
    for row in ("d3", "d5"):
        cli(node, "put", table, row, "m:v=-1", "--timestamp", f"{DAY}T01:00:00Z")


def wait_for_gap(node, table, url):
    replay = ["changes", table, "--address", node.address, "--archive", url, "--from", "-1h", "--until", "now"]
    wait_for("the log to be trimmed", lambda: "CHANGES_GAP" in archive(*replay).stderr or time.sleep(1))
    return replay


def test_the_view_equals_a_scan(node, spawn, tmp_path):
    url = tmp_path / "an archive"
    create(node, "viewed")
    fill(node, "viewed", 1)
    # The buffer is small, so that files are written between the commits.
    archiver = Archiver(spawn, node.address, "viewed", url, "--buffer", "64KiB").catch_up()
    assert in_duckdb(url) == [] and archiver.metric("backfill_pending") == 1
    assert "has added 2000 records" in backfill(node, "viewed", url, "--buffer", "64KiB")
    assert "has added 0 records" in backfill(node, "viewed", url)
    assert in_duckdb(url) == in_table(node, "viewed")
    fill(node, "viewed", 2, range(0, 10, 2))
    change(node, "viewed")
    assert archiver.catch_up().metric("backfill_pending") == 0
    archiver.stop()
    assert in_duckdb(url) == in_table(node, "viewed")


def test_a_day_of_some_devices_can_be_loaded_as_the_guide_says(node, spawn, spark, tmp_path):
    url = tmp_path / "archive"
    create(node, "past")
    archiver = Archiver(spawn, node.address, "past", url).catch_up()
    fill(node, "past", 1)
    change(node, "past")
    archiver.catch_up().stop()
    expected = in_table(node, "past", since=DAY, until="2026-03-02", start="d1", end="d6")
    query = f"FROM readings WHERE day = DATE '{DAY}' AND row >= 'd1' AND row < 'd6'"
    connect_duckdb(url).execute(f"COPY (SELECT * EXCLUDE (day) {query}) TO '{tmp_path}/duckdb.parquet'")
    spark.sql(view("spark", url))
    spark.conf.set("spark.sql.parquet.outputTimestampType", "TIMESTAMP_MICROS")
    spark.sql(f"SELECT * {query}").drop("day").write.parquet(str(tmp_path / "spark"))
    for table, path in [("from_duckdb", "duckdb.parquet"), ("from_spark", "spark")]:
        create(node, table, changes=None)
        cli(node, "import", tmp_path / path, "--table", table)
        assert in_table(node, table) == expected


def test_archivers_share_a_table_by_rows(node, spawn, tmp_path):
    url = tmp_path / "archive"
    create(node, "shared")
    fill(node, "shared", 1)
    halves = [["--end", "d3"], ["--start", "d3"]]
    archivers = [Archiver(spawn, node.address, "shared", url, *half).catch_up() for half in halves]
    for half in halves:
        backfill(node, "shared", url, *half)
    fill(node, "shared", 2)
    assert [archiver.catch_up().metric("records_total") for archiver in archivers] == [600, 1400]
    assert count_records(url) == 4000
    change(node, "shared")
    for archiver in archivers:
        archiver.catch_up().stop()
    assert in_duckdb(url) == in_table(node, "shared")
    mistyped = archive("run", "shared", "--to", url, "--start", "d4", "--address", node.address)
    assert mistyped.returncode == 1 and "no position for these rows" in mistyped.stderr


def test_a_heal_sends_only_the_gap_and_expired_readings_stay(node, spawn, spark, tmp_path):
    url = tmp_path / "archive"
    cli(node, "table", "create", "healed", *FAMILIES, "--family", "brief:type=float64,ttl=10s", "--split-at", "d5")
    cli(node, "table", "alter", "healed", "--changes", "1s", "--history", "1h")
    archiver = Archiver(spawn, node.address, "healed", url).catch_up()
    fill(node, "healed", 1)
    cli(node, "put", "healed", "d8", "brief:v=7")
    expired = in_table(node, "healed", families=["brief"])
    archiver.catch_up().process.kill()
    fill(node, "healed", 2, range(0, 10, 2))
    change(node, "healed")
    wait_for_gap(node, "healed", url)
    wait_for("the TTL", lambda: not in_table(node, "healed", families=["brief"]))
    archiver = Archiver(spawn, node.address, "healed", url, create=False).catch_up()
    assert archiver.metric("gaps_total") > 0 and archiver.metric("permanent_gap_timestamp_seconds") == 0
    archiver.stop()
    expected = sorted(in_table(node, "healed") + expired)
    assert len(expired) == 1 and in_duckdb(url) == expected
    assert in_spark(spark, url) == expected
    assert count_records(url, "operation = 'put' AND row = 'd7'") == 200


def test_a_gap_whose_deletes_may_be_forgotten_is_reported(node, spawn, tmp_path):
    url = tmp_path / "archive"
    create(node, "forgetful", changes="1s")
    cli(node, "table", "alter", "forgetful", "--history", "none", "--yes")
    Archiver(spawn, node.address, "forgetful", url).catch_up().stop()
    cli(node, "put", "forgetful", "d1", "m:v=1")
    wait_for_gap(node, "forgetful", url)
    archiver = Archiver(spawn, node.address, "forgetful", url).catch_up()
    assert archiver.metric("gaps_total") > 0 and archiver.metric("permanent_gap_timestamp_seconds") == 0
    archiver.stop()
    cli(node, "delete", "forgetful", "d1")
    replay = wait_for_gap(node, "forgetful", url)
    Archiver(spawn, node.address, "forgetful", url).catch_up().stop()
    assert Archiver(spawn, node.address, "forgetful", url).catch_up().metric("permanent_gap_timestamp_seconds") > 0
    assert "delete" in archive(*replay).stderr


def test_a_ttl_that_is_lowered_before_a_delete_is_archived_is_reported(node, spawn, tmp_path):
    url = tmp_path / "archive"
    cli(node, "table", "create", "lowered", "--family", "m:type=float64,ttl=30d")
    cli(node, "table", "alter", "lowered", "--changes", "1h")
    for ttl, is_reported in [("40d", False), ("5d", True)]:
        Archiver(spawn, node.address, "lowered", url).catch_up().stop()
        cli(node, "delete", "lowered", "d1")
        cli(node, "table", "alter", "lowered", "--set-family", f"m:ttl={ttl}", "--yes")
        archiver = Archiver(spawn, node.address, "lowered", url).catch_up()
        assert (archiver.metric("permanent_gap_timestamp_seconds") > 0) == is_reported
        archiver.stop()


def test_a_delete_hides_only_what_the_table_still_had(node, spawn, spark, tmp_path):
    """INV-168"""
    url = tmp_path / "archive"
    cli(node, "table", "create", "retired", "--family", "m:type=float64,ttl=1h", "--family", "meta:type=string")
    cli(node, "table", "alter", "retired", "--changes", "1h", "--history", "1h")
    archiver = Archiver(spawn, node.address, "retired", url).catch_up()
    for row in ("d1", "d2"):
        cli(node, "put", "retired", row, "m:v=1", "meta:site=oslo", "--timestamp", "-3590s")
    expired = in_table(node, "retired", families=["m"])
    wait_for("the TTL", lambda: not in_table(node, "retired", families=["m"]))
    for row in ("d1", "d2"):
        cli(node, "put", "retired", row, "m:v=2")
    before = in_table(node, "retired")
    start = f"{time.time_ns() // 1_000_000 + 1}ms"
    cli(node, "delete", "retired", "d1")
    cli(node, "delete", "retired", "--prefix", "d2", "--yes")
    archiver.catch_up()
    assert len(expired) == 2 and in_duckdb(url) == expired and in_spark(spark, url) == expired
    cli(node, "undo", "retired", "--from", start, "--prefix", "d")
    archiver.catch_up().stop()
    assert in_duckdb(url) == sorted(expired + before)


def test_an_archiver_continues_after_a_compaction_in_spark(node, spawn, spark, tmp_path):
    url = tmp_path / "archive"
    create(node, "compacted")
    archiver = Archiver(spawn, node.address, "compacted", url).catch_up()
    fill(node, "compacted", 1)
    change(node, "compacted")
    wait_for("a Delta checkpoint", lambda: archiver.is_running() and (url / "_delta_log/_last_checkpoint").exists())
    archiver.catch_up()
    spark.sql(f"OPTIMIZE delta.`{url}`")
    archiver.catch_up()
    assert archiver.metric("conflicts_total") == 0 and archiver.metric("failures_total") == 0
    archiver.stop()
    spark.sql(f"VACUUM delta.`{url}` RETAIN 0 HOURS")
    fill(node, "compacted", 2, [3])
    Archiver(spawn, node.address, "compacted", url).catch_up().stop()
    expected = in_table(node, "compacted")
    assert in_spark(spark, url) == expected and in_duckdb(url) == expected


def test_a_replay_continues_with_the_live_stream(node, spawn, tmp_path):
    url = tmp_path / "archive"
    create(node, "replayed")
    archiver = Archiver(spawn, node.address, "replayed", url).catch_up()
    cli(node, "put", "replayed", "too-early", "m:v=1")
    start = f"{time.time_ns() // 1_000_000 + 1}ms"
    change(node, "replayed")
    archiver.catch_up().stop()
    cli(node, "put", "replayed", "live", "m:v=1")
    replay = ["changes", "replayed", "--from", start, "--until", f"{time.time_ns() // 1_000_000 + 1}ms"]
    cli(node, "put", "replayed", "too-late", "m:v=1")
    lines = cli(node, *replay, "--archive", url).splitlines()
    assert json.loads(lines[-1])["row"] == "live"
    assert sorted(lines) == sorted(cli(node, *replay).splitlines())


def test_a_wrong_setup_is_refused(node, spawn, tmp_path):
    url = tmp_path / "archive"
    create(node, "first")
    create(node, "second")
    create(node, "unlogged", changes=None)
    Archiver(spawn, node.address, "first", url).catch_up().stop()
    for arguments, message in [
        (["run", "second", "--to", url], "belongs to another table: first"),
        (["changes", "second", "--from", "-1h", "--archive", url], "belongs to another table: first"),
        (["run", "unlogged", "--to", tmp_path / "other"], "--changes 6h"),
        (["run", "absent", "--to", tmp_path / "other"], "absent"),
        (["run", "first", "--to", tmp_path, "--create"], "but no Delta log"),
        (["run", "first", "--to", "/dev/null/archive", "--create"], "check the location"),
        (["run", "first", "--to", tmp_path / "not mounted"], "--create"),
        (["backfill", "first", "--to", tmp_path / "empty"], "has no archive"),
        (["backfill", "second", "--to", url], "belongs to another table: first"),
        (["convert", "--from", url, "--to", tmp_path / "other"], "nothing to convert"),
    ]:
        done = archive(*arguments, "--address", node.address)
        assert done.returncode == 1 and message in done.stderr, done.stderr


def test_read_and_history_are_the_only_permissions(node, start_node, spawn, tmp_path):
    address = free_address()
    cli(node, "cert", "ca", "--cluster", "prod", "--dir", tmp_path)
    cli(node, "cert", "node", "--region", "east", "--host", address.split(":")[0], "--name", "node", "--dir", tmp_path)
    cli(node, "cert", "admin", "ana", "--dir", tmp_path)
    secure = start_node("--tls-ca", tmp_path / "ca.crt", "--tls-cert", tmp_path / "node.crt", address=address)
    secure.cli_args = ["--ca", str(tmp_path / "ca.crt"), "--cert", str(tmp_path / "admin-ana.crt")]
    create(secure, "t")
    cli(secure, "put", "t", "d1", "m:v=1")

    def variables(name, *grants):
        token = cli(secure, "token", "create", name, *(f"--grant={grant}:t" for grant in grants))
        return {"TIDEMARK_CA": str(tmp_path / "ca.crt"), "TIDEMARK_TOKEN": token.strip()}

    command = [BIN_DIR / "tidemark", "archive", "run", "t", "--to", "archive", "--create", "--address", address]
    refused = spawn(*command, env=variables("reader", "read"))
    assert refused.wait(LIMIT) == 1 and "history" in refused.log.read_text()
    granted = variables("archiver", "read", "history")
    Archiver(spawn, address, "t", "archive", env=granted).catch_up().stop()
    command = [BIN_DIR / "tidemark", "archive", "backfill", "t", "--to", "archive", "--address", address]
    assert spawn(*command, env=granted).wait(LIMIT) == 0
    assert len(in_duckdb(tmp_path / "archive")) == 1


def test_the_lag_grows_while_the_store_or_the_region_fails(start_node, spawn, tmp_path):
    node, url = start_node(), tmp_path / "archive"
    create(node, "t")
    archiver = Archiver(spawn, node.address, "t", url).catch_up()
    node.kill()
    wait_for("the health check", lambda: archiver.metric("lag_seconds") > 5 and not archiver.is_healthy())
    node.start()
    fill(node, "t", 1)
    assert archiver.catch_up().is_healthy()
    # A file in place of the directory fails every commit, also for root.
    (url / "_tidemark").rename(url / "aside")
    (url / "_tidemark").touch()
    change(node, "t")
    wait_for("the lag", lambda: archiver.metric("lag_seconds") > 5 and archiver.metric("failures_total"))
    (url / "_tidemark").unlink()
    (url / "aside").rename(url / "_tidemark")
    archiver.catch_up()
    # As when its volume is unmounted.
    url.rename(tmp_path / "away")
    wait_for("the error", lambda: archiver.is_running() and "has disappeared" in archiver.process.log.read_text())
    assert not list(url.glob("_delta_log/*.json"))
    shutil.rmtree(url, ignore_errors=True)
    (tmp_path / "away").rename(url)
    archiver.catch_up().stop()
    assert in_duckdb(url) == in_table(node, "t")


@pytest.mark.parametrize("page", ["docs/guides/archive.md", "server/deploy/monitoring/alerts.yml"])
def test_the_documented_metrics_exist(node, spawn, tmp_path, page):
    table = "metrics_" + page.split("/")[0]
    create(node, table)
    archiver = Archiver(spawn, node.address, table, tmp_path / "archive")
    exported = set(re.findall(r"^\w+", fetch(f"http://{archiver.metrics}/metrics").decode(), re.MULTILINE))
    named = set(re.findall(r"tidemark_archive_\w+", (REPOSITORY / page).read_text()))
    assert named == exported if page.endswith(".md") else named and named <= exported


def test_the_guide_shows_the_view():
    assert view("duckdb", "/srv/archive") in (REPOSITORY / "docs/guides/archive.md").read_text()
