"""Line protocol over HTTP, with InfluxDB's official client."""

from __future__ import annotations

import gzip
import http.client
import json
import socket
import subprocess
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest
from conftest import BIN_DIR, LIMIT, Node, cli, environment, free_address, wait_for
from influxdb_client import InfluxDBClient, Point
from influxdb_client.client.write_api import SYNCHRONOUS
from influxdb_client.rest import ApiException

import tidemark

FAMILY = "m:type=float64,type.status=string,type.count=int64,type.on=bool,layout=series"
SECONDS = 1_700_000_000
TIME = datetime.fromtimestamp(SECONDS, timezone.utc)
#: 1/256 of the memory of a test's node.
BODY_MAX = 4 << 20


@pytest.fixture
def address() -> str:
    return free_address()


@pytest.fixture
def server(start_node: Callable[..., Node], address: str) -> Node:
    node = start_node("--influx-listen", address)
    cli(node, "table", "create", "t", "--family", FAMILY)
    return node


def records(node: Node, table: str = "t") -> list[dict[str, Any]]:
    client = tidemark.connect(node.address)
    try:
        found = client.table(table).scan().to_arrow().to_pylist()
    finally:
        client.close()
    return [{name: value for name, value in record.items() if value is not None} for record in found]


def write(url: str, record: object, bucket: str = "t", precision: str = "s", **options: Any) -> None:
    with InfluxDBClient(url, org="any", timeout=int(LIMIT * 1000), **options) as client:
        client.write_api(SYNCHRONOUS).write(bucket, record=record, write_precision=precision)


def failure(url: str, record: object, **options: Any) -> tuple[int, dict[str, Any]]:
    with pytest.raises(ApiException) as raised:
        write(url, record, **options)
    return raised.value.status, json.loads(raised.value.body)


def post(
    address: str, body: bytes | Iterable[bytes], headers: dict[str, str] | None = None, query: str = "precision=s"
) -> int:
    connection = http.client.HTTPConnection(address, timeout=LIMIT)
    try:
        connection.request("POST", f"/api/v2/write?bucket=t&{query}", body, headers or {})
        return connection.getresponse().status
    finally:
        connection.close()


def failure_without_precision(address: str, line: str) -> str:
    connection = http.client.HTTPConnection(address, timeout=LIMIT)
    try:
        connection.request("POST", "/api/v2/write?bucket=t", line)
        return connection.getresponse().read().decode()
    finally:
        connection.close()


def test_points_keep_their_types_and_times(server: Node, address: str) -> None:
    url = f"http://{address}"
    fields = {"pressure": 2.5, "status": 'a "b"\nc', "count": 2**53 + 1, "on": True}
    for precision, use_gzip in [("s", False), ("ms", True), ("us", False), ("ns", True)]:
        point = Point("pump").tag("unit", precision).tag("id", "7").time(TIME, precision)
        for name, value in fields.items():
            point.field(name, value)
        write(url, point, precision=precision, enable_gzip=use_gzip)
    expected = [{"row": f"pump,id=7,unit={unit}", "timestamp": TIME, **fields} for unit in ["ms", "ns", "s", "us"]]
    assert records(server) == expected

    before = datetime.now(timezone.utc)
    write(url, "untimed v=1")
    slack = timedelta(seconds=1)
    assert before - slack <= records(server)[-1]["timestamp"] <= datetime.now(timezone.utc) + slack
    with InfluxDBClient(url) as client:
        assert client.ping()


