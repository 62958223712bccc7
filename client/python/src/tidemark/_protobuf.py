"""Protobuf's wire format, for the few messages that do not travel over Arrow Flight."""

from typing import Any


class Malformed(ValueError):
    """A message that this client cannot read."""


def field(number: int, value: bytes | int) -> bytes:
    """Encodes a length-delimited field, or an `int64` or `bool`."""
    if isinstance(value, bytes):
        return _encode_varint(number << 3 | 2) + _encode_varint(len(value)) + value
    return _encode_varint(number << 3) + _encode_varint(value % (1 << 64))


def fields(data: bytes) -> list[tuple[int, Any]]:
    """The numbers and values of a message's fields. A varint is an unsigned `int`, and every other value `bytes`."""
    found: list[tuple[int, Any]] = []
    at = 0
    while at < len(data):
        tag, at = _varint(data, at)
        if tag & 7 == 0:
            value, at = _varint(data, at)
            found.append((tag >> 3, value))
            continue
        if tag & 7 == 2:
            length, at = _varint(data, at)
        elif tag & 7 in (1, 5):
            length = 8 if tag & 7 == 1 else 4
        else:
            raise Malformed
        found.append((tag >> 3, data[at : at + length]))
        at += length
    if at > len(data):
        raise Malformed
    return found


def message(data: bytes) -> dict[int, Any]:
    """The fields by number, for a message in which none is repeated."""
    return dict(fields(data))


def signed(value: int) -> int:
    """A varint as an `int64`."""
    return value - (1 << 64) if value >> 63 else value


def _encode_varint(value: int) -> bytes:
    encoded = bytearray()
    while value >= 0x80:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*encoded, value])


def _varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    try:
        while data[at] & 0x80:
            value |= (data[at] & 0x7F) << shift
            at += 1
            shift += 7
    except IndexError:
        raise Malformed from None
    return value | data[at] << shift, at + 1
