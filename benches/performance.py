"""Measures this commit, and writes the tables of docs/PERFORMANCE.md, its chart, and the README's headline figures.

A page names each table with the two lines `<!-- measured: NAME -->` and `<!-- end -->`. The command replaces the text
between those lines, and changes no page unless every measurement has succeeded.
"""

import argparse
import datetime
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import textwrap
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
OUTPUT = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "performance"
CHART = "docs/images/comparison.svg"
# The marked regions of each page.
PAGES = {
    "docs/PERFORMANCE.md": {"release", "fleet", "fleet-cpu", "ingest", "queries", "hbase", "layouts", "floors"},
    "README.md": {"headline"},
}
REGION = re.compile(r"^<!-- measured: (\S+) -->\n(?:(?!<!--).*\n)*<!-- end -->$", re.MULTILINE)

VICTORIA_METRICS_VERSION_MIN = (1, 150, 0)
TITLES = {
    "tidemark-single": "Tidemark",
    "victoria-metrics": "VictoriaMetrics",
    "questdb": "QuestDB",
    "tidemark": "Tidemark",
}
# The floors that the page shows, each with its --scale. A smaller table would distort the result of `backup`.
FLOORS = {
    "tablets": 0.5,
    "tablets-mutate-rows": 0.5,
    "full-table": 0.2,
    "replication": 0.5,
    "backlog": 1,
    "scans": 0.5,
    "memory": 0.5,
    "backup": 1,
    "verify": 0.5,
}
HBASE_RATES = 9
HEADLINE_QUERY = "sum by minute: 1 metric, all devices, open hour"


def require(condition, message):
    if not condition:
        sys.exit(f"performance: {message}\nperformance: the pages are unchanged")


def output_of(*command):
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def check_pages():
    for page, required in PAGES.items():
        text = (ROOT / page).read_text()
        names = REGION.findall(text)
        require(len(names) == text.count("<!-- measured:"), f"a marked region of {page} has no end")
        require(required <= set(names), f"{page} has no region for {sorted(required - set(names))}")
        require(set(names) <= required, f"{page} has unknown regions: {sorted(set(names) - required)}")


def check_code(commit):
    """Fails if anything that can affect a measurement differs from the commit."""
    changed = output_of("git", "diff", "--name-only", commit, "--", ":!*.md", ":!docs", ":!benches/performance.py")
    require(not changed, f"these files differ from commit {commit}:\n{changed.strip()}")


def check_victoria_metrics(program):
    require(program, "pass a current VictoriaMetrics with --victoria-metrics, because Debian's is years old")
    found = re.search(r"(\d+)\.(\d+)\.(\d+)", output_of(program.resolve(), "--version"))
    is_current = found and tuple(map(int, found.groups())) >= VICTORIA_METRICS_VERSION_MIN
    oldest = ".".join(map(str, VICTORIA_METRICS_VERSION_MIN))
    require(is_current, f"{program} must report the version {oldest} or a later version")


def describe_run():
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    processor = model[1] if model else os.uname().machine
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    return {
        "commit": output_of("git", "rev-parse", "--short=8", "HEAD").strip(),
        "date": datetime.date.today().isoformat(),
        "machine": f"{len(os.sched_getaffinity(0))} cores ({processor}) and {memory_gib:.0f} GiB of memory",
    }


def measure(name, arguments, parse, statuses=(0,)):
    """Runs ./x unless the same command has succeeded before. `parse` returns None for an incomplete output."""
    printed = OUTPUT / f"{name}.txt"
    log = OUTPUT / f"{name}.log"
    done = OUTPUT / f"{name}.done"
    command = " ".join(["./x", *arguments])
    if done.exists() and done.read_text() == command:
        return parse(printed.read_text())
    done.unlink(missing_ok=True)
    print(f"==> {command}\n    log: {log}", flush=True)
    started = time.monotonic()
    with printed.open("w") as stdout, log.open("w") as stderr:
        status = subprocess.run(["./x", *arguments], cwd=ROOT, stdout=stdout, stderr=stderr).returncode
    result = parse(printed.read_text()) if status in statuses else None
    require(result, f"{name} failed or is incomplete; see {printed} and {log}, and continue with --resume")
    done.write_text(command)
    print(f"    took {time.monotonic() - started:.0f} s", flush=True)
    return result


