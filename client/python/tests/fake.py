"""A Flight server that follows docs/reference/flight.md and fails on demand."""

import json
import threading

import pyarrow as pa
from conftest import LIMIT
from pyarrow import flight

SCHEMA = pa.schema([("row", pa.string()), ("n", pa.int64())])
TABLETS, BATCHES = 3, 10
#: Column `n` of a complete scan. Each batch has one record.
ALL = list(range(TABLETS * BATCHES))


def field(number, value):
    value = value.encode() if isinstance(value, str) else value
    length = [len(value)] if len(value) < 128 else [len(value) & 127 | 128, len(value) >> 7]
    return bytes([number << 3 | 2, *length]) + value


def error(kind, reason):
    """An error with Tidemark's details. Its gRPC code is always UNAVAILABLE, so only the details tell the kind."""
    pairs = {"kind": kind, "action": "do this " * 20}
    info = field(1, reason) + field(2, "tidemark")
    info += b"".join(field(3, field(1, name) + field(2, value)) for name, value in pairs.items())
    detail = field(1, "type.googleapis.com/google.rpc.ErrorInfo") + field(2, info)
    return flight.FlightUnavailableError("it failed", b"\x08\x0e" + field(2, "it failed") + field(3, detail))


class Headers(flight.ServerMiddleware):
    """The headers of one call."""

    def __init__(self, fake, received):
        self.fake = fake
        self.allows_stale = received.get("tidemark-allow-stale") == ["true"]

    def sending_headers(self):
        return {"tidemark-stale": self.fake.stale} if self.fake.stale else {}


class HeadersFactory(flight.ServerMiddlewareFactory):
    def __init__(self, fake):
        self.fake = fake

    def start_call(self, info, headers):
        return Headers(self.fake, headers)


class Fake(flight.FlightServerBase):
    """`on_status()`, `on_plan()`, `on_batch(n)` and `on_put(command)` may raise or block."""

    def __init__(self, region="east", **status):
        super().__init__("grpc://127.0.0.1:0", middleware={"headers": HeadersFactory(self)})
        self.address = f"127.0.0.1:{self.port}"
        self.status = dict(cluster="c", region=region, complete=True, writable=True, epoch=0, owner=None)
        self.status |= dict(history="h", members=[], known=[]) | status
        #: The header `tidemark-stale`, and the kind and reason with which reads are refused unless they allow that.
        self.stale = self.refusal = None
        self.on_status = self.on_plan = self.on_batch = self.on_put = lambda *_: None
        self.commands, self.sent, self.written = [], [], []
        #: Replaces parts of the result of each write.
        self.result = {}
        self.blocked, self.released = threading.Event(), threading.Event()

    def block(self, *_):
        self.blocked.set()
        self.released.wait(LIMIT)

    def admit(self, context):
        if self.refusal and not context.get_middleware("headers").allows_stale:
            raise error(*self.refusal)

    def do_action(self, context, action):
        self.on_status()
        return [json.dumps(self.status).encode()]

    def get_flight_info(self, context, descriptor):
        self.on_plan()
        self.admit(context)
        self.commands.append(json.loads(descriptor.command))
        ends = [flight.FlightEndpoint(json.dumps({"start": tablet * BATCHES}), []) for tablet in range(TABLETS)]
        return flight.FlightInfo(SCHEMA, descriptor, ends, -1, -1)

    def do_get(self, context, ticket):
        self.admit(context)
        ticket = json.loads(ticket.ticket)

        def batches():
            last = ticket.get("after")
            for n in range(last["n"] + 1 if last else ticket["start"], ticket["start"] + BATCHES):
                yield pa.record_batch([[], []], SCHEMA), json.dumps(last).encode()
                self.on_batch(n)
                self.sent.append(n)
                last = {"n": n}
                yield pa.record_batch([["r"], [n]], SCHEMA), json.dumps(last).encode()

        return flight.GeneratorStream(SCHEMA, batches())

    def do_put(self, context, descriptor, reader, writer):
        command = json.loads(descriptor.command)
        self.commands.append(command)
        self.on_put(command)
        self.written.append(table := reader.read_all())
        writer.write(json.dumps({"records": len(table), "cells": len(table)} | self.result).encode())
