"""The maintenance sorts each day by row, and expires old days."""

import random
import shutil
import time
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from conftest import (
    BIN_DIR,
    Archiver,
    archive,
    backfill,
    cli,
    connect_duckdb,
    count_records,
    in_duckdb,
    in_spark,
    in_table,
    succeed,
    wait_for,
)
from test_archive import DAY_MICROS, create
from test_files import parquet_files

import tidemark

#: The archiver of release 0.3.0 wrote this archive of `fill` and `change`, in a build that called itself 0.4.0-dev.
#: Its maintenance has concatenated some of the files.
OF_RELEASE_0_3 = Path(__file__).parent / "0.3.0"
#: The number of cells that a scan of its table returned.
READINGS_OF_0_3 = 1_470
HOUR_MICROS = 3_600_000_000
#: The keys differ only after the 32 characters that Delta's writers usually keep of a string.
SITE = "europe/norway/oslo/building-7/floor-3/"


def device(number: int) -> str:
    return f"{SITE}pump-{number:04}"


def write_waveforms(node, table: str, devices: range, times: list[int]) -> None:
    """Large values that do not compress fill many files with few records, which a debug build handles in seconds."""
    generator = random.Random(times[0])
    columns = {
        "row": [device(number) for _ in times for number in devices],
        "timestamp": pa.array([micros for micros in times for _ in devices], pa.timestamp("us", "UTC")),
        "waveform": [generator.randbytes(800) for _ in times for _ in devices],
    }
    with tidemark.connect(node.address) as client:
        client.table(table, family="raw").write(pa.table(columns))


def live_files(url: Path) -> list[Path]:
    query = f"SELECT DISTINCT filename FROM delta_scan('{url}', filename = true) WHERE kind = 'readings'"
    return [Path(name) for (name,) in connect_duckdb(url).execute(query).fetchall()]


def places(url: Path) -> dict[tuple[str, bytes], int]:
    """The number of files that have each row of each day. Checks that each file is sorted."""
    counts: dict[tuple[str, bytes], int] = {}
    for path in live_files(url):
        records = pq.ParquetFile(path).read(["row", "family", "qualifier", "timestamp"]).to_pylist()
        keys = [tuple(record.values()) for record in records]
        assert keys == sorted(keys), path
        for row in {key[0] for key in keys}:
            counts[path.parent.name, row] = counts.get((path.parent.name, row), 0) + 1
    return counts


def test_a_query_of_one_device_needs_at_most_a_hundredth_of_the_bytes_of_a_year(node, spawn, spark, tmp_path):
    """The year has one day of each month. The share is the same in each day, and needs 100 files there."""
    url = tmp_path / "archive"
    create(node, "audited")
    archiver = Archiver(spawn, node.address, "audited", url, "--buffer", "2MiB").catch_up()
    for month in range(12):
        day = DAY_MICROS - month * 30 * 24 * HOUR_MICROS
        write_waveforms(node, "audited", range(400), [day + hour * HOUR_MICROS for hour in range(0, 24, 3)])
    cli(node, "delete", "audited", device(217), "--since", "2026-03-01T12:00:00Z")
    archiver.catch_up().stop()
    succeed("maintain", url, "--file-size", "16KiB", "--parallel", 2)
    expected = in_table(node, "audited", prefix=device(217))
    all_files = live_files(url)
    all_bytes = sum(path.stat().st_size for path in all_files)

    # A query that opens any other file fails.
    for path in all_files:
        if device(217).encode() not in pq.ParquetFile(path).read(["row"])["row"].to_pylist():
            path.unlink()
    needed = [path for path in all_files if path.exists()] + list(url.glob("kind=deletes/*/*"))
    for path in parquet_files(url).difference(needed):
        path.unlink()
    needed_bytes = sum(path.stat().st_size for path in needed)
    print(f"{needed_bytes} of {all_bytes} bytes, and {len(needed)} of {len(all_files)} files")
    assert needed_bytes <= all_bytes / 100
    condition = f"row_hex = hex('{device(217)}')"
    assert len(expected) == 12 * 8 - 4 and in_duckdb(url, condition) == expected
    assert in_spark(spark, url, condition) == expected


