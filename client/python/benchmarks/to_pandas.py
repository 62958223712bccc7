"""Measures reading a table into pandas, through generated gRPC stubs and through the package.

Starts a node from $TIDEMARK_BIN_DIR. Each read runs in a new process, so that its peak memory is its own.
"""

import argparse
import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pandas as pd

HERE = Path(__file__).resolve()


def stubs(address, directory):
    """The path without Flight. It reads only the metrics, and is not charged for a pivot to the wide form."""
    sys.path.insert(0, directory)
    import grpc
    from tidemark.v1 import data_pb2, data_pb2_grpc

    def read():
        channel = grpc.insecure_channel(address, [("grpc.max_receive_message_length", -1)])
        request = data_pb2.ScanRequest(table="bench", filter={"families": ["m"]})
        cells = [
            (key, cell.qualifier.decode(), cell.timestamp, cell.float64_value)
            for response in data_pb2_grpc.DataStub(channel).Scan(request)
            for row in response.rows
            for key in [row.key.decode()]
            for cell in row.cells
        ]
        frame = pd.DataFrame(cells, columns=["row", "qualifier", "timestamp", "value"])
        return frame.assign(timestamp=pd.to_datetime(frame["timestamp"], unit="us", utc=True))

    return read


def package(address, columns):
    import tidemark

    return lambda: tidemark.connect(address).table("bench").scan(columns=columns).to_pandas()


def memory(name):
    return int(re.search(rf"{name}:\s+(\d+)", Path("/proc/self/status").read_text())[1]) * 1024


def measure(path, address, argument):
    read = {"stubs": stubs, "package": package}[path](address, argument)
    before, started = memory("VmRSS"), time.perf_counter()
    frame = read()
    seconds, peak = time.perf_counter() - started, memory("VmHWM") - before
    values = frame.select_dtypes("float64")
    result = {"seconds": seconds, "peak": peak, "frame": int(frame.memory_usage(deep=True).sum())}
    print(json.dumps(result | {"cells": int(values.count().sum()), "sum": float(values.sum().sum())}))


def load(address, options, columns):
    """Writes tick by tick with the devices mixed, as a fleet does. Returns the number of readings."""
    import tidemark

    random = np.random.default_rng(0)
    rows = pd.Series([f"device-{number:07}" for number in random.permutation(options.devices)])
    times = pd.date_range("2026-01-01", periods=options.ticks, freq="10s", tz="UTC")

    def ticks():
        walks = np.zeros((len(columns), options.devices))
        for timestamp in times:
            # Quarters, so that the sums are exact in any order.
            walks = walks + random.integers(-2, 3, walks.shape) / 4
            yield pd.DataFrame({"row": rows, "timestamp": timestamp, **dict(zip(columns, walks))})

    table = tidemark.connect(address).table("bench")
    table.write(pd.DataFrame({"row": rows, "timestamp": times[0], "model": "pump"}), family="meta")
    return table.write(ticks()).cells


def generate_stubs(directory):
    proto = HERE.parents[3] / "proto"
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{proto}", f"--python_out={directory}"]
    subprocess.run([*command, f"--grpc_python_out={directory}", *proto.glob("tidemark/v1/*.proto")], check=True)
    # The stubs' package is also named tidemark, and must hide the installed one.
    (directory / "tidemark" / "__init__.py").touch()


def compare(paths, address, cells, runs):
    results = {name: [] for name in paths}
    for _ in range(runs):
        for name, (path, argument) in paths.items():
            command = [sys.executable, HERE, "--measure", json.dumps([path, address, argument])]
            results[name].append(json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout))
    totals = {(run["cells"], run["sum"]) for all_runs in results.values() for run in all_runs}
    if len(totals) != 1 or min(totals)[0] != cells:
        raise SystemExit(f"wrote {cells} cells, but read (cells, sum) {totals}")
    seconds = {name: statistics.median(run["seconds"] for run in all_runs) for name, all_runs in results.items()}
    print(f"{cells:,} cells; median time and highest memory growth of {runs} runs")
    for name, all_runs in results.items():
        peak, frame = max(run["peak"] for run in all_runs), all_runs[0]["frame"]
        print(
            f"{name:24} {cells / seconds[name] / 1e6:6.2f}M cells/s {seconds['stubs'] / seconds[name]:6.1f}x"
            f"   peak {peak / 2**20:5.0f} MiB = {peak / frame:.2f}x the frame"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=100)
    parser.add_argument("--ticks", type=int, default=8640)
    parser.add_argument("--metrics", type=int, default=10)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--measure", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        return measure(*json.loads(options.measure))

    sys.path.insert(0, str(HERE.parents[1] / "tests"))
    from conftest import Node, cli

    columns = [f"m:metric{number}" for number in range(options.metrics)]
    with tempfile.TemporaryDirectory() as directory:
        generate_stubs(Path(directory))
        node = Node(Path(directory), (), {"TIDEMARK_NODE__MEMORY": "4GiB"})
        try:
            node.start()
            splits = [f"--split-at=device-{options.devices * quarter // 4:07}" for quarter in (1, 2, 3)]
            families = ["--family=m:type=float64,layout=series", "--family=meta:type=string,max-versions=1"]
            cli(node, "table", "create", "bench", *families, *splits)
            cells = load(node.address, options, columns)
            paths = {
                "stubs": ("stubs", directory),
                "to_pandas": ("package", None),
                "to_pandas, columns named": ("package", columns),
            }
            compare(paths, node.address, cells, options.runs)
        finally:
            node.kill()


if __name__ == "__main__":
    main()
