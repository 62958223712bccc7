"""A value keeps its meaning through every way in, every change of type and every way out."""

from __future__ import annotations

import json
import random
import struct
import urllib.request
from collections.abc import Callable
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from conftest import LIMIT, Node, cli, free_address

import tidemark

SECONDS = 1_700_000_000
TIME = datetime.fromtimestamp(SECONDS, timezone.utc)
FAMILY = "m:type=float64,auto-types=true"
VALUES = [21.5, -0.25, 7, 2**53 + 1, True, False, "warming up", "sixsix", "8 bytes!", "007", "1.2.3"]
TYPES = {float: "float64", int: "int64", bool: "bool", str: "string"}
ADDRESS = free_address()


@pytest.fixture
def server(start_node: Callable[..., Node]) -> Node:
    return start_node("--influx-listen", ADDRESS)


def post(query: str, body: str) -> None:
    request = urllib.request.Request(f"http://{ADDRESS}/api/v2/write?precision=s&{query}", body.encode())
    urllib.request.urlopen(request, timeout=LIMIT).close()


def ways_in(node: Node, table: tidemark.Table) -> list[Callable[[str, Any], object]]:
    def text(value: Any) -> str:
        return value if isinstance(value, str) else json.dumps(value)

    def load(kind: str, content: str) -> None:
        cli(node, "import", "-", "--format", kind, "--table", table.name, "--row", "{id}", input=content)

    def message(row: str, value: Any) -> str:
        return json.dumps({"id": row, "time": TIME.isoformat(), "v": value})

    def long(row: str, value: Any) -> dict[str, Any]:
        return {"row": row, "timestamp": TIME, "family": "m", "qualifier": "v", f"value_{TYPES[type(value)]}": value}

    return [
        lambda row, it: post(f"bucket={table.name}", f"{row} v={json.dumps(it)}{'i' * (type(it) is int)} {SECONDS}"),
        lambda row, it: post(f"bucket={table.name}&row={{id}}", message(row, it)),
        lambda row, it: table.write(pa.Table.from_pylist([{"row": row, "timestamp": TIME, "v": it}])),
        lambda row, it: table.write(pa.Table.from_pylist([long(row, it)])),
        lambda row, it: load("jsonl", message(row, it)),
        lambda row, it: load("csv", f"id,time,v\n{row},{TIME.isoformat()},{text(it)}\n"),
        lambda row, it: cli(node, "put", table.name, row, f"m:v={text(it)}", "--timestamp", TIME.isoformat()),
    ]


def only_values(records: pa.Table) -> dict[str, Any]:
    """The value of each record, which must have exactly one."""
    found = {}
    for record in records.to_pylist():
        [found[record["row"]]] = [it for name, it in record.items() if name.startswith("v") and it is not None]
    return found


def ways_out(node: Node, table: tidemark.Table) -> dict[str, dict[str, Any]]:
    cells = json.loads(cli(node, "scan", table.name, "--output", "json"))
    return {
        "scan": {cell["row"]: cell["value"] for cell in cells},
        "wide": only_values(table.scan().to_arrow()),
        "named": only_values(table.scan(columns=["v"]).to_arrow()),
        "long": only_values(table.scan(form="long").to_arrow()),
    }


def meanings(values: dict[str, Any]) -> dict[str, tuple[bool, Any]]:
    """7 equals 7.0, but 1 does not equal true."""
    return {row: (isinstance(value, bool), value) for row, value in values.items()}


