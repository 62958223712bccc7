"""Formats settings and environment files, and compares files."""

import hashlib
import json
import re
from collections.abc import Mapping
from pathlib import Path


def dump(value):
    # `default` decrypts the values of ansible-vault.
    return json.dumps(value, sort_keys=True, ensure_ascii=False, default=str)


def toml(settings):
    """Tables of plain values, and lists of such tables. JSON's strings, numbers and lists are also TOML's."""
    lines = ["# Written by Ansible, which overwrites changes. Use tidemark_settings in the inventory."]
    for name, value in sorted(settings.items()):
        header, tables = (f"[{name}]", [value]) if isinstance(value, Mapping) else (f"[[{name}]]", value)
        for table in tables:
            lines += ["", header, *(f"{key} = {dump(table[key])}" for key in sorted(table))]
    return "\n".join(lines) + "\n"


def env(variables):
    """An EnvironmentFile of systemd."""
    escaped = {name: re.sub(r'(["\\$`])', r"\\\1", str(value)) for name, value in variables.items()}
    return "".join(f'{name}="{value}"\n' for name, value in sorted(escaped.items()))


def digest(value):
    return hashlib.sha256(dump(value).encode()).hexdigest()


def outdated(sources, directory, installed):
    """The files that differ from the installed ones. `copy` would take a round trip for each to find that out."""
    return [
        {"src": source, "dest": f"{directory}/{name}"}
        for name, source in sources.items()
        if installed.get(f"{directory}/{name}") != hashlib.sha256(Path(source).read_bytes()).hexdigest()
    ]


class FilterModule:
    def filters(self):
        return {"tidemark_toml": toml, "tidemark_env": env, "tidemark_hash": digest, "tidemark_outdated": outdated}
