"""Converts a pandas frame to Arrow, so that an odd value in a column of objects affects only its own record."""

from __future__ import annotations

import contextlib
from datetime import datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import pyarrow as pa

if TYPE_CHECKING:
    import pandas

#: The last field of a converted frame, if some records cannot be sent. For those, it has the name and the value.
INVALID = pa.field("_invalid_value", pa.string(), metadata={"tidemark.local": "true"})

_TYPES = {
    "float64": pa.float64(),
    "int64": pa.int64(),
    "bool": pa.bool_(),
    "string": pa.large_string(),
    "bytes": pa.large_binary(),
    "timestamp": pa.timestamp("us", "UTC"),
}


def to_arrow(frame: pandas.DataFrame) -> pa.Table:
    """A column with values of several types becomes the fields `NAME#TYPE`, which the server checks by record."""
    is_long = "family" in frame.columns and "qualifier" in frame.columns
    names: list[str] = []
    arrays: list[pa.Array] = []
    invalid: dict[int, str] = {}
    for label, column in frame.items():
        name = str(label)
        if (array := _uniform(column)) is not None:
            names.append(name)
            arrays.append(array)
            continue
        required = _required_type(name, is_long)
        by_type: dict[str, list[Any]] = {required: [None] * len(frame)} if required else {}
        for position, (value, is_missing) in enumerate(zip(column, column.isna(), strict=True)):
            if is_missing:
                continue
            kind, plain = _typed(value, name, required)
            if kind is None:
                invalid[position] = f"{name}: {value!r:.200}"
                continue
            if kind not in by_type:
                by_type[kind] = [None] * len(frame)
            by_type[kind][position] = plain
        for kind, values in by_type.items():
            names.append(name if required else f"{name}#{kind}")
            arrays.append(pa.array(values, _TYPES[kind]))
    table = pa.table(arrays, names=names)
    if not invalid:
        return table
    return table.append_column(INVALID, pa.array(map(invalid.get, range(len(frame))), INVALID.type))


def _uniform(column: pandas.Series) -> pa.Array | None:
    """None if the values have several types. Arrow refuses some such columns, and reads True as 1.0 in others."""
    import pandas

    if column.dtype == object and pandas.api.types.infer_dtype(column.dropna()) in ("mixed", "mixed-integer"):
        return None
    with contextlib.suppress(pa.ArrowException, OverflowError, UnicodeError):
        return pa.array(column, from_pandas=True)
    return None


def _required_type(name: str, is_long: bool) -> str | None:
    """The type of a field that cannot be divided by type."""
    if name in ("row", "timestamp"):
        return "bytes" if name == "row" else "timestamp"
    stated = name.removeprefix("value_") if is_long else name.rpartition("#")[2]
    if stated != name and stated in _TYPES:
        return stated
    return "string" if is_long else None


def _typed(value: Any, name: str, required: str | None) -> tuple[str | None, Any]:
    """The type and the plain form of a value. The type is None if the field cannot hold the value."""
    import numpy

    if isinstance(value, numpy.datetime64):
        value = value.astype("datetime64[us]").item() if value == value.astype("datetime64[us]") else value
    elif isinstance(value, numpy.generic):
        value = value.item()
    if isinstance(value, Decimal):
        value = float(value)
    if name == "row" and type(value) is int:
        value = str(value)
    kind = _type_of(value)
    if kind == "string" and required == "bytes":
        return required, value.encode()
    if kind == "int64" and required == "float64" and float(value) == value:
        return required, float(value)
    fits = kind == required if required else kind != "timestamp"
    return (kind if fits else None), value


def _type_of(value: Any) -> str | None:
    match value:
        case bool():
            return "bool"
        case int() if -(2**63) <= value < 2**63:
            return "int64"
        case float():
            return "float64"
        case bytes():
            return "bytes"
        # A lone surrogate has no UTF-8.
        case str() if value.encode(errors="replace").decode() == value:
            return "string"
        case datetime() if not getattr(value, "nanosecond", 0):
            return "timestamp"
    return None
