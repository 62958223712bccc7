"""The package against real nodes."""

import json
import math
import pickle
import re
import subprocess
import sys

import duckdb
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from conftest import LIMIT, cli, free_address
from pyarrow import flight

import tidemark

TYPED = "m:type=float64,layout=series,type.count=int64,type.on=bool,type.state=string,type.raw=bytes"
START = pd.Timestamp("2026-01-01", tz="UTC").as_unit("us")


@pytest.fixture
def create(node, request):
    """Creates a table that is named after the test."""

    def create(*args):
        name = re.sub(r"\W", "_", request.node.name)[:60]
        cli(node, "table", "create", name, *(args or ["--family", TYPED, "--split-at", "b"]))
        return client.table(name)

    with tidemark.connect(node.address) as client:
        yield create


def readings(rows="abc", ticks=4):
    """Column `t` counts from 0 in scan order. The ticks are 30 minutes apart."""
    times = pd.date_range(START, periods=ticks, freq="30min", unit="us")
    index = pd.MultiIndex.from_product([list(rows), times], names=["row", "timestamp"])
    return pd.DataFrame({"t": np.arange(len(index), dtype=float)}, index)


def test_every_type_survives_a_round_trip(node, create):
    table = create()
    frame = pd.DataFrame(
        {
            "row": ["a", "a", "é"],
            "timestamp": [START, START + pd.Timedelta(1, "us"), START],
            "count": pd.array([2**63 - 1, None, -1], "Int64"),
            "on": pd.array([True, False, None], "boolean"),
            "raw": [b"\x00\xff", None, b""],
            "state": ["", "ok", None],
            "t": [0.1, np.nan, -math.inf],
        }
    )
    assert table.write(frame) == tidemark.Written(3, 10)
    pd.testing.assert_frame_equal(table.scan().to_pandas(), frame)
    assert json.loads(cli(node, "count", table.name))["cells"] == 10
    assert table.name in tidemark.connect(node.address).tables()


def test_selections(create):
    table = create()
    table.write(readings())

    def values(**selection):
        return table.scan(columns=["t"], **selection).to_arrow()["t"].to_pylist()

    assert values() == list(range(12))
    assert values(prefix="b") == values(start="b", end=b"c") == values(rows="b") == [4, 5, 6, 7]
    assert values(rows=[]) == values(prefix="z") == []
    assert values(since="2026-01-01T00:30Z", until=START + pd.Timedelta("1h")) == [1, 5, 9]
    assert values(where=[("t", ">", np.int64(2)), ("m:t", "<=", 4.0)]) == [3, 4]
    assert values(where=[("t", "<", math.inf), ("t", "==", 7)]) == [7]
    assert list(table.scan(prefix="z").to_pandas()) == ["row", "timestamp"]


def test_times_in_1970_are_written_and_selected_on_request(create):
    table = create()
    data = pa.table({"row": ["a"] * 3, "timestamp": pa.array([1, 2, 3], pa.timestamp("us")), "t": [1.0, 2, 3]})
    with pytest.raises(tidemark.InvalidArgumentError, match="allow_1970"):
        table.write(data)
    table.write(data, allow_1970=True)
    window = {"since": np.datetime64(2, "us"), "until": "1970-01-01T00:00:00.000003"}
    assert table.scan(**window).to_arrow()["t"].to_pylist() == [2]
    assert table.aggregate("sum", **window).to_arrow()["sum"].to_pylist() == [2]


def test_a_column_without_cells_gives_a_warning(create, caplog):
    table = create()
    table.write(readings())

    def warned(scan):
        caplog.clear()
        scan.to_pandas()
        return re.findall(r"'(.*?)'", " ".join(caplog.messages))

    for read in (table.scan, table.aggregate, lambda **selection: table.scan(form="long", **selection)):
        assert warned(read(columns=["t", "typo"])) == ["typo"]
        assert warned(read(columns=["m:t"])) == []
    assert warned(table.scan(where=[("typo", ">", 1), ("t", ">", 1)])) == ["typo"]
    assert "typo" in warned(table.scan(columns=["t"], where=[("typo", ">", 1)]))
    assert warned(table.scan(where=[("m:t", ">", 99)])) == []
    with pytest.raises(tidemark.InvalidArgumentError, match="since or until"):
        table.scan(where=[("timestamp", ">", 1)]).to_arrow()


def test_sql_never_gets_names_that_differ_only_in_case(create):
    table = create()
    table.write(pa.table({"row": ["a"], "timestamp": [START], "t": [1.0], "Row": [3.0]}))
    assert table.scan().schema.names == ["row", "timestamp", "m:Row", "t"]
    table.write(pa.table({"row": ["a"], "timestamp": [START], "T": [2.0]}))
    for columns in (None, ["t", "T"], ["Row"]):
        with pytest.raises(tidemark.InvalidArgumentError, match="ignores case"):
            table.scan(columns=columns).to_reader()
    scan = table.scan(columns=["t", "m:T"])
    assert duckdb.sql('SELECT t, "m:T" FROM scan').fetchall() == [(1, 2)]
    assert scan.to_arrow().num_rows == 1 and table.scan(form="long").to_arrow().num_rows == 3


