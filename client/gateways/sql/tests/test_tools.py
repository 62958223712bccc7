"""Drivers and libraries, with their default settings, see the same in Tidemark as in PostgreSQL."""

import asyncio
import json
import os
import subprocess
from datetime import timedelta

import asyncpg
import pandas
import polars
import psycopg
import pyodbc
import pytest
import sqlalchemy
from adbc_driver_postgresql import dbapi as adbc
from conftest import LIMIT, NOW

QUERY = "SELECT *, energy / 4.0 AS quarter, timestamp::date AS day FROM telemetry.m_latest ORDER BY row"
COLUMNS = """SELECT column_name, ordinal_position, data_type, udt_name, numeric_precision
             FROM information_schema.columns WHERE table_schema = 'telemetry' AND table_name = 'm' ORDER BY 2"""
NODE = """
const client = new (require("pg").Client)(process.argv[1]);
const ask = async (text, values) => (await client.query(text, values)).rows;
client.connect().then(async () => {
    const query = "SELECT row, timestamp, energy * $1 AS scaled, ok FROM telemetry.m WHERE row = ANY($2)";
    const rows = await ask(query + " AND timestamp < $3 ORDER BY 1, 2 LIMIT $4", [3, ["device-17"], new Date(2e12), 5]);
    console.log(JSON.stringify([rows, await ask(process.argv[2])]));
    await client.end();
});
"""


def with_sqlalchemy(url):
    engine = sqlalchemy.create_engine(url.replace(":", "+psycopg:", 1))
    catalog = sqlalchemy.inspect(engine)
    columns = [(it["name"], str(it["type"])) for it in catalog.get_columns("m", "telemetry")]
    frame = pandas.read_sql_table("m_latest", engine, "telemetry").sort_values("row", ignore_index=True)
    keys = [ask("m", "telemetry") for ask in (catalog.get_indexes, catalog.get_foreign_keys, catalog.get_pk_constraint)]
    listed = "telemetry" in catalog.get_schema_names(), sorted(catalog.get_table_names("telemetry"))
    engine.dispose()
    return columns, keys, listed, frame.to_csv(), frame.dtypes.to_dict()


def with_polars(url):
    return [polars.read_database_uri(QUERY, url, engine=it).drop("quarter").rows() for it in ("connectorx", "adbc")]


def with_adbc(url):
    with adbc.connect(url) as connection, connection.cursor() as cursor:
        found = connection.adbc_get_objects(db_schema_filter="telemetry", table_name_filter="m").read_all().to_pylist()
        (table,) = (it["db_schema_tables"][0] for db in found for it in db["catalog_db_schemas"] or [])
        cursor.execute("SELECT row, energy FROM telemetry.m_latest WHERE energy > $1 ORDER BY 1", (20,))
        records = cursor.fetchall()
        schema = connection.adbc_get_table_schema("m", db_schema_filter="telemetry")
        return {it["column_name"]: it["ordinal_position"] for it in table["table_columns"]}, schema, records


def with_asyncpg(url):
    query = """SELECT row, sum(energy), array_agg(energy ORDER BY timestamp), max(timestamp) - $1 FROM telemetry.m
               WHERE timestamp > $1::timestamptz - $2::interval AND energy = ANY($3) GROUP BY 1 ORDER BY 1 LIMIT $4"""

    async def ask():
        async with asyncpg.create_pool(url, min_size=2, max_size=2) as pool:
            answers = [await pool.fetch(query, NOW, timedelta(days=1), list(range(50)), 5) for _ in range(3)]
            return [list(map(tuple, records)) for records in (*answers, await pool.fetch(COLUMNS))]

    return asyncio.run(ask())


def with_cursors_and_copy(url):
    with psycopg.connect(url) as connection, connection.cursor("pages") as cursor:
        cursor.execute(QUERY)
        results = [cursor.fetchmany(3), cursor.fetchall()]
        for options in "", "(FORMAT csv, HEADER)", "(FORMAT binary)":
            statement = f"COPY (SELECT * FROM telemetry.m ORDER BY 1, 2) TO STDOUT {options}"
            with connection.cursor().copy(statement) as copy:
                results.append(b"".join(copy))
        return results


def with_odbc(url):
    address = psycopg.conninfo.conninfo_to_dict(url)
    settings = "Driver=PostgreSQL Unicode;Server={host};Port={port};UID={user};Database={dbname}"
    connection = pyodbc.connect(settings.format(**address))
    cursor, table = connection.cursor(), {"table": "m", "schema": "telemetry"}
    results = [
        sorted(it.table_name for it in cursor.tables(schema="telemetry")),
        [(it.column_name, it.type_name, it.ordinal_position) for it in cursor.columns(**table)],
        [ask(**table).fetchall() for ask in (cursor.primaryKeys, cursor.statistics, cursor.foreignKeys)],
        list(map(tuple, cursor.execute(QUERY.replace("ORDER", "WHERE energy > ? AND row <> ? ORDER"), 20, "x"))),
    ]
    connection.close()
    return results


def with_node(url):
    environment = {**os.environ, "NODE_PATH": os.environ["TIDEMARK_TEST_NODE_MODULES"]}
    return json.loads(subprocess.check_output(["node", "-e", NODE, url, COLUMNS], env=environment, timeout=LIMIT))


@pytest.mark.parametrize(
    "use", [with_sqlalchemy, with_polars, with_adbc, with_asyncpg, with_cursors_and_copy, with_odbc, with_node]
)
def test_a_tool_sees_what_it_sees_in_postgresql(gateway, postgres_options, use):
    expected = use("postgresql://{user}@{host}:{port}/{dbname}".format(**postgres_options))
    assert use("postgresql://ana@{host}:{port}/tidemark".format(**gateway.options)) == expected
