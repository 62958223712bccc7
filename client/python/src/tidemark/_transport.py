"""Connections, and calls that can be interrupted.

pyarrow blocks in native code, where Python cannot handle Ctrl-C or limit the silence of a stream. Each call therefore
runs in a thread of its own, and the caller waits on a queue.
"""

from __future__ import annotations

import atexit
import contextlib
import ipaddress
import os
import queue
import ssl
import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any, Generic, TypeVar

from pyarrow import ArrowException, flight

from ._errors import TidemarkError, UnavailableError, from_flight

T = TypeVar("T")
File = str | os.PathLike[str]

#: How often a waiting thread checks whether it should stop, in seconds.
POLL = 0.1
#: How long a connection is kept despite failures, in seconds. It limits the handshakes that an outage causes.
RECONNECT_AFTER = 1.0
#: How long the contents of the TLS files are used before they are read again, in seconds.
RELOAD_AFTER = 1.0
_END = object()
_nodes: weakref.WeakSet[Node] = weakref.WeakSet()
#: Whether this process was forked while gRPC was running. gRPC's threads are then missing, so every call would hang.
_is_forked = False


def _after_fork() -> None:
    global _is_forked
    _is_forked = _is_forked or any(node.flight is not None for node in _nodes)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


class Cancelled(Exception):
    """Ends a thread whose result is no longer needed."""


class _Details(flight.ClientMiddleware):  # type: ignore[misc]
    """Keeps the status details, which pyarrow's exceptions lack, and what the response says about the copy."""

    value: bytes | None = None
    #: `behind` or `incomplete` if the response comes from a copy that may lack writes.
    stale: str | None = None

    def received_headers(self, headers: dict[str, list[Any]]) -> None:
        self.stale = headers.get("tidemark-stale", [self.stale])[0]
        self.value = headers.get("grpc-status-details-bin", [self.value])[0]


class _DetailsFactory(flight.ClientMiddlewareFactory):  # type: ignore[misc]
    def start_call(self, info: object) -> _Details | None:
        return getattr(threading.current_thread(), "details", None)


class Credentials:
    """The TLS settings, the token, and the cluster that they are meant for.

    They follow changes of their files. A file that is missing or half replaced leaves its credential unchanged.
    """

    def __init__(
        self, token: File | None, ca: File | None, cert: File | None, key: File | None, cluster: str | None = None
    ) -> None:
        if (cert and not ca) or (key and not cert):
            raise ValueError("`key` needs `cert`, and `cert` needs `ca`")
        self.token = token
        self.cluster = cluster
        self._files = {"tls_root_certs": Path(ca)} if ca else {}
        if cert:
            self._files["cert_chain"] = Path(cert)
            self._files["private_key"] = Path(key or Path(cert).with_suffix(".key"))
        self.tls = self._read_tls()
        self._tls_read_at = time.monotonic()
        self._last_token = ""

    def _read_tls(self) -> dict[str, bytes]:
        return {option: path.read_bytes() for option, path in self._files.items()}

    def reload_tls(self) -> None:
        if time.monotonic() - self._tls_read_at < RELOAD_AFTER:
            return
        self._tls_read_at = time.monotonic()
        with contextlib.suppress(OSError):
            tls = self._read_tls()
            if tls == self.tls:
                return
            # gRPC would notice a key that does not match its certificate only in the handshake.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(self._files["tls_root_certs"])
            if "cert_chain" in tls:
                context.load_cert_chain(self._files["cert_chain"], self._files["private_key"], password="")
            if tls == self._read_tls():
                self.tls = tls

    def _read_token(self, path: Path) -> str:
        try:
            self._last_token = path.read_text().strip() or self._last_token
        except OSError:
            if not self._last_token:
                raise
        return self._last_token

    def headers(self) -> list[tuple[bytes, bytes]]:
        if self.token is None:
            return []
        token = self.token.strip() if isinstance(self.token, str) else self._read_token(Path(self.token))
        if not (token.isascii() and token.isprintable()):
            raise ValueError("the token must be one line of ASCII text")
        return [(b"authorization", f"Bearer {token}".encode())]


