"""Statements whose names, types or clauses are easy to get wrong."""

from datetime import timedelta

import pytest
from conftest import NOW, difference, scans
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
        f"SELECT {TIME} AT TIME ZONE 'Europe/Oslo', timestamp '{DAY} 12:00:00' AT TIME ZONE 'America/Lima'",
        f"SELECT ARRAY[{TIME}]",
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
        "SELECT row, count(*) / sum(count(*)) OVER () * 100, sum(ok::int) / count(*) FROM m GROUP BY 1 ORDER BY 1",
        "SELECT 0.1 + 0.2 = 0.3, round(2.5), round(2.5::float8), 7 / 2, 7 / 2.0, 2 ^ 3 ^ 2, 1.50::text, -7 % "
        "3",
        "SELECT 'a' || 1 + 2, 1 + 2 || 'a', 1 | 2 & 4, 1 << 2 + 1, 5 # 1 * 2, NOT 1 = 2, 1 = 1 IS TRUE, 2 * 3"
        " << 1",
        "SELECT 'ab' LIKE 'a' || '%', 1 IS DISTINCT FROM 2 AND false, 1 BETWEEN 0 AND 2 AND false",
        "SELECT interval '1 day' * 2 + interval '1' hour, - interval '1h' + interval '2h', 'a%' LIKE 'a!%' ESCAPE '!'",
        "SELECT energy::int2 AS energy FROM m GROUP BY energy HAVING energy > 90 ORDER BY -energy",
        "SELECT -energy AS energy FROM m_latest ORDER BY energy, energy + 0",
        "SELECT timestamp, timestamp::date, row, row, 1, 'a', NULL, date '2020-01-01', (SELECT 1 AS x) FROM m_latest "
        "ORDER BY 3",
        "SELECT * FROM m_latest FULL JOIN meta_latest USING (row) ORDER BY row",
        "SELECT d.*, row FROM m_latest JOIN meta_latest d USING (row) WHERE row = 'device-17'",
        "SELECT t FROM (SELECT 1 AS t) a FULL JOIN (SELECT 2 AS t) b USING (t) FULL JOIN (SELECT 2.5 AS t) c USING "
        "(t) ORDER BY 1",
        "SELECT 3 NOT IN (SELECT humidity FROM m), 3 IN (SELECT energy FROM m WHERE false), NULL::int = ANY "
        "(ARRAY[1])",
        "SELECT count(*) FROM m WHERE energy NOT IN (SELECT energy FROM m_latest other WHERE other.row = m.row)",
        "SELECT count(*) FROM m WHERE (row, timestamp) IN (SELECT row, max(timestamp) FROM m GROUP BY 1)",
        "SELECT count(*) FROM m WHERE (row, energy) > ('device-17', 50) AND energy <> 0 AND 100 / energy > 1",
        "SELECT row, (SELECT (SELECT count(*) FROM m WHERE row = a.row AND b.ok) FROM m_latest b WHERE b.row = a.row)"
        " FROM meta_latest a ORDER BY 1",
        "SELECT row, k, v FROM m_latest, LATERAL (VALUES ('t', temperature), ('e', energy)) x (k, v) ORDER BY 1, 2",
        "SELECT row, n FROM m_latest LEFT JOIN generate_series(1, energy / 40) n ON true ORDER BY 1, 2",
        "SELECT * FROM unnest(ARRAY['a', NULL]) WITH ORDINALITY, generate_series(1.5, 3, 1) ORDER BY 2, 3",
        "SELECT generate_series(1, 3), generate_series(1, 2)",
        "WITH a AS (SELECT row FROM m_latest), b (r) AS (SELECT * FROM a) SELECT count(*) FROM a, b WHERE r < row",
        "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5) SELECT sum(i) FROM n",
        "SELECT format('%I.%I has 100%% %s%s', 'a', 'B c', true, NULL), parse_ident('Telemetry.\"M\"')",
        "(SELECT NULL, '2020-01-01' UNION SELECT 1.5, date '2021-01-01') ORDER BY 2 DESC FETCH FIRST ROW ONLY",
        "SELECT ok, state, count(*), grouping(ok, state) FROM m GROUP BY CUBE (ok, state) ORDER BY 4, 1, 2",
        "SELECT string_agg(DISTINCT state, '/'), mode() WITHIN GROUP (ORDER BY state), string_agg(row, '' ORDER BY "
        "row DESC) FROM m_latest",
        "SELECT percentile_cont(ARRAY[0.1, 0.5]) WITHIN GROUP (ORDER BY humidity), avg(timestamp - timestamptz "
        "'2020-01-01') > '1 year' FROM m",
        "SELECT regr_r2(1, energy), corr(0.5, energy), regr_intercept(energy, 0.5), covar_pop(energy, humidity), "
        "var_samp(energy) FROM m",
        "SELECT DISTINCT ON (ok) ok, row, energy FROM m ORDER BY ok DESC, energy NULLS FIRST, row",
        "SELECT concat(true, NULL, 1.50, date '2020-01-02'), concat_ws('-', 1, NULL, 'a'), make_interval(hours => 36,"
        " secs => 1.5)",
        "SELECT trim(leading 'x' from 'xxa'), position('b' in 'abc'), substring('abcd' from 0 for 3), substr('abc', "
        "2), ceiling(1.2)",
        "SELECT sum(v) OVER (ORDER BY n ROWS 1 PRECEDING) = 0 FROM (VALUES (1, 0.1::float8), (2, 0.2), (3, 0), (4, "
        "0)) x (n, v)",
        "SELECT 1 FROM m HAVING count(*) > 0",
        "SELECT '2026-01-02 +05:30'::timestamptz, now() < 'infinity', age(timestamp '2025-03-01', "
        "'2025-01-31')",
        "SELECT count(*), NOT 1 IS DISTINCT FROM 1 AND false FROM m WHERE ok AND state IS DISTINCT FROM 'on' OR "
        "energy > 90",
        "SELECT row, unnest(ARRAY[2, 1]) u FROM m GROUP BY row ORDER BY row, u",
        "SELECT count(*) FROM (SELECT row FROM (SELECT DISTINCT row FROM m) d, generate_series(1, length(row)) n "
        "GROUP BY row, n) x",
        "SELECT count(*) FROM m_latest a JOIN m_latest b ON a.ok IS NOT DISTINCT FROM b.ok WHERE a.state = b.state",
        "SELECT m.row FROM m RIGHT JOIN meta_latest d ON d.row = m.row AND site <> 'oslo' WHERE upper(m.row) > 'P' "
        "GROUP BY 1 ORDER BY 1",
        "SELECT string_agg(row, ',') FROM (SELECT row FROM m_latest ORDER BY energy DESC, row) x",
        "SELECT min(c) FROM (SELECT count(*) OVER () c FROM m) x WHERE random() < 0.5",
        "SELECT row_number() OVER (ORDER BY row), string_agg(row, ',') OVER (ORDER BY row DESC) FROM m_latest ORDER "
        "BY 1",
        "SELECT count(*), count(energy IN (1, 2, 3, 4) AND energy IN (5, 6, 7, 8)) FROM m WHERE state NOT IN ('on', "
        "'a') OR state NOT IN ('off', 'b') OR ok",
        "SELECT string_agg(DISTINCT state, ',' ORDER BY state DESC), array_agg(DISTINCT state) FROM m",
        "SELECT row, count(*) FROM m GROUP BY row UNION ALL SELECT 'total', count(*) FROM m ORDER BY 1, 2",
        "SELECT count(*) FROM m WHERE CASE WHEN energy <> 0 THEN 100 / energy > 1 END AND (energy = 5 OR 9 / (energy "
        "- 5) < 3)",
        "SELECT avg(9 / energy) FILTER (WHERE energy <> 0), max(9 / energy) FILTER (WHERE energy <> 0) FROM m",
        "SELECT row FROM m GROUP BY row HAVING count(ok) > 0 AND count(*) / count(ok) > 1 ORDER BY 1",
        "SELECT timestamp::timestamp(0), row LIKE ANY (ARRAY['p%', '%7']), s FROM m_latest, string_to_array(row, '-')"
        " s ORDER BY row",
    ],
)
def test_the_answer_is_that_of_postgresql(connection, postgres, query):
    for store in connection, postgres:
        store.execute("SET TimeZone = 'Asia/Kathmandu'; SET search_path = telemetry")
    for pushdown in "on", "off":
        connection.execute(f"SET tidemark.pushdown = {pushdown}")
        if problem := difference(connection, postgres, query, is_ordered=True):
            pytest.fail(f"pushdown {pushdown}: {problem}")


