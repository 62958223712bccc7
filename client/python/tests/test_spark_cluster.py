"""`tidemark.spark.read` and `write` on a standalone cluster with two workers. `./x interop spark3` has Spark 3.5."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pyspark
import pytest
from conftest import LIMIT, REPOSITORY, Node, cli, free_address, wait_for
from pyspark.sql import SparkSession

import tidemark
import tidemark.spark

START = datetime(2026, 1, 1, tzinfo=UTC)
FAMILY = "m:type=float64,type.starts=int64,type.status=string,type.open=bool,layout=series"
READINGS = pa.Table.from_pylist(
    [
        {
            "row": f"device-{device}",
            "timestamp": START + timedelta(seconds=tick, microseconds=1),
            "inlet.pressure": tick / 4,
            "open": tick % 3 == 0,
            "starts": 2**53 + tick,
            "status": "on" if tick % 2 else None,
            "temperature": float(device),
        }
        for device in range(8)
        for tick in range(7_200)
    ]
)


@pytest.fixture(scope="module")
def spark(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SparkSession]:
    directory, address = tmp_path_factory.mktemp("spark"), free_address("127.0.0.1")
    port, home = address.split(":")[1], Path(pyspark.__file__).parent
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_HOME=str(home), SPARK_LOCAL_IP="127.0.0.1")
    with ExitStack() as stack:

        def start(name: str, role: str, *args: str) -> None:
            command = [home / "bin/spark-class", f"org.apache.spark.deploy.{role}", "--webui-port", "0", *args]
            log = stack.enter_context((directory / f"{name}.log").open("w"))
            env = {**os.environ, "WORKER_NAME": name, "SPARK_DAEMON_JAVA_OPTS": "-XX:TieredStopAtLevel=1"}
            process = subprocess.Popen(command, stdout=log, stderr=log, env=env, start_new_session=True)
            stack.callback(process.wait, LIMIT)
            stack.callback(os.killpg, process.pid, signal.SIGKILL)

        def master_listens() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", int(port))) == 0

        start("master", "master.Master", "--host", "127.0.0.1", "--port", port)
        wait_for("the master", master_listens)
        for name in "ab":
            start(name, "worker.Worker", "-c", "1", "-m", "1g", "-d", str(directory / name), f"spark://{address}")
        session = (
            SparkSession.builder.master(f"spark://{address}")
            .config("spark.ui.enabled", "false")
            .config("spark.driver.host", "127.0.0.1")
            .config("spark.executor.extraJavaOptions", "-XX:TieredStopAtLevel=1")
            # No task starts before both workers have an executor.
            .config("spark.cores.max", "2")
            .config("spark.scheduler.minRegisteredResourcesRatio", "1")
            .config("spark.scheduler.maxRegisteredResourcesWaitingTime", f"{2 * LIMIT:.0f}s")
            .config("spark.sql.shuffle.partitions", "2")
            .config("spark.sql.warehouse.dir", str(directory / "warehouse"))
            # Not UTC, so that a time that loses its zone shows.
            .config("spark.sql.session.timeZone", "Asia/Kolkata")
            .getOrCreate()
        )
        stack.callback(session.stop)
        yield session


@pytest.fixture(scope="module")
def telemetry(node: Node) -> dict[str, str]:
    splits = [f"--split-at=device-{number}" for number in (2, 4, 6)]
    cli(node, "table", "create", "telemetry", "--family", FAMILY, *splits)
    tidemark.connect(node.address).table("telemetry").write(READINGS)
    return {"address": node.address, "table": "telemetry"}


def stored(node: Node, table: str) -> pa.Table:
    found = tidemark.connect(node.address).table(table).scan().to_arrow()
    return found.select(READINGS.schema.names).cast(READINGS.schema).sort_by("timestamp").sort_by("row")


def test_both_workers_copy_a_table_exactly(spark: SparkSession, node: Node, telemetry: dict[str, str]) -> None:
    frame = tidemark.spark.read(spark, **telemetry)
    names = frame.rdd.mapPartitions(lambda records: [(os.environ["WORKER_NAME"], sum(1 for _ in records))]).collect()
    assert {name for name, _ in names} == {"a", "b"} and [count for _, count in names] == [14_400] * 4
    written = tidemark.spark.write(frame, address=node.address, table="copy", create=FAMILY)
    assert (written.records, written.cells) == (57_600, 57_600 * 4.5)
    assert stored(node, "copy").equals(READINGS)


def test_filters_select_only_for_their_own_query(spark: SparkSession, telemetry: dict[str, str]) -> None:
    since = START + timedelta(hours=1)
    frame = tidemark.spark.read(spark, **telemetry, rows=["device-1", "device-7"], since=since, where="status = 'on'")
    assert frame.where("row = 'device-1'").union(frame).count() == 3 * 1_800
    assert tidemark.spark.read(spark, **telemetry, prefix="none").count() == 0


def test_a_stream_is_written_by_batches(spark: SparkSession, node: Node, telemetry: dict, tmp_path: Path) -> None:
    frame = tidemark.spark.read(spark, **telemetry)
    frame.write.parquet(str(tmp_path / "in"))
    stream = spark.readStream.schema(frame.schema).parquet(str(tmp_path / "in"))
    target = {"address": node.address, "table": "streamed", "create": FAMILY}
    with pytest.raises(ValueError, match="foreachBatch"):
        tidemark.spark.write(stream, **target)
    writer = stream.writeStream.foreachBatch(lambda batch, _: tidemark.spark.write(batch, **target))
    query = writer.option("checkpointLocation", str(tmp_path / "state")).trigger(availableNow=True).start()
    assert query.awaitTermination(int(LIMIT))
    assert stored(node, "streamed").equals(READINGS)


def test_the_error_carries_the_rejected_records_of_all_tasks(spark: SparkSession, node: Node) -> None:
    records = [(f"device-{n}", START.replace(year=2100) if n in (0, 8) else START, 1.5) for n in range(9)]
    frame = spark.createDataFrame(records, "row string, timestamp timestamp, t double").repartitionByRange(3, "row")
    target = {"address": node.address, "table": "bad_clocks", "create": FAMILY}
    with pytest.raises(tidemark.RejectedRecordsError) as raised:
        tidemark.spark.write(frame, **target)
    assert raised.value.rejected["row"].to_pylist() == ["device-0", "device-8"]
    assert tidemark.connect(node.address).table("bad_clocks").scan().to_arrow().num_rows == 7
    assert tidemark.spark.write(frame, **target, on_error="skip") == tidemark.Written(7, 7, 2)


def test_mistakes_fail_the_job(spark: SparkSession, telemetry: dict[str, str]) -> None:
    with pytest.raises(ValueError, match="unknown option 'prefx'"):
        tidemark.spark.read(spark, **telemetry, prefx="a")
    with pytest.raises(Exception, match="TABLE_NOT_FOUND"):
        tidemark.spark.write(tidemark.spark.read(spark, **telemetry, limit=1), **{**telemetry, "table": "none"})
    if spark.version.startswith("3."):
        with pytest.raises(RuntimeError, match="tidemark.spark.read"):
            tidemark.spark.register(spark)


def test_the_guide_runs(spark: SparkSession, telemetry: dict[str, str], node: Node) -> None:
    guide = (REPOSITORY / "docs/guides/spark.md").read_text().replace("127.0.0.1:7311", node.address)
    exec(re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[0], {})
    hourly = tidemark.connect(node.address).table("hourly").scan(rows=["device-3"]).to_arrow()
    assert hourly["mean"].to_pylist() == [3.0, 3.0]
