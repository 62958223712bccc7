"""The public classes."""

from __future__ import annotations

import json
import operator
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence, Sized
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import flight

from . import _changes
from . import _convert as convert
from ._connection_string import is_connection_string, parse
from ._convert import Condition, Key, Time
from ._duplicates import DuplicateCheck
from ._errors import PeerPendingError, TidemarkError, UnavailableError
from ._routing import Router, log
from ._transport import POLL, Call, Credentials, File, Node
from ._written import POSITION, OnError, Tally, Written, check_field_names, report

if TYPE_CHECKING:
    import pandas

T = TypeVar("T")

TIMEOUT = 30.0
#: Finding the columns reads the whole selection in one call, which has no progress messages. In seconds.
PLAN_TIMEOUT = 3600.0
PEER_WAIT = 10.0
SKIP_INVALID = (b"tidemark-skip-invalid", b"true")
#: The number of tablets that `to_arrow` and `to_pandas` read at once.
PARALLEL_READS = 4
#: How the name of a field ends that holds the values of a column that are not of its type.
OTHER_TYPES = ("#float64", "#int64", "#bool", "#string", "#bytes")


def connect(
    address: str | Sequence[str] | Mapping[str, str | Sequence[str]] = "127.0.0.1:7311",
    *,
    token: File | None = None,
    ca: File | None = None,
    cert: File | None = None,
    key: File | None = None,
    timeout: float | None = None,
    allow_stale: bool = False,
) -> Client:
    """Returns a client. It connects on first use.

    Args:
        address: `"host:port"`, several nodes of one region, or `{region: addresses}` in order of preference.
            The keys must be the regions' real names. Or a connection string, such as
            `"tidemark://east=HOST:7311/west=HOST:7311?ca=FILE&token_file=FILE"`.
        token: An API token or JWT, or the `pathlib.Path` of a file that is read for each request.
        ca: The file of the CA certificate. It turns on TLS; the nodes' certificates must list the hosts in `address`.
        cert: The file of a client certificate.
        key: The file of its key. Default: `cert` with the extension `.key`.
        timeout: How long to wait for a response, and then how long to retry without progress. Default: 30 seconds.
        allow_stale: Read a copy that lacks writes, with a warning in the log, instead of failing with `COPY_STALE` or
            `COPY_INCOMPLETE`. The client still prefers a region that is current.
    """
    timeout = TIMEOUT if timeout is None else timeout
    if not 0 < timeout < float("inf"):
        raise ValueError("`timeout` is a positive number of seconds")
    regions: Sequence[tuple[str | None, str | Sequence[str]]]
    settings: dict[str, str] = {}
    if isinstance(address, str) and is_connection_string(address):
        regions, settings = parse(address)
    else:
        regions = list(address.items()) if isinstance(address, Mapping) else [(None, address)]

    def file(name: str, argument: File | None) -> File | None:
        if name not in settings:
            return argument
        if argument is not None and Path(argument) != Path(settings[name]):
            raise ValueError(f"an argument differs from `{name}` in the connection string; remove one of them")
        return Path(settings[name])

    credentials = Credentials(
        file("token_file", token), file("ca", ca), file("cert", cert), file("key", key), settings.get("cluster")
    )
    if not regions or not all(addresses for _, addresses in regions):
        raise ValueError("give at least one address for each region")
    nodes = [
        Node(region, one.strip(), credentials, timeout, allow_stale)
        for region, addresses in regions
        for one in (addresses.split(",") if isinstance(addresses, str) else addresses)
    ]
    return Client(Router(nodes, timeout))


@dataclass(frozen=True)
class Partition:
    """A range of the rows of a scan, in one tablet. It can be pickled, and any client of the cluster can `read` it."""

    table: str
    ticket: bytes
    #: The tablet's leader when the scan was planned. Reading there saves a hop.
    leader: str | None = None


