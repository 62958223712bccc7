"""Constants of each type, chosen to lie on edges: halves, changes of daylight saving time, ends of months."""

ZONES = ["UTC", "Europe/Oslo", "America/Sao_Paulo", "Asia/Kathmandu", "Australia/Lord_Howe"]
UNITS = "microseconds milliseconds second minute hour day week month quarter year epoch dow isodow doy isoyear".split()
_LOCAL = [
    *["2025-10-26 02:30:00", "2025-03-30 02:30:00", "2025-10-25 02:59:59.999999", "2024-02-29 23:15:07.25"],
    *["2025-01-31 12:00:00", "2018-11-04 00:30:00", "2018-02-17 23:30:00", "2021-01-03 00:00:00"],
    *["1969-12-31 23:59:59.5", "2150-07-01 01:02:03", "2025-04-06 01:45"],
]

SAMPLES = {
    "boolean": ["true", "false"],
    "smallint": ["0", "3", "-7"],
    "integer": ["0", "1", "-1", "2", "3", "7", "-5", "12", "60", "2025"],
    "bigint": ["0", "1", "-3", "2", "10", "4000000000", "-9007199254740993"],
    "numeric": ["0", "0.5", "-2.5", "1.005", "3", "10.10", "0.001", "123456.789"],
    "double precision": ["0", "0.5", "-2.5", "1.5", "0.1", "-0.3", "21.375", "1e-5", "1761264000.1234565", "1e20"],
    "text": ["", "a", "Pump-17", " ø-Ab ß ", "a,b,,c", "-", ",", "12", "50%_\\", "x y"],
    "bytea": ["\\x", "\\x616263", "\\x00ff"],
    "jsonb": ['{"a": 1, "x y": "t", "-": {"a": true}, "12": null}', "[1.5, 2, 3]"],
    "date": ["2025-10-26", "2024-02-29", "2025-12-31", "1969-07-20", "2018-11-04"],
    "time without time zone": ["00:00", "23:59:59.5", "08:15"],
    "timestamp without time zone": _LOCAL,
    "timestamp with time zone": [*_LOCAL, "2025-10-26 00:30:00Z", "2025-10-26T07:00:00+05:30"],
    "interval": ["1 day", "-36 hours", "1 mon", "1y 2 mons 3d 04:05:06.7", "15m", "1.5 weeks", "-1 day +2h", "PT7S"],
    "anyarray": ["{}", "{3,1,NULL}"],
}
FORMATS = [
    'YYYY-MM-DD"T"HH24:MI:SS.US',
    "Day, FMDD Month YY HH12:MI AM",
    "IYYY-IW ID, Q, WW DDD D",
    "FMDay dy DY Mon MON month MS OF",
]
PATTERNS = ["^P", r"\d+", r"(\w)-(\w)", "[a-c,]{2}", "a|x", r"\s$", "p.*7", "[[:upper:]]"]
_MADE = ["date", "timestamp", "timestamptz"]
#: The texts that a function needs in place of the usual ones, by the position of the argument.
TEXTS = {
    **{name: {0: UNITS, 2: ZONES} for name in ["date_trunc", "extract", "date_part"]},
    **{name: {1: PATTERNS} for name in ["~", "~*", "!~", "!~*", "substring", "regexp_match"]},
    "regexp_replace": {1: PATTERNS, 2: ["", r"<\1\&\\>", "$1"], 3: ["g", "i", "gi"]},
    **{f"make_{name}": {0: [2024], 1: [2, 10], 2: [27, 29], 3: [2], 4: [0, 59], 5: [0.5]} for name in _MADE},
    "timezone": {0: ZONES},
    "to_char": {1: FORMATS},
    "to_timestamp": {0: ["2025-10-26 02:30:00.250000"], 1: ["YYYY-MM-DD HH24:MI:SS.US"]},
    "to_date": {0: ["29/02/2024"], 1: ["DD/MM/YYYY"]},
    "encode": {1: ["hex"]},
    "convert_from": {1: ["UTF8"]},
}


def constant(rng, name, position, kind):
    texts = TEXTS.get(name, {}).get(position) if kind == "text" or name.startswith("make_") else None
    return f"'{rng.choice(texts or SAMPLES[kind])}'::{kind.replace('anyarray', 'int[]')}"


def signatures(connection):
    """The name, the parameters and the result of each function that PostgreSQL has too, apart from its catalogs'."""
    own = ("measurement", "tag", "key_", "time_bucket", "pg_", "has_", "format_type", "to_regtype", "quote_ident")
    listed = """SELECT proname, pg_get_function_arguments(oid), pg_get_function_result(oid)
                FROM pg_proc WHERE prorettype > 0"""
    return [
        (name, parameters.split(", ") if parameters else [], result)
        for name, parameters, result in connection.execute(listed)
        if not name.startswith(own) and not name.endswith("_description")
    ]


def call(name, arguments):
    if name == "extract":
        return f"extract({arguments[0].split('::')[0]} FROM {arguments[1]})"
    if name[0].isalpha():
        return f"{name}({', '.join(arguments)})"
    return f"({f' {name} '.join(arguments) if len(arguments) == 2 else f'{name} {arguments[0]}'})"
