"""Statements that DataFusion by itself answers differently than PostgreSQL."""

from datetime import UTC, datetime, timedelta

import pytest
from conftest import NOW, ask_duck, scans
from psycopg import errors

DAY, TIME = f"{NOW - timedelta(days=1):%F}", f"'{NOW}'::timestamptz"
COUNT = "SELECT count(*) FROM telemetry.m WHERE"


@pytest.mark.parametrize(
    "query",
    [
        f"{COUNT} {TIME} - timestamp > interval '1 day'",
        f"{COUNT} {TIME} - timestamp BETWEEN interval '1 day' AND interval '1 month'",
        f"{COUNT} timestamp < date '{DAY}'",
        f"{COUNT} timestamp BETWEEN date '{DAY}' AND date '{DAY}' + interval '1 day'",
        f"{COUNT} timestamp < date '{DAY}' + interval '6 hours'",
        f"{COUNT} timestamp::timestamp < '{DAY} 12:00'",
        f"{COUNT} timestamp::date = '{DAY}'",
        f"{COUNT} timestamp < timestamp '{DAY} 12:00:00'",
        f"{COUNT} timestamp < to_timestamp({int(NOW.timestamp()) - 86400})",
        f"{COUNT} temperature NOT IN (SELECT humidity FROM telemetry.m)",
        f"SELECT {TIME} AT TIME ZONE 'Europe/Oslo', timestamp '{DAY} 12:00:00' AT TIME ZONE 'America/Lima', [{TIME}]",
        "SELECT date_trunc('day', timestamp AT TIME ZONE 'Asia/Tokyo'), count(*) FROM telemetry.m GROUP BY 1 ORDER BY 1",
        f"{COUNT} timestamp BETWEEN '0001-01-01T00:00:00Z' AND '9999-12-31'",
        f"SELECT extract(epoch FROM {TIME} - timestamp '{DAY} 12:00:00')",
        f"SELECT t::timestamptz = '{DAY} 06:15:00Z'::timestamptz FROM (VALUES (timestamp '{DAY} 12:00:00')) v(t)",
        f"SELECT extract(hour FROM {TIME} - min(timestamp)), extract(minute FROM {TIME} - min(timestamp)) "
        "FROM telemetry.m",
        "SELECT sum((temperature + 0.1)::int) FROM telemetry.m",
        "SELECT row, count(*), grouping(row) FROM telemetry.m WHERE row = 'device-17' GROUP BY ROLLUP (row) ORDER BY 1",
        "SELECT ok, humidity, energy, temperature FROM telemetry.m_latest WHERE energy >= 20 ORDER BY row LIMIT 1",
        "SELECT (SELECT count(*) FROM telemetry.m WHERE m.row = d.row) FROM telemetry.meta_latest d ORDER BY row",
    ],
)
def test_the_answer_is_that_of_duckdb(connection, duck, query):
    with duck.cursor() as duck:
        for store in connection, duck:
            store.execute("SET TimeZone = 'Asia/Kathmandu'")
        for pushdown in "on", "off":
            connection.execute(f"SET tidemark.pushdown = {pushdown}")
            assert connection.execute(query).fetchall() == ask_duck(duck, query), pushdown


def test_seconds_have_a_fraction_and_the_dates_of_jdbc_are_read(connection):
    query = "SELECT extract(second FROM timestamptz '2026-01-01 00:00:01.5Z'), '2026-01-02 +05:30'::timestamptz"
    assert connection.execute(query).fetchone() == (1.5, datetime(2026, 1, 1, 18, 30, tzinfo=UTC))


def test_a_date_is_pushed_down(connection):
    assert "since=" in scans(connection, f"{COUNT} timestamp >= current_date - interval '1 day'")


@pytest.mark.parametrize(
    "query",
    [
        f"{COUNT} 3 NOT IN (SELECT humidity FROM telemetry.m)",
        f"{COUNT} ok OR temperature NOT IN (SELECT humidity FROM telemetry.m)",
        f"{COUNT} row SIMILAR TO 'device%'",
        f"{COUNT} energy NOT IN (SELECT energy FROM telemetry.m_latest other WHERE other.row = m.row)",
        "SELECT to_char(now(), 'YYYY-MM-DD')",
        "SELECT energy FROM telemetry.m EXCEPT ALL SELECT 1",
        "SELECT energy FROM telemetry.m INTERSECT ALL SELECT 1 UNION ALL SELECT 2",
    ],
)
def test_it_is_refused(connection, query):
    with pytest.raises(errors.FeatureNotSupported):
        connection.execute(query)
