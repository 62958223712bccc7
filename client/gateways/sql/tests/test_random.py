"""Random queries on sparse data have the same answer with pushdown, without it, and in PostgreSQL."""

import os
import random
from collections import Counter
from datetime import timedelta

import psycopg
from conftest import COLUMNS, NOW, ROWS, SITES, difference, scans

NUMBERS = ["temperature", "humidity", "energy"]
OPERATORS = ["=", "<>", "<", "<=", ">", ">="]
PUSHDOWNS = "rows= start= key_contains= since= until= where= latest= limit= aggregate= every= by_row rows_from=".split()
PUSHDOWNS.append("records]")


class Queries(random.Random):
    def time(self):
        time = NOW - timedelta(minutes=5 * self.randrange(600), microseconds=self.choice([0, 0, 1]))
        return f"'{time.isoformat()}'" + self.choice(["", "::timestamptz"])

    def key_filter(self):
        keys = [f"'{key}'" for key in self.sample([*ROWS, "", "device-1", "zz"], self.randint(1, 6))]
        pattern = self.choice(["device-1%", "%oslo", "pump%site%", "device-_", "%", "vifte_ø%", "%ø", "device-17"])
        order, epoch = self.choice(OPERATORS[2:]), int(NOW.timestamp()) - self.randrange(99999)
        return self.choice(
            [
                f"m.row {self.choice(OPERATORS)} {keys[0]}",
                f"m.row {self.choice(['IN', 'IN', 'NOT IN'])} ({', '.join(keys)})",
                f"m.row {self.choice(['LIKE', 'LIKE', 'NOT LIKE'])} '{pattern}'",
                self.choice([f"tag(m.row, 'site') = '{self.choice(SITES)}'", "measurement(m.row) = 'pump'"]),
                f"m.row {self.choice(['IN', 'NOT IN'])} (SELECT row FROM telemetry.meta_latest WHERE {self.site()})",
                f"m.timestamp {self.choice(OPERATORS[1:])} {self.time()}",
                f"{self.time()} {self.choice(OPERATORS)} m.timestamp",
                f"m.timestamp BETWEEN {self.time()} AND {self.time()}",
                f"m.timestamp::date {self.choice(OPERATORS)} {self.time()}::date",
                f"date_trunc('hour', m.timestamp) {order} {self.time()}",
                f"(m.timestamp AT TIME ZONE 'America/St_Johns') + interval '1 day' {order} {self.time()}",
                f"extract(epoch FROM m.timestamp) {order} {epoch}",
                f"extract(hour FROM m.timestamp) {self.choice(OPERATORS)} 12",
            ]
        )

    def site(self):
        return self.choice([f"site {self.choice(['=', '=', '<>'])} '{self.choice(SITES)}'", "site IS NULL"])

    def value_filter(self, column):
        comparison = f"{column} {self.choice(OPERATORS)} {self.choice([0, 0, 20, 50.5, 90])}"
        other = self.choice([f"{column} IS NULL", "state = 'on'", "state <> ''", "ok", "NOT ok", "energy < humidity"])
        between = f"{column} BETWEEN {self.choice([-5, 0, 20])} AND {self.choice([0, 50, 90])}"
        return self.choice([comparison, comparison, between, f"{column} IS NOT NULL", other])

    def source(self, relation, column, joins=False, filters=()):
        filters = [*filters, *(self.key_filter() for _ in range(self.choice([0, 1, 1, 2])))]
        for _ in range(self.choice([0, 0, 1, 1, 2]) if column else 0):
            filters.append(self.value_filter(self.choice([column, column, column, *NUMBERS])))
        if len(filters) > 1 and self.random() < 0.15:
            filters.append(f"({filters.pop()} OR {filters.pop()})")
        text = f"FROM telemetry.{relation}" + ("" if relation == "m" and self.random() < 0.5 else " AS m")
        if joins:
            kind, other = self.choice(["", "", "LEFT", "RIGHT", "FULL"]), self.choice(["meta_latest"] * 3 + ["meta"])
            text += f" {kind} JOIN telemetry.{other} d ON d.row = m.row" + self.choice(["", f" AND {self.site()}"])
            filters += [self.site()] * self.randint(0, 1)
        return text + (" WHERE " + " AND ".join(filters) if filters else "")

    def bucket(self):
        seconds, origin = self.choice([7, 60, 3600, 86400]), self.choice(["1970-01-01T00:00", "2001-01-01T06:30"])
        return self.choice(
            [
                f"date_bin(interval '{seconds} seconds', m.timestamp, '{origin}:00Z'::timestamptz)",
                f"date_trunc('{self.choice(['minute', 'hour', 'day', 'week', 'month'])}', m.timestamp)",
                f"floor(extract(epoch from m.timestamp) / {seconds}) * {seconds}",
                "extract(hour from m.timestamp)",
                "date(m.timestamp AT TIME ZONE 'Asia/Kolkata' - interval '6 hours 10 minutes')",
                f"time_bucket('{seconds} seconds', m.timestamp)",
                "to_char(m.timestamp, 'Dy HH24')",
            ]
        )

    def aggregate(self):
        column, joins = self.choice(NUMBERS), self.random() < 0.3
        keys = ["m.row", self.bucket(), "site" if joins else self.choice(["tag(m.row, 'site')", "state"])]
        keys, columns = self.sample(keys, self.randint(0, 2)), self.choice([[column], NUMBERS])
        functions = [f"{name}({self.choice(columns)})" for name in ["count", "sum", "avg", "min", "max"]]
        others = ["min(m.timestamp)", "max(m.timestamp)", f"count(DISTINCT {column})", "count(state)", "count(m.row)"]
        functions.append("count(*)")
        if "m.row" in keys and not joins:
            order = self.choice(["ASC", "DESC"])
            others += [f"{end}_value({column} ORDER BY m.timestamp {order})" for end in ["first", "last"]] * 2
        functions = self.sample([*functions, self.choice(others)], self.randint(0 if keys else 1, 3))
        fields = ", ".join(f"{field} AS f{at}" for at, field in enumerate(keys + functions))
        groups = self.choice(["{}"] * 9 + ["ROLLUP ({})"] * ("_value" not in fields)).format(", ".join(keys))
        having = self.choice(["", "", "", f" HAVING max({column}) > 50"])
        source = self.source(self.choice(["m"] * 9 + ["m_latest"]), column, joins)
        return f"SELECT {fields} {source}" + (f" GROUP BY {groups}{having}" if keys else "")

    def records(self):
        fields, joins = self.sample(["m.row", "m.timestamp", *COLUMNS], self.randint(1, 4)), self.random() < 0.2
        source = self.source(self.choice(["m", "m", "m_latest"]), self.choice([None, *NUMBERS]), joins)
        query, limit = f"SELECT {', '.join(fields)} {source}", f"LIMIT {self.choice([1, 3, 40, 200])}"
        if joins or self.random() < 0.5:
            return query
        order = self.choice(["m.timestamp DESC, m.row", "m.timestamp, m.row", "m.row, m.timestamp"])
        ordered = f"{query} ORDER BY {order} {limit} OFFSET {self.choice([0, 2])}"
        newest = f"SELECT DISTINCT ON (m.row) {', '.join(fields)} {source} ORDER BY m.row, m.timestamp DESC"
        newest = self.choice([newest, f"SELECT m.row, max(m.timestamp) {source} GROUP BY 1"])
        return self.choice([ordered, ordered, f"SELECT count(*) FROM ({query} {limit}) x", newest])

    def cells(self):
        filters = ["qualifier = 'energy'", "qualifier IN ('ok', 'humidity', 'none')", "value_float64 > 50"]
        fields = self.choice(["count(*)", "m.row, qualifier, m.timestamp, value_float64, value_int64, value_bool"])
        return f"SELECT {fields} {self.source('m_cells', None, filters=self.sample(filters, self.randint(0, 2)))}"


