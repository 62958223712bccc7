"""Connection strings mean the same as in the Rust client."""

import json

import pytest
from conftest import REPOSITORY

import tidemark
from tidemark._connection_string import SETTINGS, parse

EXAMPLES = json.loads((REPOSITORY / "client/rust/tests/connection_strings.json").read_text())


@pytest.mark.parametrize("text", EXAMPLES)
def test_the_shared_examples(text):
    if EXAMPLES[text] is None:
        with pytest.raises(ValueError) as refused:
            parse(text)
        assert "SECRET" not in str(refused.value)
    else:
        regions, settings = parse(text)
        assert [list(map(list, regions)), *map(settings.get, SETTINGS)] == EXAMPLES[text]


def test_the_cluster_is_checked(node):
    with tidemark.connect(f"tidemark://local={node.address}") as client:
        assert client.tables() == []
    with tidemark.connect(f"tidemark://{node.address}?cluster=other", timeout=5) as client:
        with pytest.raises(tidemark.TidemarkError) as refused:
            client.tables()
    assert refused.value.reason == "WRONG_CLUSTER"
