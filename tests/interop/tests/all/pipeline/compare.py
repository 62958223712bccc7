"""Compares DuckDB's and Spark's hourly aggregates of a table with those of the sensor files that it came from.

Usage: compare.py ADDRESSES TABLE DIRECTORY
"""

import csv
import math
import sys
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path

import duckdb
from pyspark.sql import SparkSession

import tidemark
import tidemark.spark

# Both engines run this query. They differ in how a column is quoted and a time becomes seconds since 1970.
HOURLY = """
    SELECT {row}, {seconds}(date_trunc('hour', timestamp)), count(value), min(value), max(value), avg(value)
    FROM readings GROUP BY 1, 2
"""


def from_files(directory):
    """Uses neither Tidemark nor a query engine. Of several lines with the same time, the last one counts."""
    hours = defaultdict(dict)
    for path in Path(directory).glob("*.csv"):
        with path.open(newline="") as file:
            for line in csv.DictReader(file):
                seconds = datetime.fromisoformat(line["timestamp"]).replace(tzinfo=UTC).timestamp()
                hours[path.stem, seconds // 3600 * 3600][seconds] = float(line["value"])
    values = {key: list(readings.values()) for key, readings in hours.items()}
    return [(*key, len(v), min(v), max(v), math.fsum(v) / len(v)) for key, v in values.items()]


def from_duckdb(addresses, table):
    client = tidemark.connect(addresses.split(","))
    try:
        database = duckdb.connect()
        database.execute("SET TimeZone = 'UTC'")
        database.register("readings", client.table(table).scan().to_reader())
        return database.execute(HOURLY.format(row='"row"', seconds="epoch")).fetchall()
    finally:
        client.close()


def from_spark(addresses, table):
    settings = {
        "spark.driver.host": "127.0.0.1",
        "spark.ui.enabled": "false",
        "spark.sql.session.timeZone": "UTC",
        "spark.sql.shuffle.partitions": "2",
    }
    with SparkSession.builder.master("local[2]").config(map=settings).getOrCreate() as spark:
        tidemark.spark.register(spark)
        readings = spark.read.format("tidemark").option("address", addresses).option("table", table).load()
        readings.createTempView("readings")
        return [tuple(row) for row in spark.sql(HOURLY.format(row="`row`", seconds="unix_seconds")).collect()]


def compare(engine, found, expected):
    if len(found) != len(expected):
        sys.exit(f"{engine}: {len(found)} hourly aggregates instead of {len(expected)}")
    for got, wanted in zip(sorted(found), sorted(expected)):
        # Only the mean depends on the order of the additions.
        tolerance = 1e-12 * max(abs(wanted[3]), abs(wanted[4]))
        if got[:5] != wanted[:5] or not abs(got[5] - wanted[5]) <= tolerance:
            sys.exit(f"{engine}: (sensor, hour, count, min, max, mean) is {got} instead of {wanted}")
    print(f"{engine}: count, minimum, maximum and mean of all {len(found)} sensor hours equal the files'")


def main(addresses, table, directory):
    expected = from_files(directory)
    if not expected:
        sys.exit(f"{directory} has no readings")
    compare("DuckDB", from_duckdb(addresses, table), expected)
    compare("Spark", from_spark(addresses, table), expected)


if __name__ == "__main__":
    main(*sys.argv[1:])
