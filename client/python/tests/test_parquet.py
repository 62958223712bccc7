"""Other tools read what `tidemark export` writes, and `tidemark import` reads what they write."""

from __future__ import annotations

import json
import struct
import subprocess
import sys
from datetime import UTC, date, datetime
from pathlib import Path

import duckdb
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import BIN_DIR, LIMIT, Node, cli, environment, wait_for

READINGS = """\
row,timestamp,temperature,starts,on,state,raw
a,2024-02-29T23:59:59.999999Z,21.5,9007199254740993,true,idle,
a,2024-03-01T00:00:00Z,22.5,,,,
b,2024-03-01T12:00:00Z,-1,3,false,busy,x
"""


@pytest.fixture(scope="module")
def source(node: Node) -> str:
    family = "m:layout=series,type=float64,type.starts=int64,type.on=bool,type.state=string,type.raw=bytes"
    cli(node, "table", "create", "source", "--family", family)
    cli(node, "import", "-", "--table", "source", input=READINGS)
    # A backslash in a file is text, unless the file is an export.
    cli(node, "put", "source", "a", "m:raw=\\xff", "--timestamp", "2024-02-29T23:59:59.999999Z")
    return "source"


def cells(node: Node, table: str) -> list[tuple[object, ...]]:
    records = map(json.loads, cli(node, "export", table, "--format", "jsonl").splitlines())
    return sorted((cell["row"], cell["qualifier"], cell["timestamp"], cell["value"]) for cell in records)


def seconds(*offsets: int | None) -> pa.Array:
    return pa.array([None if offset is None else 10**9 + offset for offset in offsets], pa.timestamp("s", "UTC"))


def failure(node: Node, *args: object) -> tuple[int, str]:
    command = [str(BIN_DIR / "tidemark"), "--address", node.address, *map(str, args)]
    env = {**environment(), "HOME": str(node.directory), "XDG_CONFIG_HOME": str(node.directory)}
    done = subprocess.run(command, input="", capture_output=True, text=True, timeout=LIMIT, env=env)
    return done.returncode, done.stderr


def test_duckdb_reads_a_partitioned_export_with_the_right_types(node: Node, source: str, tmp_path: Path) -> None:
    cli(node, "export", source, "--wide", "--partition-by", "day", "--to", tmp_path)
    export = duckdb.sql(f"from '{tmp_path}/*/*.parquet'")
    assert dict(zip(export.columns, map(str, export.types))) == {
        "row": "VARCHAR",
        "timestamp": "TIMESTAMP WITH TIME ZONE",
        "on": "BOOLEAN",
        "raw": "BLOB",
        "starts": "BIGINT",
        "state": "VARCHAR",
        "temperature": "DOUBLE",
        "date": "DATE",
    }
    fields = '"row", epoch_us("timestamp"), temperature, starts, "on", state, raw, date::text'
    assert export.order('"timestamp"').select(fields).fetchall() == [
        ("a", 1709251199999999, 21.5, 9007199254740993, True, "idle", b"\xff", "2024-02-29"),
        ("a", 1709251200000000, 22.5, None, None, None, None, "2024-03-01"),
        ("b", 1709294400000000, -1.0, 3, False, "busy", b"x", "2024-03-01"),
    ]
    assert len(pd.read_parquet(tmp_path)) == 3


def test_a_long_export_survives_a_rewrite_by_duckdb(node: Node, source: str, tmp_path: Path) -> None:
    cli(node, "export", source, "--to", tmp_path / "long.parquet")
    duckdb.sql(f"copy (from '{tmp_path}/long.parquet') to '{tmp_path}/rewritten.parquet'")
    cli(node, "import", tmp_path / "rewritten.parquet", "--table", "rewritten", "--create")
    assert cells(node, "rewritten") == cells(node, source)


def test_a_failed_export_leaves_no_file(node: Node, tmp_path: Path) -> None:
    readings = "row,timestamp,m:v\na,2024-01-01T00:00:00Z,1\n\\xff,2024-01-02T00:00:00Z,2\n"
    cli(node, "import", "-", "--table", "failed", "--create", input=readings)
    options = ["--partition-by", "day", "--row-type", "string"]
    assert failure(node, "export", "failed", *options, "--to", tmp_path)[0] == 1
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


def test_readers_fail_on_a_killed_export(node: Node, tmp_path: Path) -> None:
    # So many files that the kill comes long before the last one.
    days = pd.date_range("2024-01-01", periods=700)
    readings = "row,timestamp,m:v\n" + "".join(f"a,{day:%Y-%m-%d}T00:00:00Z,1\n" for day in days)
    cli(node, "import", "-", "--table", "killed", "--create", input=readings)
    command = [BIN_DIR / "tidemark", "--address", node.address, "export", "killed", "--partition-by", "day"]
    with subprocess.Popen([*command, "--to", tmp_path], env=environment()) as export:
        try:
            wait_for("the first file", (tmp_path / "date=2024-01-01" / "part-00000.parquet").exists)
        finally:
            export.kill()
    assert not (tmp_path / "_SUCCESS").exists()
    assert pq.read_table(tmp_path / "date=2024-01-01" / "part-00000.parquet").num_rows == 1
    for pattern in ["**/*.parquet", "*/*.parquet", "date=2024-01-01/*"]:
        with pytest.raises(duckdb.Error, match="INCOMPLETE"):
            duckdb.sql(f"select count(*) from read_parquet('{tmp_path}/{pattern}')").fetchall()
    with pytest.raises(pa.ArrowInvalid, match="INCOMPLETE"):
        pd.read_parquet(tmp_path)