@pytest.mark.parametrize("seed", range(6))
def test_a_value_keeps_its_meaning(server: Node, tmp_path: Path, seed: int) -> None:
    rng, client = random.Random(seed), tidemark.connect(server.address)
    table, written = client.create_table("t", [FAMILY]), {}
    ways = ways_in(server, table)
    writes = [(way, value) for way in ways for value in VALUES]
    # CSV and `put` have no types, so their 007 is 7 in a column of numbers.
    writes = [(way, value) for way, value in writes if value != "007" or way in ways[:-2]]
    for number, (way, value) in enumerate(rng.sample(writes, len(writes))):
        way(f"d{number}", value)
        written[f"d{number}"] = value
    for change in [None, *rng.sample(list(TYPES.values()), 4), "float64"]:
        if change:
            cli(server, "table", "alter", "t", "--set-family", f"m:type.v={change}")
        for way, found in ways_out(server, table).items():
            if change == "string":
                found = {row: it if isinstance(written[row], str) else json.loads(it) for row, it in found.items()}
            assert meanings(found) == meanings(written), (change, way)

    numbers = [value for value in written.values() if type(value) in (int, float)]
    [group] = table.aggregate(["count"], by_row=False).to_arrow().to_pylist()
    assert (group["count"], group["non_numeric"]) == (len(numbers), len(written) - len(numbers))
    for at, (name, *flags) in enumerate([["x.jsonl"], ["x.csv"], ["x.parquet"], ["wide.parquet", "--wide"]]):
        cli(server, "export", "t", "--to", tmp_path / name, *flags)
        copy = client.create_table(f"copy{at}", [FAMILY])
        cli(server, "import", tmp_path / name, "--table", copy.name)
        assert meanings(ways_out(server, copy)["wide"]) == meanings(written), name
    copy = client.create_table("frame", [FAMILY])
    copy.write(table.scan().to_pandas())
    assert meanings(ways_out(server, copy)["wide"]) == meanings(written)


@pytest.mark.parametrize(
    "usual, odd, position", [(2.5, "warming up", 0), (2.5, True, 5), ("open", 0.5, 5), (True, "stuck", 0)]
)
def test_one_device_changes_nothing_for_the_others(server: Node, usual: Any, odd: Any, position: int) -> None:
    table = tidemark.connect(server.address).create_table("t", [FAMILY])
    for number in range(10):
        row, value = ("odd", odd) if number == position else (f"d{number}", usual)
        post("bucket=t", f"{row} v={json.dumps(value)} {SECONDS}")
    assert table.scan(prefix="d").to_pandas().drop(columns=["row", "timestamp"]).to_dict("list") == {"v": [usual] * 9}
    assert table.scan(prefix="odd").to_arrow()[f"v#{TYPES[type(odd)]}"].to_pylist() == [odd]
    assert table.aggregate(["count"], prefix="d", by_row=False).to_arrow().to_pylist() == [{"column": "v", "count": 9}]
    assert table.aggregate(["count"], by_row=False).to_pandas()["non_numeric"].tolist() == [1]


def test_java_values_under_binary_keys_become_numbers(server: Node, tmp_path: Path) -> None:
    client = tidemark.connect(server.address)
    table, key = client.create_table("t", ["d:layout=series"]), b"\x03pump\x7f\xff"
    java = {"a": struct.pack(">d", 21.5), "b": struct.pack(">f", 0.5), "c": struct.pack(">h", -2), "d": b"\xff"}
    odd = {"row": key + b"!", "timestamp": TIME, "a": b"n/a"}
    table.write(pa.Table.from_pylist([{"row": key, "timestamp": TIME, **java}, odd]))
    types = "d:type.a=float64,type.b=float32,type.c=int16,type.d=bool"
    cli(server, "table", "alter", "t", "--set-family", types)
    mismatch = r"column d:a has type float64, but .* has a value of type bytes.*data-model\.md#new-columns"
    with pytest.raises(tidemark.InvalidArgumentError, match=mismatch):
        table.scan().to_arrow()
    cli(server, "table", "alter", "t", "--set-family", "d:type.a=float64+bytes")
    numbers = {"row": key, "timestamp": TIME, "a": 21.5, "b": 0.5, "c": -2, "d": True}
    assert table.scan(where=[("a", ">", 21)]).to_arrow().to_pylist() == [numbers]
    expected = table.scan().to_arrow()
    assert expected["a#bytes"].to_pylist() == [None, b"n/a"]
    for at, name in enumerate(["x.jsonl", "x.parquet"]):
        cli(server, "export", "t", "--to", tmp_path / name)
        cli(server, "table", "create", f"copy{at}", "--family", types.replace("float64", "float64+bytes"))
        cli(server, "import", tmp_path / name, "--table", f"copy{at}")
        assert client.table(f"copy{at}").scan().to_arrow() == expected
    cli(server, "table", "alter", "copy0", "--set-family", "d:" + ",".join(f"type.{name}=bytes" for name in java))
    [stored, _] = client.table("copy0").scan().to_arrow().to_pylist()
    assert {name: stored[name] for name in java} == java
