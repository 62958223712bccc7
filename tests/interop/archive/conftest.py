"""Archivers, Azurite, a Kafka broker, and the two engines that read an archive."""

import base64
import hmac
import os
import re
import runpy
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path
from urllib.parse import quote, urlencode

import duckdb
import duckdb_extension_delta
import pytest
import tidemark

REPOSITORY = Path(__file__).resolve().parents[3]
_NODES = runpy.run_path(str(REPOSITORY / "client/python/tests/conftest.py"))
BIN_DIR, LIMIT, cli, environment, free_address, node, start_node, wait_for = (
    _NODES[name] for name in "BIN_DIR LIMIT cli environment free_address node start_node wait_for".split()
)

VALUES = "value_float64, value_int64, value_bool, value_string, value_bytes"
BROKER = """
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@{controller}
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://{plain},CONTROLLER://{controller}
advertised.listeners=PLAINTEXT://{plain}
log.dirs=data
offsets.topic.num.partitions=1
offsets.topic.replication.factor=1
group.initial.rebalance.delay.ms=0
"""


def fetch(url, method="GET"):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(url, method=method), timeout=LIMIT) as response:
        return response.read()


def archive(*arguments):
    """Runs `tidemark-archive` to its end."""
    command = [BIN_DIR / "tidemark-archive", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT, env=environment())