def test_a_partial_write_stores_the_valid_lines(server: Node, address: str) -> None:
    lines = [f"a v=1 {SECONDS}", "nonsense", f'b v="text",w=2 {SECONDS}', f"c v=3 {SECONDS * 3}", f"d v=4 {SECONDS}"]
    status, body = failure(f"http://{address}", lines)
    assert (status, body["code"], body["line"]) == (400, "invalid", 2)
    summary, *causes = body["message"].splitlines()
    assert summary == "partial write: lines rejected: 3, cells written: 3"
    assert [cause.split(":")[0] for cause in causes] == ["line 2", "line 3", "line 4"]
    assert [record["row"] for record in records(server)] == ["a", "b", "d"]

    connection = http.client.HTTPConnection(server.admin_address, timeout=LIMIT)
    connection.request("GET", "/metrics")
    metrics = connection.getresponse().read().decode().splitlines()
    connection.close()
    assert {"tidemark_influx_rejected_lines_total 3", 'tidemark_influx_writes_total{status="400"} 1'} <= set(metrics)
    assert "the parameter precision" in failure_without_precision(address, f"a v=1 {SECONDS}")


def test_the_bucket_selects_the_table_and_the_family(server: Node, address: str) -> None:
    url, line = f"http://{address}", f"a v=1 {SECONDS}"
    cli(server, "table", "alter", "t", "--add-family", "n:type=float64")
    for bucket in ["missing", "t/missing"]:
        status, body = failure(url, line, bucket=bucket)
        assert (status, body["code"]) == (404, "not found") and "tidemark table" in body["message"]
    write(url, line, bucket="t/n")
    write(url, line)
    assert records(server) == [{"row": "a", "timestamp": TIME, "v": 1.0, "n:v": 1.0}]


def test_json_and_new_fields_need_no_declaration(server: Node, address: str) -> None:
    cli(server, "table", "alter", "t", "--set-family", "m:auto-types=true")
    assert post(address, f'a up=true,fw="1.10" {SECONDS}'.encode()) == 204
    message = json.dumps({"id": 7, "ts": SECONDS, "door": {"open": False}}).encode()
    assert post(address, message, query="precision=s&row={id}") == 204
    assert post(address, message, query="mapping=none") == 404
    assert records(server) == [
        {"row": "7", "timestamp": TIME, "door.open": False},
        {"row": "a", "timestamp": TIME, "up": True, "fw": "1.10"},
    ]


def test_a_rejected_request_writes_nothing(server: Node, address: str) -> None:
    line = f"a v=1 {SECONDS}\n".encode()
    largest = line + b"#" * (BODY_MAX - len(line))
    compressed = {"Content-Encoding": "gzip"}
    assert post(address, largest + b"#") == 413
    assert post(address, iter([largest, b"#"])) == 413
    assert post(address, gzip.compress(largest + b"#"), compressed) == 413
    assert post(address, gzip.compress(line)[:-4], compressed) == 400
    assert post(address, line, {"Origin": "https://example.com"}) == 403
    assert records(server) == []
    assert post(address, gzip.compress(largest), compressed) == 204
    assert len(records(server)) == 1


def test_a_body_without_a_length_is_not_acknowledged(server: Node, address: str) -> None:
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), LIMIT) as connection, connection.makefile("rb") as response:
        connection.sendall(b"POST /api/v2/write?bucket=t HTTP/1.0\r\n\r\na v=1")
        assert response.readline().split()[1] == b"411"


def test_no_reading_is_changed_or_dropped_silently(server: Node, address: str) -> None:
    url = f"http://{address}"
    write(url, f"a count=9007199254740993,status=1.50 {SECONDS}")
    assert "TYPE_MISMATCH" in failure(url, f'b v="NA" {SECONDS}')[1]["message"]
    assert "force_precision=true" in failure(url, f"b v=1 {SECONDS}", precision="ns")[1]["message"]
    assert records(server) == [{"row": "a", "timestamp": TIME, "count": 2**53 + 1, "status": "1.50"}]
    assert failure(url, ["c v=1", "c v=2"])[1]["line"] == 2

    assert "in 1970" in failure(url, "d v=1 1700")[1]["message"]
    assert post(address, b"d v=1 1700", query="precision=s&force_precision=true") == 204
    assert post(address, f"e v=1 {SECONDS}".encode(), query="precision=us&force_precision=true") == 204
    old = datetime.fromtimestamp(1700, timezone.utc)
    assert [record["timestamp"] for record in records(server)[-2:]] == [old, old]


