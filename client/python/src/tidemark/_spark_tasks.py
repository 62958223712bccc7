"""The options and the tasks of reads and writes in Spark. It does not import pyspark."""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import itertools
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

import pyarrow as pa

from ._client import Client, Partition, Table, connect
from ._connection_string import is_connection_string
from ._convert import Condition, parse_time
from ._errors import InvalidArgumentError, UnavailableError
from ._written import POSITION, OnError, Tally, Written, report

_CONNECTION = {"address", "table", "family", "token", "ca", "cert", "key", "timeout"}
_FILTERS = {"prefix", "start", "end", "rows", "since", "until", "as_of", "columns", "families", "where"}
_SELECTOR = {"attributes", "silent_since", "silent_in"}
_COUNTS = {"latest", "limit"}
_SCAN = _FILTERS | _SELECTOR | _COUNTS | {"row_regex", "reverse", "form", "row_type", "consistency"}
READ = _SCAN | {"allow_stale", "on_stale", "tasks_per_tablet"}
#: Twelve tablets then keep about a hundred cores busy.
TASKS_PER_TABLET = 8
WRITE = {"wait_for_peer", "allow_1970", "create", "on_error", "on_duplicate"}
#: The rejected records that a task sends to the driver.
TASK_REJECTED_RECORDS = 1_000
# Spark passes these options of a streaming query on to the sink.
SPARK = {"checkpointlocation", "queryname"}
_LITERAL = r"'(?:[^']|'')*'|true|false|-?(?:0|[1-9]\d*)(?:\.\d+)?(?:e[-+]?\d+)?"
_CONDITION = re.compile(
    rf"""\s*(`[^`]+`|[\w:.]+)?\s*
    (?: (<=|>=|!=|=|<|>) \s* ({_LITERAL})  |  \s in \s* \( ((?:\s*(?:{_LITERAL})\s*,)* \s*(?:{_LITERAL})\s*) \) )
    (?:\s+and\s+(?=\S)|\s*$)""",
    re.IGNORECASE | re.VERBOSE,
)


class Options:
    """Validated options. A misspelled one is an error, because ignoring it would select other data."""

    def __init__(self, options: Mapping[str, str], allowed: set[str]) -> None:
        self.values = {name.lower(): value for name, value in options.items()}
        known = _CONNECTION | allowed
        if unknown := sorted(self.values.keys() - known):
            raise ValueError(f"unknown option {unknown[0]!r}; use one of: {', '.join(sorted(known - SPARK))}")
        for name in ("address", "table"):
            if not self.values.get(name):
                raise ValueError(f"the option {name!r} is required")
        if self.values.get("on_error", "raise") not in ("raise", "skip"):
            raise ValueError("the option 'on_error' must be raise or skip")
        if self.values.get("on_duplicate", "report") not in ("report", "last"):
            raise ValueError("the option 'on_duplicate' must be report or last")

    def table(self, client: Client) -> Table:
        return client.table(self.values["table"], **self.pick("family"))

    def with_table(self) -> Options:
        """Creates the table if the option `create` has its families, separated by spaces."""
        if families := self.values.get("create"):
            with self.connect() as client:
                client.create_table(self.values["table"], families.split(), if_not_exists=True)
        return self

    def pick(self, *names: str) -> dict[str, Any]:
        return {name: self.values[name] for name in names if name in self.values}

    def seconds(self, name: str) -> dict[str, Any]:
        try:
            return {name: float(text) for text in self.pick(name).values()}
        except ValueError:
            raise ValueError(f"the option {name!r} must be a number of seconds") from None

    def flag(self, name: str) -> bool:
        text = self.values.get(name, "false").lower()
        if text not in ("true", "false"):
            raise ValueError(f"the option {name!r} must be true or false")
        return text == "true"

    def connect(self) -> Client:
        arguments = self.pick("token", "ca", "cert", "key") | self.seconds("timeout")
        return connect(_addresses(self.values["address"]), allow_stale=self.flag("allow_stale"), **arguments)

    def check_current(self, client: Client) -> None:
        """With `on_stale=fail`, raises an error if the region may lack writes, even if its peer is silent."""
        policy = self.values.get("on_stale", "warn").lower()
        if policy not in ("warn", "fail"):
            raise ValueError("the option 'on_stale' must be warn or fail")
        if policy == "fail" and self.table(client).is_stale():
            message = f"no region that responds has caught up with table {self.values['table']}; run the job later"
            raise UnavailableError(message, "UNAVAILABLE", "COPY_STALE")

    def selection(self) -> dict[str, Any]:
        selection = self.pick(*_SCAN)
        for name in selection.keys() & {"rows", "columns", "families"}:
            selection[name] = _names(name, selection[name])
        for name in selection.keys() & {"since", "until", "as_of", "silent_since"}:
            # Spark SQL would use the session's zone, which a data source cannot see.
            if isinstance(time := parse_time(selection[name]), datetime) and not time.tzinfo:
                raise ValueError(f"the option {name!r} needs a time zone, as in {time.isoformat()}Z or +05:30")
        for name in selection.keys() & _COUNTS:
            if not selection[name].isdecimal():
                raise ValueError(f"the option {name!r} must be a positive integer")
            selection[name] = int(selection[name])
        if "reverse" in selection:
            selection["reverse"] = self.flag("reverse")
        for name in selection.keys() & {"where", "attributes"}:
            selection[name] = _conditions(name, selection[name])
        return selection


