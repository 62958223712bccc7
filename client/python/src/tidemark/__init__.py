"""Reads and writes Tidemark tables over Arrow Flight.

    import tidemark

    table = tidemark.connect("127.0.0.1:7311").table("telemetry")
    frame = table.scan(prefix="device-1", since="-1h").to_pandas()
"""

import pkgutil

from ._changes import Change, ChangeGap, ChangePage, Checkpoint, Commit
from ._client import Client, Partition, Scan, Table, connect
from ._errors import (
    AccessError,
    ChangesGapError,
    InvalidArgumentError,
    NotFoundError,
    PeerPendingError,
    TidemarkError,
    UnavailableError,
)
from ._written import RejectedRecordsError, Written

# gRPC stubs that are generated from the .proto files live in `tidemark.v1`, in another directory.
__path__ = pkgutil.extend_path(__path__, __name__)

__all__ = [
    "AccessError",
    "Change",
    "ChangeGap",
    "ChangePage",
    "ChangesGapError",
    "Checkpoint",
    "Client",
    "Commit",
    "InvalidArgumentError",
    "NotFoundError",
    "Partition",
    "PeerPendingError",
    "RejectedRecordsError",
    "Scan",
    "Table",
    "TidemarkError",
    "UnavailableError",
    "Written",
    "connect",
]
