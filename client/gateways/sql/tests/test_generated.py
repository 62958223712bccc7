"""Generated statements get PostgreSQL's names, types and values, or an error."""

import os
import random
from collections import Counter, defaultdict
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import psycopg
import pytest
from conftest import difference
from samples import SAMPLES, TEXTS, ZONES, call, constant, signatures

SEED = int(os.environ.get("TIDEMARK_TEST_SEED", "1"))
TIME, FLOAT = "timestamp with time zone", "double precision"
NUMBERS = ["integer", "bigint", "numeric", FLOAT]
KINDS = [*NUMBERS, "text", "boolean", TIME, "timestamp without time zone", "date", "interval"]
PARAMETERS = {
    "bigint": [3, 70000, "4"],
    "numeric": [Decimal("2.50"), Decimal("-0.001")],
    FLOAT: [0.1, "7.5"],
    "text": ["on", None],
    "boolean": [True],
    TIME: [datetime(2025, 10, 26, 0, 30, tzinfo=UTC), "2025-10-26 02:30"],
    "date": [date(2024, 2, 29)],
    "interval": [timedelta(hours=25, microseconds=5)],
}


class Verdicts:
    def __init__(self, ours, postgres):
        self.stores, self.wrong, self.refusals, self.answers = (ours, postgres), [], Counter(), 0

    def set_zone(self, zone):
        for store in self.stores:
            store.execute(f"SET TIME ZONE '{zone}'")
        self.zone = zone

    def check(self, query, parameters=None, **options):
        """Returns whether both have answered."""
        try:
            self.stores[1].execute(query, parameters, prepare=False).fetchall()
        except (psycopg.Error, OverflowError):
            return False
        try:
            problem = difference(*self.stores, query, parameters, **options)
        except psycopg.Error as error:
            self.refusals[str(error)[:90]] += 1
            problem = f"{query}\n  {error}" if error.sqlstate in (None, "XX000") else None
        else:
            self.answers += 1
            return True
        finally:
            if problem:
                self.wrong.append(f"{self.zone} {parameters or ''}: {problem}")
        return False

    def conclude(self, share_refused_max):
        if self.wrong:
            pytest.fail("\n".join(self.wrong[:30]))
        assert self.refusals.total() < share_refused_max * self.answers, (self.answers, self.refusals.most_common(20))


def test_every_function_is_compared(connection, postgres):
    rng, verdicts, never_answered = random.Random(SEED), Verdicts(connection, postgres), []
    for name, parameters, _ in signatures(connection):
        answers = 0
        for attempt in range(60):
            verdicts.set_zone(rng.choice(ZONES))
            expression = call(name, [constant(rng, name, at, kind) for at, kind in enumerate(parameters)])
            expression += " ->> 'a'" * (name == "->")
            if name == "generate_series" and ("0000" in expression or "900" in expression or "PT7S" in expression):
                continue
            answers += verdicts.check(f"SELECT {expression} LIMIT 99", binary=attempt % 2 == 0, is_ordered=True)
            if answers == (16 if "time" in str(parameters) else 6):
                break
        if not answers:
            never_answered.append((name, parameters))
    verdicts.conclude(0.1)
    assert not never_answered


def test_every_cast_is_compared(connection, postgres):
    verdicts = Verdicts(connection, postgres)
    verdicts.set_zone("Europe/Oslo")
    for kind in KINDS:
        for text in SAMPLES[kind]:
            for target in [*KINDS, "time", "numeric(30, 1)", "varchar(3)::text"]:
                verdicts.check(f"SELECT '{text}'::{kind}::{target}")
    verdicts.conclude(0.15)