def test_small_requests_cannot_exhaust_the_memory(server: Node, address: str) -> None:
    def peak() -> int:
        assert server._process
        status = Path(f"/proc/{server._process.pid}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) << 10

    fields, tags = b"a " + b"v=1," * 10**6 + b"v=1", b"a" + b",t=1" * 10**6 + b" v=1"
    too_far_ahead = f"a v=1 {SECONDS * 3}\n".encode() * 70_000
    before = peak()
    with ThreadPoolExecutor(8) as pool:
        for body in map(gzip.compress, [fields, tags, too_far_ahead]):
            statuses = [pool.submit(post, address, body, {"Content-Encoding": "gzip"}) for _ in range(8)]
            assert {status.result() for status in statuses} <= {400, 429}
    assert peak() - before < 200 << 20
    # A request that is alone has enough memory, even with the shortest lines.
    assert "more than 10000 tags and fields" in failure(f"http://{address}", fields)[1]["message"]
    assert post(address, gzip.compress(b"a v=1\n" * (BODY_MAX // 6)), {"Content-Encoding": "gzip"}) == 204


def test_some_of_too_many_requests_complete(server: Node, address: str) -> None:
    # The bodies fit into the memory together, but only a few can be mapped at a time.
    body = "".join(f"a,id={row} v=1 {SECONDS}\n" for row in range(8_000)).encode() + b"# padding\n" * 100_000
    with ThreadPoolExecutor(32) as pool:
        statuses = set(pool.map(lambda _: post(address, body), range(32)))
    assert 204 in statuses and statuses <= {204, 429}


def test_a_standby_asks_for_a_retry_that_succeeds_after_a_switchover(start_node: Callable[..., Node]) -> None:
    address = free_address()
    east = start_node("--region", "east")
    west = start_node("--region", "west", "--region-id", 2, "--influx-listen", address)
    cli(east, "peer", "add", "west", "--addresses", west.address)
    cli(west, "peer", "add", "east", "--addresses", east.address)
    cli(east, "table", "create", "t", "--family", FAMILY)
    cli(east, "replication", "enable", "t", "--peer", "west", "--mode", "active-passive")
    url, line = f"http://{address}", f"a v=1 {SECONDS}"
    # The invalid line must not make the agent discard the valid one.
    status, body = failure(url, [line, "nonsense"])
    assert (status, body["code"]) == (503, "unavailable") and "region east" in body["message"]
    cli(east, "dr", "switchover", "t", "--to", "west", "--yes")
    write(url, line)
    assert len(records(west)) == 1


def test_a_node_without_a_quorum_is_not_healthy(server: Node, address: str, tmp_path: Path) -> None:
    def health(address: str) -> int:
        with socket.socket() as probe:
            if probe.connect_ex((address.split(":")[0], int(address.split(":")[1]))):
                return 0
        connection = http.client.HTTPConnection(address, timeout=LIMIT)
        try:
            connection.request("GET", "/health")
            return connection.getresponse().status
        finally:
            connection.close()

    wait_for("readiness", lambda: health(address) == 200)
    other = free_address()
    alone = Node(tmp_path, ("--influx-listen", other, "--config", str(tmp_path / "seeds.toml")), {})
    seeds = enumerate([alone.address, free_address(), free_address()], 1)
    (tmp_path / "seeds.toml").write_text("".join(f'[[seeds]]\nid = {n}\naddress = "{seed}"\n' for n, seed in seeds))
    try:
        alone.start()
        wait_for("the listener", lambda: health(other))
        assert health(other) == 503
    finally:
        alone.kill()


def test_only_loopback_is_allowed_without_tls() -> None:
    command = [str(BIN_DIR / "tidemarkd"), "config", "check", "--influx-listen", "0.0.0.0:8086"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT, env=environment())
    assert done.returncode != 0 and "influx.listen is 0.0.0.0:8086" in done.stderr


def test_tokens_and_certificates_need_the_grant(start_node: Callable[..., Node], address: str, tmp_path: Path) -> None:
    def cert(*args: str) -> None:
        command = [str(BIN_DIR / "tidemark"), "cert", *args, "--dir", str(tmp_path)]
        subprocess.run(command, check=True, capture_output=True, timeout=LIMIT, env=environment())

    grpc = free_address(address.split(":")[0])
    cert("ca", "--cluster", "test")
    cert("node", "--region", "east", "--name", "node", "--host", address.split(":")[0])
    cert("admin", "alice")
    ca, admin = str(tmp_path / "ca.crt"), str(tmp_path / "admin-alice.crt")
    node = start_node("--influx-listen", address, "--tls-ca", ca, "--tls-cert", tmp_path / "node.crt", address=grpc)
    node.cli_args = ["--ca", ca, "--cert", admin]
    wait_for("the catalog", lambda: cli(node, "table", "list", "--output", "json", check=False))
    cli(node, "table", "create", "t", "--family", FAMILY)
    writer, reader = (cli(node, "token", "create", name, "--grant", f"{name}:t").strip() for name in ["write", "read"])

    url, line = f"https://{address}", f"denied v=1 {SECONDS}"
    assert failure(url, line, ssl_ca_cert=ca)[0] == 401
    assert failure(url, line, ssl_ca_cert=ca, token="wrong")[0] == 401
    assert failure(url, line, ssl_ca_cert=ca, token=reader)[0] == 403
    assert failure(url, line, ssl_ca_cert=ca, token=writer, bucket="missing")[0] == 403
    write(url, f"by-token v=1 {SECONDS}", ssl_ca_cert=ca, token=writer)
    write(url, f"by-cert v=1 {SECONDS}", ssl_ca_cert=ca, cert_file=admin, cert_key_file=admin[:-3] + "key")
    cli(node, "token", "revoke", "write", "--yes")
    assert failure(url, line, ssl_ca_cert=ca, token=writer)[0] == 401
    stored = cli(node, "scan", "t")
    assert "by-token" in stored and "by-cert" in stored and "denied" not in stored


def test_telegraf_keeps_a_batch_for_a_missing_table(server: Node, address: str) -> None:
    for path, agent in [("/write?db=missing", "curl"), ("/api/v2/write?bucket=missing", "Telegraf/1.40")]:
        connection = http.client.HTTPConnection(address, timeout=LIMIT)
        connection.request("POST", path, "a v=1", {"User-Agent": agent})
        response = connection.getresponse()
        assert (response.status, json.loads(response.read())["code"]) == (503, "not found")
        connection.close()


def test_a_tag_becomes_an_attribute_and_a_wrong_name_is_shown(server: Node, address: str) -> None:
    cli(server, "table", "create", "ups", "--family", "m:type=float64,default=true", "--family", "meta:type=string")
    connection = http.client.HTTPConnection(address, timeout=LIMIT)
    path = "/api/v2/write?bucket=ups&precision=s&row={serial}&rename=site=meta:site&exclude=laod"
    connection.request("POST", path, f"ups,serial=u1,site=oslo load=20 {SECONDS}")
    response = connection.getresponse()
    assert (response.status, response.getheader("Tidemark-Unmatched")) == (204, "exclude laod")
    connection.close()
    assert "u1" in cli(server, "state", "ups", "--attribute", "meta:site=oslo")


def test_many_small_json_messages_fit_into_one_request(server: Node, address: str) -> None:
    messages = [{"id": n % 100, "ts": SECONDS + n, "v": 1} for n in range(40_000)]
    assert post(address, json.dumps(messages).encode(), query="precision=s&row={id}") == 204
    assert len(records(server)) == len(messages)
