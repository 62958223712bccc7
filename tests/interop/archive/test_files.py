"""The files of an archive: their partitions, their maintenance, and their conversion from release 0.2.0."""

import json
import os
import shutil
from pathlib import Path

import pyarrow as pa
import tidemark
from conftest import (
    Archiver, archive, cli, connect_duckdb, count_records, in_duckdb, in_spark, in_table, succeed
)
from test_archive import DAY, DAY_MICROS, change, create, fill

#: Release 0.2.0 wrote this archive of `fill` and `change`. It has healed a gap, so it has `snapshot_end` records.
OF_RELEASE_0_2 = Path(__file__).parent / "0.2.0"
#: The number of cells that a scan of its table returned.
READINGS_OF_0_2 = 1_470
DAY_SECONDS = 86_400


def parquet_files(url):
    return set(url.glob("kind=*/*/*.parquet"))


def make_older(url, days):
    for path in url.rglob("*"):
        modified = path.stat().st_mtime - days * DAY_SECONDS
        os.utime(path, (modified, modified))


def test_a_query_of_one_day_needs_at_most_a_hundredth_of_the_files_of_a_year(node, spawn, tmp_path):
    url = tmp_path / "archive"
    create(node, "year")
    archiver = Archiver(spawn, node.address, "year", url).catch_up()
    times = [DAY_MICROS + hours * 3_600_000_000 for hours in range(-180 * 24, 185 * 24, 6)]
    columns = {"timestamp": pa.array(times, pa.timestamp("us", "UTC")), "v": [1.5] * len(times)}
    with tidemark.connect(node.address) as client:
        for row in ("d1", "d2"):
            client.table("year", family="m").write(pa.table({"row": [row] * len(times), **columns}))
    cli(node, "delete", "year", "d2", "--since", f"{DAY}T12:00:00Z")
    archiver.catch_up().stop()
    # A query that opens any other file fails.
    files = parquet_files(url)
    needed = {path for path in files if path.parent.name == f"day={DAY}" or "kind=deletes" in path.parts}
    for path in files - needed:
        path.unlink()
    assert len(files) > 365 and len(needed) <= len(files) / 100
    query = f"SELECT count(*) FROM readings WHERE day = DATE '{DAY}'"
    assert connect_duckdb(url).execute(query).fetchone() == (6,)


def test_maintenance_runs_beside_an_archiver_and_keeps_recent_versions(node, spawn, spark, tmp_path):
    url = tmp_path / "archive"
    create(node, "maintained")
    archiver = Archiver(spawn, node.address, "maintained", url, "--buffer", "64KiB").catch_up()
    for value in range(3):
        fill(node, "maintained", value)
        change(node, "maintained")
        archiver.catch_up()
    small_files = parquet_files(url)
    records = count_records(url)
    assert "Deleted 0 unused files and 0 files of the log" in succeed("maintain", url)
    assert parquet_files(url) > small_files and count_records(url) == records
    archiver.catch_up()
    assert archiver.metric("conflicts_total") == 0 and archiver.metric("failures_total") == 0
    archiver.stop()

    # The next run writes a checkpoint that is a day younger than the small files.
    make_older(url, 1)
    Archiver(spawn, node.address, "maintained", url, create=False).catch_up().stop()
    succeed("maintain", url)
    make_older(url, 6)
    succeed("maintain", url)
    assert parquet_files(url) > small_files
    make_older(url, 2)
    succeed("maintain", url)
    partitions = [path.parent for path in parquet_files(url)]
    assert len(partitions) == len(set(partitions)) < len(small_files)
    assert not (url / "_delta_log" / f"{0:020}.json").exists()

    fill(node, "maintained", 7, [3])
    Archiver(spawn, node.address, "maintained", url, create=False).catch_up().stop()
    expected = in_table(node, "maintained")
    assert in_duckdb(url) == expected and in_spark(spark, url) == expected


def test_an_archive_of_0_2_0_stays_readable_and_converts_with_every_reading(spark, tmp_path):
    old = tmp_path / "old"
    new = tmp_path / "new"
    shutil.copytree(OF_RELEASE_0_2, old)
    assert count_records(old, "operation = 'snapshot_end'") > 0
    expected = in_duckdb(old)
    assert len(expected) == READINGS_OF_0_2 and in_spark(spark, old) == expected
    assert "tidemark archive convert" in archive("maintain", old).stderr
    for _ in range(2):
        succeed("convert", "--from", old, "--to", new)
        assert in_duckdb(new) == expected
    assert in_spark(spark, new) == expected


def create_as_release_0_2(url, node, table):
    """Creates an empty archive for `table`, with the first commit of release 0.2.0."""
    history = json.loads(cli(node, "table", "describe", table, "--output", "json"))["history_id"]
    first_commit = Path("_delta_log") / f"{0:020}.json"
    actions = [json.loads(line) for line in (OF_RELEASE_0_2 / first_commit).read_text().splitlines()]
    for action in actions:
        if "metaData" in action:
            action["metaData"]["configuration"]["tidemark.history"] = history
    (url / first_commit).parent.mkdir(parents=True)
    (url / first_commit).write_text("".join(json.dumps(action) + "\n" for action in actions))


def test_an_archiver_continues_at_the_position_of_a_converted_archive(node, spawn, tmp_path):
    old = tmp_path / "old"
    new = tmp_path / "new"
    create(node, "converted")
    create_as_release_0_2(old, node, "converted")
    archiver = Archiver(spawn, node.address, "converted", old).catch_up()
    fill(node, "converted", 1)
    archiver.catch_up()
    assert list(old.glob("commit_day=*")) and in_duckdb(old) == in_table(node, "converted")
    succeed("convert", "--from", old, "--to", new, "--buffer", "64KiB")
    change(node, "converted")
    archiver.catch_up().stop()
    succeed("convert", "--from", old, "--to", new)
    assert in_duckdb(new) == in_duckdb(old) == in_table(node, "converted")
    fill(node, "converted", 2, [8])
    archiver = Archiver(spawn, node.address, "converted", new, create=False).catch_up()
    assert archiver.metric("gaps_total") == 0
    assert in_duckdb(new) == in_table(node, "converted")
