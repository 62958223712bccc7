"""The Spark data source ``tidemark``. It needs pyspark 4.1 or later, and this package on every executor.

.. code-block:: python

    tidemark.spark.register(spark)
    readings = spark.read.format("tidemark").options(address="db-1:7311", table="telemetry").load()
    hourly.write.format("tidemark").options(address="db-1:7311", table="hourly").mode("append").save()

docs/spark.md lists the options.
"""

from __future__ import annotations

import datetime
import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pyspark.sql import datasource as api
from pyspark.sql.pandas.types import from_arrow_schema, to_arrow_schema
from pyspark.sql.types import StructType

from ._client import Client, connect
from ._convert import micros

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

__all__ = ["TidemarkDataSource", "register"]

_CONNECTION = {"address", "table", "token", "ca", "cert", "key", "timeout"}
_READ = {"prefix", "start", "end", "since", "until", "columns", "families", "form", "row_type", "consistency"}
_WRITE = {"family", "wait_for_peer"}
# Spark passes these options of a streaming query on to the sink.
_SPARK = {"checkpointlocation", "queryname"}
_KEYS = ("row", "timestamp")
_OPERATORS: dict[type, str] = {
    api.EqualTo: "=",
    api.LessThan: "<",
    api.LessThanOrEqual: "<=",
    api.GreaterThan: ">",
    api.GreaterThanOrEqual: ">=",
}
# The server's limit on the row keys of one scan.
_ROWS_MAX = 10_000


def register(spark: SparkSession) -> None:
    """Adds the format ``tidemark`` to a session, and enables filter pushdown for Python data sources."""
    spark.conf.set("spark.sql.python.filterPushdown.enabled", "true")
    spark.dataSource.register(TidemarkDataSource)


class TidemarkDataSource(api.DataSource):
    """Reads a table with one partition per tablet, and writes batches and streams."""

    @classmethod
    def name(cls) -> str:
        return "tidemark"

    def schema(self) -> StructType:
        options = _Options(self.options, _READ)
        with options.connect() as client:
            return from_arrow_schema(client.table(options.table).scan(**options.selection()).schema)

    def reader(self, schema: StructType) -> api.DataSourceReader:
        return _Reader(_Options(self.options, _READ), to_arrow_schema(schema, timezone="UTC"))

    def writer(self, schema: StructType, overwrite: bool) -> api.DataSourceArrowWriter:
        if overwrite:
            raise ValueError('Tidemark cannot overwrite a table; use mode("append"), which replaces equal coordinates')
        return _BatchWriter(_Options(self.options, _WRITE))

    def streamWriter(self, schema: StructType, overwrite: bool) -> api.DataSourceStreamArrowWriter:
        if overwrite:
            raise ValueError('Tidemark cannot overwrite a table; use outputMode("append") or outputMode("update")')
        return _StreamWriter(_Options(self.options, _WRITE | _SPARK))


class _Options:
    """Validated options. A misspelled one is an error, because ignoring it would select other data."""

    def __init__(self, options: Mapping[str, str], allowed: set[str]) -> None:
        self.values = {name.lower(): value for name, value in options.items()}
        known = _CONNECTION | allowed
        if unknown := sorted(self.values.keys() - known):
            raise ValueError(f"unknown option {unknown[0]!r}; use one of: {', '.join(sorted(known - _SPARK))}")
        for name in ("address", "table"):
            if not self.values.get(name):
                raise ValueError(f"the option {name!r} is required")
        self.table = self.values["table"]

    def pick(self, *names: str) -> dict[str, Any]:
        return {name: self.values[name] for name in names if name in self.values}

    def seconds(self, name: str) -> dict[str, Any]:
        try:
            return {name: float(text) for text in self.pick(name).values()}
        except ValueError:
            raise ValueError(f"the option {name!r} must be a number of seconds") from None

    def connect(self) -> Client:
        arguments = self.pick("token", "ca", "cert", "key") | self.seconds("timeout")
        return connect(_addresses(self.values["address"]), **arguments)

    def selection(self) -> dict[str, Any]:
        selection = self.pick(*_READ)
        for name in selection.keys() & {"columns", "families"}:
            selection[name] = _split(selection[name])
        return selection


def _split(text: str, separator: str = ",") -> list[str]:
    return [part.strip() for part in text.split(separator) if part.strip()]


def _addresses(text: str) -> list[str] | dict[str, list[str]]:
    """Parses ``HOST:PORT,...`` or ``REGION=HOST:PORT,...;REGION=...``."""
    if "=" not in text:
        return _split(text)
    regions = (region.partition("=") for region in _split(text, ";"))
    return {name.strip(): _split(addresses) for name, _, addresses in regions}


