"""The change stream, against real nodes."""

import math
from contextlib import closing

import pytest
from conftest import LIMIT, cli
from test_guides import run

import tidemark

NOON = 1_772_366_400_000_000
DAY = "2026-03-01T12:00:00Z"


def create(node, name, log=True):
    families = ["f:type=float64,type.i=int64,type.b=bool,type.s=string", "raw:type=bytes"]
    table = tidemark.connect(node.address, timeout=LIMIT).create_table(name, families, split_at=["m"])
    if log:
        cli(node, "table", "alter", name, "--changes", "1h")
    return table


def until_row(pages, row):
    """The changes up to the first checkpoint after one of `row`, and that checkpoint."""
    changes = []
    for page in pages:
        changes += page.changes
        if page.checkpoint and any(change.row == row for change in changes):
            return changes, page.checkpoint


def test_every_type_and_every_delete(node):
    with closing(create(node, "kinds").changes(end="m")) as pages:
        assert next(pages).checkpoint
        cli(node, "put", "kinds", "z", "f:v=1")
        cells = ["f:v=-1.5", "f:nan=NaN", "f:i=-7", "f:b=false", "f:s=é", "raw:=\\xff"]
        cli(node, "put", "kinds", "a", *cells, "--timestamp", DAY)
        for arguments in (["b", "f:v", "--until", DAY], ["b", "f", "--since", DAY], ["b"], ["--prefix", "c", "--yes"]):
            cli(node, "delete", "kinds", *arguments)
        changes, _ = until_row(pages, b"c")
    puts, deletes = changes[:6], changes[6:]
    assert {(it.operation, it.row, it.timestamp, it.snapshot) for it in puts} == {("put", b"a", NOON, 0)}
    values = {it.qualifier: it.value for it in puts}
    assert math.isnan(values.pop(b"nan")) and values.pop(b"b") is False
    assert values == {b"v": -1.5, b"i": -7, b"s": "é", b"": b"\xff"}
    assert [(it.operation, it.row, it.end_row, it.family, it.qualifier, it.since, it.until) for it in deletes] == [
        ("delete", b"b", None, "f", b"v", None, NOON),
        ("delete", b"b", None, "f", None, NOON, None),
        ("delete", b"b", None, None, None, None, None),
        ("delete_range", b"c", b"d", None, None, None, None),
    ]
    assert puts[0].commit < deletes[0].commit


def test_it_continues_after_a_restart_and_from_a_token(start_node):
    node = start_node()
    table = create(node, "t")
    with closing(table.changes()) as pages:
        next(pages)
        cli(node, "put", "t", "a", "f:v=1")
        _, checkpoint = until_row(pages, b"a")
        node.restart()
        cli(node, "put", "t", "z", "f:v=2", "--timeout", "60s")
        assert {change.row for change in until_row(pages, b"z")[0]} == {b"z"}
    with closing(table.changes(token=checkpoint.token, snapshot=True)) as pages:
        assert {change.row for change in until_row(pages, b"z")[0]} == {b"z"}


def test_a_gap_is_an_error_unless_it_is_healed(node):
    table = create(node, "gaps", log=False)
    cli(node, "put", "gaps", "old", "f:v=1")
    with pytest.raises(tidemark.TidemarkError) as off:
        next(table.changes())
    assert off.value.reason == "CHANGES_OFF"
    cli(node, "table", "alter", "gaps", "--changes", "1h")
    with pytest.raises(tidemark.ChangesGapError):
        until_row(table.changes(from_time="-10m"), b"old")
    gaps, changes = [], []
    with closing(table.changes(from_time="-10m", heal_gaps=True, prefix="o")) as pages:
        for page in pages:
            gaps += page.gaps
            changes += page.changes
            if gaps and page.checkpoint and not page.checkpoint.snapshots_pending:
                break
    assert (gaps[0].row, gaps[0].end_row) == (b"o", b"p") and gaps[0].cause
    assert [(change.row, change.operation) for change in changes] == [(b"old", "put")]
    assert changes[0].snapshot > 0


def test_the_guide(start_node, tmp_path):
    run("docs/guides/changes.md", start_node(), tmp_path)
    assert (tmp_path / "meters.token").read_bytes()