def test_random_queries_agree(gateway, postgres):
    seed, seen, wrong = int(os.environ.get("TIDEMARK_TEST_SEED", "1")), Counter(), []
    with gateway.connect() as on, gateway.connect(options="-c tidemark.pushdown=off") as off:
        for number in range(1000):
            rng = Queries(seed * 1000 + number)
            query = rng.choice([rng.aggregate] * 6 + [rng.records] * 4 + [rng.cells])()
            zone = rng.choice(["UTC", "UTC", "Asia/Kathmandu"])
            for store in on, off, postgres:
                store.execute(f"SET TimeZone = '{zone}'")
            theirs = query.replace("_value(", "(")
            for name, store in ("on", on), ("off", off):
                try:
                    problem = difference(store, postgres, query, theirs=theirs)
                except psycopg.Error as error:
                    problem = f"{query}\n  {error}"
                if problem:
                    wrong.append(f"pushdown {name}, {zone}: {problem}")
            plan = scans(on, query) if number % 4 == 0 and not wrong else ""
            seen.update([name for name in PUSHDOWNS if name in plan])
            seen["answers"] += bool(postgres.execute(theirs).rowcount)
            if len(wrong) >= 20:
                break
    assert not wrong, "\n".join(wrong)
    assert seen["answers"] > 600 and all(seen[name] for name in PUSHDOWNS), seen