@dataclass
class _Pushdown:
    """A selection that includes every record that passes Spark's filters. Spark applies them again."""

    schema: pa.Schema
    start: bytes | None = None
    end: bytes | None = None
    rows: set[bytes] | None = None
    since: int | None = None
    until: int | None = None
    where: list[tuple[Any, ...]] = field(default_factory=list)

    def add(self, condition: api.Filter) -> None:
        path: Sequence[str] = getattr(condition, "attribute", ())
        value = getattr(condition, "value", None)
        if len(path) != 1 or value is None:
            return
        operator = _OPERATORS.get(type(condition))
        if path[0] == "row":
            self._add_row(condition, operator, value)
        elif path[0] == "timestamp":
            if operator and isinstance(value, datetime.datetime) and value.tzinfo:
                self._add_time(operator, micros(value))
        elif operator and self._is_comparable(path[0], value):
            # Spark orders NaN above every number.
            or_nan = isinstance(value, float) and operator.startswith(">")
            self.where.append((path[0], operator, value, or_nan))

    def _is_comparable(self, column: str, value: object) -> bool:
        if column not in self.schema.names or isinstance(value, float) and not math.isfinite(value):
            return False
        types = {float: pa.float64(), int: pa.int64(), bool: pa.bool_(), str: pa.string()}
        return bool(types.get(type(value)) == self.schema.field(column).type)

    def _add_row(self, condition: api.Filter, operator: str | None, value: Any) -> None:
        if isinstance(condition, api.StringStartsWith):
            # UTF-8 has no byte 0xff.
            self.narrow_rows(_key(value), _key(value) + b"\xff")
        elif isinstance(condition, (api.In, api.EqualTo)):
            values = value if isinstance(condition, api.In) else [value]
            keys = {_key(key) for key in values if key is not None}
            self.rows = keys if self.rows is None else self.rows & keys
        elif operator in (">", ">="):
            self.narrow_rows(_key(value), None)
        elif operator in ("<", "<="):
            self.narrow_rows(None, _key(value) + (b"\0" if operator == "<=" else b""))

    def narrow_rows(self, start: bytes | None, end: bytes | None) -> None:
        self.start = _tighter(max, self.start, start)
        self.end = _tighter(min, self.end, end)

    def _add_time(self, operator: str, time: int) -> None:
        if operator in ("=", ">", ">="):
            self.since = _tighter(max, self.since, time + (operator == ">"))
        if operator in ("=", "<", "<="):
            self.until = _tighter(min, self.until, time + (operator != "<"))

    def selection(self) -> dict[str, Any] | None:
        """The arguments of the scan, or None if no record can match."""
        rows = None if self.rows is None else sorted(self.rows - {b""})
        no_times = self.since is not None and self.until is not None and self.since >= self.until
        if rows == [] or no_times or self.end is not None and (self.start or b"") >= self.end:
            return None
        return {
            "start": self.start or None,
            "end": self.end,
            "rows": rows if rows and len(rows) <= _ROWS_MAX else None,
            "since": self.since,
            "until": self.until,
            "where": self.where or None,
        }


def _key(value: str | bytes | bytearray) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)


def _tighter(choose: Any, first: Any, second: Any) -> Any:
    return choose((bound for bound in (first, second) if bound is not None), default=None)


class _Reader(api.DataSourceReader):
    def __init__(self, options: _Options, schema: pa.Schema) -> None:
        self.options, self.schema = options, schema
        self.selection = options.selection()
        is_wide = self.selection.get("form", "wide") == "wide"
        if is_wide and (columns := [name for name in schema.names if name not in _KEYS]):
            # The schema has fixed the columns, so the server need not search for them again.
            self.selection.pop("families", None)
            self.selection["columns"] = columns
        self.pushdown = _Pushdown(schema if is_wide else pa.schema([]))
        start, end = self.selection.pop("start", None), self.selection.pop("end", None)
        self.pushdown.narrow_rows(_key(start) if start else None, _key(end) if end else None)
        for name in self.selection.keys() & {"since", "until"}:
            setattr(self.pushdown, name, micros(self.selection.pop(name)))

    def pushFilters(self, filters: list[api.Filter]) -> Iterable[api.Filter]:
        for condition in filters:
            self.pushdown.add(condition)
        return filters

    def partitions(self) -> Sequence[api.InputPartition]:
        parts = []
        if (pushed := self.pushdown.selection()) is not None:
            with self.options.connect() as client:
                parts = client.table(self.options.table).scan(**self.selection, **pushed).partitions()
        # Spark needs at least one partition.
        return [api.InputPartition(part) for part in parts] or [api.InputPartition(None)]

    def read(self, partition: api.InputPartition) -> Iterator[pa.RecordBatch]:
        if partition.value is None:
            return
        with self.options.connect() as client:
            for batch in client.read(partition.value):
                if batch.num_rows:
                    yield batch.select(self.schema.names).cast(self.schema)


def _write(options: _Options, batches: Iterator[pa.RecordBatch]) -> api.WriterCommitMessage:
    """Every cell has its own timestamp, so a task that runs again stores the same cells, and no commit is needed."""
    if (first := next(batches, None)) is not None:
        arguments = options.pick("family") | options.seconds("wait_for_peer")
        with options.connect() as client:
            client.table(options.table).write(itertools.chain([first], batches), **arguments)
    return api.WriterCommitMessage()


class _BatchWriter(api.DataSourceArrowWriter):
    def __init__(self, options: _Options) -> None:
        self.options = options

    def write(self, iterator: Iterator[pa.RecordBatch]) -> api.WriterCommitMessage:
        return _write(self.options, iterator)


class _StreamWriter(api.DataSourceStreamArrowWriter):
    def __init__(self, options: _Options) -> None:
        self.options = options

    def write(self, iterator: Iterator[pa.RecordBatch]) -> api.WriterCommitMessage:
        return _write(self.options, iterator)