def compare(shape, devices, stores, options):
    path = OUTPUT / f"{shape}.json"
    arguments = ["compare", "--shape", shape, "--store", stores, "--runs", "1", "--json", str(path)]
    arguments += ["--devices", str(round(devices * options.scale))]
    if options.victoria_metrics:
        arguments += ["--binary", f"victoria-metrics={options.victoria_metrics.resolve()}"]

    def parse(_printed):
        report = json.loads(path.read_text())
        # The comparison succeeds even if a store could not be started.
        return report if all(store["runs"] for store in report["stores"]) else None

    return measure(shape, arguments, parse)


def parse_floor(printed):
    """Returns the rows of the floor's table. A floor that could not be measured has no rows."""
    lines = [line for line in printed.splitlines() if line.startswith("|")]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[2:]]
    if not rows or any(cell in ("NaN", "inf") for row in rows for cell in row):
        return None
    for row in rows:
        row[0] = capitalized(row[0])
        row[-1] = row[-1].replace("MISSED", "**missed**")
    return rows


def parse_hbase(printed):
    rates = re.findall(r"^row per (\w+): (.+)/s +([\d,]+) +([\d,]+) +([\d.]+)$", printed, re.MULTILINE)
    rows = [[what.capitalize(), key.capitalize(), *cells] for key, what, *cells in rates]
    return rows if len(rows) == HBASE_RATES else None


def capitalized(text):
    return text[0].upper() + text[1:]


def table(header, rows):
    lines = ["| " + " | ".join(row) + " |" for row in [header, *rows]]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])


def number(value):
    """Formats a figure with the same digits as in the chart."""
    decimals = 0 if value >= 100 else 1 if value >= 10 else 2
    return f"{value:,.{decimals}f}"


def figures(label, values, best=min):
    """Returns a row whose best value is bold."""
    winner = best(value for value in values if value is not None)
    row = [capitalized(label)]
    for value in values:
        if value is None:
            row.append("-")
            continue
        text = number(value)
        row.append(f"**{text}**" if value == winner else text)
    return row


def columns(report, what):
    cells = [f"{report['dataset']['devices']:,} devices{what}"]
    for store in report["stores"]:
        copies = store["about"]["copies"]
        cells.append(f"{TITLES[store['store']]}, {copies} {'copy' if copies == 1 else 'copies'}")
    return cells


def ingest_rows(report):
    def values(name):
        return [store["runs"][0]["ingest"][name] for store in report["stores"]]

    return [
        figures("Million samples written per second", [rate / 1e6 for rate in values("samples_per_s")], best=max),
        figures("CPU per sample written, µs", values("cpu_us_per_sample")),
        figures("Time to write a batch, p99, ms", values("batch_p99_ms")),
        figures("Bytes on disk per sample and copy", values("bytes_per_sample")),
        figures("Peak memory of all nodes, MB", values("rss_mb")),
    ]


def query_times(store):
    return [None if outcome == "unsupported" else outcome["median_ms"] for outcome in store["runs"][0]["queries"]]


def query_cpu(store):
    return store["runs"][0]["query_cpu_ms"]


def query_rows(report, values_of, unit=""):
    by_query = zip(*map(values_of, report["stores"]))
    return [figures(name + unit, values) for name, values in zip(report["queries"], by_query)]


def store_named(report, name):
    return next(store for store in report["stores"] if store["store"] == name)


def geometric_mean_row(report):
    reference = query_times(store_named(report, "victoria-metrics"))
    means = []
    for store in report["stores"]:
        ratios = [own / theirs for own, theirs in zip(query_times(store), reference) if own and theirs]
        means.append(statistics.geometric_mean(ratios))
    return figures("Geometric mean, as a multiple of VictoriaMetrics' time", means)


def version_of(report, name):
    return store_named(report, name)["about"]["version"]


def paragraph(text):
    return textwrap.fill(text, 120, break_on_hyphens=False)


def build_of(report):
    """Names the measured build. It precedes its release, because the figures are committed before the tag."""
    return f"a development build of Tidemark {version_of(report, 'tidemark')}"


def release_line(run, report):
    return paragraph(
        f"The figures are from {build_of(report)} (commit `{run['commit']}`, measured on {run['date']}), "
        f"VictoriaMetrics {version_of(report, 'victoria-metrics')} and QuestDB {version_of(report, 'questdb')}. "
        f"The clients and all servers shared one machine with {run['machine']}."
    )


def headline_figures(fleet, name):
    store = store_named(fleet, name)
    ingest = store["runs"][0]["ingest"]
    return {
        "rate": number(ingest["samples_per_s"] / 1e6),
        "bytes": number(ingest["bytes_per_sample"]),
        "chart": number(query_times(store)[fleet["queries"].index(HEADLINE_QUERY)]),
    }


