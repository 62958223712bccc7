"""The Spark data source, with real pyspark and a real node."""

from __future__ import annotations

import math
import os
import re
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import LIMIT, REPOSITORY, Node, cli
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.pandas.types import from_arrow_schema

import tidemark
import tidemark.spark
from tidemark._spark_source import TidemarkDataSource

START = datetime(2026, 1, 1, tzinfo=UTC)
FAMILY = "m:type=float64,type.starts=int64,type.status=string,layout=series"
VALUES = [-1.5, 0.0, 20.5, math.nan, None, 40.0, math.inf]
READINGS = pa.Table.from_pylist(
    [
        {
            "row": f"device-{device}",
            "timestamp": START + timedelta(minutes=20 * tick),
            "starts": 2**53 + tick,
            "status": "on" if tick % 2 else None,
            "temperature": VALUES[(device + tick) % len(VALUES)],
        }
        for device in range(9)
        for tick in range(6)
    ]
)


@pytest.fixture(scope="module")
def spark(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SparkSession]:
    os.environ["PYSPARK_PYTHON"] = sys.executable
    session = (
        SparkSession.builder.master("local[2,2]")
        .config("spark.ui.enabled", "false")
        .config("spark.driver.host", "127.0.0.1")
        .config("spark.sql.shuffle.partitions", "2")
        .config("spark.sql.warehouse.dir", str(tmp_path_factory.mktemp("warehouse")))
        .config("spark.sql.python.filterPushdown.enabled", "true")
        # Not UTC, so that a time that loses its zone shows.
        .config("spark.sql.session.timeZone", "Asia/Kolkata")
        .getOrCreate()
    )
    tidemark.spark.register(session)
    yield session
    session.stop()


@pytest.fixture(scope="module")
def options(node: Node) -> dict[str, str]:
    create(node, "telemetry")
    tidemark.connect(node.address).table("telemetry").write(READINGS)
    return {"address": node.address, "table": "telemetry"}


def create(node: Node, table: str) -> None:
    cli(node, "table", "create", table, "--family", FAMILY, "--split-at", "device-3", "--split-at", "device-6")


def records(data: DataFrame | pa.Table) -> list[str]:
    """In a form in which NaN equals NaN."""
    table = data.toArrow() if isinstance(data, DataFrame) else data
    return sorted(map(repr, table.select(READINGS.schema.names).cast(READINGS.schema).to_pylist()))


def stored(node: Node, table: str) -> list[str]:
    return records(tidemark.connect(node.address).table(table).scan().to_arrow())


def test_a_small_tablet_has_one_partition(spark: SparkSession, options: dict[str, str]) -> None:
    frame = spark.read.format("tidemark").options(**options).load()
    assert frame.rdd.getNumPartitions() == 3
    assert records(frame) == records(READINGS)


def test_several_tasks_read_the_selected_devices_of_one_tablet(spark: SparkSession, node: Node) -> None:
    cli(node, "table", "create", "fleet", "--family", "m:type=float64", "--family", "meta:type=string")
    keys = [f"d{number:04}" for number in range(900)]
    sites = ["oslo", "rome", "it's"] * 300
    table = tidemark.connect(node.address).table("fleet")
    table.write(pa.table({"row": keys, "timestamp": [START] * 900, "meta:site": sites, "m:t": [1.5] * 900}))
    selection = {"attributes": "meta:site in ('oslo', 'it''s')", "form": "state"}
    frame = spark.read.load(format="tidemark", address=node.address, table="fleet", **selection)
    assert frame.rdd.getNumPartitions() == 8
    assert [record.row for record in frame.collect()] == [key for key, site in zip(keys, sites) if site != "rome"]


def test_the_server_applies_the_filter_options(spark: SparkSession, options: dict[str, str]) -> None:
    where = f"temperature >= 20.5 AND `m:starts` > {2**53 + 1} and status = 'on'"
    filters = {"start": "device-1", "end": "device-3", "since": "2026-01-01T06:00:00+05:30", "where": where}
    frame = spark.read.format("tidemark").options(**options, **filters).load()
    assert frame.rdd.getNumPartitions() == 1
    assert records(frame) == records(READINGS.take([6 + 5, 12 + 3]))
    assert spark.read.format("tidemark").options(**options, prefix="none").load().count() == 0


def test_row_keys_may_contain_commas(spark: SparkSession, node: Node) -> None:
    create(node, "tagged")
    keys = ["pump,id=8", "pump", "id=8"]
    data = pa.table({"row": keys, "timestamp": [START] * 3, "v": [1] * 3})
    tidemark.connect(node.address).table("tagged").write(data)
    for rows in (keys[:1], '["pump,id=8"]'):
        frame = spark.read.load(format="tidemark", address=node.address, table="tagged", rows=rows)
        assert [record.row for record in frame.collect()] == keys[:1]


def test_a_filter_affects_only_its_own_query(spark: SparkSession, options: dict[str, str]) -> None:
    """This fails with a reader that implements `pushFilters`."""
    frame = spark.read.format("tidemark").options(**options).load()
    assert frame.where("row = 'device-0'").union(frame.where("row = 'device-8'")).select("row").distinct().count() == 2
    assert frame.count() == READINGS.num_rows


