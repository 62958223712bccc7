"""Chooses the region and node for each attempt, and retries."""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeVar

from pyarrow import flight

from ._errors import TidemarkError, UnavailableError
from ._transport import POLL, Call, Cancelled, Node, timed_out

T = TypeVar("T")
log = logging.getLogger("tidemark")

# All in seconds.
PROBE_TIMEOUT = 5.0
#: How long to wait for more nodes once every region has responded.
PROBE_GRACE = 0.1
PROBE_MAX_AGE = 10.0
#: A region that responds to probes but fails a request for this long is avoided. An election takes less.
FAILOVER_DELAY = 5.0
AVOID_DURATION = 60.0

#: The refusals of a region that works.
NOT_AN_OUTAGE = ("WRITES_FENCED", "RPO_EXCEEDED", "COPY_STALE", "COPY_INCOMPLETE")

#: A link that keeps up has a lower lag.
LAG_MS_USUAL_MAX = 2_000

#: Over how many more connections a probe tries a region's only address, which may be a load balancer.
SPARES = 3


@dataclass(frozen=True)
class Status:
    """A node's view of a table."""

    cluster: str
    region: str
    complete: bool
    writable: bool
    epoch: int
    owner: str | None
    history: str
    #: The regions that should have the same history, and those that the table is or was linked with.
    members: list[str]
    known: list[str]
    #: The region has not caught up since an outage of its own. A node of 0.2.0 sends none of the following fields.
    recovering: bool = False
    #: The peers whose writes the region may lack.
    behind: list[str] = field(default_factory=list)
    #: The peers that the region does not reach.
    unheard: list[str] = field(default_factory=list)
    #: How far each peer is behind this region, if that is known.
    lag_ms: dict[str, int] = field(default_factory=dict)
    max_rpo_ms: int = 0
    #: The region serves reads even if its copy is not complete, because applications were using it before a merge.
    readable: bool = False

    def disowns(self, other: Status) -> bool:
        """Whether `other` should be a copy of this table, but was created again, restored or rolled back."""
        return other.region in self.members and (self.history != other.history or self.region not in other.known)

    @property
    def is_owner(self) -> bool:
        return self.owner in (None, self.region)


Survey = Mapping[Node, Status | TidemarkError]


class Staleness(NamedTuple):
    """How far a copy is from being current. The Rust client has the same rules in `failover/freshness.rs`."""

    recovering: bool
    behind: bool


def staleness(survey: Survey, region: str) -> Staleness:
    """A node that has just restarted knows less than the others, so the best report of the region counts."""
    statuses = [status for status in survey.values() if isinstance(status, Status)]
    others = [status for status in statuses if status.region != region]
    reports = [status for status in statuses if status.region == region]
    # A node of 0.2.0 knows nothing, and sends no limit.
    own = min(reports, key=lambda s: (s.max_rpo_ms == 0, s.recovering, len(s.behind), len(s.unheard)))
    # The upper half of an epoch counts the changes of the owner. A planned change takes one step, and a failover two.
    missed_failover = any(other.epoch >> 16 > (own.epoch >> 16) + 1 for other in others)
    exceeds_limit = any(
        other.lag_ms.get(region, 0) > (LAG_MS_USUAL_MAX if other.region in own.unheard else other.max_rpo_ms)
        for other in others
    )
    # A region that hears nothing cannot tell an idle peer from a backlog, but the peer can.
    idle = {other.region for other in others if other.lag_ms.get(region) == 0}
    return Staleness(own.recovering or missed_failover, exceeds_limit or not idle.issuperset(own.behind))


