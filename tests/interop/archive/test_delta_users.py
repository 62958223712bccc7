"""What the users of Spark and Databricks do to the Delta table, while an archiver runs."""

import shutil
import signal
from pathlib import Path

import pyarrow.parquet as pq
from conftest import Archiver, archive, backfill, cli, count_records, in_duckdb, in_spark, in_table, succeed, wait_for
from test_archive import change, create, fill
from test_files import make_older


def newest_version(url: Path) -> int:
    return max(int(path.stem) for path in url.glob("_delta_log/*.json"))


def stored_rows(url: Path) -> set[bytes]:
    """The row keys in all files on the storage, whether or not the table has those files."""
    paths = [path for path in url.rglob("*.parquet") if "_delta_log" not in path.parts]
    return {row for path in paths for row in pq.ParquetFile(path).read(["row"])["row"].to_pylist()}


def test_comments_columns_and_features_stop_neither_the_archiver_nor_the_maintenance(node, spawn, spark, tmp_path):
    """INV-189"""
    url = tmp_path / "archive"
    table = f"delta.`{url}`"
    create(node, "altered")
    archiver = Archiver(spawn, node.address, "altered", url).catch_up()
    fill(node, "altered", 1)
    archiver.catch_up().stop()
    spark.sql(f"ALTER TABLE {table} ALTER COLUMN row COMMENT 'The device'")
    spark.sql(f"ALTER TABLE {table} SET TBLPROPERTIES (delta.enableRowTracking = true, team = 'audit')")
    spark.sql(f"ALTER TABLE {table} SET TBLPROPERTIES (delta.columnMapping.mode = 'name')")
    spark.sql(f"ALTER TABLE {table} ADD COLUMN note STRUCT<text: STRING> FIRST")
    spark.sql(f"UPDATE {table} SET note = named_struct('text', 'checked') WHERE row = cast('d1' AS binary)")
    noted = f"SELECT note.text, _metadata.row_id FROM {table} WHERE note IS NOT NULL ORDER BY 2"
    notes = spark.sql(noted).collect()

    archiver = Archiver(spawn, node.address, "altered", url, create=False)
    fill(node, "altered", 2, [1, 2])
    change(node, "altered")
    archiver.catch_up()
    succeed("maintain", url)
    assert archiver.catch_up().metric("failures_total") == 0
    archiver.stop()
    assert len(notes) == 200 and spark.sql(noted).collect() == notes
    assert in_duckdb(url) == in_table(node, "altered")

    spark.sql(f"ALTER TABLE {table} RENAME COLUMN hlc TO clock")
    refused = archive("maintain", url)
    assert refused.returncode == 1 and "column hlc" in refused.stderr and "RESTORE" not in refused.stderr
    spark.sql(f"ALTER TABLE {table} RENAME COLUMN clock TO hlc")
    succeed("maintain", url)


def test_a_restore_takes_back_a_mistake_and_loses_no_reading(node, spawn, spark, tmp_path):
    """INV-188"""
    url = tmp_path / "archive"
    create(node, "restored")
    archiver = Archiver(spawn, node.address, "restored", url).catch_up()
    backfill(node, "restored", url, "--daily-from", "now")
    fill(node, "restored", 1, range(5))
    archiver.catch_up().stop()
    version = newest_version(url)
    spark.sql(f"DELETE FROM delta.`{url}` WHERE row = cast('d1' AS binary)")
    archiver = Archiver(spawn, node.address, "restored", url, create=False)
    fill(node, "restored", 2, range(5, 10))
    archiver.catch_up()
    succeed("maintain", url)
    # Spark's RESTORE fails if anyone commits while it runs.
    archiver.process.send_signal(signal.SIGSTOP)
    spark.sql(f"RESTORE TABLE delta.`{url}` TO VERSION AS OF {version}")
    archiver.process.send_signal(signal.SIGCONT)
    wait_for("the warning", lambda: archiver.is_running() and "RESTORE" in archiver.process.log.read_text())
    assert archiver.metric("permanent_gap_timestamp_seconds") == 0
    archiver.stop()
    assert in_duckdb(url) == in_table(node, "restored") and count_records(url) == 2000

    # Without an archiver, the maintenance must not vacuum those readings.
    spark.sql(f"RESTORE TABLE delta.`{url}` TO VERSION AS OF {version}")
    assert "RESTORE" in archive("maintain", url).stderr
    assert in_duckdb(url) == in_table(node, "restored") and count_records(url) == 2000

    spark.sql(f"RESTORE TABLE delta.`{url}` TO VERSION AS OF {version}")
    spark.sql(f"VACUUM delta.`{url}` RETAIN 0 HOURS")
    replay = ["changes", "restored", "--archive", url, "--from", "-1h", "--until", "now", "--address", node.address]
    lost_days = "readings of day 2026-02-28 to day 2026-03-02"
    for command in (replay, ["maintain", url], replay):
        assert lost_days in archive(*command).stderr
    archiver = Archiver(spawn, node.address, "restored", url, create=False).catch_up()
    assert archiver.metric("permanent_gap_timestamp_seconds") > 0
    assert "has added 2000 records" in backfill(node, "restored", url)
    assert "has added 0 records" in backfill(node, "restored", url)
    assert in_duckdb(url) == in_table(node, "restored")


def test_a_running_archiver_notices_that_its_storage_has_gone_back(node, spawn, tmp_path):
    url = tmp_path / "archive"
    create(node, "reverted")
    Archiver(spawn, node.address, "reverted", url).catch_up().stop()
    shutil.copytree(url, tmp_path / "copy")
    archiver = Archiver(spawn, node.address, "reverted", url, create=False)
    fill(node, "reverted", 1)
    archiver.catch_up()
    url.rename(tmp_path / "lost")
    (tmp_path / "copy").rename(url)
    fill(node, "reverted", 2, [3])
    archiver.catch_up().stop()
    assert in_duckdb(url) == in_table(node, "reverted")


def test_an_erasure_through_deletion_vectors_leaves_the_storage(node, spawn, spark, tmp_path):
    url = tmp_path / "archive"
    create(node, "erased")
    archiver = Archiver(spawn, node.address, "erased", url).catch_up()
    fill(node, "erased", 1)
    archiver.catch_up().stop()
    succeed("maintain", url)
    features = "delta.enableDeletionVectors = true, delta.enableChangeDataFeed = true"
    spark.sql(f"ALTER TABLE delta.`{url}` SET TBLPROPERTIES ({features})")
    spark.sql(f"DELETE FROM delta.`{url}` WHERE row = cast('d1' AS binary) AND operation <> 'delete_range'")
    assert list(url.glob("deletion_vector_*.bin")) and b"d1" in stored_rows(url)
    for _ in range(3):
        succeed("maintain", url)
        make_older(url, 8)
    assert stored_rows(url) == {f"d{row}".encode() for row in range(10) if row != 1}
    cli(node, "delete", "erased", "d1")
    assert in_spark(spark, url) == in_duckdb(url) == in_table(node, "erased")
