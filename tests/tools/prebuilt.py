"""Installs pinned conda-forge packages for a user who has no conda. Rattler rejects a file with another checksum.

Usage: prebuilt.py NAME=VERSION PLATFORM DIRECTORY
"""

import asyncio
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from rattler import BuildString, Channel, PackageRecord, RepoDataRecord, install


def record(platform, file, sha256):
    name, version, build = file.removesuffix(".conda").rsplit("-", 2)
    package = PackageRecord(name, version, BuildString(build), 0, platform, sha256=bytes.fromhex(sha256))
    channel = Channel("conda-forge").base_url
    return RepoDataRecord(package, file, f"{channel}{platform}/{file}", channel)


def main(wanted, platform, directory):
    lines = map(str.split, Path(__file__).with_suffix(".lock").read_text().splitlines())
    records = [record(*fields[1:]) for fields in lines if fields[:2] == [wanted, platform]]
    with tempfile.TemporaryDirectory() as cache:
        download = install(records, directory, Path(cache), execute_link_scripts=False, show_progress=False)
        asyncio.run(asyncio.wait_for(download, timeout=900))
        # The release archive needs them, and an installation leaves them out.
        for licenses in Path(cache).glob("**/info/licenses"):
            shutil.copytree(licenses, Path(directory, "share/licenses", licenses.parents[1].name))


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        main(*sys.argv[1:])
    except Exception as error:
        sys.exit(f"cannot install {sys.argv[1]}: {str(error) or 'timed out'}")
