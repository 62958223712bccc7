"""Starts gateways, and loads the same sparse readings into Tidemark and DuckDB."""

import math
import random
import runpy
import subprocess
import urllib.request
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

import duckdb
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
def duck():
    """The relations as the guide defines them."""
    duck = duckdb.connect()
    duck.execute("SET TimeZone = 'UTC'; SET default_null_order = 'nulls_last_on_asc_first_on_desc'")
    duck.execute("CREATE SCHEMA telemetry; CREATE MACRO measurement(key) AS split_part(key, ',', 1)")
    duck.execute("CREATE MACRO tag(key, name) AS nullif(regexp_extract(key, ',' || name || '=([^,]*)', 1), '')")
    duck.execute("CREATE MACRO date_bin(stride, moment, origin) AS time_bucket(stride, moment, origin)")
    for family, records in [("m", make_readings()), ("meta", make_metadata())]:
        duck.register("records", records)
        names = records.column_names[2:]

        def fields(value):
            no_nan = {name: "nullif({}, 'nan') + 0" for name, kind in COLUMNS.items() if kind == "float64"}
            return ", ".join(no_nan.get(name, "{}").format(value.format(name)) + f" AS {name}" for name in names)

        duck.execute(f"CREATE TABLE telemetry.{family} AS SELECT row, timestamp, {fields('{}')} FROM records")
        latest = f"row, max(records.timestamp) AS timestamp, {fields('arg_max({}, records.timestamp)')}"
        duck.execute(f"CREATE TABLE telemetry.{family}_latest AS SELECT {latest} FROM records GROUP BY row")
        cells = [
            f"SELECT row, '{name}' AS qualifier, timestamp, kept.{name} AS value_{COLUMNS.get(name, 'string')} "
            f"FROM records JOIN telemetry.{family} kept USING (row, timestamp) WHERE records.{name} IS NOT NULL"
            for name in names
        ]
        duck.execute(f"CREATE TABLE telemetry.{family}_cells AS " + " UNION ALL BY NAME ".join(cells))
    return duck


def ask_duck(duck, query):
    return list(zip(*(column.to_pylist() for column in duck.sql(query).to_arrow_table().columns)))


def comparable(records, digits=10):
    """Sorted, with numbers rounded and times as instants."""

    def value(it):
        if it is None or isinstance(it, str):
            return repr(it)
        return it.astimezone(UTC).isoformat() if isinstance(it, datetime) else f"{float(it) + 0.0:.{digits}g}"

    return sorted(tuple(map(value, record)) for record in records)


def scans(connection, query):
    """What the nodes do for a query."""
    plan = "\n".join(text for _, text in connection.execute(f"EXPLAIN ANALYZE {query}"))
    return "\n".join(line.strip() for line in plan.splitlines() if "TidemarkScan" in line)