def choose(survey: Survey, write: bool, epoch: int, avoided: Mapping[str | None, float]) -> list[Node]:
    """The responsive nodes of the best region. `survey` is in order of preference, and `epoch` is the highest seen."""
    statuses = {node: status for node, status in survey.items() if isinstance(status, Status)}
    # Only the nodes of one region must agree: peer regions may have different cluster names.
    identities = {(node.region, status.cluster, status.region) for node, status in statuses.items()}
    if len(identities) > len({node.region for node in statuses}):
        found = ", ".join(f"{node.address} is in {s.cluster}/{s.region}" for node, s in statuses.items())
        message = f"{found}; correct the addresses, and give several regions as {{region: [addresses]}}"
        raise TidemarkError(message, "FAILED_PRECONDITION", "WRONG_CLUSTER")
    foreign = [node for node, status in statuses.items() if any(other.disowns(status) for other in statuses.values())]
    statuses |= {node: replace(statuses[node], complete=False, writable=False) for node in foreign}
    usable = [node for node, status in statuses.items() if (status.writable if write else status.complete)]
    if not usable and not write:
        copies = [node for node in statuses if node not in foreign]
        usable = [node for node in copies if statuses[node].readable] or [node for node in copies if node.allow_stale]
    if not usable and len({node.region for node in survey}) == 1:
        # The user chose this region, so let it explain why it rejects the request.
        usable = list(statuses)
    elif not usable and write:
        usable = [node for node, status in statuses.items() if status.complete and status.is_owner]
    if not usable:
        raise _explain(survey, statuses, write)

    def rank(node: Node) -> tuple[float, bool, bool, Staleness, bool, bool]:
        s = statuses[node]
        standby = not s.writable and not s.is_owner
        stale = staleness(survey, s.region)
        return avoided.get(node.region, 0), s.epoch < epoch, standby, stale, not s.writable, not s.complete

    best = min(usable, key=rank)
    return [node for node in usable if node.region == best.region]


def _explain(survey: Survey, statuses: Mapping[Node, Status], write: bool) -> TidemarkError:
    """Why no region is usable. The error is retryable if waiting can help."""
    responding = {node.region for node in statuses}
    errors = [e for node, e in survey.items() if isinstance(e, TidemarkError) and node.region not in responding]
    # Any node can reject a request for its region, but the rejection says nothing about a region that is down.
    rejecting = {node.region for node, e in survey.items() if not isinstance(e, Status | UnavailableError)}
    down = [e for node, e in survey.items() if isinstance(e, UnavailableError) and node.region not in rejecting]
    if not statuses:
        if not down:
            return next(error for error in errors if not isinstance(error, UnavailableError))
        causes = "; ".join(dict.fromkeys(map(str, errors)))
        return UnavailableError(f"check the addresses and that the nodes run: {causes}", "UNAVAILABLE", "NO_REGION")
    newest = max(statuses.values(), key=lambda status: status.epoch)
    others = "".join(f" ({error})" for error in errors[:1])
    if not write:
        message = f"the copy in {newest.region} is incomplete, and no other region serves the table{others}; "
        return UnavailableError(message + "to read it anyway, use allow_stale", "UNAVAILABLE", "COPY_INCOMPLETE")
    if not newest.is_owner and newest.owner not in {node.region for node in survey}:
        message = f"{newest.region} is a standby; give the client the addresses of the owner, {newest.owner}"
        return TidemarkError(message, "FAILED_PRECONDITION", "NOT_PRIMARY")
    message = f"no region takes the writes{others}; the owner, {newest.owner}, may be lost: `tidemark dr status`"
    return UnavailableError(message, "UNAVAILABLE", "REGION_NOT_SERVING")


