"""The package's exceptions, and how a failed call becomes one."""

import re

from . import _protobuf as protobuf


class TidemarkError(Exception):
    """A failed request. Match on the class, `kind` or `reason` (docs/reference/errors.md), never on the message."""

    def __init__(self, message: str, kind: str = "INTERNAL", reason: str = "INTERNAL") -> None:
        super().__init__(message)
        self.kind = kind
        self.reason = reason


class InvalidArgumentError(TidemarkError):
    """The server can never accept the request as it is."""


class NotFoundError(TidemarkError):
    """The table or family does not exist."""


class AccessError(TidemarkError):
    """The credentials are missing or rejected, or lack a grant."""


class UnavailableError(TidemarkError):
    """No node served the request in time. A write may be partly applied; repeating it is safe."""


class PeerPendingError(TidemarkError):
    """All records are durable in one region, but a peer region has not confirmed them in time."""


class ChangesGapError(TidemarkError):
    """The change log lacks changes that the reader has not seen. `heal_gaps=True` replaces them by a snapshot."""


_CLASSES_BY_REASON: dict[str, type[TidemarkError]] = {"PEER_PENDING": PeerPendingError, "CHANGES_GAP": ChangesGapError}
_CLASSES: dict[str, type[TidemarkError]] = {
    "INVALID_ARGUMENT": InvalidArgumentError,
    "NOT_FOUND": NotFoundError,
    "UNAUTHENTICATED": AccessError,
    "PERMISSION_DENIED": AccessError,
    **dict.fromkeys(["UNAVAILABLE", "BUSY", "NOT_LEADER", "UNKNOWN_OUTCOME", "DEADLINE_EXCEEDED"], UnavailableError),
}

# For statuses without Tidemark's details, which come from the connection or a proxy.
_TRANSPORT = {
    "UNAUTHENTICATED": ("UNAUTHENTICATED", "CREDENTIALS_MISSING"),
    "PERMISSION_DENIED": ("PERMISSION_DENIED", "ACCESS_DENIED"),
    "UNAVAILABLE": ("UNAVAILABLE", "NODE_UNREACHABLE"),
    "DEADLINE_EXCEEDED": ("DEADLINE_EXCEEDED", "RPC_TIMEOUT"),
    "INVALID_ARGUMENT": ("INVALID_ARGUMENT", "REQUEST_INVALID"),
    "UNIMPLEMENTED": ("UNSUPPORTED", "UNSUPPORTED"),
}
# The gRPC codes of pyarrow's exceptions.
_CODES = {
    "FlightUnauthenticatedError": "UNAUTHENTICATED",
    "FlightUnauthorizedError": "PERMISSION_DENIED",
    "FlightUnavailableError": "UNAVAILABLE",
    "FlightTimedOutError": "DEADLINE_EXCEEDED",
    "ArrowInvalid": "INVALID_ARGUMENT",
    "ArrowNotImplementedError": "UNIMPLEMENTED",
}
_TLS_FAILURE = re.compile(r"SSL_ERROR|CERTIFICATE_VERIFY|verification check failed|not in peer certificate")
_WRAPPING = re.compile(r"^.*? with message: |\. (gRPC client debug context|Client context|Detail): .*", re.DOTALL)


def from_flight(error: Exception, details: bytes | None, address: str) -> TidemarkError:
    """Converts pyarrow's exception. `details` is the call's `google.rpc.Status`, if it had one."""
    return from_grpc(_CODES.get(type(error).__name__, "UNKNOWN"), _WRAPPING.sub("", str(error)), details, address)


def from_grpc(code: str, message: str, details: bytes | None, address: str) -> TidemarkError:
    """Converts a gRPC status, whose code is given by name."""
    info = _error_info(details or b"")
    if info:
        kind, reason = info.get("kind", "INTERNAL"), info["reason"]
        if info.get("action", "") not in message:
            message += f"; {info['action']}"
    elif _TLS_FAILURE.search(message):
        kind, reason = "FAILED_PRECONDITION", "TLS_FAILED"
        message = f"{address}: {message}; check `ca`, and that the node's certificate lists this host"
    else:
        kind, reason = _TRANSPORT.get(code, ("UNKNOWN_OUTCOME", "CONNECTION_LOST"))
        message = f"{address}: {message or 'no such Tidemark service; check the port and the release'}"
    cls = _CLASSES_BY_REASON.get(reason) or _CLASSES.get(kind, TidemarkError)
    return cls(message, kind, reason)


def _error_info(status: bytes) -> dict[str, str]:
    """The reason and metadata of Tidemark's `google.rpc.ErrorInfo`; empty if there is none."""
    try:
        for detail in _fields(status, 3):
            if _fields(detail, 1) == [b"type.googleapis.com/google.rpc.ErrorInfo"]:
                info = _fields(detail, 2)[0]
                if _fields(info, 2) == [b"tidemark"]:
                    pairs = {_text(entry, 1): _text(entry, 2) for entry in _fields(info, 3)}
                    return {**pairs, "reason": _text(info, 1)}
    except (IndexError, protobuf.Malformed):
        pass
    return {}


def _text(message: bytes, number: int) -> str:
    return b"".join(_fields(message, number)).decode(errors="replace")


def _fields(message: bytes, number: int) -> list[bytes]:
    """The length-delimited protobuf fields with this number."""
    return [value for at, value in protobuf.fields(message) if at == number and isinstance(value, bytes)]
