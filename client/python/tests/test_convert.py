"""Arguments and data conversions."""

import time
from datetime import date, datetime

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import tidemark
from tidemark import _convert as convert

DAY = 86_400_000_000


def test_times_are_utc_unless_they_have_a_zone(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "Asia/Tokyo")
        time.tzset()
        times = [date(1970, 1, 2), datetime(1970, 1, 2), "1970-01-02", "19700102", "1970-01-02T01:00+01:00"]
        times += [np.datetime64("1970-01-02"), np.datetime64(86_400, "s")]
        results = [convert.micros(value) for value in times]
    time.tzset()
    assert results == [DAY] * len(times)
    assert convert.micros(pd.Timestamp(1001, unit="ns")) == convert.micros(np.datetime64(1001, "ns")) == 2
    before, value, after = time.time(), convert.micros("-2h") / 1e6 + 7200, time.time()
    assert before - 0.001 <= value <= after + 0.001


def test_a_number_must_be_plausible_as_microseconds():
    seconds = 1_701_011_200
    # Spark passes every option as text.
    for form in (int, np.int64, str):
        assert convert.micros(form(seconds * 10**6)) == seconds * 10**6
        for factor in (1, 10**3, 10**9):
            with pytest.raises(ValueError, match="1980 to 2199"):
                convert.micros(form(seconds * factor))
    assert convert.micros(0) == convert.micros("0") == 0
    for value in (pd.NaT, np.datetime64("NaT", "s"), f"{seconds}000.0"):
        with pytest.raises(ValueError, match="is not a time"):
            convert.micros(value)


@pytest.mark.parametrize(
    "arguments", [{"since": "yesterday"}, {"since": 1.7e9}, {"prefix": 17}, {"where": ("t", ">", 1)}]
)
def test_ambiguous_arguments_are_rejected(arguments):
    with pytest.raises((TypeError, ValueError)):
        tidemark.connect().table("t").scan(**arguments)


def test_two_values_of_one_attribute_must_be_a_list():
    assert len(convert.attributes([("site", "in", ["oslo", "rome"]), ("site", "!=", "rome"), ("floor", "=", 1)])) == 3
    with pytest.raises(ValueError, match="one list"):
        convert.attributes([("site", "=", "oslo"), ("site", "=", "rome")])


def test_a_token_is_not_sent_in_plaintext():
    with pytest.raises(ValueError, match="without TLS"):
        tidemark.connect("example.com:7311", token="secret")


def test_slices_of_a_categorical_or_a_view_do_not_carry_all_values():
    keys = [f"device-{n:040}" for n in range(100_000)]
    frames = [pd.DataFrame({"row": pd.Categorical(keys)}), pl.DataFrame({"row": keys})]
    for frame in [*frames, frames[1].cast(pl.Categorical)]:
        batches = [batch for chunk in convert.chunks(frame) for batch in chunk]
        assert len(batches) < 20 and max(batch.serialize().size for batch in batches) < 2 * convert.BATCH_BYTES
        assert pa.Table.from_batches(batches)["row"].to_pylist() == keys


@pytest.mark.parametrize("count", [0, 1, 3])
def test_a_frame_is_exact_and_can_be_changed(count):
    times = pa.array([1, 2], pa.timestamp("us", "UTC"))
    batch = pa.record_batch({"t": times, "f": [0.5, 1.5], "i": [2**63 - 1, None], "b": [None, True]})
    frame = convert.to_pandas(batch.schema, [convert.detach(batch) for _ in range(count)])
    assert list(map(str, frame.dtypes)) == ["datetime64[us, UTC]", "float64", "Int64", "boolean"]
    assert frame["i"].dropna().tolist() == [2**63 - 1] * count
    if count:
        for name in frame:
            frame.loc[0, name] = frame.loc[1, name]
