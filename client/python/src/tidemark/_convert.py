"""Converts Python values to the protocol's JSON, and data frames to and from Arrow."""

from __future__ import annotations

import ctypes
import operator
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfo, available_timezones

import pyarrow as pa
import pyarrow.compute as pc

from . import _frames

if TYPE_CHECKING:
    import pandas

Key = str | bytes
Time = datetime | date | str | int
Condition = tuple[str | None, str, Any]

BATCH_RECORDS = 65_536
BATCH_BYTES = 1 << 20
#: The data of one request, which is kept until it is acknowledged.
CHUNK_BYTES = 8 << 20
#: A node lists no more rejected records for one request.
CHUNK_RECORDS = 1 << 18

# Arrow's default allocator keeps the memory of other threads after it is freed, which doubles the peak.
_POOL = pa.system_memory_pool()
#: The years 1980 to 2199.
_PLAUSIBLE_MICROS = range(315_532_800_000_000, 7_258_118_400_000_000)
#: Units of time, in nanoseconds.
_UNITS = {"ns": 1, "us": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "min": 60 * 10**9, "h": 3600 * 10**9}
_UNITS |= {"d": 24 * _UNITS["h"], "w": 7 * 24 * _UNITS["h"]}
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def key(value: Key) -> object:
    if not isinstance(value, str | bytes):
        raise TypeError(f"a row key is str or bytes, not {type(value).__name__}")
    return value if isinstance(value, str) else {"hex": value.hex()}


def several(values: Iterable[Any]) -> list[Any]:
    """A list. A single string is one element, not its characters."""
    return [values] if isinstance(values, str | bytes) else list(values)


def time(value: Time) -> object:
    """The form that confirms the unit, so that the server also accepts times before 1980."""
    return {"micros": micros(value)}


def micros(value: Time) -> int:
    """Microseconds since 1970. A time without a zone is UTC."""
    if isinstance(value, str):
        value = parse_time(value)
    if value != value:
        raise ValueError(f"{value!r} is not a time; pass None for no limit")
    if "numpy" in sys.modules and isinstance(value, sys.modules["numpy"].datetime64):
        rounded = value.astype("datetime64[us]")
        return int(rounded.astype("int64")) + bool(rounded < value)
    if not isinstance(value, date):
        return _plausible(value)
    if not isinstance(value, datetime):
        value = datetime(value.year, value.month, value.day)
    elapsed = (value if value.tzinfo else value.replace(tzinfo=UTC)) - _EPOCH
    # Rounding a pandas.Timestamp up keeps both ends of a half-open range exact.
    return elapsed // timedelta(microseconds=1) + bool(getattr(value, "nanosecond", 0))


def in_zone(value: Time, name: str) -> Time:
    """Gives a time that has no zone this one."""
    if isinstance(value, str):
        value = parse_time(value)
    if "numpy" in sys.modules and isinstance(value, sys.modules["numpy"].datetime64):
        value = (_EPOCH + timedelta(microseconds=micros(value))).replace(tzinfo=None)
    if not isinstance(value, date) or value != value or getattr(value, "tzinfo", None):
        return value
    local = _EPOCH + timedelta(microseconds=micros(value))
    return local.replace(tzinfo=_zone(name), fold=getattr(value, "fold", 0))


def _zone(name: str) -> tzinfo | None:
    if name.startswith(("+", "-")):
        return datetime.fromisoformat(f"2000-01-01T00:00{name}").tzinfo
    if name not in available_timezones():
        raise ValueError(f"{name!r} is not a known time zone; use a name such as Europe/Paris, or an offset")
    return ZoneInfo(name)