class Node:
    """One configured address. `region` is None if the user did not name it."""

    def __init__(
        self, region: str | None, address: str, credentials: Credentials, timeout: float, allow_stale: bool = False
    ) -> None:
        host, _, port = address.rpartition(":")
        if not host or "/" in host or not port.isdigit():
            raise ValueError(f"{address!r} is not an address; use HOST:PORT, such as 127.0.0.1:7311")
        if credentials.token is not None and not credentials.tls and not _is_loopback(host):
            raise ValueError(f"a token is not sent to {address} without TLS; pass `ca`")
        self.region = region
        self.address = address
        self.credentials = credentials
        self.allow_stale = allow_stale
        self._ping_ms = int(min(max(timeout / 3, 1), 10) * 1000)
        self._connected_at = time.monotonic()
        self._tls = credentials.tls
        self.flight = self.connect()
        _nodes.add(self)

    def connect(self) -> flight.FlightClient:
        """A new connection, for which a load balancer chooses a node again."""
        return flight.FlightClient(
            f"{'grpc+tls' if self.credentials.tls else 'grpc'}://{self.address}",
            middleware=[_DetailsFactory()],
            generic_options=[
                # Pings end the calls to a frozen or disconnected node, including those that cannot be cancelled.
                ("grpc.keepalive_time_ms", self._ping_ms),
                ("grpc.keepalive_timeout_ms", self._ping_ms),
                ("grpc.http2.ping_timeout_ms", self._ping_ms),
                ("grpc.http2.max_pings_without_data", 0),
                ("grpc.max_reconnect_backoff_ms", 1000),
            ],
            **self.credentials.tls,
        )

    def current(self) -> flight.FlightClient:
        """The connection for the next call. A connection keeps its certificate, so a renewed one needs another."""
        self.credentials.reload_tls()
        if self._tls is not self.credentials.tls:
            self._tls = self.credentials.tls
            self.adopt(self.connect())
        return self.flight

    def adopt(self, connection: flight.FlightClient) -> None:
        """Uses this connection for later calls, unless the client is closed. Running calls keep theirs."""
        if self.flight is not None and self.flight is not connection:
            self.flight = connection
            self._connected_at = time.monotonic()

    def reconnect(self) -> None:
        """Leaves a node that may be frozen or cut off from its region, in case the address is a load balancer."""
        if time.monotonic() - self._connected_at >= RECONNECT_AFTER:
            self.adopt(self.connect())

    def options(self, timeout: float | None = None, *headers: tuple[bytes, bytes]) -> flight.FlightCallOptions:
        return flight.FlightCallOptions(timeout=timeout, headers=[*self.headers(), *headers])

    def headers(self) -> list[tuple[bytes, bytes]]:
        headers = self.credentials.headers()
        if self.credentials.cluster is not None:
            headers.append((b"tidemark-expect-cluster", self.credentials.cluster.encode()))
        if self.region is not None:
            headers.append((b"tidemark-expect-region", self.region.encode()))
        if self.allow_stale:
            headers.append((b"tidemark-allow-stale", b"true"))
        return headers


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


class Call(threading.Thread, Generic[T]):
    """Runs the generator `work` in the background, at most three items ahead of the caller.

    A `spare` call has a connection of its own.
    """

    def __init__(self, node: Node, work: Callable[[Call[T]], Iterator[T]], *, spare: bool = False) -> None:
        if _is_forked:
            raise RuntimeError(
                "this process was forked while a client was open, which gRPC does not support; "
                'start it with multiprocessing.get_context("spawn"), or use threads'
            )
        super().__init__(name=f"tidemark {node.address}", daemon=True)
        self.node = node
        self.flight = node.connect() if spare else node.current()
        self.details = _Details()
        self._work = work
        self._items: queue.Queue[Any] = queue.Queue(2)
        self._cancelled = threading.Event()
        self._reader: flight.FlightStreamReader | None = None
        self.start()

    def run(self) -> None:
        try:
            for item in self._work(self):
                if not self._put(item):
                    return
            self._put(_END)
        except Exception as error:
            # pyarrow reports some connection failures as a plain OSError. One with an errno is from the token file.
            remote = isinstance(error, ArrowException) or (isinstance(error, OSError) and error.errno is None)
            self._put(from_flight(error, self.details.value, self.node.address) if remote else error)
        finally:
            self.cancel()
            self._reader = None

    def _put(self, item: object) -> bool:
        while not self._cancelled.is_set():
            try:
                self._items.put(item, timeout=POLL)
                return True
            except queue.Full:
                pass
        return False

    def attach(self, reader: flight.FlightStreamReader) -> None:
        """Registers the stream that `cancel` ends."""
        self._reader = reader
        if self._cancelled.is_set():
            reader.cancel()

    def cancel(self) -> None:
        self._cancelled.set()
        if (reader := self._reader) is not None:
            reader.cancel()

    def results(self, silence: float, check: Callable[[], None]) -> Generator[T, None, None]:
        """Yields the items. Fails if one takes `silence` seconds. `check` raises to end the wait."""
        try:
            while (item := self._next(silence, check)) is not _END:
                if isinstance(item, Exception):
                    raise item
                yield item
        finally:
            self.cancel()

    def _next(self, silence: float, check: Callable[[], None]) -> Any:
        deadline = time.monotonic() + silence
        while True:
            check()
            try:
                return self._items.get(timeout=POLL)
            except queue.Empty:
                if time.monotonic() >= deadline:
                    return timed_out(self.node, silence)

    def poll(self) -> T | TidemarkError | None:
        """The result of a call with one item, if it has arrived."""
        try:
            item: T | TidemarkError = self._items.get_nowait()
        except queue.Empty:
            return None
        if isinstance(item, Exception) and not isinstance(item, TidemarkError):
            raise item
        return item


def timed_out(node: Node, seconds: float) -> UnavailableError:
    return UnavailableError(f"{node.address}: no response within {seconds:g} s", "DEADLINE_EXCEEDED", "RPC_TIMEOUT")


@atexit.register
def _end_calls() -> None:
    # A thread that returns from native code while the interpreter shuts down can abort the process.
    calls = [thread for thread in threading.enumerate() if isinstance(thread, Call)]
    deadline = time.monotonic() + 1
    for call in calls:
        call.cancel()
    for call in calls:
        call.join(max(0, deadline - time.monotonic()))