def test_what_postgresql_lacks(connection):
    values = "FROM (VALUES (1, 5.0), (2, NULL), (3, 7.0)) x (n, v)"
    filled = connection.execute(f"SELECT last_value(v) IGNORE NULLS OVER (ORDER BY n) {values}").fetchall()
    assert filled == [(5,), (5,), (7,)]
    median = "approx_percentile_cont(0.5) WITHIN GROUP (ORDER BY n)"
    assert connection.execute(f"SELECT first(v, n), last(v, n), {median} {values}").fetchone() == (5, 7, 2)


def test_a_date_is_pushed_down(connection):
    assert "since=" in scans(connection, f"{COUNT} timestamp >= current_date - interval '1 day'")


@pytest.mark.parametrize(
    "bucket, expected",
    [
        ("time_bucket('1 week', t)", "2025-10-20 00:00Z"),
        ("time_bucket('3 months', t)", "2025-10-01 00:00Z"),
        ("time_bucket('1 day', t, 'Europe/Oslo')", "2025-10-25 22:00Z"),
        ("time_bucket('1 day', t, interval '6 hours')", "2025-10-25 06:00Z"),
        ("time_bucket('7 minutes', t, timestamptz '2025-10-26 01:00Z')", "2025-10-26 01:28Z"),
    ],
)
def test_buckets_are_those_that_timescaledb_documents(connection, bucket, expected):
    query = f"SELECT {bucket} = '{expected}' FROM (SELECT timestamptz '2025-10-26 01:30Z' AS t) x"
    assert connection.execute(query).fetchone() == (True,)