def test_a_wrong_region_name_is_reported_before_a_failover(node, create, caplog, monkeypatch):
    monkeypatch.setattr(tidemark._routing, "PROBE_TIMEOUT", LIMIT)
    monkeypatch.setattr(tidemark._routing, "PROBE_MAX_AGE", 0)
    name = create().name
    action = flight.Action("status", json.dumps({"table": name}).encode())
    [status] = flight.connect(f"grpc://{node.address}").do_action(action)
    region = json.loads(status.body.to_pybytes())["region"]
    with tidemark.connect({region: node.address, "misnamed": node.address}) as client:
        assert client.table(name).scan().to_arrow().num_rows == 0
    [warning] = caplog.messages
    assert "expects region misnamed" in warning


def test_nan_and_exact_floats_in_conditions(create):
    table = create()
    table.write(pa.table({"row": ["a", "b", "c"], "timestamp": [START] * 3, "t": [math.nan, 0.1 + 0.2, 0.3]}))
    for condition, rows in [(("t", ">", 0.3), "b"), (("t", "=", 0.1 + 0.2), "b")]:
        assert table.scan(where=[condition]).to_arrow()["row"].to_pylist() == list(rows)


def test_the_long_form_and_binary_keys(create):
    table = create("--family", "m:type=float64", "--family", "n:type=int64")
    table.write(pa.table({"row": [b"\xff"], "timestamp": [START], "t": [1.5], "n:i": [2]}), family="m")
    long = table.scan(prefix=b"\xff", form="long", row_type="binary").to_arrow()
    assert (long["value_float64"].to_pylist(), long["value_int64"].to_pylist()) == ([1.5, None], [None, 2])
    assert table.write(long).cells == 2
    assert table.scan(row_type="binary").schema.names == ["row", "timestamp", "m:t", "n:i"]
    assert table.scan().to_arrow()["row"].to_pylist() == [b"\xff"]
    with pytest.raises(tidemark.TidemarkError, match="UTF-8"):
        table.scan(row_type="string").to_arrow()


def test_a_default_family_applies_to_reads_and_writes(node, create):
    name = create("--family", "m:type=float64", "--family", "n:type=int64,layout=cells").name
    table = tidemark.connect(node.address).table(name, family="m")
    table.write(pa.table({"row": ["a"], "timestamp": [START], "t": [1.5], "n:i": [2]}))
    assert table.scan(where=[("t", ">", 1)]).to_arrow().column_names[2:] == ["t"]
    assert table.scan(columns="t", families="n").to_pandas()[["t", "n:i"]].values.tolist() == [[1.5, 2]]
    assert table.scan(form="long").to_arrow()["family"].to_pylist() == ["m"]
    assert table.aggregate("max").to_arrow().to_pylist() == [{"row": "a", "column": "t", "max": 1.5}]
    with pytest.raises(tidemark.TidemarkError, match="FAMILY_NOT_FOUND"):
        tidemark.connect(node.address).table(name, family="typo").scan().to_arrow()


def test_aggregates_equal_those_of_pandas(create):
    table, frame = create(), readings()
    table.write(frame)
    functions = ["count", "sum", "mean", "min", "max", "first", "last"]
    expected = frame.groupby(["row", pd.Grouper(level="timestamp", freq="1h")])["t"].agg(functions).reset_index()
    actual = table.aggregate(functions, every="1h").to_pandas()
    pd.testing.assert_frame_equal(actual.drop(columns="column"), expected, check_dtype=False)
    assert table.aggregate("sum", by_row=False, prefix="a").to_arrow().to_pylist() == [{"column": "t", "sum": 6}]


def test_duckdb_and_polars(create):
    table = create()
    table.write(pl.from_pandas(readings().reset_index()))
    scan = table.scan()
    for _ in range(2):
        assert duckdb.sql("SELECT count(*), sum(t) FROM scan").fetchall() == [(12, 66)]
    assert pl.DataFrame(scan)["t"].to_list() == list(range(12))


def test_partitions_survive_pickling_and_a_split(node, create):
    table = create()
    table.write(readings())
    partitions = pickle.loads(pickle.dumps(table.scan().partitions()))
    cli(node, "table", "split", table.name, "--at", "c")
    with tidemark.connect(node.address) as other:
        assert [sum(batch.num_rows for batch in other.read(partition)) for partition in partitions] == [4, 8]


