"""The guide, the dashboard, what is pushed down, and how columns are found."""

import json
import re
from datetime import timedelta

import pytest
from conftest import NOW, REPOSITORY, cli, difference, scans
from psycopg import errors


def test_the_questions_of_the_guide_agree_with_postgresql(connection, postgres):
    block = (REPOSITORY / "docs/guides/sql.md").read_text().split("```sql\n")[1].split("```")[0]
    questions = block.split("\n\n")
    assert len(questions) == 7
    for question in questions:
        assert connection.execute(question).fetchall(), question
        fixed = question.replace("now()", f"'{NOW}'::timestamptz")
        assert not difference(connection, postgres, fixed)


def expand(query):
    """Grafana's variables and macros."""
    values = {"$table": "telemetry", "$rollup": "telemetry_by_site", "$metric": "temperature"}
    query = query.replace("${metric}", "$metric")
    for name, value in {**values, "${site:sqlstring}": "'oslo','bergen'", "${device:sqlstring}": "'device-17'"}.items():
        query = query.replace(name, value)
    query = re.sub(r"\$__timeGroupAlias\((.*?), .*?\)", r'floor(extract(epoch from \1)/600)*600 AS "time"', query)
    times = f"'{NOW - timedelta(days=1):%FT%T}.123Z' AND '{NOW - timedelta(hours=2):%FT%T}.123Z'"
    return re.sub(r"\$__timeFilter\((.*?)\)", rf"\1 BETWEEN {times}", query).replace("now()", f"'{NOW}'::timestamptz")


def test_the_dashboard_agrees_with_postgresql_and_its_charts_read_little(node, connection, postgres):
    cli(node, "rollup", "create", "telemetry_by_site", "--from", "telemetry", "--every", "1h", "--by", "meta:site")
    postgres.execute("""
        CREATE SCHEMA telemetry_by_site;
        CREATE TABLE telemetry_by_site.m AS
        SELECT coalesce(site, '(none)') AS row, date_trunc('hour', m.timestamp) AS timestamp,
               sum(temperature) AS temperature_sum, count(temperature)::float8 AS temperature_count
        FROM telemetry.m LEFT JOIN telemetry.meta_latest USING (row) WHERE temperature IS NOT NULL GROUP BY 1, 2;
        CREATE TABLE telemetry_by_site.m_latest AS SELECT DISTINCT row FROM telemetry_by_site.m""")
    dashboard = json.loads((REPOSITORY / "server/deploy/grafana/fleet.json").read_text())
    queries = [it["query"] for it in dashboard["templating"]["list"] if it["type"] == "query"]
    for query in map(expand, queries + [panel["targets"][0]["rawSql"] for panel in dashboard["panels"]]):
        if "_rollup" in query:
            assert connection.execute(query).fetchone()[0] >= NOW - timedelta(hours=1)
            continue
        assert connection.execute(query).rowcount and not difference(connection, postgres, query), query
        if "NOT EXISTS" in query:
            assert "silent_since=" in scans(connection, query)
        if "floor" in query:
            assert re.search(r"rows=1, since.*every=10m|by_site.m, rows=2, since", scans(connection, query))
    cli(node, "table", "drop", "telemetry_by_site", "--yes")
    assert connection.execute("SELECT current_setting('server_version_num')::int/100").fetchone() == (1600,)
    assert not connection.execute("SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'").fetchall()


def test_the_sample_alert_agrees_with_postgresql(connection, postgres):
    alert = (REPOSITORY / "server/deploy/grafana/silent-devices.yml").read_text()
    query = expand(alert.split("rawSql: >-")[1].split("- refId")[0])
    assert connection.execute(query).rowcount and not difference(connection, postgres, query)
    assert "silent_since=" in scans(connection, query)


def test_what_a_statement_defines_once_is_read_once(connection):
    numbers = "WITH r AS (SELECT random() AS x) SELECT a.x = b.x FROM r a, r b"
    assert connection.execute(numbers).fetchall() == [(True,)]
    each = "WITH r AS MATERIALIZED (SELECT random() AS x) SELECT count(DISTINCT (SELECT x FROM r WHERE g > 0))"
    assert connection.execute(f"{each} FROM generate_series(1, 4) g").fetchall() == [(1,)]
    twice = "WITH l AS (SELECT row FROM telemetry.m_latest) SELECT count(*) FROM l a, l b"
    assert "ReadOnce" in connection.execute(f"EXPLAIN {twice}").fetchone()[1]
    plan = scans(connection, "SELECT count(*) - count(energy) FROM telemetry.m")
    assert "aggregate=[count(energy), records]" in plan and re.search(r"output_rows=1\b", plan), plan


