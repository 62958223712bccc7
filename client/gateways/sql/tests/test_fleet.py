"""The ten questions of docs/guides/fleet.md. Each answer in Python, the CLI and SQL must equal that of pandas."""

import json
import re
import shlex

import pandas as pd
import pytest
from conftest import REPOSITORY, cli, scans
from psycopg import errors

GUIDE = (REPOSITORY / "docs/guides/fleet.md").read_text()


def blocks(heading):
    """The code of a section, by language."""
    section = GUIDE.split(heading)[1].split("\n#")[0]
    return dict(re.findall(r"^```(\w+)\n(.*?)^```$", section, re.MULTILINE | re.DOTALL))


@pytest.fixture(scope="module")
def fleet(node):
    """The variables of the guide's sample."""
    sample, variables = blocks("## The sample fleet"), {}
    cli(node, *shlex.split(sample["sh"])[1:])
    exec(sample["python"].replace("127.0.0.1:7311", node.address), variables)
    yield variables
    cli(node, "table", "drop", "fleet", "--yes")


def expected_answers(attributes, readings):
    devices = attributes.sort_values("timestamp").groupby("row").last().drop(columns="timestamp")
    latest = readings.sort_values("timestamp").groupby("row").last()
    state = devices.join(latest, how="outer").reset_index()
    joined = readings.join(devices, on="row").fillna({"site": "(none)"})
    hourly = joined.assign(timestamp=joined["timestamp"].dt.floor("h"))
    afternoon = joined[joined["timestamp"] >= "2026-03-01 12:00Z"]
    is_silent = ~(state["timestamp"] >= "2026-03-01 23:00Z")
    return {
        1: state.query("site == 'oslo' and model == 'pump' and firmware == '2'")[["row"]],
        2: state.query("site in ('oslo', 'rome')")[["row", "site", "temperature"]],
        3: state.query("temperature > 25")[["row", "temperature"]],
        4: state[is_silent & (state["status"] == "active")][["row"]],
        5: state[state["timestamp"].isna()][["row"]],
        6: devices.groupby("firmware").size().reset_index(name="count"),
        7: hourly.query("site == 'oslo'").groupby("timestamp")["temperature"].mean().reset_index(name="mean"),
        8: hourly.groupby(["site", "timestamp"])["temperature"].mean().reset_index(name="mean"),
        9: afternoon.query("model == 'pump'").groupby("row")["temperature"].max().reset_index(name="max"),
        10: attributes.query("row == 'device-02'")[["timestamp", "site"]],
    }


def comparable(frame, columns):
    """The CLI names a bucket `from`, and the value of a cell `value`."""
    frame = frame.rename(columns=lambda name: {"from": "timestamp", "value": "site"}.get(name, name.split(":")[-1]))
    frame = frame[columns]
    if "timestamp" in columns:
        frame = frame.assign(timestamp=pd.to_datetime(frame["timestamp"], utc=True).dt.strftime("%FT%T"))
    return frame.sort_values(columns).reset_index(drop=True)


@pytest.mark.parametrize("number", range(1, 11))
def test_each_tool_gives_the_answer_of_pandas(number, fleet, node, connection):
    code = blocks(f"### {number}. ")
    exec(code["python"], fleet)
    lines = cli(node, *shlex.split(code["sh"])[1:]).splitlines()
    cursor = connection.execute(code["sql"])
    answers = {
        "Python": fleet["answer"],
        "CLI": pd.DataFrame(map(json.loads, lines)),
        "SQL": pd.DataFrame(cursor.fetchall(), columns=[column.name for column in cursor.description]),
    }
    expected = expected_answers(fleet["attributes"], fleet["readings"])[number]
    columns = list(expected.columns)
    assert len(expected)
    for tool, answer in answers.items():
        found = comparable(answer, columns)
        pd.testing.assert_frame_equal(found, comparable(expected, columns), check_dtype=False, obj=tool)


@pytest.mark.parametrize(
    "query, records",
    [
        ("SELECT row, temperature FROM meta_latest JOIN m_latest USING (row) WHERE site = 'rome' AND temperature > 1", 2),
        ("SELECT model, temperature FROM m_latest JOIN meta_latest USING (row) WHERE site IN ('rome', 'paris')", 2),
        ("SELECT row FROM meta_latest d WHERE site = 'rome' AND NOT EXISTS (SELECT 1 FROM m WHERE row = d.row)", 145),
        (
            "SELECT step FROM (SELECT row, lag(temperature) OVER (PARTITION BY row ORDER BY timestamp) AS step FROM m) x "
            "JOIN meta_latest USING (row) WHERE site = 'rome'",
            145,
        ),
        (
            "SELECT peak FROM (SELECT row, max(temperature) AS peak FROM m GROUP BY row) x "
            "JOIN meta_latest USING (row) WHERE site = 'rome'",
            2,
        ),
        (blocks("### 4. ")["sql"], 2),
    ],
)
def test_a_question_about_few_devices_transfers_only_their_records(fleet, connection, query, records):
    connection.execute("SET search_path = fleet")
    plan = scans(connection, query)
    assert sum(map(int, re.findall(r"output_rows=(\d+)", plan))) == records, plan


def test_a_window_across_devices_gets_all_of_them(fleet, connection):
    ranked = "SELECT row, rank() OVER (ORDER BY row) AS place FROM fleet.m_latest"
    query = f"SELECT place FROM ({ranked}) x JOIN fleet.meta_latest USING (row) WHERE site = 'rome'"
    assert connection.execute(query).fetchall() == [(2,)]


def test_a_name_does_not_pass_over_a_family_or_hide_in_the_unsampled_rows(node, gateway):
    cli(node, "table", "create", "rare", "--family", "m:type=string,layout=series", "--family", "meta:type=string")
    lines = "".join(f"2026-03-01T00:00:00Z,d{number:03},ok\n" for number in range(200))
    for family, column in ("m", "status"), ("meta", "site"):
        options = ["--table", "rare", "--family", family, "--format", "csv"]
        cli(node, "import", "-", *options, input=f"time,row,{column}\n{lines}")
    cli(node, "put", "rare", "d199", "meta:status=retired")
    for query in [
        "SELECT 1 FROM rare.m WHERE EXISTS (SELECT 1 FROM rare.meta d WHERE d.row = m.row AND status = 'retired')",
        "SELECT row FROM rare.m_latest JOIN rare.meta_latest USING (row) WHERE status = 'retired'",
        "SELECT 1 FROM rare.m WHERE EXISTS (SELECT 1 FROM (SELECT * FROM rare.meta) d WHERE status = 'retired')",
        "SELECT site AS status, count(*) FROM rare.meta_latest GROUP BY status, site",
    ]:
        with gateway.connect() as connection, pytest.raises(errors.AmbiguousColumn):
            connection.execute(query)
    with gateway.connect() as connection:
        query = "SELECT row FROM (SELECT * FROM rare.meta_latest) d WHERE status = 'retired'"
        assert connection.execute(query).fetchall() == [("d199",)]
    with gateway.connect() as connection:
        assert "status" in [it.name for it in connection.execute("SELECT * FROM rare.meta WHERE 1 = 0").description]
    cli(node, "table", "drop", "rare", "--yes")