@pytest.mark.parametrize("codec", ["snappy", "zstd", "gzip", "lz4"])
def test_files_of_pandas_are_imported(node: Node, tmp_path: Path, codec: str) -> None:
    frame = pd.DataFrame(
        {
            "id": pd.Series([7, 8], dtype="int16"),
            "at": pd.to_datetime(["2024-07-01 12:00:00.25", "2024-01-01 12:00:00.00"]),
            "level": pd.Series([1.5, None], dtype="float32"),
            "count": pd.Series([None, 4], dtype="UInt64"),
            "state": pd.Series(["007", "NA"], dtype="category"),
            "nothing": [None, None],
        }
    ).set_axis([5, 3])
    path = tmp_path / "frame.parquet"
    frame.to_parquet(path, compression=codec, index=True)
    flags = ["--row", "tank-{id}", "--timezone", "Europe/Berlin"]
    assert "tank-7" in cli(node, "import", path, *flags, "--dry-run")
    cli(node, "import", path, *flags, "--table", codec, "--create")
    assert cells(node, codec) == [
        ("tank-7", "level", "2024-07-01T10:00:00.25Z", 1.5),
        ("tank-7", "state", "2024-07-01T10:00:00.25Z", "007"),
        ("tank-8", "count", "2024-01-01T11:00:00Z", 4),
        ("tank-8", "state", "2024-01-01T11:00:00Z", "NA"),
    ]


def test_partitions_give_row_keys_and_nested_fields_need_a_choice(node: Node, tmp_path: Path) -> None:
    query = "select 'a/b' as site, 1709251200 as ts, 1.25::decimal(5, 2) as price, [1] as list"
    duckdb.sql(f"copy ({query}) to '{tmp_path}/lake' (format parquet, partition_by (site))")
    command: list[object] = ["import", tmp_path / "lake", "--table", "lake", "--create"]
    for flag, value in [("--columns", "price"), ("--row", "{site}"), ("--time-unit", "s")]:
        code, message = failure(node, *command)
        assert code == 2 and flag in message, message
        command += [flag, value]
    cli(node, *command)
    assert cells(node, "lake") == [("a/b", "price", "2024-03-01T00:00:00Z", 1.25)]


def test_names_that_differ_only_in_case_are_not_exported_wide(node: Node, tmp_path: Path) -> None:
    load = ["import", "-", "--table", "cased", "--create"]
    cli(node, *load, input="row,timestamp,m:t,m:Row\na,2024-01-01T00:00:00Z,1,3\n")
    cli(node, "export", "cased", "--wide", "--to", tmp_path / "one.parquet")
    assert pq.read_schema(tmp_path / "one.parquet").names == ["row", "timestamp", "m:Row", "t"]
    cli(node, *load, input="row,timestamp,m:T\na,2024-01-01T00:00:00Z,2\n")
    code, message = failure(node, "export", "cased", "--wide", "--to", tmp_path / "two.parquet")
    assert code == 1 and "ignores case" in message and "omit --wide" in message, message
    assert not (tmp_path / "two.parquet").exists()


def test_a_marker_is_compared_in_the_type_of_its_field(node: Node, tmp_path: Path) -> None:
    values = pa.array([-99.9, 0.0])
    fields = {"half": values.cast(pa.float16()), "single": values.cast(pa.float32()), "double": values}
    pq.write_table(pa.table({"at": seconds(1, 2), **fields}), tmp_path / "f.parquet")
    cli(node, "import", tmp_path / "f.parquet", "--table", "marked", "--create", "--missing=-99.9", "--missing=1e-60")
    assert [(cell[1], cell[3]) for cell in cells(node, "marked")] == [("double", 0), ("half", 0), ("single", 0)]


def test_a_page_with_a_wrong_checksum_is_not_imported(node: Node, tmp_path: Path) -> None:
    path, table = tmp_path / "crc.parquet", pa.table({"at": seconds(1), "v": [1234.5678]})
    pq.write_table(table, path, write_page_checksum=True, compression="none")
    cli(node, "import", path, "--table", "checksum", "--create")
    path.write_bytes(path.read_bytes().replace(struct.pack("<d", 1234.5678), struct.pack("<d", 99)))
    code, message = failure(node, "import", path, "--table", "checksum")
    assert code == 1 and "checksum mismatch" in message, message
    assert [cell[3] for cell in cells(node, "checksum")] == [1234.5678]