@pytest.mark.parametrize(
    "query, shown",
    [
        ("SELECT time_bucket('1 hour', timestamp), avg(temperature) FROM m GROUP BY 1", "every=1h"),
        ("SELECT row, count(*), max(timestamp) FROM m WHERE energy > 5 GROUP BY 1", "where=energy > 5, by_row"),
        ("SELECT timestamp::date, count(*) FROM m GROUP BY 1", "aggregate=[records]"),
        ("SELECT avg(energy) FROM m WHERE energy BETWEEN 5 AND 50", "where=energy <= 50"),
        ("SELECT humidity FROM m WHERE row = 'device-17'", "rows=1, columns=[humidity]"),
        ("SELECT humidity FROM m WHERE row LIKE 'pump%' AND humidity > 50", "start='pump', end='pumq'"),
        ("SELECT energy FROM m WHERE timestamp > now() - interval '3 hours'", "since="),
        ("SELECT timestamp::date, avg(energy) FROM m GROUP BY 1", "every=1d"),
        ("SELECT avg(energy) FROM m WHERE timestamp::date = current_date - 1 GROUP BY timestamp::date", "until="),
        ("SELECT h, max(e) FROM (SELECT date_trunc('hour', timestamp) h, energy e FROM m) x GROUP BY 1", "every=1h"),
        ("SELECT ok FROM m WHERE row IN (SELECT row FROM m_latest ORDER BY energy, row LIMIT 2)", "rows=2"),
        ("SELECT ok FROM m WHERE timestamp > (SELECT max(timestamp) FROM m) - interval '1 hour'", "since="),
        ("SELECT row FROM m_latest LIMIT 3", "latest=1, limit=3"),
    ],
)
def test_the_nodes_send_only_the_answer(connection, query, shown):
    connection.execute("SET search_path = telemetry")
    plan, count = scans(connection, query), connection.execute(query).rowcount
    assert shown in plan and re.search(rf"output_rows={count}\b", plan), (count, plan)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT max(timestamp) FROM m",
        "SELECT DISTINCT ON (row) row, energy FROM m ORDER BY row, timestamp DESC",
        "SELECT * FROM (SELECT row_number() OVER (PARTITION BY row ORDER BY timestamp DESC) n FROM m) x WHERE n = 1",
    ],
)
def test_the_last_reading_needs_only_the_newest_versions(connection, query):
    connection.execute("SET search_path = telemetry")
    assert "latest=1" in scans(connection, query)


def test_new_columns_and_families_appear_at_once(node, connection):
    cli(node, "table", "create", "grown", "--family", "m:type=float64")
    lines = "".join(f"{NOW:%FT%TZ},d{number},1\n" for number in range(300))
    cli(node, "import", "-", "--table", "grown", "--format", "csv", input="time,row,t\n" + lines)
    assert connection.execute("SELECT count(t) FROM grown.m").fetchone() == (300,)
    cli(node, "put", "grown", "z", "m:T=2", "m:row=3", "m:other=4")
    assert connection.execute("SELECT count(*) FROM grown.m").fetchone() == (301,)
    assert connection.execute('SELECT t, "T", "m:row" FROM grown.m WHERE t IS NULL').fetchall() == [(None, 2, 3)]
    assert "other" in [field.name for field in connection.execute("SELECT * FROM grown.m").description]
    with pytest.raises(errors.UndefinedColumn):
        connection.execute("SELECT missing FROM grown.m")
    cli(node, "table", "alter", "grown", "--add-family", "n:type=int64")
    for row in "ab":
        cli(node, "put", "grown", row, f"n:large={2**63 - 1}")
    for pushdown in "on", "off":
        connection.execute(f"SET tidemark.pushdown = {pushdown}")
        assert connection.execute("SELECT max(large) FROM grown.n").fetchone() == (2**63 - 1,)
        for overflow in "sum(large)::int8", "(sum(large) OVER ())::int8", "large + 1", "large * 2":
            connection.execute(f"SELECT {overflow.replace('large', 'large / 4')} FROM grown.n")
            with pytest.raises(errors.NumericValueOutOfRange):
                connection.execute(f"SELECT {overflow} FROM grown.n")


def test_tags_are_unescaped(connection):
    key = r"heat\ pump,a\=b=c\,d,site=oslo"
    query = "SELECT measurement(%(key)s), tag(%(key)s, 'a=b'), tag(%(key)s, 'site'), tag(%(key)s, 'a')"
    assert connection.execute(query, {"key": key}).fetchone() == ("heat pump", "c,d", "oslo", None)
