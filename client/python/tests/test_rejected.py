"""A write stores every valid record, and says which ones it has not stored."""

from __future__ import annotations

import math
import pickle
import random
import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from conftest import Node

import tidemark
from tidemark import _convert, _duplicates, _spark_tasks, _written

NOW = pd.Timestamp.now("UTC").floor("s").as_unit("us")


@pytest.fixture
def table(node: Node, request: pytest.FixtureRequest) -> Iterator[tidemark.Table]:
    name = re.sub(r"\W", "_", request.node.name)[-60:].strip("_")
    with tidemark.connect(node.address) as client:
        yield client.create_table(name, ["m:type=float64,ttl=30d,type.starts=int64"], split_at=["d-5"])


def fleet(count: int) -> pd.DataFrame:
    return pd.DataFrame({"row": [f"d-{n}" for n in range(count)], "timestamp": NOW, "starts": 1.0})


def reasons(rejected: pa.Table) -> dict[int, str]:
    return dict(zip(rejected["_position"].to_pylist(), rejected["_reason"].to_pylist(), strict=True))


def test_invalid_records_of_any_request_stop_no_other(table: tidemark.Table, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_convert, "BATCH_RECORDS", 2)
    monkeypatch.setattr(_convert, "CHUNK_RECORDS", 4)
    frame = fleet(10)
    frame.loc[0, "timestamp"] = NOW + pd.Timedelta(days=400)
    frame.loc[3, "starts"] = 0.5
    frame.loc[4, "timestamp"] = NOW - pd.Timedelta(days=31)
    frame.loc[9, "row"] = ""
    expected = {0: "TIMESTAMP_INVALID", 3: "TYPE_MISMATCH", 4: "CELL_EXPIRED", 9: "ROW_INVALID"}

    with pytest.raises(tidemark.InvalidArgumentError, match="stored 6 records and rejected 4.*'d-0'") as raised:
        table.write(frame)
    error = pickle.loads(pickle.dumps(raised.value))
    assert error.reason == "TIMESTAMP_INVALID" and reasons(error.rejected) == expected
    assert error.rejected["starts"].to_pylist() == [1, 0.5, 1, 1]
    assert table.scan().to_arrow()["row"].to_pylist() == [f"d-{n}" for n in (1, 2, 5, 6, 7, 8)]

    skipped = table.write(frame, on_error="skip")
    assert skipped == tidemark.Written(6, 6, 4) and reasons(skipped.rejected) == expected


def test_an_odd_object_in_a_frame_affects_only_its_record(table: tidemark.Table) -> None:
    values = [1.5, "ERR", 3, None, True, {"a": 1}, 2**70, np.float32(0.5), "\ud800"]
    frame = fleet(len(values)).assign(v=pd.Series(values, dtype=object))
    with pytest.raises(tidemark.RejectedRecordsError) as raised:
        table.write(frame)
    rejected = raised.value.rejected
    assert reasons(rejected) == dict.fromkeys([1, 4, 5, 6, 8], "TYPE_MISMATCH")
    assert rejected["v#string"][0].as_py() == "ERR" and rejected["_invalid_value"][2].as_py() == "v: {'a': 1}"
    assert table.scan().to_arrow()["v"].to_pylist() == [1.5, 3, None, 0.5]
    assert table.write(frame[5:6], on_error="skip") == tidemark.Written(0, 0, 1)


def test_an_odd_key_or_time_affects_only_its_record(table: tidemark.Table) -> None:
    times = [NOW, NOW.tz_convert("Asia/Tokyo"), NOW, "ERR", 17]
    frame = pd.DataFrame({"row": ["a", 7, 1.5, "d", "e"], "timestamp": times, "v": 1.0})
    assert list(reasons(table.write(frame, on_error="skip").rejected)) == [2, 3, 4]
    assert table.scan().to_arrow().to_pydict() == {"row": ["7", "a"], "timestamp": [NOW, NOW], "v": [1, 1]}


def test_each_message_names_its_own_row_and_is_short(table: tidemark.Table) -> None:
    frame = fleet(5).assign(row=["a", "a2", None, "", "x" * 5000])
    frame.loc[1, "timestamp"] = pd.NaT
    with pytest.raises(tidemark.RejectedRecordsError) as raised:
        table.write(frame)
    messages = raised.value.written.messages
    assert messages["REQUEST_INVALID"].startswith("row 'a2': field \"timestamp\" is null")
    assert messages["ROW_INVALID"].startswith("row '': ") and messages["ROW_TOO_LARGE"].startswith("row 'xxx")
    assert all(message in str(raised.value) for message in messages.values()) and len(str(raised.value)) < 1000


def test_a_rejected_record_replaces_no_reading(table: tidemark.Table) -> None:
    written = table.write([fleet(1), fleet(1).assign(starts=0.5)], on_error="skip")
    assert reasons(written.rejected) == {1: "TYPE_MISMATCH"}