def test_a_killed_sort_continues_and_late_readings_do_not_rewrite_the_day(node, spawn, tmp_path):
    """INV-189"""
    url = tmp_path / "archive"
    create(node, "sorted")
    archiver = Archiver(spawn, node.address, "sorted", url).catch_up()
    for hour in range(8):
        write_waveforms(node, "sorted", range(100), [DAY_MICROS + hour * HOUR_MICROS])
        archiver.catch_up()
    # This buffer opens three files at a time.
    flags = ["--buffer", "24MiB", "--file-size", "64KiB"]
    killed = spawn(BIN_DIR / "tidemark-archive", "maintain", url, *flags)
    wait_for("the second step", lambda: killed.log.read_text().count("merging") >= 2)
    killed.kill()
    killed.wait()
    assert in_duckdb(url) == in_table(node, "sorted")
    succeed("maintain", url, *flags)
    assert "Merged 0 files" in succeed("maintain", url, *flags)
    assert list(places(url).values()) == [1] * 100 and count_records(url) == 800

    sorted_files = {path for path in live_files(url) if path.stat().st_size >= 32 * 1024}
    for hour in (20, 21):
        write_waveforms(node, "sorted", range(0, 100, 33), [DAY_MICROS + hour * HOUR_MICROS])
        archiver.catch_up()
        succeed("maintain", url, *flags)
    assert len(sorted_files) > 5 and sorted_files < set(live_files(url)) and max(places(url).values()) == 2
    assert in_duckdb(url) == in_table(node, "sorted")


def test_an_archive_of_0_3_0_has_every_reading_before_and_after_its_first_maintenance(spark, tmp_path):
    url = tmp_path / "archive"
    shutil.copytree(OF_RELEASE_0_3, url)
    expected = in_duckdb(url)
    of_d1 = [reading for reading in expected if reading[0] == b"d1"]
    assert len(expected) == READINGS_OF_0_3 and in_duckdb(url, "row_hex = hex('d1')") == of_d1
    records = count_records(url)
    succeed("maintain", url)
    assert set(places(url).values()) == {1} and count_records(url, "row_hex = hex(row)") == records
    assert in_duckdb(url) == in_spark(spark, url) == expected
    assert in_duckdb(url, "row_hex = hex('d1')") == of_d1

    # A condition on the column also finds the records of a writer that leaves it out.
    spark.sql(f"UPDATE delta.`{url}` SET row_hex = NULL WHERE qualifier = cast('count' AS binary)")
    assert in_duckdb(url, "row_hex = hex('d1')") == in_spark(spark, url, "row_hex = hex('d1')") == of_d1


def test_the_maintenance_expires_only_the_days_that_have_ended_long_enough_ago(node, spawn, tmp_path):
    url = tmp_path / "archive"
    create(node, "aged")
    archiver = Archiver(spawn, node.address, "aged", url).catch_up()
    now = time.time_ns() // 1000
    write_waveforms(node, "aged", range(2), [now - days * 24 * HOUR_MICROS for days in (0, 9, 11, 500)])
    cli(node, "delete", "aged", device(1))
    archiver.catch_up().stop()
    assert archive("maintain", url, "--expire-after", "13m").returncode == 2
    succeed("maintain", url)
    assert len(in_duckdb(url)) == 4
    succeed("maintain", url, "--expire-after", "10d")
    assert in_duckdb(url) == in_table(node, "aged")[2:]


def test_the_maintenance_keeps_one_of_the_deletes_that_each_step_of_a_backfill_repeats(node, spawn, tmp_path):
    url = tmp_path / "archive"
    create(node, "repeated")
    cli(node, "table", "alter", "repeated", "--history", "1h")
    for row in ("d1", "d2", "d3"):
        cli(node, "put", "repeated", row, "m:v=1", "--timestamp", "-1h")
    cli(node, "delete", "repeated", "d1")
    cli(node, "delete", "repeated", "--prefix", "d2", "--yes")
    Archiver(spawn, node.address, "repeated", url).catch_up().stop()
    backfill(node, "repeated", url, "--daily-from", "-1d")
    # The steps are the future, two days, and all older cells.
    assert 2 < count_records(url, "kind = 'deletes'") <= 2 * 4
    succeed("maintain", url)
    assert count_records(url, "kind = 'deletes'") == 2 and in_duckdb(url) == in_table(node, "repeated")
