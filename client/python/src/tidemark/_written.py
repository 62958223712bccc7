"""The result of a write, with the records that it has not stored."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

import pyarrow as pa
import pyarrow.compute as pc

from ._errors import InvalidArgumentError, PeerPendingError
from ._frames import INVALID
from ._routing import log

OnError = Literal["raise", "skip"]

#: A result keeps this many rejected records, so that a stream of invalid ones cannot exhaust the memory.
KEPT_RECORDS = 1_000_000
POSITION = "_position"
REASON = "_reason"


@dataclass(frozen=True)
class Written:
    """What a write has stored, and what it has rejected."""

    records: int
    cells: int
    rejected_count: int = 0
    #: The rejected records, up to a million, or None. Each also has its `_position` in the data, and a `_reason`.
    rejected: pa.Table | None = field(default=None, compare=False, repr=False)
    #: For each reason, the row key and the message of one of its records.
    messages: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)


class RejectedRecordsError(InvalidArgumentError):
    """A write has stored all records except those in `rejected`. `reason` is that of the first one."""

    written: Written

    @property
    def rejected(self) -> pa.Table:
        """See `Written.rejected`."""
        return self.written.rejected


class Tally:
    """Adds up the results of the parts of a write."""

    def __init__(self) -> None:
        self.records = 0
        self.cells = 0
        self.rejected_count = 0
        self._tables: list[pa.Table] = []
        self._room = KEPT_RECORDS
        self._messages: dict[str, str] = {}

    @property
    def seen(self) -> int:
        return self.records + self.rejected_count

    def reject_unsendable(self, records: pa.Table) -> pa.Table:
        """Rejects the records with a value that Arrow cannot hold, and returns the others."""
        if not any(INVALID.equals(one, check_metadata=True) for one in records.schema):
            return records
        rejected = records.filter(pc.is_valid(records[INVALID.name]))
        if len(rejected):
            self.records += len(rejected)
            message = f"{rejected[INVALID.name][0].as_py()} is not a value that this field can hold"
            self.reject(rejected, "TYPE_MISMATCH", message)
        return records.filter(pc.is_null(records[INVALID.name])).drop_columns(INVALID.name)

    def add_response(self, sent: pa.Table, response: Mapping[str, Any]) -> pa.Table:
        """Adds the result of a `DoPut` of records that have a position. Returns the stored ones."""
        self.records += len(sent)
        self.cells += response["cells"]
        positions = []
        for group in response.get("rejected", ()):
            rejected = sent.take(group["records"])
            self.reject(rejected, group["reason"], "; ".join(filter(None, [group["message"], group["action"]])))
            positions += rejected[POSITION].chunks
        if not positions:
            return sent
        return sent.filter(pc.invert(pc.is_in(sent[POSITION], pa.concat_arrays(positions))))

    def reject(self, records: pa.Table, reason: str, message: str) -> None:
        """Turns records that are counted as stored into rejected ones. `message` is about the first one."""
        message = f"row {records['row'][0].as_py()!r:.80}: {message}" if "row" in records.column_names else message
        self.records -= len(records)
        rejected = records.append_column(REASON, pa.repeat(reason, len(records)))
        self.add(Written(0, 0, len(rejected), rejected, {reason: message}))

    def add(self, part: Written) -> None:
        if part.rejected is not None and self._room:
            self._tables.append(part.rejected[: self._room])
            self._room -= len(self._tables[-1])
        self.records += part.records
        self.cells += part.cells
        self.rejected_count += part.rejected_count
        self._messages = self._messages | {**part.messages, **self._messages}

    def total(self) -> Written:
        rejected = concat(self._tables) if self._tables else None
        if rejected is not None and POSITION in rejected.column_names:
            rejected = rejected.sort_by(POSITION)
        return Written(self.records, self.cells, self.rejected_count, rejected, self._messages)


def check_field_names(schema: pa.Schema) -> None:
    """Refuses the fields that `Written.rejected` adds, which would otherwise be stored as readings."""
    for name in (POSITION, REASON):
        if name in schema.names:
            raise ValueError(f"the field {name} describes a rejected record; drop it, or name a column FAMILY:{name}")


def concat(tables: Iterable[pa.Table]) -> pa.Table:
    """Joins tables of any schemas. If a field has several types, the later ones become fields `NAME#TYPE`."""
    types: dict[str, pa.DataType] = {}
    renamed = []
    for table in tables:
        names = []
        for column in table.schema:
            fits = pa.types.is_null(column.type) or types.setdefault(column.name, column.type) == column.type
            names.append(column.name if fits else f"{column.name}#{column.type}")
        renamed.append(table.rename_columns(names))
    return pa.concat_tables(renamed, promote_options="default")


def report(written: Written, table: str, on_error: OnError, pending: PeerPendingError | None = None) -> Written:
    """Returns `written`, unless it has rejected records that the caller has not chosen to skip."""
    if written.rejected is None:
        return written
    reason = written.rejected[REASON][0].as_py()
    summary = f"table {table} has stored {written.records} records and rejected {written.rejected_count}"
    for name, message in written.messages.items():
        summary += f"; {name}, as for {message}"
    if on_error == "skip":
        log.warning("%s", summary)
        return written
    summary += '; to skip such records, pass on_error="skip"'
    if pending:
        summary += "; no peer has confirmed the stored records yet (PEER_PENDING)"
    error = RejectedRecordsError(summary, "INVALID_ARGUMENT", reason)
    error.written = written
    raise error from pending