@pytest.mark.parametrize(
    "query",
    [
        f"{COUNT} row SIMILAR TO 'device%'",
        "SELECT count(*) FROM telemetry.m TABLESAMPLE BERNOULLI (1)",
        "SELECT energy FROM telemetry.m EXCEPT ALL SELECT 1",
        "SELECT energy FROM telemetry.m ORDER BY 1 FETCH FIRST ROW WITH TIES",
        "SELECT avg(energy)::text FROM telemetry.m",
        "SELECT temperature::real FROM telemetry.m",
        "SELECT substring('ab' FROM 'a|ab')",
        "SELECT to_char(now(), 'DDth')",
        "SELECT -2 ^ 2",
        "SELECT 'ab' ~ 'a' || 'b'",
        "SELECT (WITH r AS (SELECT 1 FROM telemetry.m WHERE row = d.row) SELECT count(*) FROM r a, r b) "
        "FROM telemetry.m_latest d",
        "SELECT array_agg(e) FROM (SELECT e FROM (SELECT energy e FROM telemetry.m ORDER BY timestamp) a) b",
        "SELECT first_value(energy) OVER () FROM (SELECT energy FROM telemetry.m ORDER BY timestamp DESC) a",
        "SELECT sum(energy) OVER (ROWS 2 PRECEDING) FROM (SELECT energy FROM telemetry.m ORDER BY timestamp) a",
        "SELECT format('%L', 1)",
        "SELECT energy FROM telemetry.m ORDER BY energy USING >",
        "WITH l AS (SELECT energy FROM telemetry.m) SELECT (SELECT max(energy + g) FROM l) FROM generate_series(1, 4) g",
    ],
)
def test_it_is_refused(connection, query):
    with pytest.raises(errors.FeatureNotSupported):
        connection.execute(query)


def test_an_escape_of_two_characters_is_refused(connection):
    with pytest.raises(errors.InvalidEscapeSequence):
        connection.execute("SELECT 'a%' LIKE 'a!%' ESCAPE '!!'")