def test_a_task_that_runs_again_changes_nothing(spark: SparkSession, node: Node, tmp_path: Path) -> None:
    create(node, "retried")
    address, marker = node.address, str(tmp_path / "failed")

    def fail_once(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """The first attempt stores its records and then fails, like an executor that is lost before it reports."""
        data = list(batches)
        if not os.path.exists(marker):
            tidemark.connect(address).table("retried").write(data)
            Path(marker).touch()
            raise RuntimeError("the executor is lost")
        yield from data

    frame = spark.createDataFrame(READINGS).coalesce(1)
    writer = frame.mapInArrow(fail_once, frame.schema).write.format("tidemark").mode("append")
    writer.options(address=address, table="retried").save()
    assert os.path.exists(marker) and stored(node, "retried") == records(READINGS)


def test_a_replayed_micro_batch_changes_nothing(spark: SparkSession, node: Node, tmp_path: Path) -> None:
    create(node, "streamed")
    (tmp_path / "in").mkdir()
    pq.write_table(READINGS, tmp_path / "in" / "part.parquet")
    commit = tmp_path / "checkpoint" / "commits" / "0"
    for _ in range(2):
        stream = spark.readStream.schema(from_arrow_schema(READINGS.schema)).parquet(str(tmp_path / "in"))
        writer = stream.writeStream.format("tidemark").options(address=node.address, table="streamed")
        query = writer.option("checkpointLocation", str(tmp_path / "checkpoint")).trigger(availableNow=True).start()
        assert query.awaitTermination(int(LIMIT))
        assert stored(node, "streamed") == records(READINGS)
        # Without its commit, Spark runs the micro-batch again.
        commit.unlink()
        commit.with_name(".0.crc").unlink(missing_ok=True)


def test_mistakes_are_rejected(options: dict[str, str]) -> None:
    with pytest.raises(ValueError, match="unknown option 'prefx'"):
        TidemarkDataSource({**options, "prefx": "a"}).schema()
    with pytest.raises(ValueError, match="1980 to 2199"):
        TidemarkDataSource({**options, "since": "1701011200000"}).schema()
    with pytest.raises(ValueError, match="needs a time zone"):
        TidemarkDataSource({**options, "until": "2026-01-01 03:00"}).schema()
    with pytest.raises(ValueError, match="ambiguous"):
        TidemarkDataSource({**options, "rows": "pump,id=8"}).schema()
    with pytest.raises(ValueError, match="'table' is required"):
        TidemarkDataSource({"address": options["address"]}).schema()
    for where in ["t > 1 or t < 0", "t > 1 and", "t > 007", "t = on", "t > 1e"]:
        with pytest.raises(ValueError, match="cannot parse"):
            TidemarkDataSource({**options, "where": where}).schema()
    with pytest.raises(ValueError, match="append"):
        TidemarkDataSource(options).writer(from_arrow_schema(READINGS.schema), overwrite=True)


def test_a_rejected_record_fails_the_job_after_the_others_are_stored(spark: SparkSession, node: Node) -> None:
    create(node, "one_bad_clock")
    records = [(f"device-{n}", START.replace(year=2100) if n == 0 else START, 1.5) for n in range(9)]
    frame = spark.createDataFrame(records, "row string, timestamp timestamp, temperature double").repartition(3)
    writer = frame.write.format("tidemark").options(address=node.address, table="one_bad_clock").mode("append")
    with pytest.raises(Exception, match="stored 8 records and rejected 1; TIMESTAMP_INVALID, as for row 'device-0'"):
        writer.save()
    assert tidemark.connect(node.address).table("one_bad_clock").scan().to_arrow().num_rows == 8
    writer.option("on_error", "skip").save()


def test_the_guide_runs(spark: SparkSession, options: dict[str, str], node: Node) -> None:
    cli(node, "table", "create", "hourly", "--family", "m:type=float64")
    guide = (REPOSITORY / "docs/guides/spark.md").read_text().replace("127.0.0.1:7311", node.address)
    exec("\n".join(re.findall(r"```python\n(.*?)```", guide, re.DOTALL)), {})
    hourly = tidemark.connect(node.address).table("hourly").scan(rows=["device-0"]).to_arrow()
    assert hourly["mean"].to_pylist() == [10.25, 40.0]


def test_a_job_creates_its_table_and_reads_the_latest_values(spark: SparkSession, options: dict[str, str]) -> None:
    newest = {"latest": 1, "limit": 2, "reverse": True, "row_regex": "device-[0-7]", "columns": "starts"}
    frame = spark.read.load(format="tidemark", **options, **newest)
    target = {**options, "table": "newest"}
    frame.write.format("tidemark").options(**target, create="m:type=int64").mode("append").save()
    found = spark.read.load(format="tidemark", **target).collect()
    assert sorted((it["row"], it["starts"]) for it in found) == [("device-6", 2**53 + 5), ("device-7", 2**53 + 5)]