def test_a_forked_process_is_told_to_use_spawn(node):
    script = (
        f"import os, tidemark; client = tidemark.connect({node.address!r}); client.tables()\n"
        "if os.fork(): os.wait(); client.tables()\n"
        "else:\n"
        "    try: client.tables()\n"
        "    except RuntimeError as error: print(error, flush=True)\n"
        "    finally: os._exit(0)"
    )
    assert "spawn" in subprocess.check_output([sys.executable, "-c", script], text=True, timeout=LIMIT)


def test_errors_have_the_servers_reason(node, create):
    table = create()
    with pytest.raises(tidemark.NotFoundError) as raised:
        tidemark.connect(node.address).table("missing").scan().to_arrow()
    assert raised.value.reason == "TABLE_NOT_FOUND"
    with pytest.raises(tidemark.InvalidArgumentError) as raised:
        table.write(readings().assign(count=0.5))
    assert raised.value.reason == "TYPE_MISMATCH" and "gRPC" not in str(raised.value)


def test_tls_certificates_tokens_and_grants(node, start_node, tmp_path):
    cli(node, "cert", "ca", "--cluster", "prod", "--dir", tmp_path)
    cli(node, "cert", "ca", "--cluster", "prod", "--dir", tmp_path / "other")
    address = free_address()
    cli(node, "cert", "node", "--region", "east", "--host", address.split(":")[0], "--name", "node", "--dir", tmp_path)
    cli(node, "cert", "admin", "ana", "--dir", tmp_path)
    ca, admin = tmp_path / "ca.crt", tmp_path / "admin-ana.crt"
    secure = start_node("--tls-ca", ca, "--tls-cert", tmp_path / "node.crt", address=address)
    secure.cli_args = ["--ca", str(ca), "--cert", str(admin)]
    cli(secure, "table", "create", "t", "--family", TYPED)
    tokens = {name: cli(secure, "token", "create", name, "--grant", f"{name}:t") for name in ("read", "write")}

    def connect(**credentials):
        return tidemark.connect(secure.address, **{"ca": ca, **credentials}).table("t")

    file = tmp_path / "token"
    file.write_text(tokens["read"])
    table = connect(token=file)
    assert table.scan().to_arrow().num_rows == 0
    with pytest.raises(tidemark.AccessError):
        table.write(readings())
    file.write_text(tokens["write"])
    table.write(readings())
    # A shell empties the file before `token create` writes to it.
    file.write_text("")
    table.write(readings())
    connect(token=tokens["write"]).write(readings())
    assert connect(cert=admin).scan().to_arrow().num_rows == 12
    cli(secure, "table", "alter", "t", "--changes", "1h")
    assert next(connect(cert=admin).changes()).checkpoint
    with pytest.raises(tidemark.AccessError, match="history"):
        next(connect(token=tokens["read"]).changes())
    rejected = {
        "CREDENTIALS_MISSING": {},
        "TOKEN_REJECTED": {"token": "wrong"},
        "TLS_FAILED": {"ca": tmp_path / "other" / "ca.crt"},
    }
    for reason, credentials in rejected.items():
        with pytest.raises(tidemark.TidemarkError) as raised:
            connect(**credentials).scan().to_arrow()
        assert raised.value.reason == reason


def test_a_renewed_certificate_is_used_without_a_failed_write(node, start_node, tmp_path, monkeypatch):
    monkeypatch.setattr("tidemark._transport.RELOAD_AFTER", 0)
    address = free_address()
    cli(node, "cert", "ca", "--cluster", "prod", "--dir", tmp_path)
    cli(node, "cert", "node", "--region", "east", "--host", address.split(":")[0], "--name", "node", "--dir", tmp_path)
    cli(node, "cert", "admin", "ana", "--dir", tmp_path)
    ca, admin = tmp_path / "ca.crt", tmp_path / "admin-ana.crt"
    secure = start_node("--tls-ca", ca, "--tls-cert", tmp_path / "node.crt", address=address)
    secure.cli_args = ["--ca", str(ca), "--cert", str(admin)]
    cli(secure, "table", "create", "t", "--family", TYPED)

    def install(extension):
        (tmp_path / f"own.{extension}").write_bytes(admin.with_suffix(f".{extension}").read_bytes())

    install("crt")
    install("key")
    table = tidemark.connect(secure.address, ca=ca, cert=tmp_path / "own.crt").table("t")
    table.write(readings())
    (tmp_path / "old.crt").write_bytes(admin.read_bytes())
    cli(node, "cert", "admin", "ana", "--dir", tmp_path, "--force")
    install("crt")
    table.write(readings())
    install("key")
    cli(secure, "cert", "revoke", tmp_path / "old.crt", "--yes")
    table.write(readings())


def bulky():
    """One tablet's worth that exceeds all buffers between server and client, so that a failure hits mid-stream."""
    frame = readings("ab", 600)
    return frame.assign(raw=[bytes([n % 251]) * 65_536 for n in range(len(frame))])


