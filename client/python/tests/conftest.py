"""Starts real single-node regions for the tests, from the binaries in $TIDEMARK_BIN_DIR (default: target/debug)."""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[3]
BIN_DIR = Path(os.environ.get("TIDEMARK_BIN_DIR") or REPOSITORY / "target" / "debug").resolve()
#: The limit of every wait, in seconds. It only ends a test that has already failed.
LIMIT = 120.0


def wait_for(what: str, condition: Callable[[], object]) -> None:
    """Polls until `condition` returns a true value."""
    deadline = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)


def free_address(host: str | None = None) -> str:
    """An unused `host:port`. The default host is a random loopback address, so that nothing else takes the port."""
    host = host or "127.{}.{}.{}".format(*(random.SystemRandom().randint(2, 250) for _ in range(3)))
    with socket.socket() as probe:
        probe.bind((host, 0))
        return f"{host}:{probe.getsockname()[1]}"


def environment() -> dict[str, str]:
    """The environment without the user's Tidemark settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith("TIDEMARK_")}


class Node:
    """A `tidemarkd --dev` process. `cli` adds `cli_args` to each command, for example for TLS."""

    def __init__(self, directory: Path, args: Sequence[str], env: Mapping[str, str], address: str | None = None):
        self.address = address or free_address()
        self.host = self.address.split(":")[0]
        self.admin_address = free_address()
        self.directory = directory
        self.log = directory / "tidemarkd.log"
        self.cli_args: list[str] = []
        self.args = args
        self._env = {**environment(), "TIDEMARK_NODE__MEMORY": "1GiB", **env}
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Starts the process and waits until it listens. It exits with the test process."""
        command = [str(BIN_DIR / "tidemarkd"), "--dev", "--until-stdin-closes"]
        command += ["--data-dir", str(self.directory / "data")]
        command += ["--listen", self.address, "--admin-listen", self.admin_address, *self.args]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, env=self._env)
        wait_for(f"the node at {self.address}", self._listens)

    def _listens(self) -> bool:
        assert self._process and self._process.poll() is None, f"tidemarkd exited:\n{self.log.read_text()}"
        with socket.socket() as probe:
            return probe.connect_ex((self.host, int(self.address.split(":")[1]))) == 0

    def kill(self) -> None:
        """Sends SIGKILL and waits for the exit. The data stays."""
        if self._process:
            self._process.kill()
            self._process.communicate(timeout=LIMIT)
            self._process = None

    def freeze(self) -> None:
        """Sends SIGSTOP: connections stay open, but nothing responds."""
        assert self._process
        self._process.send_signal(signal.SIGSTOP)

    def restart(self) -> None:
        """Kills the process if it runs, and starts it with the same data and addresses."""
        self.kill()
        self.start()


def cli(node: Node, *args: object, input: str | None = None, check: bool = True) -> str:
    """Runs `tidemark` against a node and returns its stdout. With `check`, a failure fails the test."""
    command = [str(BIN_DIR / "tidemark"), "--address", node.address, *node.cli_args, *map(str, args)]
    env = {**environment(), "HOME": str(node.directory), "XDG_CONFIG_HOME": str(node.directory)}
    done = subprocess.run(command, input=input or "", capture_output=True, text=True, timeout=LIMIT, env=env)
    assert not check or done.returncode == 0, f"{command} exited with {done.returncode}:\n{done.stderr}"
    return done.stdout


@pytest.fixture(name="cli", scope="session")
def cli_fixture() -> Callable[..., str]:
    """`cli`, for tests that do not import it."""
    return cli


def _start(nodes: list[Node], node: Node) -> Node:
    nodes.append(node)
    node.start()
    if "--tls-ca" not in node.args:
        wait_for("the catalog", lambda: cli(node, "table", "list", "--output", "json", check=False))
    return node


@pytest.fixture
def start_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Node]]:
    """`start_node(*tidemarkd_args, env={...})` starts a node that is killed when the test ends."""
    nodes: list[Node] = []

    def start(*args: object, env: Mapping[str, str] | None = None, address: str | None = None) -> Node:
        return _start(nodes, Node(tmp_path_factory.mktemp("node"), tuple(map(str, args)), env or {}, address))

    yield start
    for node in nodes:
        node.kill()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node that the tests of one file share. Give each test its own table, and use `start_node` to kill a node."""
    nodes: list[Node] = []
    try:
        yield _start(nodes, Node(tmp_path_factory.mktemp("node"), (), {}))
    finally:
        for node in nodes:
            node.kill()
