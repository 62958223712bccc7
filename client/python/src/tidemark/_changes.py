"""The change stream: its records, and the gRPC call `Data.ReadChanges` (proto/tidemark/v1/changes.proto).

Arrow Flight does not carry it, so it needs `grpcio`. The few messages are coded here, because generated stubs would tie
the package to one version of `protobuf`, and collide with a user's own stubs in `tidemark.v1`.
"""

from __future__ import annotations

import struct
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from . import _protobuf as protobuf
from ._convert import Key
from ._errors import TidemarkError, UnavailableError, from_grpc
from ._routing import Router
from ._transport import Call, Node

METHOD = "/tidemark.v1.Data/ReadChanges"
MESSAGE_BYTES_MAX = 256 << 20
#: The shortest silence that counts as a failure, in seconds. An idle stream has about one checkpoint a second.
SILENCE_MIN = 5.0


class Commit(NamedTuple):
    """A commit timestamp. Of two changes to a cell, the one with the greater wins, whichever arrives first."""

    epoch: int
    #: Milliseconds since 1970, times 65,536, plus a counter.
    hlc: int
    #: The ID of the region that committed the change.
    origin: int


@dataclass(frozen=True, slots=True)
class Change:
    """One put or delete, with the fields of docs/guides/changes.md. Times are microseconds since 1970.

    In a delete, None stands for all families, all columns, or no bound. Only servers of release 0.2.0 send
    a `snapshot_end`.
    """

    operation: Literal["put", "delete", "delete_range", "snapshot_end"]
    row: bytes
    commit: Commit
    #: 0 for a change from the log. Otherwise the number of the snapshot; docs/guides/changes.md has its rules.
    snapshot: int = 0
    family: str | None = None
    qualifier: bytes | None = None
    timestamp: int | None = None
    value: bytes | float | int | bool | str | None = None
    end_row: bytes | None = None
    since: int | None = None
    until: int | None = None


@dataclass(frozen=True)
class ChangeGap:
    """Changes that the log cannot supply: their rows and cell timestamps, and a text for people.

    If it is `permanent`, no snapshot replaces them.
    """

    row: bytes
    end_row: bytes | None
    since: int | None
    until: int | None
    cause: str
    permanent: bool


@dataclass(frozen=True)
class Checkpoint:
    """A place in a change stream. Times are microseconds since 1970."""

    #: Store it once the changes before it are processed, and pass it to `Table.changes`.
    token: bytes
    #: Every change that the region had applied by this time has been delivered, apart from snapshots.
    read_through: int
    #: The same for every change that any linked region had committed by this time.
    complete_through: int
    #: The number of row ranges whose snapshot is not complete.
    snapshots_pending: int
    region: str


@dataclass(frozen=True)
class ChangePage:
    """One message of a change stream. Any part of it may be empty."""

    changes: list[Change]
    #: The gaps that the stream has passed. A snapshot heals those that are not permanent.
    gaps: list[ChangeGap]
    #: It covers this page and the earlier ones. The first page has one, and then about one page a second.
    checkpoint: Checkpoint | None


def first_request(
    from_micros: int | None, snapshot: bool, prefix: Key | None, start: Key | None, end: Key | None
) -> bytes:
    """The fields of a `ReadChangesRequest` that a token replaces."""
    if snapshot and from_micros is not None:
        raise ValueError("give `snapshot` or `from_time`, not both")
    if prefix and (start or end):
        raise ValueError("give `prefix`, or `start` and `end`")
    first, after = _key(prefix or start), _prefix_end(_key(prefix)) or _key(end)
    request = protobuf.field(6, protobuf.field(1, first) + (protobuf.field(2, after) if after else b""))
    if from_micros is not None:
        return request + protobuf.field(3, from_micros)
    return request + (protobuf.field(4, True) if snapshot else b"")


def _key(key: Key | None) -> bytes:
    return key.encode() if isinstance(key, str) else key or b""