class Router:
    """What a client knows about its regions. Threads share it; a lost update only costs a probe."""

    def __init__(self, nodes: list[Node], timeout: float) -> None:
        self.nodes = nodes
        self.timeout = timeout
        self._closed = False
        self._turn = itertools.count(random.randrange(len(nodes)))
        self._surveys: dict[str, tuple[float, Survey]] = {}
        # By table and region, so that an epoch is forgotten only when its own region reports a lower one.
        self._epochs: dict[str, dict[str | None, int]] = {}
        self._avoided: dict[tuple[str, bool], dict[str | None, float]] = {}
        self._reported: set[str] = set()
        self._misnamed: set[Node] = set()

    def close(self) -> None:
        self._closed = True
        for node in self.nodes:
            # Closing a FlightClient that is in use is unsafe. Its connection ends with the last reference.
            node.flight = None

    def epoch(self, table: str) -> int:
        """The highest ownership epoch that any region has reported."""
        return max(self._epochs.get(table, {}).values(), default=0)

    def run(
        self,
        table: str | None,
        work: Callable[[Call[T]], Iterator[T]],
        silence: float,
        *,
        write: bool = False,
        prefer: str | None = None,
        stop: threading.Event | None = None,
        position: Callable[[], object] = lambda: None,
    ) -> Iterator[T]:
        """Yields the items of `work`, and starts it again after each transient error.

        Gives up `timeout` seconds after the first error, unless `position` has changed since.
        """

        def check() -> None:
            if self._closed:
                raise ValueError("the client is closed")
            if stop and stop.is_set():
                raise Cancelled

        failed_at: float | None = None
        failing: dict[str | None, float] = {}
        pause = 0.02
        while True:
            node, before = None, position()
            try:
                node = self._pick(table, write, prefer, check)
                yield from self._attempt(table, Call(node, work), silence, check)
                return
            except TidemarkError as error:
                self._surveys.pop(table or "", None)
                # The survey was outdated. A new one shows an incomplete copy, so that refusal needs only one retry.
                is_outdated = error.reason == "NOT_PRIMARY" or (error.reason == "COPY_INCOMPLETE" and not failed_at)
                moved = node and is_outdated and any(n.region != node.region for n in self.nodes)
                if not isinstance(error, UnavailableError) and not moved:
                    raise
                now = time.monotonic()
                if position() != before:
                    failed_at, failing, pause = None, {}, 0.02
                failed_at = failed_at or now
                if now - failed_at >= self.timeout:
                    raise
                log.info("retrying a request for table %s: %s", table, error)
                is_outage = error.kind != "BUSY" and error.reason not in NOT_AN_OUTAGE
                if node and is_outage:
                    node.reconnect()
                if table and node and is_outage:
                    since = failing.setdefault(node.region, now - silence if error.reason == "RPC_TIMEOUT" else now)
                    if now - since >= min(FAILOVER_DELAY, self.timeout / 3):
                        self._avoided[table, write] = {**self._avoided.get((table, write), {}), node.region: now}
            resume_at = time.monotonic() + pause * random.uniform(0.5, 1)
            while (left := resume_at - time.monotonic()) > 0:
                check()
                time.sleep(min(left, POLL))
            prefer, pause = None, min(pause * 2, 1)

    def _attempt(self, table: str | None, call: Call[T], silence: float, check: Callable[[], None]) -> Iterator[T]:
        """Yields the items of a call, and warns if the node has marked its response as stale."""
        with contextlib.closing(call.results(silence, check)) as items:
            for item in items:
                self._report_copy(table, call.details.stale)
                yield item
        self._report_copy(table, call.details.stale)

    def _pick(self, table: str | None, write: bool, prefer: str | None, check: Callable[[], None]) -> Node:
        check()
        if table is None:
            return self.nodes[next(self._turn) % len(self.nodes)]
        survey = self._survey(table, check)
        nodes = self._choose(table, write, survey)
        node = next((node for node in nodes if node.address == prefer), nodes[next(self._turn) % len(nodes)])
        status = survey[node]
        assert isinstance(status, Status)
        self._report(table, write, node, status, any(staleness(survey, status.region)))
        return node

    def is_stale(self, table: str) -> bool:
        """Whether the region that serves the table's reads now may lack writes of its peers."""
        survey = self._survey(table, lambda: None)
        status = survey[self._choose(table, False, survey)[0]]
        assert isinstance(status, Status)
        return not status.complete or any(staleness(survey, status.region))

    def _survey(self, table: str, check: Callable[[], None]) -> Survey:
        at, survey = self._surveys.get(table, (0, {}))
        if not survey or time.monotonic() - at > PROBE_MAX_AGE:
            survey = self._probe(table, check)
            self._surveys[table] = time.monotonic(), survey
        return survey

    def _choose(self, table: str, write: bool, survey: Survey) -> list[Node]:
        avoided = self._avoided.get((table, write), {})
        avoided = {region: at for region, at in avoided.items() if time.monotonic() - at < AVOID_DURATION}
        return choose(survey, write, self.epoch(table), avoided)

    def _report(self, table: str, write: bool, node: Node, status: Status, stale: bool) -> None:
        """Warns about a choice that can make a result incomplete. Other regions may know more than the node does."""
        if not write and stale and status.complete:
            self._report_copy(table, "behind")
        elif status.owner != status.region and (node.region != self.nodes[0].region or not status.writable):
            self._warn_once(f"using region {status.region} for table {table}: it may lag behind another region")

    def _report_copy(self, table: str | None, stale: str | None) -> None:
        if stale is not None:
            problem = "has not caught up" if stale == "behind" else "is incomplete"
            self._warn_once(f"the copy of table {table} that is being read {problem}: rows may be missing")

    def _warn_once(self, message: str) -> None:
        if message not in self._reported:
            self._reported.add(message)
            log.warning("%s", message)

    def _probe(self, table: str, check: Callable[[], None]) -> Survey:
        """Asks all nodes at once. It waits for every region, because a deposed owner still claims the table."""

        def status(call: Call[Status]) -> Iterator[Status]:
            action = flight.Action("status", json.dumps({"table": table}).encode())
            for result in list(call.flight.do_action(action, call.node.options(PROBE_TIMEOUT))):
                body = json.loads(result.body.to_pybytes())
                yield Status(**{name: body[name] for name in Status.__annotations__ if name in body})

        results = self._ask_all(status, check)
        epochs: dict[str | None, int] = {}
        for node, result in results.items():
            if isinstance(result, Status):
                epochs[node.region] = max(result.epoch, epochs.get(node.region, 0))
            elif result.reason == "WRONG_CLUSTER" and node not in self._misnamed:
                # Otherwise the mistake would show only when the other regions are lost.
                self._misnamed.add(node)
                log.warning("cannot use %s, not even for a failover: %s", node.address, result)
        self._epochs[table] = {**self._epochs.get(table, {}), **epochs}
        return {node: results.get(node) or timed_out(node, PROBE_TIMEOUT) for node in self.nodes}

    def _ask_all(
        self, status: Callable[[Call[Status]], Iterator[Status]], check: Callable[[], None]
    ) -> dict[Node, Status | TidemarkError]:
        """The results that arrive in time. One bad node behind a load balancer must not make its region look lost."""
        calls = [Call(node, status) for node in self.nodes]
        regions = [node.region for node in self.nodes]
        alone = [node for node in self.nodes if regions.count(node.region) == 1]
        results: dict[Node, Status | TidemarkError] = {}
        started = time.monotonic()
        deadline = started + PROBE_TIMEOUT
        while calls and time.monotonic() < deadline:
            check()
            calls[0].join(0.02)
            for call in list(calls):
                if (result := call.poll()) is not None:
                    calls.remove(call)
                    if not isinstance(results.get(call.node), Status):
                        results[call.node] = result
                        if isinstance(result, Status):
                            call.node.adopt(call.flight)
            calls = [call for call in calls if not isinstance(results.get(call.node), Status)]
            is_late = time.monotonic() - started >= PROBE_TIMEOUT / 3
            for node in list(alone):
                if isinstance(results.get(node), UnavailableError) or (is_late and node not in results):
                    alone.remove(node)
                    calls += [Call(node, status, spare=True) for _ in range(SPARES)]
            heard = {node.region for node, result in results.items() if isinstance(result, Status)}
            if all(call.node.region in heard for call in calls):
                deadline = min(deadline, time.monotonic() + PROBE_GRACE)
        return results