class Client:
    """The connections to one cluster; see `connect`. Threads can share a client, but processes cannot."""

    def __init__(self, router: Router) -> None:
        self._router = router

    def table(self, name: str, *, family: str | None = None) -> Table:
        """Returns a table, without checking that it exists.

        With `family`, that family's columns have no `family:` prefix, and other families are read only if named.
        """
        return Table(self, name, family)

    def tables(self) -> list[str]:
        """The names of the tables that the caller may read, in any one region."""

        def names(call: Call[list[str]]) -> Iterator[list[str]]:
            infos = call.flight.list_flights(options=call.node.options(self._router.timeout))
            yield sorted(info.descriptor.path[0].decode() for info in infos)

        [result] = self._router.run(None, names, self._router.timeout)
        return result

    def create_table(
        self, name: str, families: Iterable[str], *, split_at: Iterable[Key] = (), if_not_exists: bool = False
    ) -> Table:
        """Creates a table in the first region, and returns it. The caller must be an admin of it.

        Args:
            families: As for `tidemark table create --family`, such as `"m:type=float64,ttl=30d"`.
            split_at: The first keys of the second and later tablets, in ascending order.
            if_not_exists: Succeed if the table exists with the same families.
        """
        body = {
            "table": name,
            "families": [convert.family(text) for text in convert.several(families)],
            "split_at": [convert.key(key) for key in convert.several(split_at)],
            "if_not_exists": if_not_exists,
        }
        nodes, timeout = self._router.nodes, self._router.timeout

        def create(call: Call[None]) -> Iterator[None]:
            action = flight.Action("create_table", json.dumps(body).encode())
            list(call.flight.do_action(action, call.node.options(timeout)))
            yield None

        list(Router([node for node in nodes if node.region == nodes[0].region], timeout).run(None, create, timeout))
        return self.table(name)

    def read(self, partition: Partition) -> Iterator[pa.RecordBatch]:
        """Streams one partition. After a failure, it continues after the last batch, on any node or region."""
        return self._read(partition, None)

    def _read(self, partition: Partition, stop: threading.Event | None) -> Iterator[pa.RecordBatch]:
        ticket, after = partition.ticket, None

        def get(call: Call[Any]) -> Iterator[Any]:
            reader = call.flight.do_get(flight.Ticket(ticket), call.node.options())
            call.attach(reader)
            yield from reader

        router = self._router
        chunks = router.run(
            partition.table, get, router.timeout, prefer=partition.leader, stop=stop, position=lambda: after
        )
        for batch, metadata in chunks:
            # The position moves when a batch is delivered, not when it is received: a retry discards the read-ahead.
            if metadata:
                after = json.loads(metadata.to_pybytes())
                ticket = json.dumps({**json.loads(partition.ticket), "after": after}).encode()
            if batch is not None and batch.num_rows:
                if not metadata:
                    raise TidemarkError("the server sent a batch without a position; upgrade the client or the server")
                yield batch

    def close(self) -> None:
        """Releases the connections. Running scans and later requests fail."""
        self._router.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class Table:
    """A table; see `Client.table`."""

    def __init__(self, client: Client, name: str, family: str | None = None) -> None:
        self._client = client
        self.name = name
        self.family = family

    def is_stale(self) -> bool:
        """Whether reads go to a region that may lack writes of its peers, because no better region responds.

        Such a region has an incomplete copy, or has not caught up since an outage, or has been behind a peer or without
        contact for longer than the table's `max-rpo`. The answer, like the choice of the region, is up to 10 s old.
        """
        return self._client._router.is_stale(self.name)

    def scan(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        rows: Iterable[Key] | None = None,
        row_regex: str | None = None,
        attributes: Mapping[str, Any] | Iterable[Condition] | None = None,
        silent_since: Time | None = None,
        silent_in: str | None = None,
        since: Time | None = None,
        until: Time | None = None,
        as_of: Time | None = None,
        latest: int | None = None,
        limit: int | None = None,
        reverse: bool = False,
        columns: Iterable[str] | None = None,
        families: Iterable[str] | None = None,
        where: Iterable[Condition] | None = None,
        form: Literal["wide", "long", "state"] | None = None,
        row_type: Literal["string", "binary"] | None = None,
        consistency: Literal["leader", "bounded", "local"] | None = None,
    ) -> Scan:
        """Describes a scan, without reading yet. The server applies all arguments together.

        Args:
            prefix, start, end, rows: Select row keys. `start` is included and `end` is not.
            row_regex: Only the rows whose whole key matches.
            attributes: Only the rows whose newest values match, whatever `since` and `until` are. Pass
                `{"meta:site": "oslo", "meta:firmware": ["2", "3"]}`, where a list allows any of its values, or
                conditions as for `where`, which may also have the operator `in`.
            silent_since: Only the rows without a reading at or after this time, including rows with only attributes.
            silent_in: The family of those readings. Default: all families with the series layout.
            latest: Only the newest N versions of each column, with their timestamps. `where` applies to those. With 1,
                a `where` on an attribute acts like `attributes`.
            limit: Only the first N rows, each with all its selected records.
            reverse: The rows descend by key; the records of a row still ascend. It is slow for many rows.
            since, until: A `datetime`, `date` or `numpy.datetime64`, ISO 8601 text, a relative time such as `"-15m"`,
                or microseconds since 1970, which must be 0 or in the years 1980 to 2199. Without a zone it is UTC.
                `since` is included and `until` is not.
            as_of: Reads the table as it was at this time. It needs a table with history, and the `history` permission.
            columns: Qualifiers or `family:qualifier`. Without them, the server first reads the selection to find them.
            families: Family names.
            where: Conditions `(column, op, value)` with `= != < <= > >=`. A missing value never matches. NaN matches
                only `!=`. In the long form, `column` is None.
            form: `"wide"` (default) has a record per row and timestamp, and `"long"` a record per cell. `"state"` has
                a record per row, with the newest value of each column, and the time of the newest reading.
            row_type: The type of the field `row`. Default: `"binary"` if one of the first keys is not UTF-8.
            consistency: `"local"` lets any replica serve the scan, which may then miss the latest writes.
                `"bounded"` allows only a replica that is at most 5 s behind.
        """
        arguments: dict[str, tuple[Any, Callable[[Any], object]]] = {
            "prefix": (prefix, convert.key),
            "start": (start, convert.key),
            "end": (end, convert.key),
            "rows": (rows, lambda keys: [convert.key(key) for key in convert.several(keys)]),
            "row_regex": (row_regex, str),
            "attributes": (attributes, convert.attributes),
            "silent_since": (silent_since, convert.time),
            "silent_in": (silent_in, str),
            "latest": (latest, operator.index),
            "limit": (limit, operator.index),
            "reverse": (reverse or None, bool),
            "since": (since, convert.time),
            "until": (until, convert.time),
            "as_of": (as_of, convert.time),
            "family": (self.family, str),
            "columns": (columns, convert.several),
            "families": (families, convert.several),
            "where": (where, lambda entries: [convert.condition(entry) for entry in entries]),
            "form": (form, str),
            "row_type": (row_type, str),
            "consistency": (consistency, str),
        }
        command = {name: encode(value) for name, (value, encode) in arguments.items() if value is not None}
        return Scan(self._client, {"table": self.name, **command})

    def aggregate(
        self,
        functions: Iterable[str] = ("count", "mean", "min", "max"),
        *,
        every: str | None = None,
        timezone: str | None = None,
        by_row: bool = True,
        by: str | None = None,
        **selection: Any,
    ) -> Scan:
        """Describes statistics that the server computes. The fields are [row,] [timestamp,] column and the functions.

        Args:
            functions: Any of `count`, `sum`, `mean`, `min`, `max`, `first`, `last` and `non_numeric`. The last is
                added if there are values that the others leave out.
            every: The length of a time bucket, such as `"15m"` or `"1d"`. Default: one bucket.
            timezone: The zone in which days start, such as `"Europe/Paris"` or `"+05:30"`. It is also that of the
                result's timestamps, and of `since` and `until` if they have none. Default: UTC.
            by_row: False combines all rows.
            by: Groups the rows by the newest value of an attribute, such as `"meta:site"`. That field replaces `row`,
                and has the value as text, or `"(none)"`. It overrides `by_row`.
            selection: The arguments of `scan`. `where` takes one condition, on the only column or on the column None.
        """
        options = {"functions": convert.several(functions), "every": every, "timezone": timezone, "by_row": by_row}
        if not isinstance(by, str | None):
            raise ValueError('`by` takes one attribute, such as "meta:site"')
        options["by"] = by
        for bound in ("since", "until", "as_of", "silent_since"):
            if timezone and selection.get(bound) is not None:
                selection[bound] = convert.in_zone(selection[bound], timezone)
        aggregate = {name: value for name, value in options.items() if value is not None}
        return Scan(self._client, {**self.scan(**selection)._command, "aggregate": aggregate})

    def changes(
        self,
        *,
        token: bytes | None = None,
        from_time: Time | None = None,
        snapshot: bool = False,
        heal_gaps: bool = False,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
    ) -> Generator[_changes.ChangePage, None, None]:
        """Follows the puts and deletes of all families, at least once, until an error or `close()`. It needs `grpcio`.

        Args:
            token: Continue after this `Checkpoint.token`. It replaces the start and the rows.
            from_time: Start with the changes committed at this time. Default: at the first page.
            snapshot: Also deliver the cells that the table already has.
            heal_gaps: At a gap, deliver the cells that were written meanwhile instead of raising `ChangesGapError`.
            prefix, start, end: Select row keys. `start` is included and `end` is not.
        """
        _changes.import_grpc()
        from_micros = None if from_time is None else convert.micros(from_time)
        first = _changes.first_request(from_micros, snapshot, prefix, start, end)
        return _changes.follow(self._client._router, self.name, first, token, heal_gaps)

    def write(
        self,
        data: object,
        *,
        family: str | None = None,
        wait_for_peer: bool | float | None = None,
        allow_1970: bool = False,
        on_error: OnError = "raise",
        on_duplicate: Literal["report", "last"] = "report",
    ) -> Written:
        """Writes records in the wide or long form, and returns when they are durable.

        An invalid record does not stop the others: `RejectedRecordsError` is raised at the end, and carries it.
        A write is not atomic. After another error, some records may be stored; writing them again changes nothing.

        Args:
            data: A pandas or Polars frame, an Arrow table, batch or reader, or an iterable of these. It needs `row`
                and `timestamp`, which may be in a pandas index; a time index needs no name. Integer row keys become
                decimal text. A null, or a NaN in pandas, writes no cell.
            family: The family of the columns that do not name one. Default: that of `Client.table`.
            wait_for_peer: Also wait until the peer regions have the data: 10 seconds per request if True, or this
                many (at most 20). `PeerPendingError` means that all data is written, but not confirmed.
            allow_1970: Accept timestamps in 1970, which usually come from numbers converted with the wrong unit.
            on_error: `"skip"` logs a warning instead of raising `RejectedRecordsError`. The result has the records.
            on_duplicate: Of several values for one row, timestamp and column, the last is stored. `"report"` counts
                the records with other values as rejected, and `"last"` does not check. An iterator or a reader is
                checked 64 MiB at a time.
        """
        if on_error not in ("raise", "skip") or on_duplicate not in ("report", "last"):
            raise ValueError('`on_error` is "raise" or "skip", and `on_duplicate` is "report" or "last"')
        peer_wait = PEER_WAIT if wait_for_peer is True else float(wait_for_peer or 0)
        target = {"table": self.name, "family": family or self.family, "allow_1970": allow_1970}
        tally = Tally()
        duplicates = DuplicateCheck(tally, family or self.family, is_stream=not isinstance(data, Sized))
        pending = None
        for chunk in convert.chunks(data):
            check_field_names(chunk[0].schema)
            seen = tally.seen
            records = tally.reject_unsendable(convert.numbered(chunk, POSITION, seen))
            if not len(records):
                continue
            batches = records.drop_columns(POSITION).to_batches()
            try:
                try:
                    result = self._put(batches, target, 0 if pending else peer_wait)
                except PeerPendingError as error:
                    pending = error
                    # The error does not say which records were rejected.
                    result = self._put(batches, target, 0)
            except TidemarkError as error:
                if seen:
                    written = "written, but not confirmed by a peer (PEER_PENDING)" if pending else "written"
                    exception = f", except {tally.rejected_count} rejected ones" if tally.rejected_count else ""
                    error.args = (f"the first {seen} records are {written}{exception}; of the rest: {error}",)
                raise
            stored = tally.add_response(records, result)
            if on_duplicate == "report":
                duplicates.add(stored)
        duplicates.flush()
        total = report(tally.total(), self.name, on_error, pending)
        if pending:
            raise pending
        return total

    def _put(self, chunk: list[pa.RecordBatch], target: dict[str, Any], peer_wait: float) -> dict[str, Any]:
        router = self._client._router
        limit = router.timeout + peer_wait

        def put(call: Call[dict[str, Any]]) -> Iterator[dict[str, Any]]:
            command = target | {"epoch": router.epoch(self.name)}
            command["wait_for_peer_ms"] = max(1, round(peer_wait * 1000)) if peer_wait else None
            descriptor = flight.FlightDescriptor.for_command(json.dumps({k: v for k, v in command.items() if v}))
            writer, results = call.flight.do_put(descriptor, chunk[0].schema, call.node.options(limit, SKIP_INVALID))
            # `close` raises the call's status, which explains a failure of the other steps.
            with writer:
                for batch in chunk:
                    writer.write_batch(batch)
                writer.done_writing()
                result = results.read()
            if result is None:
                raise UnavailableError("the write was not acknowledged", "UNKNOWN_OUTCOME", "INTERRUPTED")
            yield json.loads(result.to_pybytes())

        [response] = router.run(self.name, put, limit, write=True)
        return response


