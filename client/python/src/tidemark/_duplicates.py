"""Finds the records of a write whose readings a later record has replaced with other values.

It avoids `group_by`, whose engine prints a warning for each buffer that is not aligned, as slices and NumPy's are.
"""

from __future__ import annotations

from functools import reduce

import pyarrow as pa
import pyarrow.compute as pc

from ._written import POSITION, Tally, concat

#: A stream may be larger than the memory, so only this much of it is compared at a time.
STREAM_WINDOW_BYTES = 64 << 20
REPLACED = "READING_REPLACED"
_MESSAGE = (
    "a later record has another value for the same row, timestamp and column (other columns are stored); "
    'check the row keys and the time zone, or pass on_duplicate="last"'
)
_KEYS = ("row", "timestamp", "family", "qualifier")


class DuplicateCheck:
    """Holds the stored records of a write until `flush` compares them, and corrects the tally."""

    def __init__(self, tally: Tally, family: str | None, is_stream: bool) -> None:
        self._tally = tally
        self._family = family
        self._is_stream = is_stream
        self._stored: list[pa.Table] = []
        self._bytes = 0

    def add(self, stored: pa.Table) -> None:
        if len(stored) and "timestamp" in stored.column_names:
            self._stored.append(stored)
            self._bytes += stored.nbytes
        if self._is_stream and self._bytes >= STREAM_WINDOW_BYTES:
            self.flush()

    def flush(self) -> None:
        if self._stored:
            records = concat(_normalized(table, self._family) for table in self._stored)
            overwritten, replaced = _overwrites(records)
            self._tally.cells -= overwritten
            if len(replaced):
                self._tally.reject(concat(self._stored).take(replaced), REPLACED, _MESSAGE)
        self._stored = []
        self._bytes = 0


def _overwrites(records: pa.Table) -> tuple[int, pa.Array]:
    """The number of cells that a later record overwrites, and the indexes of the records that lose a value by that."""
    codes = _coordinate_codes(records)
    # The sort is stable, so the records of one coordinate follow each other in the order of writing.
    order = pc.sort_indices(codes)
    ascending = codes.take(order)
    overwritten = 0
    losers = [order[:0]]
    if not pc.equal(ascending[:-1], ascending[1:]).true_count:
        return overwritten, losers[0]
    for fields in _fields_by_column(records):
        values = records.select(fields)
        writers = order.filter(reduce(pc.or_, map(pc.is_valid, values.columns)).take(order).combine_chunks())
        if not len(writers):
            continue
        has_successor = pc.equal(codes.take(writers[:-1]), codes.take(writers[1:]))
        is_overwritten = pa.concat_arrays([has_successor, pa.array([False])])
        winners = pc.fill_null_backward(pc.if_else(is_overwritten, None, writers))
        earlier = writers.filter(is_overwritten)
        last = winners.filter(is_overwritten)
        differences = [_differ(field.take(earlier), field.take(last)) for field in values.columns]
        overwritten += len(earlier)
        losers.append(earlier.filter(reduce(pc.or_, differences).combine_chunks()))
    return overwritten, pa.concat_arrays(losers).unique().sort()


def _normalized(table: pa.Table, family: str | None) -> pa.Table:
    """Gives each key field one type, and each column of `family` one name, whatever the frame that it came from."""
    keys = _key_names(table)
    for name in keys:
        column = table[name].cast(pa.timestamp("us") if name == "timestamp" else pa.large_binary())
        table = table.set_column(table.column_names.index(name), name, column)
    if family is None:
        return table
    names = table.column_names
    return table.rename_columns([it if it in (*keys, POSITION) or ":" in it else f"{family}:{it}" for it in names])


def _key_names(table: pa.Table) -> tuple[str, ...]:
    is_long = "family" in table.column_names and "qualifier" in table.column_names
    return _KEYS if is_long else _KEYS[:2]


def _coordinate_codes(records: pa.Table) -> pa.Array:
    """A number for each record, which is equal for records with equal keys."""
    first, *others = _key_names(records)
    codes = _codes(records[first].combine_chunks())
    for name in others:
        if name != others[0]:
            # Renumbered, so that the product cannot overflow.
            codes = _codes(codes)
        codes = pc.add(pc.multiply(codes, len(records)), _codes(records[name].combine_chunks()))
    return codes


def _codes(values: pa.Array) -> pa.Array:
    return values.dictionary_encode(null_encoding="encode").indices.cast(pa.int64())


def _fields_by_column(records: pa.Table) -> list[list[str]]:
    """The fields that can hold a value of one cell: `NAME` and `NAME#TYPE`, or all values of the long form."""
    keys = _key_names(records)
    columns: dict[str, list[str]] = {}
    for field in records.schema:
        if field.name not in (*keys, POSITION) and not pa.types.is_null(field.type):
            column = "" if keys == _KEYS else _column_name(field.name)
            columns.setdefault(column, []).append(field.name)
    return list(columns.values())


def _column_name(field: str) -> str:
    name, _, suffix = field.rpartition("#")
    try:
        pa.type_for_alias(suffix.replace("bytes", "binary"))
    except ValueError:
        return field
    return name or field


def _differ(first: pa.ChunkedArray, second: pa.ChunkedArray) -> pa.ChunkedArray:
    """Null equals null, and NaN equals NaN."""
    are_both_nan = pc.and_(pc.not_equal(first, first), pc.not_equal(second, second))
    differs = pc.and_not(pc.not_equal(first, second), are_both_nan)
    return pc.coalesce(differs, pc.xor(pc.is_valid(first), pc.is_valid(second)))