def duration(text: str) -> timedelta:
    """Parses `15m` or `1h30m`."""
    parts = re.findall(r"(\d+)([a-z]+)", text)
    if not parts or "".join(map("".join, parts)) != text or not {unit for _, unit in parts} <= _UNITS.keys():
        raise ValueError(f"{text!r} is not a duration; use a number and a unit: 15m, 30d, 500ms")
    return timedelta(microseconds=sum(int(count) * _UNITS[unit] for count, unit in parts) // 1000)


def family(text: str) -> dict[str, Any]:
    """Parses the argument of `tidemark table create --family`. The server checks the names and the values."""
    name, _, settings = text.partition(":")
    result: dict[str, Any] = {"name": name, "column_types": {}}
    for setting, _, value in (part.partition("=") for part in settings.split(",") if part):
        if setting.startswith("type."):
            result["column_types"][setting.removeprefix("type.")] = value
        elif setting in ("ttl", "block"):
            result[f"{setting}_ms"] = None if value == "none" else duration(value) // timedelta(milliseconds=1)
        elif setting == "max-versions":
            result["max_versions"] = None if value == "none" else int(value)
        else:
            result[setting.replace("-", "_")] = {"true": True, "false": False}.get(value, value)
    return result


def parse_time(text: str) -> datetime | int:
    """Parses the times that the command line takes."""
    if text == "now" or re.fullmatch(r"[-+]\d+[a-z]\w*", text):
        return datetime.now(UTC) + (timedelta() if text == "now" else duration(text[1:]) * int(f"{text[0]}1"))
    if unix := re.fullmatch(r"(@?)(\d+(?:\.\d+)?)([mun]?s)", text):
        number = int(Decimal(unix[2]) * _UNITS[unix[3]] // 1000)
        return _EPOCH + timedelta(microseconds=number if unix[1] else _plausible(number))
    try:
        # `fromisoformat` would read 1701011200000 as 12 January 1701. Only eight digits are a date.
        return int(text) if re.fullmatch(r"(?!\d{8}$)\d+(\.\d*)?", text) else datetime.fromisoformat(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a time; use 2026-03-01, 2026-03-01T12:00:00Z or -15m") from None


def _plausible(value: Any) -> int:
    """An integer of microseconds. One in another unit would select everything or nothing."""
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise TypeError(f"a time is a datetime, a date, text or an int of microseconds, not {type(value).__name__}")
    number = operator.index(value)
    if number and number not in _PLAUSIBLE_MICROS:
        raise ValueError(
            f"{number} as microseconds since 1970 is not in the years 1980 to 2199; pass a datetime or ISO 8601 text, "
            'or state the unit, as in numpy.datetime64(number, "s")'
        )
    return number


def condition(entry: Condition) -> dict[str, object]:
    if isinstance(entry, str) or len(entry) != 3:
        raise ValueError('`where` is a list of (column, operator, value), such as [("temperature", ">", 20)]')
    column, op, value = entry
    if op == "in":
        raise ValueError("`where` has no operator `in`; to select devices by a list of values, use `attributes`")
    result = {"op": "=" if op == "==" else op, "value": _operand(value)}
    return result | ({} if column is None else {"column": column})


def attributes(entries: Mapping[str, Any] | Iterable[Condition]) -> list[dict[str, object]]:
    if isinstance(entries, Mapping):
        entries = [(column, "=", value) for column, value in entries.items()]
    conditions: list[dict[str, object]] = []
    for entry in entries:
        if isinstance(entry, str) or len(entry) != 3:
            raise ValueError('`attributes` is a dict such as {"meta:site": "oslo"}, or a list of (column, op, value)')
        column, op, value = entry
        values = several(value) if isinstance(value, Iterable) else [value]
        if op in ("=", "in"):
            # The command line reads them as alternatives. Here both would have to hold, which selects nothing.
            if any(earlier["column"] == column and earlier["op"] == "=" for earlier in conditions):
                raise ValueError(f"{column} has two conditions with = or in; give its allowed values as one list")
            op = "="
        conditions.append({"column": column, "op": op, "values": list(map(_operand, values))})
    return conditions


def _operand(value: Any) -> object:
    if hasattr(value, "item"):  # A NumPy scalar.
        value = value.item()
    if isinstance(value, bytes):
        return key(value)
    if isinstance(value, float):
        # A JSON number cannot be NaN or infinite, and parsers may round its last digit.
        return {"float": repr(value)}
    return value


def columns_with_cells(batch: pa.RecordBatch, command: dict[str, Any]) -> set[str]:
    """The names by which `command` can refer to the columns that have a cell in `batch`."""
    if "aggregate" in command:
        return set(batch["column"].unique().to_pylist())
    if command.get("form") == "long":
        pairs = pa.Table.from_batches([batch]).group_by(["family", "qualifier"], use_threads=False).aggregate([])
        return {name for p in pairs.to_pylist() for name in (p["qualifier"], f"{p['family']}:{p['qualifier']}")}
    return {name for name, values in zip(batch.schema.names, batch.columns) if values.null_count < len(values)}


def column_names(field: pa.Field) -> set[str]:
    """The short and the full name of a field of the wide form."""
    metadata = field.metadata or {}
    parts = [metadata.get(key, b"").decode() for key in (b"tidemark.family", b"tidemark.qualifier")]
    return {field.name, ":".join(parts)}


def detach(batch: pa.RecordBatch) -> list[pa.Array]:
    """Copies the columns. Those of a received batch share one buffer, so none could be freed before the others."""
    return [pa.concat_arrays([column], _POOL) for column in batch.columns]


def to_pandas(schema: pa.Schema, batches: list[list[pa.Array]]) -> pandas.DataFrame:
    """Converts column by column and empties `batches`, so that only one column exists twice."""
    import pandas

    # By default, a missing value turns integers into floats, which cannot hold all of them.
    types = {pa.int64(): pandas.Int64Dtype(), pa.bool_(): pandas.BooleanDtype()}
    columns = {}
    freed, total = 0, _POOL.bytes_allocated()
    for field in schema:
        column = pa.table([pa.chunked_array([batch.pop(0) for batch in batches], field.type)], names=[field.name])
        columns[field.name] = column.to_pandas(_POOL, types_mapper=types.get, use_threads=False)[field.name]
        freed += column.get_total_buffer_size()
        del column
        # Each release walks the heap, which is too slow to repeat for thousands of columns.
        if freed > max(total // 16, 1 << 20):
            _trim_heap()
            freed = 0
    return pandas.DataFrame(columns, copy=False)


def _trim_heap() -> None:
    """Returns freed memory to the system. `MemoryPool.release_unused` would act on the default pool instead."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(ctypes.c_size_t(0))


def chunks(data: object) -> Iterator[list[pa.RecordBatch]]:
    """Divides the data of a write into requests. The batches of each have one schema."""
    chunk: list[pa.RecordBatch] = []
    size = records = 0
    for whole in _batches(data):
        for offset in range(0, whole.num_rows, BATCH_RECORDS):
            part = whole.slice(offset, BATCH_RECORDS)
            columns = [_storable(name, _plain(column)) for name, column in zip(part.schema.names, part.columns)]
            schema = pa.schema([field.with_type(column.type) for field, column in zip(part.schema, columns)])
            for batch in _halve(pa.RecordBatch.from_arrays(columns, schema=schema)):
                is_full = size >= CHUNK_BYTES or records + batch.num_rows > CHUNK_RECORDS
                if chunk and (is_full or not schema.equals(chunk[0].schema, check_metadata=True)):
                    yield chunk
                    chunk, size, records = [], 0, 0
                chunk.append(batch)
                size += max(batch.nbytes, 1024)
                records += batch.num_rows
    if chunk:
        yield chunk


def numbered(chunk: list[pa.RecordBatch], name: str, first: int) -> pa.Table:
    """The records, with a field that counts them from `first`."""
    table = pa.Table.from_batches(chunk)
    return table.append_column(name, pc.cumulative_sum(pa.repeat(1, len(table)), start=first - 1))


def _batches(data: Any) -> Iterator[pa.RecordBatch]:
    if "pandas" in sys.modules and isinstance(data, sys.modules["pandas"].DataFrame):
        data = _with_key_names(data)
        named = [name for name in data.index.names if name is not None and name not in data.columns]
        data = _frames.to_arrow(data.reset_index(named) if named else data)
    if isinstance(data, pa.RecordBatch):
        yield data
    elif isinstance(data, pa.Table):
        yield from data.to_batches()
    elif isinstance(data, pa.RecordBatchReader):
        yield from data
    elif hasattr(data, "__arrow_c_stream__"):
        yield from pa.RecordBatchReader.from_stream(data)
    elif isinstance(data, Iterable) and not isinstance(data, str | bytes | dict):
        for item in data:
            yield from _batches(item)
    else:
        raise TypeError(f"cannot write a {type(data).__name__}; pass a data frame, or Arrow tables or batches")


def _with_key_names(frame: pandas.DataFrame) -> pandas.DataFrame:
    """Names a frame's only time index `timestamp`, and rounds times that come from floats to microseconds."""
    import pandas

    levels = [frame.index.get_level_values(at) for at in range(frame.index.nlevels)]
    times = [at for at, level in enumerate(levels) if isinstance(level, pandas.DatetimeIndex)]
    if len(times) == 1 and "timestamp" not in [*frame.columns, *frame.index.names]:
        frame = frame.rename_axis(["timestamp" if at in times else level.name for at, level in enumerate(levels)])
    if "timestamp" in frame.index.names and "timestamp" not in frame.columns:
        frame = frame.reset_index("timestamp")
    column = frame.get("timestamp")
    if isinstance(column, pandas.Series) and column.dtype.kind == "M" and column.dt.unit == "ns":
        rounded = (column.dt.tz_convert("UTC") if column.dt.tz else column).dt.round("us")
        # If rounding would merge readings, the server rejects the times instead.
        if not rounded.equals(column) and rounded.nunique() == column.nunique():
            frame = frame.assign(timestamp=rounded)
    return frame


def _storable(name: str, column: pa.Array) -> pa.Array:
    """Converts integer row keys, and the decimals that SQL engines return for sums."""
    if name == "row" and pa.types.is_integer(column.type):
        return column.cast(pa.string())
    if pa.types.is_decimal(column.type):
        return column.cast(pa.int64()) if column.type.scale == 0 else pc.cast(column.cast(pa.string()), pa.float64())
    return column


def _plain(column: pa.Array) -> pa.Array:
    """Expands dictionaries and views, since each slice of one would be sent with the values of the whole."""
    if pa.types.is_dictionary(column.type):
        return _plain(column.dictionary).take(column.indices)
    if pa.types.is_string_view(column.type):
        return column.cast(pa.large_string())
    return column.cast(pa.large_binary()) if pa.types.is_binary_view(column.type) else column


def _halve(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    if batch.nbytes <= BATCH_BYTES or batch.num_rows == 1:
        yield batch
    else:
        yield from _halve(batch.slice(0, batch.num_rows // 2))
        yield from _halve(batch.slice(batch.num_rows // 2))
