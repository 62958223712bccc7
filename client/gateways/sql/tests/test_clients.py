"""psql, psycopg, SQLAlchemy and JDBC over TLS, each with a token as its password."""

import os
import select
import subprocess
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pandas
import psycopg
import pytest
import sqlalchemy
from conftest import BIN_DIR, LIMIT, NOW, Gateway, Node, cli, create_table, free_address, make_readings, wait_for
from psycopg import errors

COUNT = make_readings().num_rows
CONNECTIONS_MAX = 12


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """A gateway whose options have a token for `telemetry`, but not for `secret`."""
    home, address = tmp_path_factory.mktemp("secure"), free_address()
    ca, admin = home / "ca.crt", home / "admin-ana.crt"
    node = Node(home, ["--tls-ca", ca, "--tls-cert", home / "node.crt"], {})
    for directory, host in (home, node.host), (home / "sql", address.split(":")[0]):
        cli(node, "cert", "ca", "--cluster", "prod", "--dir", directory)
        cli(node, "cert", "node", "--region", "east", "--host", host, "--name", "node", "--dir", directory)
    cli(node, "cert", "admin", "ana", "--dir", home)
    node.cli_args = ["--ca", ca, "--cert", admin]
    with ExitStack() as stack:
        stack.callback(node.kill)
        node.start()
        create_table(node, ca=ca, cert=admin).write(make_readings(), family="m")
        cli(node, "table", "create", "secret", "--family", "m")
        flags = ["--ca", ca, "--tls-cert", home / "sql/node.crt", "--max-connections", CONNECTIONS_MAX]
        gateway = stack.enter_context(Gateway(node, *flags, address=address))
        token = cli(node, "token", "create", "ana", "--grant", "read:telemetry").strip()
        gateway.options.update(password=token, sslmode="verify-full", sslrootcert=str(home / "sql/ca.crt"))
        gateway.node = node
        yield gateway


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    "command, shown",
    [
        (r"\dt", "telemetry|m_latest|table"),
        (r"\dt telemetry.*", "telemetry|meta|table"),
        (r"\d", "telemetry|m_cells|table"),
        (r"\d+ telemetry.m", "energy|bigint"),
        (r"\dt+", "telemetry|m|table"),
        (r"\df time_bucket", "interval, timestamp with time zone"),
        (r"\l", "tidemark|"),
        (r"\dn", "telemetry|"),
        (r"\d telemetry.m", "temperature|double precision"),
        (r"\d telemetry.meta_latest", "timestamp|timestamp with time zone"),
        ("SELECT count(*) FROM telemetry.m", f"count\n{COUNT}\n"),
    ],
)
def test_psql(secure, command, shown):
    output = run("psql", "-XA", psycopg.conninfo.make_conninfo(**secure.options), "-c", command)
    assert shown in output and "secret" not in output, output


@pytest.mark.parametrize("mark", ["%s", "%t", "%b"])
def test_psycopg_parameters_equal_literals(secure, mark):
    query = (
        "SELECT row, time_bucket({}, timestamp), avg(temperature), count(*) FROM telemetry.m WHERE row = ANY({}) "
        "AND row <> {} AND timestamp < {} AND temperature > {} AND ok = {} GROUP BY 1, 2 ORDER BY 1, 2 LIMIT {}"
    )
    values = [timedelta(hours=25), ["device-17", "a,'b"], "x'; --", NOW, 9.5, True, 2]
    literals = ["'25 hours'", "ARRAY['device-17']", "'x'", f"'{NOW}'", 9.5, True, 2]
    with secure.connect(autocommit=False) as connection:
        expected = connection.execute(query.format(*literals)).fetchall()
        for binary in False, True:
            found = connection.execute(query.format(*[mark] * 7), values, prepare=True, binary=binary).fetchall()
            assert found == expected != []
        with pytest.raises(errors.DivisionByZero):
            connection.execute(f"SELECT energy / {mark} FROM telemetry.m", [0])
        connection.rollback()
        values = (None, b"\0\xff", NOW.date(), 0.1 + 0.2, NOW)
        assert connection.execute("SELECT " + ", ".join([mark] * 5), values).fetchone() == values


