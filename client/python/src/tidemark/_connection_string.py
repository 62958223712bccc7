"""Parses connection strings. The Rust client has the same grammar, and the tests of both share their examples."""

import re
from urllib.parse import unquote

SCHEME = "tidemark://"
SETTINGS = ("cluster", "ca", "cert", "key", "token_file")
_REGION = re.compile(r"(?:([^@=;& ]+)=)?([^@=;& ]+)")

Region = tuple[str | None, list[str]]


def is_connection_string(text: str) -> bool:
    # With a mistyped scheme too, because the error for an address would quote a password.
    return text.strip().startswith(SCHEME) or "?" in text or "@" in text


def parse(text: str) -> tuple[list[Region], dict[str, str]]:
    """The regions with their addresses, and the settings."""
    if not text.strip().startswith(SCHEME):
        raise _invalid(f"must begin with {SCHEME}")
    path, _, query = text.strip().removeprefix(SCHEME).partition("?")
    regions = [_region(region) for region in path.rstrip("/").split("/")]
    if len(regions) > 1 and not all(name for name, _ in regions):
        raise _invalid("has several regions, so each needs its name")
    settings: dict[str, str] = {}
    for name, _, value in (setting.partition("=") for setting in query.split("&") if setting):
        if name not in SETTINGS:
            raise _invalid(f"takes only the settings {', '.join(SETTINGS)}")
        if not value or name in settings:
            raise _invalid(f"must have exactly one value for `{name}`")
        settings[name] = unquote(value, errors="strict")
    return regions, settings


def _region(text: str) -> Region:
    found = _REGION.fullmatch(text)
    if not found or not all(map(_is_address, found[2].split(","))):
        raise _invalid("has a region that is not [NAME=]HOST:PORT,...")
    return found[1], found[2].split(",")


def _is_address(text: str) -> bool:
    host, _, port = text.rpartition(":")
    return bool(host) and port.isdecimal() and 0 < int(port) < 65536


def _invalid(problem: str) -> ValueError:
    """It never quotes the string, into which someone may have put a password."""
    example = "tidemark://east=HOST:7311/west=HOST:7311?ca=FILE&token_file=FILE"
    return ValueError(f"the connection string {problem}; write it like {example}")