def test_readings_that_replace_each_other_are_reported(table: tidemark.Table) -> None:
    other = pa.table({"row": [b"d-1"], "timestamp": pa.array([NOW], pa.timestamp("s", "Asia/Tokyo")), "starts": [2]})
    with pytest.raises(tidemark.RejectedRecordsError) as raised:
        table.write(iter([fleet(3), other]))
    assert raised.value.written == tidemark.Written(3, 3, 1)
    assert reasons(raised.value.rejected) == {1: "READING_REPLACED"}
    assert table.scan().to_arrow()["starts"].to_pylist() == [1, 2, 1]
    assert table.write([fleet(3), other], on_duplicate="last") == tidemark.Written(4, 4)


def test_a_column_is_compared_with_and_without_its_family(table: tidemark.Table) -> None:
    qualified = fleet(2).assign(starts=[1.0, 2.0]).rename(columns={"starts": "m:starts"})
    written = table.write([fleet(2), qualified], family="m", on_error="skip")
    assert written == tidemark.Written(3, 2, 1) and reasons(written.rejected) == {1: "READING_REPLACED"}
    with pytest.raises(ValueError, match="drop it"):
        table.write(written.rejected)


def test_the_long_form_is_compared_by_column(table: tidemark.Table) -> None:
    cells = {"qualifier": ["a", "b", "a"], "value_float64": [1.5, 2.5, None], "value_int64": [None, None, 7]}
    data = pa.table({"row": ["d"] * 3, "timestamp": [NOW] * 3, "family": ["m"] * 3, **cells})
    assert reasons(table.write(data, on_error="skip").rejected) == {0: "READING_REPLACED"}


@pytest.mark.parametrize("seed", range(50))
def test_the_replaced_records_are_those_of_a_model(seed: int) -> None:
    rng = random.Random(seed)
    values = [None, None, 1.0, 2.0, math.nan]
    records: list[dict[str, Any]] = []
    writes: dict[tuple[str, int, str], list[dict[str, Any]]] = {}
    for position in range(rng.randint(1, 15)):
        record: dict[str, Any] = {"row": rng.choice("abc"), "timestamp": rng.randint(1, 3), "_position": position}
        for column in ("t", "pump#1", "pump#2"):
            record[column] = rng.choice(values)
            if record[column] is not None:
                writes.setdefault((record["row"], record["timestamp"], column), []).append(record)
        records.append(record)
    expected: set[int] = set()
    for (_, _, column), writers in writes.items():
        expected.update(one["_position"] for one in writers if one[column] is not writers[-1][column])

    tally = _written.Tally()
    tally.cells = sum(map(len, writes.values()))
    check = _duplicates.DuplicateCheck(tally, None, is_stream=False)
    for first in range(0, len(records), 4):
        check.add(tally.add_response(pa.Table.from_pylist(records[first : first + 4]), {"cells": 0}))
    check.flush()
    total = tally.total()
    assert total.records + total.rejected_count == len(records) and total.cells == len(writes)
    assert set(reasons(total.rejected) if total.rejected else ()) == expected


def test_the_kept_records_are_bounded(table: tidemark.Table, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_written, "KEPT_RECORDS", 3)
    written = table.write([fleet(5), fleet(5).assign(starts=2.0)], on_error="skip")
    assert written.rejected_count == 5 and list(reasons(written.rejected)) == [0, 1, 2]


def test_a_spark_job_fails_only_after_its_tasks(node: Node, table: tidemark.Table) -> None:
    options = _spark_tasks.Options({"address": node.address, "table": table.name}, _spark_tasks.WRITE)
    batches = [pa.RecordBatch.from_pandas(frame) for frame in (fleet(1), fleet(2).assign(starts=2.0))]
    tasks = [_spark_tasks.write_task(options, iter(task)) for task in (batches, [])]
    with pytest.raises(tidemark.RejectedRecordsError) as raised:
        _spark_tasks.finish_write(options, pickle.loads(pickle.dumps(tasks)))
    assert raised.value.written == tidemark.Written(2, 2, 1)
    assert raised.value.rejected["row"].to_pylist() == ["d-0"]


def test_unaligned_buffers_print_no_warning(table: tidemark.Table, capfd: pytest.CaptureFixture[str]) -> None:
    times = np.frombuffer(bytearray(8 * 100 + 1), np.int64, offset=1)
    times[:] = NOW.value // 1000 - np.arange(100)
    column = pa.Array.from_buffers(pa.timestamp("us"), 100, [None, pa.py_buffer(times)])
    assert table.write(pa.table({"row": ["d"] * 100, "timestamp": column, "t": np.ones(100)})).cells == 100
    assert capfd.readouterr().err == ""
