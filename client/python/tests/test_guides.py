"""Runs the `python` and `sh` blocks of the guides, in order, against a new node.

A comment on the line before a block changes that: `<!-- not run -->` or `<!-- run first -->`.
Other comments only keep a block out of tests/integration/tests/all/tour.rs.
"""

import os
import re
import subprocess
import sys

from conftest import BIN_DIR, LIMIT, REPOSITORY, cli, environment, free_address

BLOCK = re.compile(r"^(?:<!-- (not run|run first) -->\n)?```(python|sh)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def run(page, node, directory, influx="127.0.0.1:8086"):
    """Runs the blocks as one script, so that the Python blocks share their variables."""
    text = (REPOSITORY / page).read_text().replace("127.0.0.1:7311", node.address).replace("127.0.0.1:8086", influx)
    blocks = sorted((b for b in BLOCK.findall(text) if b[0] != "not run"), key=lambda block: block[0] != "run first")
    assert blocks
    script = directory / "guide.py"
    shell = "__import__('subprocess').run(['bash', '-euo', 'pipefail', '-c', {!r}], check=True)\n"
    script.write_text("".join(code if language == "python" else shell.format(code) for _, language, code in blocks))
    env = environment() | {
        "PATH": f"{BIN_DIR}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)),
        "XDG_CONFIG_HOME": str(directory),
        "TIDEMARK_ADDRESS": node.address,
        "MPLBACKEND": "agg",
    }
    subprocess.run([sys.executable, script], cwd=directory, env=env, check=True, timeout=3 * LIMIT)


def test_the_analysts_guide(start_node, tmp_path):
    run("docs/guides/python.md", start_node(), tmp_path)
    assert (tmp_path / "temperature.png").read_bytes().startswith(b"\x89PNG")


def test_the_ingest_guide(start_node, tmp_path):
    """The Kafka example needs a broker, so tests/interop runs it."""
    influx = free_address()
    node = start_node("--influx-listen", influx)
    run("docs/guides/ingest.md", node, tmp_path, influx)
    assert cli(node, "export", "pumps", "--output", "csv").splitlines()[1:] == [
        '"pump,id=8,site=oslo",m,pressure,2026-03-01T12:00:00Z,3.9',
        '"pump,id=8,site=oslo",m,status,2026-03-01T12:00:00Z,ok',
        "pump-6,m,motor.on,2026-03-01T12:00:00Z,true",
        "pump-6,m,motor.rpm,2026-03-01T12:00:00Z,900.0",
        "pump-7,m,pressure,2026-03-01T12:00:10Z,4.4",
        "pump-7,m,pressure,2026-03-01T12:00:00Z,4.2",
        "pump-7,m,status,2026-03-01T12:00:00Z,ok",
        "pump-9,m,pressure,2026-03-01T12:00:00Z,4.0",
    ]
