"""An archive in a directory, of one region."""

import json
import re
import shutil
import time

import pyarrow as pa
import pytest
import tidemark
from conftest import (
    BIN_DIR, LIMIT, REPOSITORY, Archiver, archive, cli, connect_duckdb, fetch, free_address, in_duckdb, in_spark,
    in_table, view, wait_for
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


def test_the_view_equals_a_scan_and_a_day_can_be_loaded(node, spawn, tmp_path):
    url = tmp_path / "an archive"
    create(node, "viewed")
    fill(node, "viewed", 1)
    # The buffer is small, so that files are written between the commits.
    archiver = Archiver(spawn, node.address, "viewed", url, "--buffer", "64KiB").catch_up()
    assert in_duckdb(url) == in_table(node, "viewed")
    fill(node, "viewed", 2, range(0, 10, 2))
    change(node, "viewed")
    archiver.catch_up().stop()
    assert in_duckdb(url) == in_table(node, "viewed")

    create(node, "loaded", changes=None)
    load = ["load", "--address", node.address, "--from", url, "--day", DAY, "--buffer", "64KiB", "--into"]
    day = in_table(node, "viewed", since=DAY, until="2026-03-02")
    assert archive(*load, "loaded").stdout == f"Loaded {len(day)} readings of {DAY} into loaded.\n"
    assert in_table(node, "loaded") == day
    cli(node, "table", "create", "brief", "--family", f"{FAMILIES[1]},ttl=1h", "--family", "raw")
    refused = archive(*load, "brief")
    assert refused.returncode == 1 and "the TTL of table brief rejects" in refused.stderr


def test_a_load_divides_one_timestamp_by_rows(node, spawn, tmp_path):
    url = tmp_path / "archive"
    create(node, "aligned")
    for device in range(40):
        cells = [f"m:c{column}={device}" for column in range(10)]
        cli(node, "put", "aligned", f"d{device}", *cells, "--timestamp", f"{DAY}T12:00:00Z")
    Archiver(spawn, node.address, "aligned", url).catch_up().stop()
    create(node, "aligned_day", changes=None)
    cli(node, "archive", "load", "--from", url, "--day", DAY, "--buffer", "64KiB", "--into", "aligned_day")
    assert in_table(node, "aligned_day") == in_table(node, "aligned")


def test_a_gap_is_healed_and_expired_readings_stay(node, spawn, spark, tmp_path):
    url = tmp_path / "archive"
    cli(node, "table", "create", "healed", *FAMILIES, "--family", "brief:type=float64,ttl=10s", "--split-at", "d5")
    cli(node, "table", "alter", "healed", "--changes", "1s")
    fill(node, "healed", 1)
    archiver = Archiver(spawn, node.address, "healed", url).catch_up()
    cli(node, "put", "healed", "d8", "brief:v=7")
    expired = in_table(node, "healed", families=["brief"])
    archiver.catch_up().process.kill()
    fill(node, "healed", 2, range(0, 10, 2))
    change(node, "healed")
    replay = ["changes", "healed", "--address", node.address, "--archive", url, "--from", "-1h", "--until", "now"]
    wait_for("the log to be trimmed", lambda: "CHANGES_GAP" in archive(*replay).stderr or time.sleep(1))
    wait_for("the TTL", lambda: not in_table(node, "healed", families=["brief"]))
    archiver = Archiver(spawn, node.address, "healed", url).catch_up()
    assert archiver.metric("gaps_total") > 0
    archiver.stop()
    expected = sorted(in_table(node, "healed") + expired)
    assert len(expired) == 1 and in_duckdb(url) == expected
    assert in_spark(spark, url) == expected

    # The table still had its tombstones. Without them, the snapshot ends must have the same effect. The snapshot's
    # copies of the deleted cells go too, as they would in the table.
    spark.sql(
        f"""MERGE INTO delta.`{url}` a USING readings r
        ON a.row = r.row AND a.family = r.family AND a.qualifier = r.qualifier AND a.timestamp = r.timestamp
        WHEN NOT MATCHED BY SOURCE AND a.operation != 'snapshot_end'
          AND a.snapshot >= {first_healing_snapshot(url)} THEN DELETE"""
    )
    assert not connect_duckdb(url).execute(f"FROM delta_scan('{url}') WHERE operation LIKE 'delete%'").fetchall()
    assert in_duckdb(url) == expected and in_spark(spark, url) == expected
    create(node, "healed_day", changes=None)
    cli(node, "archive", "load", "--from", url, "--day", DAY, "--into", "healed_day")
    assert in_table(node, "healed_day") == in_table(node, "healed", since=DAY, until="2026-03-02")


def test_a_gap_that_can_hide_deletes_is_reported(node, spawn, tmp_path):
    url = tmp_path / "archive"
    cli(node, "table", "create", "limited", "--family", "state:max-versions=1")
    cli(node, "table", "alter", "limited", "--changes", "1s")
    archiver = Archiver(spawn, node.address, "limited", url).catch_up()
    assert archiver.metric("permanent_gap_timestamp_seconds") == 0
    archiver.stop()
    cli(node, "put", "limited", "d1", "state:v=1")
    replay = ["changes", "limited", "--address", node.address, "--archive", url, "--from", "-1h", "--until", "now"]
    wait_for("the log to be trimmed", lambda: "CHANGES_GAP" in archive(*replay).stderr or time.sleep(1))
    Archiver(spawn, node.address, "limited", url).catch_up().stop()
    assert Archiver(spawn, node.address, "limited", url).catch_up().metric("permanent_gap_timestamp_seconds") > 0
    assert "family state has a version limit" in archive(*replay).stderr


def first_healing_snapshot(url):
    query = f"SELECT min(snapshot) FROM delta_scan('{url}') WHERE operation = 'snapshot_end'"
    return connect_duckdb(url).execute(query).fetchone()[0]


def test_an_archiver_continues_after_a_compaction_in_spark(node, spawn, spark, tmp_path):
    url = tmp_path / "archive"
    create(node, "compacted")
    fill(node, "compacted", 1)
    archiver = Archiver(spawn, node.address, "compacted", url).catch_up()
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
        (["run", "first", "--to", tmp_path], "but no Delta log"),
        (["run", "first", "--to", "/dev/null/archive"], "check the location"),
        (["load", "--from", tmp_path / "empty", "--day", DAY, "--into", "second"], "has no archive"),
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

    command = [BIN_DIR / "tidemark", "archive", "run", "t", "--to", "archive", "--address", address]
    refused = spawn(*command, env=variables("reader", "read"))
    assert refused.wait(LIMIT) == 1 and "history" in refused.log.read_text()
    Archiver(spawn, address, "t", "archive", env=variables("archiver", "read", "history")).catch_up().stop()
    assert len(in_duckdb(tmp_path / "archive")) == 1


def test_the_lag_grows_while_the_store_or_the_region_fails(start_node, spawn, tmp_path):
    node, url = start_node(), tmp_path / "archive"
    create(node, "t")
    archiver = Archiver(spawn, node.address, "t", url).catch_up()
    node.kill()
    wait_for("the lag", lambda: archiver.metric("lag_seconds") > 5)
    node.start()
    fill(node, "t", 1)
    archiver.catch_up()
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
