"""Reads and writes tables with Spark 3.5 or later. Every executor needs this package.

.. code-block:: python

    readings = tidemark.spark.read(spark, address="db-1:7311", table="telemetry", since="-1d")
    tidemark.spark.write(hourly, address="db-1:7311", table="hourly")

From Spark 4.1 on, `register` also adds the format ``tidemark``. docs/guides/spark.md lists the options.
"""

from __future__ import annotations

import json
import pickle
from collections.abc import Iterable, Iterator, Mapping

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.pandas.types import from_arrow_schema, to_arrow_type
from pyspark.sql.types import DataType, TimestampType

from ._spark_tasks import READ, WRITE, Options, finish_write, partitions, read_schema, read_task, write_task
from ._written import Written

__all__ = ["read", "register", "write"]


def read(spark: SparkSession, **options: object) -> DataFrame:
    """A frame with several partitions per tablet. The servers apply the filters among the options."""
    checked = Options(_as_text(options), READ)
    fields = from_arrow_schema(read_schema(checked))
    schema = pa.schema([(field.name, _arrow_type(field.dataType)) for field in fields])
    parts = partitions(checked, schema)

    def task(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            for number in batch.column(0).to_pylist():
                yield from read_task(checked, schema, parts[number])

    return spark.range(len(parts), numPartitions=len(parts)).mapInArrow(task, fields)


def write(frame: DataFrame, **options: object) -> Written:
    """Stores a frame with the fields `row`, `timestamp` and one per column, and returns when it is durable.

    After all tasks have stored their valid records, `RejectedRecordsError` carries the others, unless `on_error` is
    `"skip"`.
    """
    if frame.isStreaming:
        raise ValueError("the frame is a stream; call write for each batch, with writeStream.foreachBatch")
    checked, names = Options(_as_text(options), WRITE).with_table(), frame.columns

    def task(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        written = write_task(checked, (batch.rename_columns(names) for batch in batches))
        yield pa.record_batch({"written": [pickle.dumps(written)]})

    # mapInArrow would take a dot in a name for the field of a struct.
    numbered = frame.toDF(*(f"c{number}" for number in range(len(names))))
    results = numbered.mapInArrow(task, "written binary").collect()
    return finish_write(checked, (pickle.loads(result.written) for result in results))


def register(spark: SparkSession) -> None:
    """Adds the format ``tidemark`` to a session of Spark 4.1 or later."""
    if [int(part) for part in spark.version.split(".")[:2]] < [4, 1]:
        advice = "use tidemark.spark.read and tidemark.spark.write"
        raise RuntimeError(f"the format needs Spark 4.1, and this is {spark.version}; {advice}")
    from ._spark_source import TidemarkDataSource

    spark.dataSource.register(TidemarkDataSource)


def _arrow_type(kind: DataType) -> pa.DataType:
    """For a time, Spark 4 requires an argument with the zone, which Spark 3.5 does not take."""
    return pa.timestamp("us", "UTC") if isinstance(kind, TimestampType) else to_arrow_type(kind)


def _as_text(options: Mapping[str, object]) -> dict[str, str]:
    """The options as a data source gets them."""
    given = {name: value for name, value in options.items() if value is not None}
    return {name: json.dumps(it) if isinstance(it, list | tuple) else str(it) for name, it in given.items()}