def test_sqlalchemy_and_pandas(secure):
    engine = sqlalchemy.create_engine("postgresql+psycopg://", connect_args=secure.options)
    frame = pandas.read_sql("SELECT * FROM telemetry.m", engine)
    assert len(frame) == COUNT and frame.temperature.dtype == "float64" and frame.timestamp.dt.tz is not None
    query = sqlalchemy.text("SELECT row FROM telemetry.m_latest WHERE row = :row")
    assert list(pandas.read_sql(query, engine, params={"row": "device-17"}).row) == ["device-17"]
    assert "m_latest" in sqlalchemy.inspect(engine).get_table_names("telemetry")
    engine.dispose()


def test_jdbc(secure):
    url = "jdbc:postgresql://{host}:{port}/tidemark?sslmode={sslmode}&sslrootcert={sslrootcert}".format(**secure.options)
    program = ["-Duser.timezone=Europe/Oslo", "-cp", os.environ["TIDEMARK_TEST_JDBC"], Path(__file__).parent / "Jdbc.java"]
    lines = run("java", *program, url, secure.options["password"]).splitlines()
    assert {"schema telemetry", "table m_latest", "column temperature float8", "parameters 3"} <= set(lines), lines
    assert "column timestamp timestamptz" in lines and "schema secret" not in lines
    assert lines.count(f"records {COUNT}") == 7


def test_a_caller_has_only_its_own_grants_and_settings(secure):
    for options, problem in ({"password": "wrong"}, "token"), ({"sslmode": "disable"}, "requires TLS"):
        with pytest.raises(psycopg.OperationalError, match=problem):
            secure.connect(**options)
    token = cli(secure.node, "token", "create", "bo", "--grant", "read:secret", "--grant", "write:telemetry").strip()
    tables = "SELECT DISTINCT table_schema FROM information_schema.columns WHERE table_name = 'm'"
    with secure.connect() as ana, secure.connect(password=token) as bo:
        for caller, own, other in (bo, "secret", "telemetry"), (ana, "telemetry", "secret"):
            assert caller.execute(tables).fetchall() == [(own,)]
            assert caller.execute("SHOW TimeZone").fetchone() == ("UTC",)
            caller.execute(f"SET TIME ZONE 'Asia/Tokyo'; SELECT count(*) FROM {own}.m")
            with pytest.raises(errors.InsufficientPrivilege):
                caller.execute(f"SELECT count(*) FROM {other}.m")
        cli(secure.node, "token", "revoke", "bo", "--yes")
        with pytest.raises(errors.InvalidPassword):
            bo.execute("SELECT count(*) FROM secret.m")


def test_one_token_cannot_take_the_gateway_from_the_others(secure):
    def token(name, grant):
        return cli(secure.node, "token", "create", name, "--grant", grant).strip()

    with pytest.raises(psycopg.OperationalError, match="may not read"):
        secure.connect(password=token("device", "write:telemetry"))
    greedy = token("greedy", "read:telemetry")
    with ExitStack() as stack:
        held = [stack.enter_context(secure.connect(password=greedy)) for _ in range(CONNECTIONS_MAX // 2)]
        with pytest.raises(psycopg.OperationalError, match="this token has"):
            secure.connect(password=greedy)
        secure.connect().close()
        cli(secure.node, "token", "revoke", "greedy", "--yes")
        for connection in held:
            wait_for("the gateway to end it", lambda: select.select([connection], [], [], 0)[0])
            with pytest.raises(psycopg.OperationalError):
                connection.execute("SELECT 1")


def test_other_machines_need_tls_and_passwords():
    done = subprocess.run([BIN_DIR / "tidemark-sql", "--listen", "0.0.0.0:0"], capture_output=True, timeout=LIMIT)
    assert done.returncode == 1 and b"--insecure" in done.stderr
