"""Selects devices by their attributes. The SQL gateway's test_fleet.py compares the guide's answers with pandas."""

import json
import subprocess
import urllib.request

import pandas as pd
import pyarrow as pa
import pytest
from conftest import BIN_DIR, LIMIT, cli

import tidemark

DEVICES = 2_000
START = pd.Timestamp("2026-01-01", tz="UTC")


@pytest.fixture(scope="module")
def table(node):
    """Every tenth device is in Oslo. Every twentieth has had its firmware updated."""
    families = ["--family", "m:type=float64", "--family", "meta:type=string,type.floor=int64,max-versions=3"]
    cli(node, "table", "create", "fleet", *families, "--split-at", "d1000")
    table = tidemark.connect(node.address).table("fleet")
    rows = [f"d{number:04}" for number in range(DEVICES)]
    sites = ["oslo" if number % 10 == 0 else "rome" for number in range(DEVICES)]
    registered = {"row": rows, "timestamp": START, "site": sites, "firmware": "1", "floor": range(DEVICES)}
    table.write(pd.DataFrame(registered), family="meta")
    table.write(pd.DataFrame({"row": rows[::20], "timestamp": START + pd.Timedelta("1h"), "firmware": "2"}), family="meta")
    for minutes in 1, 2:
        table.write(pd.DataFrame({"row": rows, "timestamp": START + pd.Timedelta(minutes=minutes), "t": 1.5}), family="m")
    return table


def test_a_where_on_attributes_selects_devices_or_is_refused(table):
    where = [("meta:site", "=", "oslo"), ("meta:firmware", "=", "2")]
    found = table.scan(where=where, latest=1, columns=["m:t"]).to_pandas()
    assert list(found["row"]) == [f"d{number:04}" for number in range(0, DEVICES, 20)]
    with pytest.raises(tidemark.InvalidArgumentError, match="attributes"):
        table.scan(where=where, columns=["meta:site", "meta:firmware"]).to_pandas()


def test_a_value_of_the_wrong_type_is_an_error_and_not_an_empty_answer(table):
    with pytest.raises(tidemark.InvalidArgumentError, match="as text"):
        table.scan(attributes={"meta:firmware": 2}).to_pandas()
    assert len(table.scan(attributes=[("meta:floor", "<", "10")], form="state").to_pandas()) == 10


def test_a_state_that_would_lack_attributes_or_devices_is_refused(node, table):
    with pytest.raises(tidemark.InvalidArgumentError, match="older attributes"):
        table.scan(form="state", since=START).to_pandas()
    with pytest.raises(tidemark.InvalidArgumentError, match="never reported"):
        table.scan(form="state", silent_since="-1h", columns=["m:t"]).to_pandas()
    assert not cli(node, "state", "fleet", "--since", "2026-01-01", check=False)
    assert not cli(node, "state", "fleet", "--silent-since", "-1h", "--column", "m:t", check=False)


def test_the_timestamp_of_a_state_is_never_that_of_an_attribute(node, table):
    assert table.scan(form="state", families=["meta"], limit=1).to_arrow()["timestamp"].to_pylist() == [None]
    assert json.loads(cli(node, "state", "fleet", "--column", "meta", "--limit", 1))["timestamp"] is None


@pytest.mark.parametrize("attributes", [None, {"meta:site": "rome"}])
def test_the_parts_of_a_tablet_have_each_reading_once(node, table, attributes):
    scan = table.scan(columns=["m:t"], attributes=attributes)
    client = tidemark.connect(node.address)
    parts = [pa.Table.from_batches(client.read(part)).to_pylist() for part in scan.partitions(per_tablet=4)]
    assert len(parts) == 8 and min(map(len, parts)) > DEVICES / 16
    assert [record for part in parts for record in part] == scan.to_arrow().to_pylist()


def test_the_cli_lists_the_columns_and_warns_of_a_misspelled_name(node, table):
    listed = [json.loads(line) for line in cli(node, "table", "columns", "fleet").splitlines()]
    types = {"m:t": "float64", "meta:firmware": "string", "meta:floor": "int64", "meta:site": "string"}
    assert listed == [{"column": name, "type": kind, "rows": DEVICES} for name, kind in types.items()]
    for name, is_missing in ("meta:sight", True), ("meta:site", False):
        command = [BIN_DIR / "tidemark", "--address", node.address, "state", "fleet", "--attribute", f"{name}=paris"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT, check=True)
        assert not done.stdout and (name in done.stderr) == is_missing, done.stderr


def test_a_reading_from_the_future_is_refused_and_counted(node):
    cli(node, "table", "create", "clocks", "--family", "m:type=float64")
    cli(node, "put", "clocks", "pump", "m:t=1", "--timestamp", "+5m")
    cli(node, "put", "clocks", "pump", "m:t=2", "--timestamp", "+15m", check=False)
    assert json.loads(cli(node, "get", "clocks", "pump"))["value"] == 1
    metrics = urllib.request.urlopen(f"http://{node.admin_address}/metrics", timeout=LIMIT).read().decode()
    assert 'tidemark_tablet_future_rejections_total{table="clocks"} 1\n' in metrics
    cli(node, "table", "create", "plain", "--family", "d")
    cli(node, "put", "plain", "pump", "d:t=2", "--timestamp", "+15m", check=False)
    assert cli(node, "get", "plain", "pump", check=False) == ""