def succeed(*arguments):
    """Runs `tidemark-archive`, which must succeed, and returns its stdout."""
    done = archive(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def backfill(node, table, url, *flags):
    return succeed("backfill", table, "--to", url, "--address", node.address, *flags)


def start_regions(start_node, env={}):
    east = start_node("--region", "east", env=env)
    west = start_node("--region", "west", "--region-id", 2, env=env)
    cli(east, "peer", "add", "west", "--addresses", west.address)
    cli(west, "peer", "add", "east", "--addresses", east.address)
    return east, west


@pytest.fixture
def spawn(tmp_path):
    """Starts a process with a `log`. It is killed when the test ends."""
    processes = []

    def start(*command, env={}):
        log = tmp_path / f"{len(processes)}-{Path(command[0]).name}.log"
        with log.open("w") as file:
            options = {"stdout": file, "stderr": file, "cwd": tmp_path, "env": environment() | env}
            processes.append(subprocess.Popen(list(map(str, command)), **options))
        processes[-1].log = log
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait(LIMIT)
        print(f"--- {process.log}\n{process.log.read_text()[-1500:]}")


class Archiver:
    """A `tidemark-archive run` that commits every second, unless it has another `interval`."""

    def __init__(self, spawn, address, table, url, *flags, env={}, interval="1s", create=True):
        self.metrics = free_address()
        flags = ["--address", address, "--interval", interval, "--metrics-listen", self.metrics, *flags]
        if create:
            flags.append("--create")
        self.process = spawn(BIN_DIR / "tidemark-archive", "run", table, "--to", url, *flags, env=env)
        wait_for("the archiver", lambda: self.is_running() and "archiving table" in self.process.log.read_text())

    def is_running(self):
        assert self.process.poll() is None, self.process.log.read_text()
        return True

    def metric(self, name):
        self.is_running()
        text = fetch(f"http://{self.metrics}/metrics").decode()
        return float(re.search(rf"^tidemark_archive_{name}{{.*}} (.*)$", text, re.MULTILINE)[1])

    def is_healthy(self):
        try:
            fetch(f"http://{self.metrics}/healthz")
        except urllib.error.HTTPError:
            return False
        return True

    def catch_up(self):
        """Waits until the archive has what its region has now."""
        start = time.time()
        wait_for("the archive", lambda: self.has_passed(start, time.time()))
        return self

    def has_passed(self, start, now):
        return now - self.metric("lag_seconds") > start and not self.metric("snapshots_pending")

    def stop(self):
        self.process.terminate()
        assert self.process.wait(LIMIT) == 0, self.process.log.read_text()


class Azurite:
    """The container `lake`."""

    def __init__(self, spawn):
        key, address = b"the key of the account", free_address("127.0.0.1")
        flags = f"--blobPort {address.split(':')[1]} --inMemoryPersistence --skipApiVersionCheck --disableTelemetry"
        accounts = {"AZURITE_ACCOUNTS": f"plant:{base64.b64encode(key).decode()}"}
        process = spawn(os.environ["TIDEMARK_TEST_AZURITE"], *flags.split(), "--silent", env=accounts)
        wait_for("Azurite", lambda: "successfully listens" in process.log.read_text())
        signature = base64.b64encode(hmac.digest(key, b"plant\nrcl\nb\nco\n\n2999-01-01\n\n\n2019-12-12\n", "sha256"))
        self.sas = urlencode(dict(sp="rcl", ss="b", srt="co", se="2999-01-01", sv="2019-12-12", sig=signature))
        self.container = f"http://{address}/plant/lake"
        fetch(f"{self.container}?restype=container&{self.sas}", "PUT")
        self.variables = {
            "AZURE_STORAGE_ENDPOINT": f"http://{address}/plant",
            "AZURE_ALLOW_HTTP": "true",
            "AZURE_STORAGE_ACCOUNT_NAME": "plant",
            "AZURE_STORAGE_ACCOUNT_KEY": base64.b64encode(key).decode(),
            "NO_PROXY": "*",
        }

    def download(self, directory):
        """Copies every blob, because the engines would need further plugins for Azurite."""
        listing = fetch(f"{self.container}?restype=container&comp=list&{self.sas}").decode()
        assert "<NextMarker/>" in listing
        for name in re.findall("<Name>(.*?)</Name>", listing):
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_bytes(fetch(f"{self.container}/{quote(name)}?{self.sas}"))


@pytest.fixture
def broker(spawn, tmp_path):
    """Its address."""
    addresses = {name: free_address("127.0.0.1") for name in ("plain", "controller")}
    (tmp_path / "settings").write_text(BROKER.format(**addresses))
    java = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp", os.environ["TIDEMARK_TEST_KAFKA"] + "/*"]
    format = ["kafka.tools.StorageTool", "format", "--config", "settings", "--cluster-id", "A" * 21 + "g"]
    assert spawn(*java, *format).wait(LIMIT) == 0
    process = spawn(*java, "kafka.Kafka", "settings")
    wait_for("the broker", lambda: "Kafka Server started" in process.log.read_text())
    return addresses["plain"]


@pytest.fixture(scope="session")
def spark(tmp_path_factory):
    from pyspark.sql import SparkSession

    settings = {
        "spark.driver.extraClassPath": os.environ["TIDEMARK_TEST_DELTA"] + "/*",
        "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1",
        "spark.driver.host": "127.0.0.1",
        "spark.ui.enabled": "false",
        "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
        "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
        "spark.sql.shuffle.partitions": "1",
        "spark.sql.sources.parallelPartitionDiscovery.parallelism": "1",
        "spark.databricks.delta.snapshotPartitions": "1",
        "spark.databricks.delta.retentionDurationCheck.enabled": "false",
        "spark.sql.warehouse.dir": str(tmp_path_factory.mktemp("warehouse")),
        # Not UTC, so that a time that loses its zone shows.
        "spark.sql.session.timeZone": "Asia/Kolkata",
    }
    session = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()
    yield session
    session.stop()


def view(dialect, directory):
    return archive("view", "--from", directory, "--dialect", dialect).stdout


def connect_duckdb(directory):
    connection = duckdb.connect()
    [extension] = Path(duckdb_extension_delta.__path__[0]).rglob("delta.duckdb_extension")
    connection.execute(f"LOAD '{extension}'")
    connection.execute(view("duckdb", directory))
    return connection


def count_records(directory, condition="true"):
    """Counts the records of the Delta table, including the repeated ones."""
    query = f"SELECT count(*) FROM delta_scan('{directory}') WHERE {condition}"
    return connect_duckdb(directory).execute(query).fetchone()[0]


def readings(records):
    """Sorted tuples of the row, the family, the qualifier, the microseconds, and the value with its type."""

    def reading(row, family, qualifier, micros, *values):
        [(kind, value)] = [it for it in enumerate(values) if it[1] is not None]
        qualifier = qualifier.encode() if isinstance(qualifier, str) else bytes(qualifier)
        return bytes(row), family, qualifier, micros, kind, bytes(value) if isinstance(value, bytearray) else value

    return sorted(reading(*record) for record in records)


def in_duckdb(directory, condition="true"):
    query = f"SELECT row, family, qualifier, epoch_us(timestamp), {VALUES} FROM readings WHERE {condition}"
    return readings(connect_duckdb(directory).execute(query).fetchall())


def in_spark(spark, directory, condition="true"):
    spark.sql(view("spark", directory))
    query = f"SELECT row, family, qualifier, unix_micros(timestamp), {VALUES} FROM readings WHERE {condition}"
    return readings(spark.sql(query).collect())


def in_table(node, table, **selection):
    with tidemark.connect(node.address, timeout=LIMIT) as client:
        cells = client.table(table).scan(form="long", row_type="binary", **selection).to_reader().read_all()
    columns = f"row, family, qualifier, epoch_us(timestamp), {VALUES}"
    return readings(duckdb.from_arrow(cells).project(columns).fetchall())