def _prefix_end(prefix: bytes) -> bytes | None:
    """The first key after all that start with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


def follow(
    router: Router, table: str, first: bytes, token: bytes | None, heal_gaps: bool
) -> Generator[ChangePage, None, None]:
    """Yields the pages. After a transient error, it continues after the last checkpoint, on any node or region."""

    def read(call: Call[ChangePage]) -> Iterator[ChangePage]:
        start = first if token is None else protobuf.field(2, token)
        return _read(call, protobuf.field(1, table.encode()) + start + protobuf.field(5, heal_gaps))

    for page in router.run(table, read, max(router.timeout, SILENCE_MIN), position=lambda: token):
        # The token moves when a page is delivered, not when it is received: a retry discards the read-ahead.
        if page.checkpoint:
            token = page.checkpoint.token
        yield page


def import_grpc() -> Any:
    try:
        import grpc
    except ImportError:
        raise ImportError("the change stream needs grpcio; run: pip install grpcio") from None
    return grpc


def _read(call: Call[ChangePage], request: bytes) -> Iterator[ChangePage]:
    grpc, node = import_grpc(), call.node
    with _connect(grpc, node) as channel:
        metadata = [(name.decode(), value.decode()) for name, value in node.headers()]
        messages = channel.unary_stream(METHOD)(request, metadata=metadata)
        call.attach(messages)
        try:
            # An empty message is a keepalive, which a node also sends while it makes no progress.
            yield from (_page(message) for message in messages if message)
        except grpc.RpcError as error:
            details = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin")
            raise from_grpc(error.code().name, error.details() or "", details, node.address) from None
        except (protobuf.Malformed, KeyError) as error:
            text = "the server sent a change that this client cannot read; use a client of the server's release"
            raise TidemarkError(text, "INTERNAL", "MESSAGE_MALFORMED") from error
    raise UnavailableError(f"{node.address}: the change stream has ended", "UNAVAILABLE", "INTERRUPTED")


def _connect(grpc: Any, node: Node) -> Any:
    # A connection of its own, for which a load balancer chooses a node again.
    options = [("grpc.max_receive_message_length", MESSAGE_BYTES_MAX), ("grpc.use_local_subchannel_pool", 1)]
    tls = node.credentials.tls
    if not tls:
        return grpc.insecure_channel(node.address, options)
    credentials = grpc.ssl_channel_credentials(tls["tls_root_certs"], tls.get("private_key"), tls.get("cert_chain"))
    return grpc.secure_channel(node.address, credentials, options)


def _page(message: bytes) -> ChangePage:
    changes: list[Change] = []
    gaps, checkpoint = [], None
    for number, body in protobuf.fields(message):
        if number == 1:
            changes += _row_changes(protobuf.message(body))
        elif number == 2:
            gap = protobuf.message(body)
            cause = gap.get(3, b"").decode()
            gaps.append(ChangeGap(**_rows(gap.get(1)), **_times(gap.get(2)), cause=cause, permanent=bool(gap.get(4))))
        elif number == 3:
            end = protobuf.message(body)
            scope = {"family": end[3].decode(), **_rows(end.get(2)), **_times(end.get(4))}
            changes.append(Change("snapshot_end", commit=_commit(end[5]), snapshot=end[1], **scope))
        elif number == 4:
            it = protobuf.message(body)
            checkpoint = Checkpoint(it[1], it.get(2, 0), it.get(3, 0), it.get(4, 0), it.get(5, b"").decode())
    return ChangePage(changes, gaps, checkpoint)


def _row_changes(change: dict[int, Any]) -> Iterator[Change]:
    commit, snapshot = _commit(change[2]), change.get(3, 0)
    fields = protobuf.fields(change[1])
    row = dict(fields).get(1, b"")
    for number, body in fields:
        if number == 2:
            yield _mutation(body, row, commit, snapshot)
        elif number == 3:
            it = protobuf.message(body)
            yield Change("delete_range", commit=commit, snapshot=snapshot, **_rows(it.get(1)), **_times(it.get(2)))


def _mutation(mutation: bytes, row: bytes, commit: Commit, snapshot: int) -> Change:
    [(kind, body)] = protobuf.fields(mutation)
    it = protobuf.message(body)
    if kind == 1:
        return Change("put", row, commit, snapshot, it[1].decode(), it.get(2, b""), protobuf.signed(it[3]), _value(it))
    if kind == 2:
        return Change("delete", row, commit, snapshot, it[1].decode(), it.get(2, b""), **_times(it.get(3)))
    if kind == 3:
        return Change("delete", row, commit, snapshot, it[1].decode(), **_times(it.get(2)))
    if kind == 4:
        return Change("delete", row, commit, snapshot, **_times(it.get(1)))
    raise protobuf.Malformed


def _value(put: dict[int, Any]) -> Any:
    if 5 in put:
        return struct.unpack("<d", put[5])[0]
    if 6 in put:
        return protobuf.signed(put[6])
    if 7 in put:
        return bool(put[7])
    if 8 in put:
        return put[8].decode()
    if 4 in put:
        return put[4]
    raise protobuf.Malformed


def _commit(body: bytes) -> Commit:
    it = protobuf.message(body)
    return Commit(it.get(1, 0), it.get(2, 0), it.get(3, 0))


def _rows(body: bytes | None) -> dict[str, Any]:
    it = protobuf.message(body or b"")
    return {"row": it.get(1, b""), "end_row": it.get(2)}


def _times(body: bytes | None) -> dict[str, Any]:
    it = protobuf.message(body or b"")
    return {name: protobuf.signed(it[at]) if at in it else None for at, name in [(1, "since"), (2, "until")]}
