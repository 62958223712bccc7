"""Reports what Tidemark has on a host. It changes nothing, and fails on whatever it cannot read."""

import glob
import json
import os

from ansible.module_utils.basic import AnsibleModule

RELEASES = "/opt/tidemark"
PROGRAMS = ["tidemark-kafka", "tidemark-archive", "tidemark-hbase", "tidemark-sql", "tidemark-job"]


def read(path):
    try:
        with open(path, errors="replace") as file:
            return file.read()
    except (FileNotFoundError, ProcessLookupError):
        return None


def running(module):
    """The DEPLOYMENT_HASH of each running service."""

    def systemctl(*arguments):
        return module.run_command(["systemctl", *arguments], check_rc=True)[1]

    hashes = {}
    for line in systemctl("list-units", "--plain", "--no-legend", "--state=running", "tidemark*.service").splitlines():
        unit = line.split()[0]
        pid = systemctl("show", "--property=MainPID", "--value", unit).strip()
        variables = dict(entry.partition("=")[::2] for entry in (read(f"/proc/{pid}/environ") or "").split("\0"))
        hashes[unit] = variables.get("DEPLOYMENT_HASH", "")
    return hashes


def programs():
    """The release of each installed service."""
    paths = {name: os.path.realpath(f"/usr/local/bin/{name}") for name in PROGRAMS}
    return {name: path.split("/")[3] for name, path in paths.items() if path.startswith(RELEASES + "/")}


def main():
    module = AnsibleModule({}, supports_check_mode=True)
    bundles = [read(f"/etc/{name}/ca.crt") for name in ["tidemark", *PROGRAMS]]
    module.exit_json(
        trusted=[bundle for bundle in bundles if bundle],
        identity=json.loads(read("/var/lib/tidemark/identity.json") or "{}"),
        joins="\njoin = " in (read("/etc/tidemark.toml") or ""),
        releases=os.listdir(RELEASES) if os.path.isdir(RELEASES) else [],
        files={path: module.sha256(path) for path in glob.glob("/etc/tidemark*/*") if os.path.isfile(path)},
        programs=programs(),
        running=running(module),
    )


if __name__ == "__main__":
    main()
