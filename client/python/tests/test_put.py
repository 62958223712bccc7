"""Flight's DoPut, with stock pyarrow."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pytest
from conftest import LIMIT, Node, cli, wait_for
from pyarrow import flight

START = 1_700_000_000_000_000
FAMILY = "m:type=float64,type.status=string,layout=series"
OPTIONS = flight.FlightCallOptions(timeout=LIMIT)


def readings(count: int, **fields: Any) -> pa.Table:
    """Ordered as a scan returns them."""
    default = {
        "row": [f"{'az'[2 * n // count]}{n // 100:05}" for n in range(count)],
        "timestamp": pa.array(range(START, START + count), pa.timestamp("us", "UTC")),
        "v": pa.array(range(count), pa.float64()),
    }
    return pa.table({**default, **fields})


def put(node: Node, table: str, data: pa.Table, chunk: int | None = None, **command: object) -> Any:
    descriptor = flight.FlightDescriptor.for_command(json.dumps({"table": table, **command}))
    with flight.connect(f"grpc://{node.address}") as client:
        writer, results = client.do_put(descriptor, data.schema, OPTIONS)
        with writer:
            writer.write_table(data, chunk)
            writer.done_writing()
            result = results.read()
        return json.loads(result.to_pybytes())


def get(node: Node, table: str, **command: object) -> pa.Table:
    with flight.connect(f"grpc://{node.address}") as client:
        return client.do_get(flight.Ticket(json.dumps({"table": table, **command})), OPTIONS).read_all()


def test_a_stream_of_several_packed_batches_is_written_in_order(node: Node) -> None:
    cli(node, "table", "create", "order", "--family", FAMILY, "--split-at", "m")
    final = readings(40_000)
    overwritten, empty = readings(40_000, v=pa.repeat(-1.0, 40_000)), readings(10, v=pa.nulls(10, "double"))
    data = pa.concat_tables([overwritten, final, empty])
    assert put(node, "order", data, 30_000) == {"records": 80_010, "cells": 80_000}
    assert get(node, "order").to_pydict() == final.to_pydict()
    assert put(node, "order", final[:0]) == {"records": 0, "cells": 0}


def test_dictionaries_and_the_long_form_round_trip(node: Node) -> None:
    for table in ["wide", "long"]:
        cli(node, "table", "create", table, "--family", FAMILY)
    data = readings(4, status=pa.array(["on", None, "off", "on"]).dictionary_encode())
    assert put(node, "wide", data, 1) == {"records": 4, "cells": 7}
    assert put(node, "long", get(node, "wide", form="long")) == {"records": 7, "cells": 7}
    assert get(node, "long").to_pydict() == data.to_pydict()


@pytest.mark.parametrize(
    ("table", "time", "reason"), [("past", -1, "TIMESTAMP_INVALID"), ("future", 3 * START, "TIMESTAMP_INVALID")]
)
def test_an_error_names_its_record_and_keeps_earlier_ones(node: Node, table: str, time: int, reason: str) -> None:
    cli(node, "table", "create", table, "--family", FAMILY)
    data = readings(4, timestamp=pa.array([START, START + 1, START + 2, time], pa.timestamp("us")))
    with pytest.raises(pa.ArrowInvalid, match=f"{reason}: record 3: .*the first 3 records are written"):
        put(node, table, data, 2)
    assert get(node, table)["v"].to_pylist() == [0, 1, 2]


def test_an_oversized_batch_is_not_a_transient_error(node: Node) -> None:
    cli(node, "table", "create", "large", "--family", FAMILY)
    with pytest.raises(pa.ArrowInvalid, match="REQUEST_TOO_LARGE.*max_chunksize"):
        put(node, "large", readings(25, status=["x" * (1 << 20)] * 25))


def test_a_record_does_not_wait_for_the_end_of_the_stream(node: Node) -> None:
    cli(node, "table", "create", "open", "--family", FAMILY)
    with flight.connect(f"grpc://{node.address}") as client:
        writer, _ = client.do_put(flight.FlightDescriptor.for_path("open"), readings(1).schema, OPTIONS)
        with writer:
            writer.write_table(readings(1))
            wait_for("the record", lambda: get(node, "open").num_rows)


def test_a_write_succeeds_only_once_the_peer_has_it(start_node: Callable[..., Node]) -> None:
    east, west = start_node("--region", "east"), start_node("--region", "west", "--region-id", 2)
    cli(east, "peer", "add", "west", "--addresses", west.address)
    cli(west, "peer", "add", "east", "--addresses", east.address)
    cli(east, "table", "create", "t", "--family", FAMILY, "--split-at", "m")
    with pytest.raises(pa.ArrowException, match="NOT_REPLICATED"):
        put(east, "t", readings(2), wait_for_peer_ms=1)
    cli(east, "replication", "enable", "t", "--peer", "west", "--mode", "active-passive")
    put(east, "t", readings(2), wait_for_peer_ms=int(LIMIT * 1000))
    assert get(west, "t").num_rows == 2
    with pytest.raises(pa.ArrowException, match="NOT_PRIMARY"):
        put(west, "t", readings(2))
    west.kill()
    with pytest.raises(flight.FlightTimedOutError, match="PEER_PENDING"):
        put(east, "t", readings(4), wait_for_peer_ms=100)