def assert_complete(first, reader):
    assert pa.Table.from_batches([first, *reader])["t"].to_pylist() == list(range(1200))


def test_a_scan_survives_a_restart(start_node):
    node = start_node()
    cli(node, "table", "create", "t", "--family", "m:type=float64,type.raw=bytes")
    table = tidemark.connect(node.address, timeout=LIMIT).table("t")
    table.write(bulky())
    reader = table.scan().to_reader()
    first = reader.read_next_batch()
    node.restart()
    assert_complete(first, reader)


def test_reads_and_writes_follow_a_switchover_and_survive_a_frozen_primary(start_node, caplog):
    east, west = start_node("--region", "east"), start_node("--region", "west", "--region-id", 2)
    cli(east, "peer", "add", "west", "--addresses", west.address)
    cli(west, "peer", "add", "east", "--addresses", east.address)
    cli(east, "table", "create", "t", "--family", "m:type=float64,type.raw=bytes")
    cli(east, "replication", "enable", "t", "--peer", "west", "--mode", "active-passive")
    table = tidemark.connect({"east": east.address, "west": west.address}, timeout=15).table("t")
    frame = bulky()
    table.write(frame[:10], wait_for_peer=20)
    cli(east, "dr", "switchover", "t", "--to", "west", "--yes")
    table.write(frame[10:])
    cli(west, "replication", "wait", "t")

    reader = table.scan().to_reader()
    first = reader.read_next_batch()
    assert "using region east" not in caplog.text
    west.freeze()
    assert_complete(first, reader)
    assert "using region east" in caplog.text

    west.kill()
    cli(east, "dr", "failover", "t", "--yes")
    assert table.write(readings("c")).records == 4
    assert table.scan(columns=["t"]).to_arrow().num_rows == 1204


def test_latest_limit_reverse_and_patterns_select_as_in_the_cli(node, create):
    table = create()
    table.write(readings("abcd"))
    for flags, arguments in [
        ("--latest 1", {"latest": 1}),
        ("--limit 3", {"limit": 3}),
        ("--reverse --limit 3 --latest 2", {"reverse": True, "limit": 3, "latest": 2}),
        ("--row-regex [bd] --limit 1", {"row_regex": "[bd]", "limit": 1}),
    ]:
        cells = json.loads(cli(node, "scan", table.name, *flags.split(), "--output", "json"))
        frame = table.scan(**arguments).to_pandas()
        assert list(frame["row"]) == [cell["row"] for cell in cells]
        assert set(zip(frame["timestamp"], frame["t"])) == {(pd.Timestamp(c["timestamp"]), c["value"]) for c in cells}


def test_a_created_table_takes_a_time_index_and_integer_ids(node):
    with tidemark.connect(node.address) as client:
        families = ["m:type=float64,ttl=36500d,default=true", "meta:type=string,max-versions=1"]
        table = client.create_table("created", families, split_at=["5"])
        client.create_table("created", families, split_at=["5"], if_not_exists=True)
        times = pd.date_range("2026-01-01", periods=48, freq="h", tz="Asia/Tokyo")
        table.write(pd.DataFrame({"row": 7, "t": 1.0}, times))
        table.write(pd.DataFrame({"row": [7], "meta:site": "oslo"}, times[:1]))
        day = {"columns": ["m:t"], "since": "2026-01-02", "timezone": "Asia/Tokyo", "every": "1d"}
        [total] = table.aggregate(["sum"], **day).to_pandas().to_dict("records")
        assert (total["row"], str(total["timestamp"]), total["sum"]) == ("7", "2026-01-02 00:00:00+09:00", 24)
        with pytest.raises(tidemark.TidemarkError, match="meta:site"):
            table.scan(columns=["m:t"], where=[("meta:site", "=", "oslo")]).to_pandas()


def test_generated_stubs_can_share_the_package(tmp_path):
    (tmp_path / "tidemark" / "v1").mkdir(parents=True)
    (tmp_path / "tidemark" / "v1" / "data_pb2.py").write_text("")
    code = "import tidemark.v1.data_pb2; tidemark.connect"
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True, timeout=LIMIT)


def test_a_scan_as_of_a_time_has_the_deleted_readings(node, create):
    table = create()
    cli(node, "table", "alter", table.name, "--history", "1h")
    table.write(readings())
    before = table.scan().to_arrow()
    then = pd.Timestamp.now("UTC").ceil("ms")
    cli(node, "delete", table.name, "--prefix", "b", "--yes")
    assert table.scan().to_arrow().num_rows == 8
    assert table.scan(as_of=then).to_arrow() == before
    with pytest.raises(tidemark.TidemarkError, match="history of these rows begins"):
        table.scan(as_of=START).to_arrow()
