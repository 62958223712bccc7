"""Copies the licence files of the crates that are linked into some packages, and lists those crates on stdout.

Usage: licenses.py DIRECTORY MANIFEST PACKAGE...
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

# At any depth, because some crates bundle a C library.
LICENSE_FILE = re.compile(r"(un)?licen[sc]e|copying|copyright|notice", re.IGNORECASE)


def main(directory, manifest, *packages):
    def cargo(*arguments):
        return subprocess.check_output(["cargo", *arguments, "--locked", "--manifest-path", manifest], text=True)

    tree = cargo("tree", "--edges=normal,no-proc-macro", "--prefix=none", *(f"--package={name}" for name in packages))
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    for crate in json.loads(cargo("metadata", "--format-version=1", "--filter-platform=host-tuple"))["packages"]:
        name, version, root = crate["name"], crate["version"], Path(crate["manifest_path"]).parent
        if crate["source"] is None or (name, f"v{version}") not in linked:
            continue
        print(name, version, crate["license"], ", ".join(crate["authors"]), crate["repository"] or "", sep="\t")
        for path in root.rglob("*"):
            if path.is_file() and LICENSE_FILE.match(path.name) and path.suffix != ".rs":
                copy = Path(directory, f"{name}-{version}", path.relative_to(root))
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(path, copy)


if __name__ == "__main__":
    main(*sys.argv[1:])
