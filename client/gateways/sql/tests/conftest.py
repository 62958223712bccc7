"""Starts gateways, and loads the same sparse readings into Tidemark and PostgreSQL, which is the oracle."""

import math
import os
import random
import runpy
import shutil
import signal
import subprocess
import tempfile
import urllib.request
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import psycopg
import pyarrow as pa
import pytest

import tidemark

REPOSITORY = Path(__file__).resolve().parents[4]
_NODES = runpy.run_path(str(REPOSITORY / "client/python/tests/conftest.py"))
BIN_DIR, LIMIT, Node, cli, environment, free_address, start_node, wait_for = (
    _NODES[name] for name in "BIN_DIR LIMIT Node cli environment free_address start_node wait_for".split()
)

NOW = datetime.now(UTC).replace(minute=0, second=0, microsecond=0)
ROWS = [f"device-{number}" for number in range(8, 22)]
ROWS += ["pump,site=oslo", "pump,line=2,site=oslo", "pumps,site=oslo2", "fan,website=oslo", "vifte_ø,site=tromsø"]
SITES = ["oslo", "bergen", "tromsø"]
COLUMNS = {"temperature": "float64", "humidity": "float64", "energy": "int64", "state": "string", "ok": "bool"}
FAMILIES = ["--family", "m:type=float64,ttl=90d", "--family", "meta:type=string,max-versions=3"]


class Gateway:
    """A `tidemark-sql` process, as a context manager."""

    def __init__(self, node, *flags, address=None):
        address, self.metrics = address or free_address(), free_address()
        self.host, self.port = address.split(":")
        self.options = {"host": self.host, "port": self.port}
        flags = ["--address", node.address, "--listen", address, "--metrics-listen", self.metrics, *map(str, flags)]
        self.process = subprocess.Popen([BIN_DIR / "tidemark-sql", *flags], env=environment())

    def __enter__(self):
        wait_for("the gateway", lambda: self.process.poll() is not None or page(self.metrics, "readyz"))
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait(LIMIT)

    def connect(self, **options):
        return psycopg.connect(**{"autocommit": True, **self.options, **options})


def page(address, path):
    try:
        return urllib.request.urlopen(f"http://{address}/{path}", timeout=LIMIT).read().decode()
    except OSError:
        return ""


def make_readings():
    """Each column is missing in some records, and in some rows altogether. Times fall on and beside bucket bounds."""
    rng, records = random.Random(1), {}
    for row in ROWS:
        shares = {name: 0.7 if row == "device-17" else rng.choice([0, 0.2, 0.7, 1]) for name in COLUMNS}
        for _ in range(60):
            time = NOW - timedelta(minutes=5 * rng.randrange(600), microseconds=rng.choice([0, 0, 1, -1, 31_000_000]))
            special = rng.choice([math.nan, math.nan, 0.0, -0.0])
            values = [special if rng.random() < 0.2 else rng.randrange(-40, 400) / 4 for _ in range(2)]
            values += [rng.randrange(-5, 100), rng.choice(["on", "off", ""]), rng.random() < 0.5]
            cells = {name: value for name, value in zip(COLUMNS, values) if rng.random() < shares[name]}
            if cells:
                records[time, row] = {"row": row, "timestamp": time, **cells}
    schema = pa.schema([("row", "string"), ("timestamp", pa.timestamp("us", "UTC")), *COLUMNS.items()])
    return pa.Table.from_pylist([record for _, record in sorted(records.items())], schema)


def make_metadata():
    """Devices have moved between sites. Some have none, and one has no readings."""
    rng, records = random.Random(2), []
    for row in [*ROWS[2:], "spare"]:
        for age in range(3):
            cell = {"model": rng.choice("ab")} if rng.random() < 0.4 else {"site": rng.choice(SITES)}
            records.append({"row": row, "timestamp": NOW - timedelta(days=age), "site": None, "model": None, **cell})
    return pa.Table.from_pylist(records)


def create_table(node, **credentials):
    types = "".join(f",type.{name}={kind}" for name, kind in COLUMNS.items() if kind != "float64")
    cli(node, "table", "create", "telemetry", "--family", FAMILIES[1] + types, *FAMILIES[2:], "--split-at", "device-14")
    table = tidemark.connect(node.address, **credentials).table("telemetry")
    table.write(make_metadata(), family="meta")
    return table


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    """A node whose table is split, and has readings both in sealed blocks and in its head."""
    node = Node(tmp_path_factory.mktemp("node"), (), {})
    with ExitStack() as stack:
        stack.callback(node.kill)
        node.start()
        table, readings = create_table(node), make_readings()
        late = [at % 5 == 0 for at in range(readings.num_rows)]
        # A small head is not worth a seal.
        for _ in range(8):
            table.write(readings.filter([not it for it in late]), family="m")
        seals = 'tidemark_series_seals_total{table="telemetry"} '
        wait_for("a seal", lambda: page(node.admin_address, "metrics").partition(seals)[2][:1] not in "0")
        cli(node, "table", "split", "telemetry", "--at", "pump")
        table.write(readings.filter(late), family="m")
        yield node


@pytest.fixture(scope="session")
def gateway(node):
    with Gateway(node) as gateway:
        yield gateway


