"""The data source ``tidemark``, which needs pyspark 4.1 or later."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import pyarrow as pa
from pyspark.sql import datasource as api
from pyspark.sql.pandas.types import from_arrow_schema, to_arrow_schema
from pyspark.sql.types import StructType

from ._spark_tasks import READ, SPARK, WRITE, Options, finish_write, partitions, read_schema, read_task, write_task
from ._written import Written


class TidemarkDataSource(api.DataSource):
    """Reads a table with several partitions per tablet, and writes batches and streams."""

    @classmethod
    def name(cls) -> str:
        return "tidemark"

    def schema(self) -> StructType:
        return from_arrow_schema(read_schema(Options(self.options, READ)))

    def reader(self, schema: StructType) -> api.DataSourceReader:
        return _Reader(Options(self.options, READ), to_arrow_schema(schema, timezone="UTC"))

    def writer(self, schema: StructType, overwrite: bool) -> api.DataSourceArrowWriter:
        if overwrite:
            raise ValueError('Tidemark cannot overwrite a table; use mode("append"), which replaces equal coordinates')
        return _BatchWriter(Options(self.options, WRITE).with_table())

    def streamWriter(self, schema: StructType, overwrite: bool) -> api.DataSourceStreamArrowWriter:
        if overwrite:
            raise ValueError('Tidemark cannot overwrite a table; use outputMode("append") or outputMode("update")')
        return _StreamWriter(Options(self.options, WRITE | SPARK).with_table())


class _Reader(api.DataSourceReader):
    """It has no `pushFilters` on purpose (ADR 55).

    Spark keeps one reader per `load()`. The filters of one query would therefore also remove records from the other
    queries on that frame, and from the other side of a union or join.
    """

    def __init__(self, options: Options, schema: pa.Schema) -> None:
        self.options, self.schema = options, schema

    def partitions(self) -> Sequence[api.InputPartition]:
        return [api.InputPartition(part) for part in partitions(self.options, self.schema)]

    def read(self, partition: api.InputPartition) -> Iterator[pa.RecordBatch]:
        return read_task(self.options, self.schema, partition.value)


@dataclass
class _TaskResult(api.WriterCommitMessage):
    written: Written


def _finish(options: Options, messages: list[api.WriterCommitMessage | None]) -> None:
    finish_write(options, (message.written for message in messages if isinstance(message, _TaskResult)))


class _BatchWriter(api.DataSourceArrowWriter):
    def __init__(self, options: Options) -> None:
        self.options = options

    def write(self, iterator: Iterator[pa.RecordBatch]) -> api.WriterCommitMessage:
        return _TaskResult(write_task(self.options, iterator))

    def commit(self, messages: list[api.WriterCommitMessage | None]) -> None:
        _finish(self.options, messages)


class _StreamWriter(api.DataSourceStreamArrowWriter):
    def __init__(self, options: Options) -> None:
        self.options = options

    def write(self, iterator: Iterator[pa.RecordBatch]) -> api.WriterCommitMessage:
        return _TaskResult(write_task(self.options, iterator))

    def commit(self, messages: list[api.WriterCommitMessage | None], batchId: int) -> None:
        _finish(self.options, messages)