class Statements(random.Random):
    """Builds expressions of a given type from every function, with arguments that may need a conversion."""

    def __init__(self, functions, seed):
        super().__init__(seed)
        self.functions, self.parameters = functions, {}
        self.columns = {FLOAT: ["temperature", "humidity"], "bigint": ["energy"], "boolean": ["ok"]}
        self.columns |= {"text": ["m.row", "state"], TIME: ["m.timestamp"]}

    def leaf(self, kind):
        choice = self.random()
        if choice < 0.6 and kind in self.columns:
            return self.choice(self.columns[kind])
        if choice < 0.7 and kind in PARAMETERS:
            name = f"p{len(self.parameters)}"
            self.parameters[name] = self.choice(PARAMETERS[kind])
            return f"%({name})s"
        text = self.choice(SAMPLES[kind]).replace("%", "")
        bare = f"({text})" if kind in NUMBERS else f"'{text}'"
        return self.choice([bare, bare, f"'{text}'::{kind}", f"'{text}'::{kind}", "NULL"])

    def expression(self, kind, depth):
        if depth == 0:
            return self.leaf(kind)
        if kind in NUMBERS and self.random() < 0.3:
            kind = self.choice(NUMBERS[: NUMBERS.index(kind) + 1])

        def inner(kind=kind):
            return self.expression(kind, self.randrange(depth))

        other, choice = self.choice(KINDS), self.random()
        if kind == "boolean":
            forms = ["{} < {}", "{} = {}", "{} IS DISTINCT FROM {}", "{} BETWEEN {} AND {}", "{} NOT IN ({}, {})"]
            form = self.choice([*forms, "{} >= ALL (ARRAY[{}, {}])", "{} IS NULL OR NOT {} <= {}"])
            return "(" + form.format(*(inner(other) for _ in range(3))) + ")"
        if choice < 0.2:
            return f"CASE WHEN {inner('boolean')} THEN {inner()} ELSE {inner()} END"
        if choice < 0.35:
            return f"{self.choice(['coalesce', 'greatest', 'least', 'nullif'])}({inner()}, {inner()})"
        if choice < 0.5:
            return f"({inner(self.choice(NUMBERS) if kind in NUMBERS else other if kind == 'text' else TIME)})::{kind}"
        name, parameters = self.choice(self.functions[kind])
        texts = TEXTS.get(name, {})
        arguments = [constant(self, name, at, it) if at in texts else inner(it) for at, it in enumerate(parameters)]
        return call(name.replace("%", "%%"), arguments)

    def aggregate(self):
        number, anything = self.expression(self.choice(NUMBERS), 1), self.expression(self.choice(KINDS), 1)
        interval = self.choice([number, number, "m.timestamp - date_trunc('week', m.timestamp)"])
        return self.choice(
            [
                f"{self.choice(['sum', 'avg'])}({interval})",
                f"{self.choice(['min', 'max', 'count'])}({anything})",
                f"{self.choice(['stddev', 'var_pop'])}({self.choice(['energy', 'humidity'])})",
                f"{self.choice(['corr', 'regr_slope', 'covar_samp'])}(energy, humidity)",
                f"bool_{self.choice(['and', 'or'])}({self.expression('boolean', 1)})",
                "count(*)",
            ]
        ) + self.choice(["", "", f" FILTER (WHERE {self.expression('boolean', 1)})"])

    def window(self):
        value, partition = self.choice(["energy", "state", "humidity"]), self.choice(["", "PARTITION BY ok"])
        units, key, near, far = self.choice(
            [
                ("ROWS", "m.timestamp {}, m.row", 1, 4),
                ("GROUPS", "energy {}", 1, 2),
                ("RANGE", "humidity {} NULLS FIRST", 2.5, 20),
                ("RANGE", "m.timestamp {}", "interval '5 minutes'", "'2 hours'"),
            ]
        )
        bounds = [f"{far} PRECEDING", f"{near} PRECEDING", "CURRENT ROW", f"{near} FOLLOWING", f"{far} FOLLOWING"]
        bounds = ["UNBOUNDED PRECEDING", *bounds, "UNBOUNDED FOLLOWING"]
        first, last = sorted(self.sample(range(len(bounds)), 2))
        frame = self.choice(["", f"{units} BETWEEN {bounds[first]} AND {bounds[last]}", f"{units} {bounds[1]}"])
        functions = [self.aggregate(), self.aggregate(), self.choice(["rank()", "dense_rank()", "cume_dist()"])]
        if units == "ROWS":
            functions += [f"lag({value}, 2)", f"last_value({value})", f"nth_value({value}, 2)", "ntile(7)"]
        return f"{self.choice(functions)} OVER ({partition} ORDER BY {key.format(self.choice(['', 'DESC']))} {frame})"

    def source(self):
        kind = self.choice(["", "LEFT", "RIGHT", "FULL"])
        joins = [
            "",
            "",
            f"{kind} JOIN telemetry.meta_latest d USING (row)",
            f"{kind} JOIN (SELECT row AS r, site, 1 AS one FROM telemetry.meta) d ON r = row AND (site < 'p' OR ok)",
            "LEFT JOIN LATERAL (SELECT site FROM telemetry.meta WHERE row = m.row ORDER BY timestamp LIMIT 2) d ON ok",
        ]
        conditions = [
            self.expression("boolean", 2),
            "true",
            f"{self.choice(['', 'NOT'])} EXISTS (SELECT FROM telemetry.m_latest l WHERE l.energy = m.energy)",
            f"energy {self.choice(['IN', 'NOT IN', '> ANY'])} (SELECT energy FROM telemetry.m_latest WHERE ok = m.ok)",
            "m.timestamp > (SELECT max(timestamp) - interval '9 hours' FROM telemetry.m l WHERE l.row = m.row)",
        ]
        rows = "(SELECT * FROM telemetry.m WHERE row IN ('device-17', 'device-12')) m"
        return f"FROM {rows} {self.choice(joins)} WHERE {self.choice(conditions)}"

    def statement(self):
        value, choice = self.expression(self.choice(KINDS), 3), self.random()
        if choice < 0.45:
            return f"SELECT {value} {self.source()}"
        if choice < 0.55:
            operation, kind = self.choice(["UNION", "UNION ALL", "EXCEPT", "INTERSECT"]), self.choice(KINDS[:-1])
            return f" {operation} ".join(f"SELECT {self.expression(kind, 1)} {self.source()}" for _ in range(2))
        if choice < 0.75:
            return f"SELECT row, m.timestamp, {self.window()} FROM telemetry.m WHERE row IN ('device-17', 'device-12')"
        key = self.expression(self.choice(KINDS[:-1]), 1)
        percentile = f"percentile_{self.choice(['cont', 'disc'])}(0.3) WITHIN GROUP (ORDER BY energy DESC)"
        other = self.choice([percentile, "count(DISTINCT ok)", "array_agg(DISTINCT energy)", "sum(count(*)) OVER ()"])
        return f"SELECT {key}, {self.aggregate()}, {other} {self.source()} GROUP BY {self.choice(['1', 'ROLLUP (1)'])}"


def test_statements_that_mix_types_casts_windows_joins_zones_and_parameters(connection, postgres):
    functions, verdicts = defaultdict(list), Verdicts(connection, postgres)
    for name, parameters, result in signatures(connection):
        if set(parameters) <= set(KINDS) and name not in ("repeat", "lpad", "rpad"):
            functions[result].append((name, parameters))
    for number in range(800):
        rng = Statements(functions, SEED * 10_000 + number)
        verdicts.set_zone(rng.choice(ZONES))
        verdicts.check(rng.statement(), rng.parameters, binary=rng.random() < 0.3)
    verdicts.conclude(0.15)
    assert verdicts.answers > 450