class Scan:
    """A selection of a table, in order of row and timestamp. DuckDB and Polars accept it as a table.

    The columns are fixed on first use. Each read fetches the data again, and is not a snapshot.
    """

    def __init__(self, client: Client, command: dict[str, Any]) -> None:
        self._client = client
        self._command = command

    @cached_property
    def _info(self) -> flight.FlightInfo:
        descriptor = flight.FlightDescriptor.for_command(json.dumps(self._command))

        def plan(call: Call[Any]) -> Iterator[Any]:
            yield call.flight.get_flight_info(descriptor, call.node.options(PLAN_TIMEOUT))

        [info] = self._client._router.run(self._command["table"], plan, PLAN_TIMEOUT)
        return info

    @property
    def schema(self) -> pa.Schema:
        """The names and types of the fields."""
        return self._info.schema

    def partitions(self, per_tablet: int = 1) -> list[Partition]:
        """Divides the scan into ranges of rows, in key order. They stay valid when tablets split or move.

        Each tablet gives up to `per_tablet` partitions, at most 256, with about equally many rows.
        """
        if per_tablet != 1:
            return Scan(self._client, self._command | {"parts_per_tablet": per_tablet}).partitions()
        return [
            Partition(self._command["table"], end.ticket.ticket, json.loads(end.app_metadata or "{}").get("leader"))
            for end in self._info.endpoints
        ]

    def to_reader(self) -> pa.RecordBatchReader:
        """Streams the result, in memory for a few batches."""
        batches = (batch for partition in self.partitions() for batch in self._client.read(partition))
        return pa.RecordBatchReader.from_batches(self.schema, batches)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.to_reader().__arrow_c_stream__(requested_schema)

    def to_arrow(self) -> pa.Table:
        """Reads the result into memory."""
        table = pa.Table.from_batches(self._collect(lambda batch: batch), self.schema)
        return table.drop_columns(self._unused(lambda at: table.column(at).chunks))

    def to_pandas(self) -> pandas.DataFrame:
        """Reads the result into a data frame. Integers and booleans get the nullable types `Int64` and `boolean`."""
        batches = self._collect(convert.detach)
        unused = self._unused(lambda at: [batch[at] for batch in batches])
        frame = convert.to_pandas(self.schema, batches)
        for name in unused:
            del frame[name]
        return frame

    def _unused(self, arrays: Callable[[int], list[pa.Array]]) -> list[str]:
        """The fields that the server has added for odd values, of which this result has none."""
        aggregate = self._command.get("aggregate")
        named = aggregate["functions"] if aggregate else self._command.get("columns", ())
        unused = []
        for at, name in enumerate(self.schema.names):
            if name in named:
                continue
            if aggregate:
                is_unused = name == "non_numeric" and not any(pc.sum(array).as_py() for array in arrays(at))
            else:
                is_unused = name.endswith(OTHER_TYPES) and all(array.null_count == len(array) for array in arrays(at))
            if is_unused:
                unused.append(name)
        return unused

    def _collect(self, keep: Callable[[pa.RecordBatch], T]) -> list[T]:
        stop = threading.Event()
        unseen = set(self._command.get("columns", ()))

        def read(partition: Partition) -> list[T]:
            kept = []
            for batch in self._client._read(partition, stop):
                if unseen:
                    unseen.difference_update(convert.columns_with_cells(batch, self._command))
                kept.append(keep(batch))
            return kept

        with ThreadPoolExecutor(PARALLEL_READS, "tidemark") as pool:
            try:
                futures = [pool.submit(read, partition) for partition in self.partitions()]
                running = set(futures)
                while running:
                    done, running = wait(running, POLL, FIRST_EXCEPTION)
                    for future in done:
                        future.result()
            finally:
                stop.set()
        items = [item for future in futures for item in future.result()]
        if suspects := unseen | (set() if items else self._unknown_in_conditions()):
            names = ", ".join(map(repr, sorted(suspects)))
            advice = "check the spelling and the selection"
            if "where" in self._command:
                advice += "; `where` compares only values with the same row and timestamp"
            log.warning("the result from table %s has no cell of %s: %s", self._command["table"], names, advice)
        return items

    def _unknown_in_conditions(self) -> set[str]:
        """The columns of `where` that the server's search for columns has not found."""
        found = [field for field in self.schema if field.name not in self._command.get("columns", ())]
        compared = {condition["column"] for condition in self._command.get("where", ()) if "column" in condition}
        return compared.difference(*map(convert.column_names, found))