@pytest.mark.parametrize("day", [date(2024, 3, 1), datetime(2024, 3, 1), "2024-03-01"])
def test_a_date_is_not_preferred_to_a_timestamp(node: Node, tmp_path: Path, day: object) -> None:
    path, at = tmp_path / "dated.parquet", datetime(2024, 3, 1, 12, tzinfo=UTC)
    pq.write_table(pa.table({"row": ["a"], "date": [day], "at": [at], "v": [1.0]}), path)
    code, message = failure(node, "import", path, "--dry-run")
    assert code == 2 and "--time-column at" in message, message
    assert "2024-03-01T12:00:00Z" in cli(node, "import", path, "--dry-run", "--time-column", "at")


@pytest.mark.parametrize("writer", ["dictionary", "delta", "fixed", "duckdb"])
def test_a_long_value_that_repeats_is_not_held_once_per_record(tmp_path: Path, writer: str) -> None:
    count, size, path = 2_000, 256 << 10, tmp_path / "repeated.parquet"
    value = pa.array([b"x" * size], pa.binary(size) if writer == "fixed" else pa.string())
    times = seconds(*range(count))
    table = pa.table({"at": times, "v": pa.chunked_array([value] * count)})
    if writer == "duckdb":
        records = f"select to_timestamp(1e9 + range) as \"at\", repeat('x', {size}) as v from range({count})"
        duckdb.sql(f"copy ({records}) to '{path}'")
    elif writer == "delta":
        pq.write_table(table, path, use_dictionary=False, column_encoding={"v": "DELTA_BYTE_ARRAY"})
    else:
        pq.write_table(table, path)
    # A child's peak includes the memory of the process that started it, so a small process starts it.
    script = (
        "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL); "
        "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * (1 if sys.platform == 'darwin' else 1024))"
    )
    command = [sys.executable, "-c", script, str(BIN_DIR / "tidemark"), "import", str(path), "--dry-run"]
    assert int(subprocess.check_output(command, timeout=LIMIT, env=environment())) < count * size // 2


def test_int96_times_are_instants(node: Node, tmp_path: Path) -> None:
    table = pa.table({"at": pa.array([1709251200], pa.timestamp("s", "UTC")), "v": [1.0]})
    pq.write_table(table, tmp_path / "spark.parquet", use_deprecated_int96_timestamps=True)
    cli(node, "import", tmp_path / "spark.parquet", "--table", "int96", "--create", "--timezone", "Asia/Tokyo")
    assert cells(node, "int96") == [("spark", "v", "2024-03-01T00:00:00Z", 1.0)]


def test_bad_records_are_reported_and_an_import_resumes(node: Node, tmp_path: Path) -> None:
    times = seconds(1, None, 3, 3)
    path = tmp_path / "bad.parquet"
    pq.write_table(pa.table({"row": ["a"] * 4, "timestamp": times, "v": [1.0, 2.0, 3.0, 4.0]}), path)
    command = ["import", tmp_path, "--table", "bad", "--create"]
    code, message = failure(node, *command)
    assert code == 5 and "record 2: the record has no time" in message, message
    assert pq.read_table(tmp_path).num_rows == 4, "the checkpoint must not disturb readers"
    code, message = failure(node, *command, "--resume", "--on-error", "skip")
    assert code == 5 and "skipped 1 record" in message and "replaced 1 reading" in message, message
    assert [cell[3] for cell in cells(node, "bad")] == [1.0, 4.0]

    path.write_bytes(path.read_bytes()[:-10])
    code, message = failure(node, *command, "--on-error", "skip")
    assert code == 1 and "cannot read the file as Parquet" in message, message


@pytest.mark.parametrize("name", ["cells.parquet", "cells.jsonl"])
def test_a_selected_column_must_occur_in_the_input(node: Node, source: str, tmp_path: Path, name: str) -> None:
    cli(node, "export", source, "--to", tmp_path / name)
    command = ["import", tmp_path / name, "--table", source, "--columns"]
    cli(node, *command, "m:starts,state")
    for columns in ["typo", "starts,typo"]:
        code, message = failure(node, *command, columns)
        assert code == 2 and "no column matches --columns typo" in message, message


def test_parquet_is_not_gzipped(node: Node, source: str, tmp_path: Path) -> None:
    code, message = failure(node, "export", source, "--to", tmp_path / "t.parquet.gz")
    assert code == 2 and "remove .gz" in message and not any(tmp_path.iterdir()), message


@pytest.mark.parametrize("zone", [None, "UTC"])
def test_a_timestamp_in_the_wrong_unit_is_rejected(node: Node, tmp_path: Path, zone: str | None) -> None:
    path, table = tmp_path / "unit.parquet", f"unit_{zone}"
    pq.write_table(pa.table({"timestamp": pa.array([1709251200], pa.timestamp("ms", zone)), "v": [1.0]}), path)
    code, message = failure(node, "import", path, "--table", table, "--create")
    assert code != 0 and "--force-time-unit" in message and cells(node, table) == [], message
    cli(node, "import", path, "--table", table, "--force-time-unit")
    cli(node, "export", table, "--wide", "--to", path)
    cli(node, "import", path, "--table", table)
    assert cells(node, table) == [("unit", "v", "1970-01-20T18:47:31.2Z", 1.0)]