@pytest.fixture
def connection(gateway):
    with gateway.connect() as connection:
        yield connection


@pytest.fixture(scope="session")
def postgres_options():
    """A PostgreSQL with the relations as the guide defines them."""
    programs = Path(shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"))).resolve().parent
    host, port = free_address().split(":")
    options = {"host": host, "port": port, "user": "ana", "dbname": "postgres", "autocommit": True}
    with ExitStack() as stack:
        home = stack.enter_context(tempfile.TemporaryDirectory())
        # It refuses to run as root.
        owner = {"user": "nobody"} if os.geteuid() == 0 else {}
        shutil.chown(home, owner.get("user", os.geteuid()))
        create = [programs / "initdb", "-N", "-Atrust", "-Uana", "-EUTF8", "--lc-collate=C", "--lc-ctype=C.UTF-8", home]
        subprocess.run(create, check=True, cwd=home, timeout=LIMIT, **owner)
        address = ["-h", host, "-p", port]
        flags = ["-D", home, "-k", home, *address, "--jit=off", "--timezone=UTC", "--log_min_messages=fatal"]
        server = subprocess.Popen([programs / "postgres", *flags], cwd=home, **owner)
        stack.callback(server.wait, LIMIT)
        stack.callback(server.send_signal, signal.SIGINT)
        wait_for("PostgreSQL", lambda: subprocess.run([programs / "pg_isready", "-q", *address]).returncode == 0)
        with psycopg.connect(**options) as postgres:
            postgres.execute((Path(__file__).parent / "oracle.sql").read_text())
            for family, records in [("m", make_readings()), ("meta", make_metadata())]:
                load(postgres, f"telemetry.{family}", records)
        yield options


def load(postgres, relation, records):
    types = {"float64": "float8", "int64": "int8", "string": "text", "bool": "bool"}
    kinds = {name: COLUMNS.get(name, "string") for name in sorted(records.column_names[2:])}
    columns = ", ".join(f"{name} {types[kind]}" for name, kind in kinds.items())
    postgres.execute(f"CREATE TABLE sent (row text, timestamp timestamptz, {columns})")
    with postgres.cursor().copy("COPY sent FROM STDIN") as copy:
        for record in records.to_pylist():
            copy.write_row([record[name] for name in ["row", "timestamp", *kinds]])

    def shown(name, value):
        return f"nullif({value}, 'NaN') + 0" if kinds[name] == "float64" else value

    def newest(name):
        return f"first({name} ORDER BY timestamp DESC) FILTER (WHERE {name} IS NOT NULL)"

    def cell(name):
        values = [f"{shown(name, name) if it == kinds[name] else 'NULL'}::{types[it]} AS value_{it}" for it in types]
        return f"SELECT row, '{name}' AS qualifier, timestamp, {', '.join(values)} FROM sent WHERE {name} IS NOT NULL"

    readings = ", ".join(f"{shown(name, name)} AS {name}" for name in kinds)
    latest = ", ".join(f"{shown(name, newest(name))} AS {name}" for name in kinds)
    postgres.execute(f"""
        CREATE TABLE {relation} AS SELECT row, timestamp, {readings} FROM sent ORDER BY 1, 2;
        CREATE TABLE {relation}_latest AS SELECT row, max(timestamp) AS timestamp, {latest} FROM sent GROUP BY row;
        CREATE TABLE {relation}_cells AS {" UNION ALL ".join(map(cell, kinds))};
        DROP TABLE sent""")


@pytest.fixture
def postgres(postgres_options):
    with psycopg.connect(**postgres_options) as connection:
        yield connection


def same(a, b):
    """Equal, apart from the rounding of sums."""
    if isinstance(a, list | tuple) and isinstance(b, list | tuple):
        return len(a) == len(b) and all(map(same, a, b))
    if isinstance(a, float | Decimal) and isinstance(b, float | Decimal):
        return math.isclose(a, b, rel_tol=1e-12, abs_tol=1e-9) or (a != a and b != b)
    if isinstance(a, datetime) and isinstance(b, datetime) and a.tzinfo and b.tzinfo:
        return a.timestamp() == b.timestamp()
    return a == b


def difference(ours, postgres, query, parameters=None, *, theirs=None, is_ordered=False, binary=False):
    """Describes how the names, types or records of the answers differ, if they do. Errors are raised."""

    def order(value):
        if isinstance(value, float | Decimal):
            return f"{round(float(value), 5) + 0.0:.12g}"
        return str(value.timestamp() if isinstance(value, datetime) else value)

    answers = []
    for store, text in (postgres, theirs or query), (ours, query):
        cursor = store.execute(text, parameters, binary=binary, prepare=False)
        records = cursor.fetchall() if is_ordered else sorted(cursor, key=lambda record: list(map(order, record)))
        answers.append([[(it.name, it.type_code) for it in cursor.description], *records, "no more"])
    pairs = (f"{query}\n  PostgreSQL: {a}\n  Tidemark:   {b}" for a, b in zip(*answers) if not same(a, b))
    return next(pairs, None)


def scans(connection, query):
    """What the nodes do for a query."""
    plan = "\n".join(text for _, text in connection.execute(f"EXPLAIN ANALYZE {query}"))
    return "\n".join(line.strip() for line in plan.splitlines() if "TidemarkScan" in line)