def headline(run, fleet):
    ours = headline_figures(fleet, "tidemark")
    theirs = headline_figures(fleet, "victoria-metrics")
    method = paragraph(
        f"These figures are for the first hour of {fleet['dataset']['devices']:,} devices, on {build_of(fleet)}. "
        f"Three nodes and the client shared {run['machine']}. VictoriaMetrics keeps one copy and does not sync."
    )
    return (
        f"- **{ours['rate']} million samples a second,** with three synced copies "
        f"(VictoriaMetrics: {theirs['rate']}).\n"
        f"- **{ours['bytes']} bytes on disk** for each sample and copy (VictoriaMetrics: {theirs['bytes']}).\n"
        f"- **{ours['chart']} ms** for the whole fleet's chart of the hour (VictoriaMetrics: {theirs['chart']} ms).\n"
        f"\n{method}"
    )


def measure_tables(run, options):
    fleet = compare("fleet", 125_000, "tidemark-single,victoria-metrics,tidemark", options)
    hosts = compare("cpu-only", 1_000, "tidemark-single,victoria-metrics,tidemark,questdb", options)
    layouts = compare("narrow", 2_000, "tidemark,tidemark-cells", options)
    floors = []
    for name, scale in FLOORS.items():
        arguments = ["floors", name, "--scale", f"{max(scale * options.scale, 0.01):g}"]
        # A missed floor gives the status 1. That is a result, which the page must show.
        floors += measure(name, arguments, parse_floor, statuses=(0, 1))
    hbase = measure("hbase", ["hbase-rate"], parse_hbase)
    return {
        "headline": headline(run, fleet),
        "release": release_line(run, hosts),
        "fleet": table(columns(fleet, ""), ingest_rows(fleet) + query_rows(fleet, query_times, ", ms")),
        "fleet-cpu": table(columns(fleet, ": server CPU, ms"), query_rows(fleet, query_cpu)),
        "ingest": table(columns(hosts, ""), ingest_rows(hosts)),
        "queries": table(columns(hosts, ": median, ms"), query_rows(hosts, query_times) + [geometric_mean_row(hosts)]),
        "hbase": table(["Per second", "A row per", "HBase", "Gateway", "Gateway / HBase"], hbase),
        "layouts": table([f"{layouts['dataset']['devices']:,} devices", "`series`", "`cells`"], ingest_rows(layouts)),
        "floors": table(["Comparison", "Measured", "Reference", "Ratio", "Floor", "Target", "Verdict"], floors),
    }


def parse_options():
    parser = argparse.ArgumentParser(prog="./x performance", description=__doc__)
    parser.add_argument("--victoria-metrics", type=Path, metavar="PATH", help="a current single-node VictoriaMetrics")
    parser.add_argument(
        "--scale",
        type=float,
        default=1,
        metavar="F",
        help="from 0.01 to 1; below 1, the run is a trial that writes copies of the pages into target/performance",
    )
    parser.add_argument("--resume", action="store_true", help="keep the measurements that succeeded in the last run")
    options = parser.parse_args()
    if not 0.01 <= options.scale <= 1:
        parser.error("--scale must be from 0.01 to 1")
    return options


def main():
    options = parse_options()
    is_trial = options.scale < 1
    saved_run = OUTPUT / "run.json"
    is_resumed = options.resume and saved_run.exists()
    run = json.loads(saved_run.read_text()) if is_resumed else describe_run()
    require(run.setdefault("scale", options.scale) == options.scale, f"the last run had --scale {run['scale']}")
    check_pages()
    if not is_trial:
        check_code(run["commit"])
        check_victoria_metrics(options.victoria_metrics)
    if not is_resumed:
        shutil.rmtree(OUTPUT, ignore_errors=True)
        OUTPUT.mkdir(parents=True)
        saved_run.write_text(json.dumps(run))

    print("==> each step builds what it needs and then measures; keep other load off this machine", flush=True)
    tables = measure_tables(run, options)
    reports = [OUTPUT / "fleet.json", OUTPUT / "cpu-only.json"]
    files = {CHART: output_of(OUTPUT.parent / "release/tidemark-compare", "--chart", *reports)}

    # Someone may have edited the code or the pages during the run.
    if not is_trial:
        check_code(run["commit"])
    check_pages()
    for page in PAGES:
        text = (ROOT / page).read_text()
        files[page] = REGION.sub(lambda old: f"<!-- measured: {old[1]} -->\n\n{tables[old[1]]}\n\n<!-- end -->", text)
    for name, text in files.items():
        path = (OUTPUT if is_trial else ROOT) / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        print(f"==> wrote {path}")


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"performance: {error}")