def _split(text: str, separator: str = ",") -> list[str]:
    return [part.strip() for part in text.split(separator) if part.strip()]


def _names(option: str, text: str) -> list[str]:
    """Parses a JSON array, a Python list, which Spark has turned into text, or plain names."""
    if not text.startswith("["):
        # Row keys often contain commas, as do those from line protocol.
        if option == "rows" and "," in text:
            raise ValueError("a comma in the option 'rows' is ambiguous; pass a list or a JSON array of keys")
        return [text] if option == "rows" else _split(text)
    for parse in (json.loads, ast.literal_eval):
        with contextlib.suppress(ValueError, SyntaxError):
            return list(parse(text))
    raise ValueError(f"cannot parse the option {option!r}; pass a list or a JSON array of strings")


def _addresses(text: str) -> str | list[str] | dict[str, list[str]]:
    """Parses ``HOST:PORT,...`` or ``REGION=HOST:PORT,...;REGION=...``. A connection string stays as it is."""
    if is_connection_string(text):
        return text
    if "=" not in text:
        return _split(text)
    regions = (region.partition("=") for region in _split(text, ";"))
    return {name.strip(): _split(addresses) for name, _, addresses in regions}


def _conditions(option: str, text: str) -> list[Condition]:
    """Parses `COLUMN OP VALUE and COLUMN in (VALUE, ...) and ...`."""
    conditions: list[Condition] = []
    position = 0
    while position < len(text):
        if not (found := _CONDITION.match(text, position)):
            example = "t > 20 and status = 'on'" if option == "where" else "meta:site in ('oslo', 'rome')"
            raise ValueError(f"cannot parse the option {option!r} at {text[position:]!r}; use: {example}")
        column, operator, literal, listed = found.groups()
        value = _value(literal) if operator else [_value(one) for one in re.findall(_LITERAL, listed, re.IGNORECASE)]
        conditions.append((column and column.strip("`"), operator or "in", value))
        position = found.end()
    return conditions


def _value(literal: str) -> Any:
    return literal[1:-1].replace("''", "'") if literal.startswith("'") else json.loads(literal.lower())


def read_schema(options: Options) -> pa.Schema:
    with options.connect() as client:
        return options.table(client).scan(**options.selection()).schema


def partitions(options: Options, schema: pa.Schema) -> list[Partition | None]:
    """Several per tablet. Spark needs at least one, so an empty selection has `None`."""
    selection = options.selection()
    columns = [name for name in schema.names if name not in ("row", "timestamp")]
    if columns and selection.get("form") != "long":
        # The schema has fixed the columns, so the server need not search for them again.
        selection |= {"columns": columns, "families": None}
    per_tablet = options.values.get("tasks_per_tablet", str(TASKS_PER_TABLET))
    if not per_tablet.isdecimal():
        raise ValueError("the option 'tasks_per_tablet' must be a positive integer")
    with options.connect() as client:
        options.check_current(client)
        scan = options.table(client).scan(**selection)
        try:
            return [*scan.partitions(int(per_tablet))] or [None]
        except InvalidArgumentError as error:
            # A node of 0.2.0 cannot divide a tablet.
            if "unknown field `parts_per_tablet`" not in str(error):
                raise
            return [*scan.partitions()] or [None]


def read_task(options: Options, schema: pa.Schema, partition: Partition | None) -> Iterator[pa.RecordBatch]:
    if partition is None:
        return
    with options.connect() as client:
        options.check_current(client)
        for batch in client.read(partition):
            if batch.num_rows:
                yield batch.select(schema.names).cast(schema)


def write_task(options: Options, batches: Iterator[pa.RecordBatch]) -> Written:
    """Every cell has its own timestamp, so a task that runs again stores the same cells, and no commit is needed.

    Rejected records fail the job only in `finish_write`, because a failed task would cancel the other tasks.
    """
    if (first := next(batches, None)) is None:
        return Written(0, 0)
    arguments = options.seconds("wait_for_peer") | options.pick("on_duplicate")
    arguments["allow_1970"] = options.values.get("allow_1970", "").lower() == "true"
    with options.connect() as client:
        written = options.table(client).write(itertools.chain([first], batches), on_error="skip", **arguments)
    if written.rejected is None:
        return written
    # A position within a task means nothing to the job. `take` copies, whereas a slice is pickled with the whole table.
    kept = list(range(min(len(written.rejected), TASK_REJECTED_RECORDS)))
    return dataclasses.replace(written, rejected=written.rejected.drop_columns(POSITION).take(kept))


def finish_write(options: Options, tasks: Iterable[Written]) -> Written:
    """Adds up the results of all tasks, and reports their rejected records."""
    tally = Tally()
    for task in tasks:
        tally.add(task)
    on_error: OnError = "skip" if options.values.get("on_error") == "skip" else "raise"
    return report(tally.total(), options.values["table"], on_error)
