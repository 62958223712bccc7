"""The steps that run on the operator's machine, with the release's CLI. The admin's and the CAs' keys stay there.

plan     refuses what is unsafe, issues certificates, and describes the regions and services for the other tasks
form     waits for the new regions, and records that they exist
health   waits until the current host's region is healthy
connect  finalizes if asked to, and creates the missing peers, grants, tables and tokens
compare  fails if an existing table differs from the inventory
"""

import getpass
import hashlib
import itertools
import json
import os
import re
import shlex
import subprocess
import time
from pathlib import Path

from ansible.errors import AnsibleActionFail
from ansible.module_utils.parsing.convert_bool import boolean
from ansible.plugins.action import ActionBase
from ansible.utils.display import Display

DAY = 86_400
CERTIFICATE_DAYS = 365
TOKEN_DAYS = 90
TOKEN_WAIT_SECONDS = 60
# `cluster health` reports a certificate or a token during its last 14 days.
RENEW_DAYS = 30
# The keys that a service may have, besides `region`, `environment` and `files`.
SERVICE_KEYS = {
    "kafka": {"flags", "grants", "metrics"},
    "archive": {"location", "create", "expire_after", "grants", "metrics"},
    "hbase": {"flags", "grants", "metrics", "clients"},
    "sql": {"flags", "metrics"},
    "job": {"grants", "tasks"},
}
METRICS_PORTS = {"kafka": 7390, "archive": 7392, "hbase": 16030, "sql": 7433}
GUIDE = "see docs/operations/deploy.md"


def require(condition, message):
    if not condition:
        raise AnsibleActionFail(message)


def sha256(path):
    return hashlib.sha256(Path(path).read_bytes()).hexdigest()


class Cluster:
    def __init__(self, variables):
        self.hosts = variables["hostvars"]
        self.own = self.hosts[variables["inventory_hostname"]]
        for name in ["tidemark_cluster", "tidemark_regions"]:
            require(name in self.own, f"the inventory must set {name} for all hosts; {GUIDE}")
        self.name = self.own["tidemark_cluster"]
        self.ids = dict(self.own["tidemark_regions"])
        self.regions = {region: list(variables["groups"].get(region, [])) for region in self.ids}
        self.everyone = list(variables["groups"]["all"])
        # Fewer than everyone with --limit.
        self.selected = [host for host in self.everyone if "tm_host" in self.hosts[host]]
        self.unpacked = Path(self.own["tm_unpacked"])
        self.dir = Path(self.own["tm_credentials"]).absolute()
        self.admin = self.own.get("tidemark_admin") or getpass.getuser()
        self.wait = int(self.own["tm_wait_seconds"])
        self.rebuild = self.own.get("tidemark_rebuild")
        self.changes = []

    def addresses(self, region):
        return [f"{host}:7311" for host in self.regions[region]]

    def selected_regions(self):
        return [region for region, hosts in self.regions.items() if set(hosts) & set(self.selected)]

    def try_cli(self, *arguments, profiles="profiles.toml"):
        # The operator's own connection settings must not redirect a command.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TIDEMARK_")}
        environment["TIDEMARK_PROFILES"] = str(self.dir / profiles)
        command = [str(self.unpacked / "bin/tidemark"), *map(str, arguments)]
        return subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)

    def cli(self, *arguments, **options):
        result = self.try_cli(*arguments, **options)
        command = " ".join(map(str, arguments))
        require(result.returncode == 0, f"tidemark {command}: exit {result.returncode}\n{result.stdout}{result.stderr}")
        return result.stdout

    def run(self, region, *arguments):
        return self.cli("--profile", region, "--timeout", "1m", *arguments)

    def query(self, region, *arguments):
        return json.loads(self.run(region, *arguments, "--output", "json"))

    def change(self, region, *arguments):
        self.changes.append(f"{region}: {' '.join(map(str, arguments))}")
        return self.run(region, *arguments)

    def write(self, name, text):
        path, partial = self.dir / name, self.dir / f"{name}.partial"
        if not path.exists() or path.read_text() != text:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            partial.touch(mode=0o600)
            partial.write_text(text)
            partial.replace(path)
            self.changes.append(f"wrote {name}")

    def is_due(self, name, request):
        """True if a credential is missing, expires soon, or was issued for another request."""
        record = self.dir / f"{name}.json"
        if boolean(self.own.get("tidemark_renew", False)) or not (record.exists() and (self.dir / name).exists()):
            return True
        issued = json.loads(record.read_text())
        return issued["request"] != request or issued["expires"] < time.time() + RENEW_DAYS * DAY

    def record(self, name, request, days):
        self.write(f"{name}.json", json.dumps({"request": request, "expires": int(time.time()) + days * DAY}))

    def plan(self):
        checksums = self.unpacked / "share/doc/tidemark/SHA256SUMS"
        require(
            checksums.exists() and Path(f"{self.unpacked}.tar.gz").exists(),
            f"run the playbook of an unpacked release, and keep the archive beside its directory; {GUIDE}",
        )
        require(self.rebuild in [None, *self.regions], f"tidemark_rebuild must be one of {', '.join(self.regions)}")
        require(len(set(self.ids.values())) == len(self.ids), "each region needs its own ID in tidemark_regions")
        regions = {region: self.plan_region(region) for region in self.regions}
        services = {host: self.services(host) for host in self.selected}
        self.ensure_authority()
        self.issue_certificates(services)
        self.write_profiles()
        if self.rebuild:
            (self.dir / f"{self.rebuild}.started").unlink(missing_ok=True)
        for service in itertools.chain.from_iterable(of_host.values() for of_host in services.values()):
            service["hash"] = [sha256(path) for path in service["read_at_start"]]
        checksum = sha256(checksums)
        release = f"{self.unpacked.name}-{checksum[:12]}"
        return {"release": release, "checksum": checksum, "regions": regions, "services": services}

    def plan_region(self, region):
        hosts = self.regions[region]
        zones = {}
        for host in hosts:
            require("tidemark_zone" in self.hosts[host], f"{host} needs a tidemark_zone")
            require(sum(host in others for others in self.regions.values()) == 1, f"{host} is in two regions")
            zones.setdefault(str(self.hosts[host]["tidemark_zone"]), host)
        require(len(zones) >= 3, f"the group {region} needs hosts in three zones")
        seeds = [{"id": number, "address": f"{host}:7311"} for number, host in zip([1, 2, 3], zones.values())]
        return {"addresses": self.addresses(region), "seeds": seeds, "is_new": self.is_new(region)}

    def is_new(self, region):
        """True if the region may bootstrap. Either the hosts or the credentials remember that it has done so."""
        found = {host: self.hosts[host]["tm_host"] for host in self.regions[region] if host in self.selected}
        if not found:
            require(region != self.rebuild, f"--limit must include {region} to rebuild it")
            return False
        for host, facts in found.items():
            identity = facts["identity"]
            require(
                not identity or (identity["region"], identity["region_id"]) == (region, self.ids[region]),
                f"{host} has data of region {identity.get('region')} with ID {identity.get('region_id')}, "
                "which differs from the inventory",
            )
            require(
                region != self.rebuild or not identity,
                f"to rebuild {region}, first stop tidemarkd and empty /var/lib/tidemark on {host}",
            )
        has_started = (self.dir / f"{region}.started").exists() or any(facts["joins"] for facts in found.values())
        is_whole = len(found) == len(self.regions[region])
        if has_started and region != self.rebuild:
            require(
                not is_whole or any(facts["identity"].get("node") for facts in found.values()),
                f"region {region} has run before, but none of its hosts has data. Mount their disks. If the data is "
                f"lost, follow docs/runbooks/region-down.md, with -e tidemark_rebuild={region}",
            )
            return False
        require(is_whole, f"--limit must include all hosts of the new region {region}")
        return True

    def ensure_authority(self):
        """Creates the CA only for a cluster that has none, and never gives a host a CA that it does not trust."""
        ca = self.dir / "ca.crt"
        trusted = {host: self.hosts[host]["tm_host"]["trusted"] for host in self.selected}
        for host, bundles in trusted.items():
            require(
                all(ca.exists() and ca.read_text().strip() in bundle for bundle in bundles),
                f"{ca} is missing, or is not the CA that {host} trusts. Restore that directory, or name it in "
                f"tidemark_credentials; {GUIDE}",
            )
        if not ca.exists():
            require(self.selected == self.everyone, f"{ca} is missing. Restore it, or run without --limit")
            require(not list(self.dir.glob("*.started")), f"{ca} is missing. Restore it")
            self.dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.write(".gitignore", "*\n")
            # A certificate of the main CA would let a gateway do everything. The main one is last, and marks both.
            self.cli("cert", "ca", "--cluster", self.name, "--dir", self.dir / "gateways", "--force")
            self.cli("cert", "ca", "--cluster", self.name, "--dir", self.dir)

    def issue(self, stem, *arguments):
        directory = (self.dir / stem).parent
        ca = directory / "ca.crt"
        require(ca.exists(), f"{ca} is missing. Restore it")
        request = [*arguments, "--cluster", self.name, sha256(ca)]
        if self.is_due(f"{stem}.crt", request):
            require((directory / "ca.key").exists(), f"{stem}.crt is due. Put ca.key back into {directory}")
            issued = self.cli("cert", *request[:-1], "--days", CERTIFICATE_DAYS, "--dir", directory, "--force")
            # A certificate expires with its CA at the latest.
            days = int(re.search(r"expires in (\d+) days", issued)[1])
            if days <= RENEW_DAYS:
                Display().warning(f"{ca} expires in {days} days. Rotate it; {GUIDE}")
            self.record(f"{stem}.crt", request, days)

    def issue_certificates(self, services):
        self.issue(f"admin-{self.admin}", "admin", self.admin)
        for region, hosts in self.regions.items():
            for host in (host for host in hosts if host in self.selected):
                self.issue(f"node-{host}", "node", "--region", region, "--host", host, "--name", f"node-{host}")
        for of_host in services.values():
            for service in of_host.values():
                for stem, arguments in service["certificates"].items():
                    self.issue(f"gateways/{stem}", *arguments)

    def write_profiles(self):
        scratch = self.dir / "profiles.new"
        scratch.unlink(missing_ok=True)
        for region in self.regions:
            self.cli(
                *("profile", "set", region, "--offline", "--address", ",".join(self.addresses(region))),
                *("--cluster", self.name, "--expect-region", region, "--ca", self.dir / "ca.crt"),
                *("--cert", self.dir / f"admin-{self.admin}.crt"),
                profiles=scratch.name,
            )
        self.write("profiles.toml", scratch.read_text())
        scratch.unlink()

    def services(self, host):
        entries = self.hosts[host].get("tidemark_services", {})
        return {name: self.service(host, name, entry or {}) for name, entry in entries.items()}

    def service(self, host, name, entry):
        """Everything that tasks/service.yml installs, and the tokens and certificates that it needs."""
        require(
            re.fullmatch(r"kafka@[\w-]+|archive@[\w.-]+|hbase|sql|job", name),
            f"{host}: the service {name} is none of kafka@NAME, archive@TABLE, hbase, sql and job",
        )
        kind, _, instance = name.partition("@")
        unknown = set(entry) - SERVICE_KEYS[kind] - {"region", "environment", "files"}
        require(not unknown, f"{host}: the service {name} takes no {', '.join(unknown)}; {GUIDE}")
        require(
            kind == "sql" or ("grants" in entry) != ("clients" in entry),
            f"{host}: the service {name} needs {'either clients or ' if kind == 'hbase' else ''}grants",
        )
        region = entry.get("region", next(iter(self.regions)))
        require(region in self.regions, f"{host}: the service {name} names the unknown region {region}")
        program, prefix = f"tidemark-{kind}", f"{instance}." if instance else ""
        directory = f"/etc/{program}"
        others = [other for other in self.regions if other != region][:1]
        own_files = {Path(path).name: str(Path(self.own["inventory_dir"], path)) for path in entry.get("files", [])}
        service = {
            "program": program,
            "user": program,
            "region": region,
            "directory": directory,
            "files": {"ca.crt": str(self.dir / "ca.crt"), **own_files},
            # Tokens and certificates are reloaded.
            "read_at_start": list(own_files.values()),
            "environment_file": f"{directory}/{prefix}env",
            "environment": {
                "TIDEMARK_CLUSTER": self.name,
                "TIDEMARK_CA": f"{directory}/ca.crt",
                "TIDEMARK_EXPECT_REGION": ",".join([region, *others]),
                "TIDEMARK_ADDRESS": ",".join(self.addresses(region)),
                **{"TIDEMARK_REGION_ADDRESSES": ",".join(self.addresses(other)) for other in others},
            },
            "tokens": {},
            "certificates": {},
        }
        if "grants" in entry:
            self.add_token(service, f"{name.replace('@', '-')}-{host}", f"{prefix}token", entry["grants"])
            service["environment"]["TIDEMARK_TOKEN_FILE"] = f"{directory}/{prefix}token"
        if kind == "job":
            service.update(self.job(entry))
        elif kind == "archive":
            require("location" in entry, f"{host}: the service {name} needs a location; {GUIDE}")
            service.update(self.archiver(service["environment"], instance, entry))
        else:
            service.update(self.daemon(service, host, name, entry))
        for path in [*own_files.values(), *(self.unpacked / path for path in service["links"].values())]:
            require(Path(path).is_file(), f"{host}: the service {name} needs {path}, which does not exist")
        return service

    def add_token(self, service, token, file, grants):
        service["tokens"][token] = list(grants)
        service["files"][file] = str(self.dir / f"tokens/{token}.token")

    def job(self, entry):
        script = "share/doc/tidemark/server/deploy/helm/tidemark/scripts/job.sh"
        tasks = list(entry.get("tasks", ["backup", "prune", "verify"]))
        if "verify" in tasks:
            tasks.append("verify-full")
        return {
            "links": {"tidemark": "bin/tidemark", "tidemark-job": script},
            "unit": "",
            "unit_files": ["tidemark-job@.service", "tidemark-job@.timer", "tidemark-job@verify-full.timer"],
            "timers": [f"tidemark-job@{task}.timer" for task in tasks],
        }

    def archiver(self, environment: dict[str, str], table: str, entry: dict) -> dict:
        """The archiver and its daily maintenance read the same variables."""
        environment["TIDEMARK_ARCHIVE_TO"] = str(entry["location"])
        environment["TIDEMARK_ARCHIVE_METRICS_LISTEN"] = entry.get("metrics", f"127.0.0.1:{METRICS_PORTS['archive']}")
        if boolean(entry.get("create", False)):
            environment["TIDEMARK_ARCHIVE_CREATE"] = "true"
        if "expire_after" in entry:
            expire_after = str(entry["expire_after"])
            # The maintenance would report it only at night.
            require(re.fullmatch(r"[1-9]\d*d", expire_after), f"expire_after of {table} must be in days, such as 400d")
            environment["TIDEMARK_ARCHIVE_EXPIRE_AFTER"] = expire_after
        return {
            "links": {"tidemark-archive": "bin/tidemark-archive"},
            "unit": f"tidemark-archive@{table}.service",
            "unit_files": [
                "tidemark-archive@.service",
                "tidemark-archive-maintain@.service",
                "tidemark-archive-maintain@.timer",
            ],
            "timers": [f"tidemark-archive-maintain@{table}.timer"],
            # It serves its metrics before it has checked its table and its store.
            "ready_url": "",
        }

    def daemon(self, service, host, name, entry):
        kind, at, _ = name.partition("@")
        directory, program = service["directory"], service["program"]
        metrics = entry.get("metrics", f"127.0.0.1:{METRICS_PORTS[kind]}")
        flags = ["--metrics-listen", metrics]
        if kind == "sql" or "clients" in entry:
            stem = f"{kind}-{host}"
            service["certificates"][stem] = ["node", "--region", "gateway", "--host", host, "--name", stem]
            for extension in ["crt", "key"]:
                service["files"][f"gateway.{extension}"] = str(self.dir / f"gateways/{stem}.{extension}")
            flags += ["--tls-cert", f"{directory}/gateway.crt"]
        if kind == "sql":
            flags += ["--listen", "0.0.0.0:7432"]
        if kind == "hbase":
            flags += ["--listen", "0.0.0.0:16020", "--advertise", f"{host}:16020", "--zookeeper-listen", "0.0.0.0:2181"]
        if "clients" in entry:
            service["files"]["clients-ca.crt"] = str(self.dir / "gateways/ca.crt")
            service["identities"] = "".join(f'"{client}" = "{client}.token"\n' for client in entry["clients"])
            for client, grants in entry["clients"].items():
                service["certificates"][f"client-{client}"] = ["client", client]
                self.add_token(service, f"hbase-{client}-{host}", f"{client}.token", grants)
            flags += ["--tls-ca", f"{directory}/clients-ca.crt", "--identities", f"{directory}/identities.toml"]
        service["environment"]["FLAGS"] = " ".join([*flags, entry.get("flags", "")])
        return {
            "links": {program: f"bin/{program}"},
            "unit": f"tidemark-{name}.service",
            "unit_files": [f"{program}{at}.service"],
            "timers": [],
            "ready_url": "" if kind == "kafka" else f"http://{metrics}/readyz",
        }

    def health(self, region=None):
        """Only exit code 0 counts. A node that the region does not know yet is no problem to `cluster health`."""
        region = region or self.own["tm_region"]
        expected = {f"{host}:7311" for host in self.regions[region] if host in self.selected}
        deadline = time.monotonic() + self.wait
        while True:
            remaining = max(1, int(deadline - time.monotonic()))
            report = self.run(region, "cluster", "health", "--wait", f"{remaining}s", "--output", "table")
            # With --wait, an expiring credential does not fail the command, so this run can go on to renew it.
            for expiring in re.findall(r"^CREDENTIAL_EXPIRING: (.*?)(?:, and was last used .*)?$", report, re.M):
                Display().warning(f"{expiring}; for its last use, see: tidemark --profile {region} cluster health")
            missing = expected - {node["address"] for node in self.query(region, "cluster", "status") if node["alive"]}
            if not missing:
                return {}
            require(time.monotonic() < deadline, f"{', '.join(missing)} has not joined {region}; read its journal")
            time.sleep(1)

    def form(self):
        for region in self.selected_regions():
            if self.own["tm_plan"]["regions"][region]["is_new"]:
                self.health(region)
            self.write(f"{region}.started", "")
        return {}

    def connect(self):
        if self.rebuild:
            # The region has lost its grants and tokens, so their absence is no revocation.
            for record in self.dir.glob(f"grants/{self.rebuild}.*"):
                record.unlink()
            self.write("tokens.lost", "")
            Display().warning(f"{self.rebuild} is empty. Continue with `dr failback`: docs/runbooks/region-down.md")
            return {"complete": False}
        for region in self.selected_regions():
            self.health(region)
        finalized = all([self.finalize(region) for region in self.selected_regions()])
        if self.selected != self.everyone:
            Display().warning("with --limit, peers, tables, tokens and services are left as they are")
            return {"complete": False}
        tables = dict(self.own.get("tidemark_tables", {}))
        revoked = set()
        for region, peer in itertools.permutations(self.regions, 2):
            revoked |= self.add_peer(region, peer, tables)
        existing = {region: self.query(region, "table", "list") for region in self.regions}
        for table, flags in tables.items():
            if table not in revoked:
                self.add_table(table, flags, existing)
        for name, grants in self.own.get("tidemark_tokens", {}).items():
            self.create_token(next(iter(self.regions)), name, grants)
        for of_host in self.own["tm_plan"]["services"].values():
            for service in of_host.values():
                for name, grants in service["tokens"].items():
                    self.create_token(service["region"], name, grants)
        (self.dir / "tokens.lost").unlink(missing_ok=True)
        return {"complete": True, "finalized": finalized}

    def finalize(self, region):
        """Returns whether the region is finalized. Without --yes, the command exits with 2 if it is not."""
        if self.try_cli("--profile", region, "--timeout", "1m", "cluster", "finalize").returncode == 0:
            return True
        if boolean(self.own.get("tidemark_finalize", False)):
            self.change(region, "cluster", "finalize", "--yes")
            return True
        Display().warning(
            f"{region} is not finalized, so the services keep their release. "
            "If you will not roll back, run this again with -e tidemark_finalize=true"
        )
        return False

    def warn_of_revocation(self, what, record):
        Display().warning(f"{what} has been revoked, and stays so; to make it again, delete {self.dir / record}")

    def add_peer(self, region, peer, tables):
        """Returns the tables whose grant an operator has revoked."""
        revoked = set()
        grants = self.query(region, "access", "list")
        own = {(g["principal"], g["permission"], g["table"]) for g in grants if g["source"] == "local"}
        for table in tables:
            record = f"grants/{region}.{peer}.{table}"
            if (f"region:{peer}", "replicate", table) not in own:
                if (self.dir / record).exists():
                    self.warn_of_revocation(f"the grant of {peer} on {table} in {region}", record)
                    revoked.add(table)
                    continue
                self.change(region, "access", "grant", "replicate", "--to", f"region:{peer}", "--table", table)
            self.write(record, "")
        if revoked:
            return revoked
        # Regions keep each other's addresses current, and an operator may have chosen a load balancer.
        if peer not in [known["peer"] for known in self.query(region, "peer", "list")]:
            addresses = ",".join(self.addresses(peer))
            self.change(region, "peer", "add", peer, "--region-id", self.ids[peer], "--addresses", addresses)
        return revoked

    def add_table(self, table, flags, existing):
        """Never merges two tables: an operator may have unlinked them, for example to restore one."""
        peers = {region: t["peers"] for region, tables in existing.items() for t in tables if t["table"] == table}
        source = next(iter(peers or self.regions))
        if not peers:
            self.change(source, "table", "create", table, *shlex.split(flags))
        for region in (region for region in self.regions if region != source and region not in peers.get(source, [])):
            if region in peers:
                Display().warning(f"{table} is not replicated between {source} and {region}, and is left so")
            else:
                self.change(source, "replication", "enable", table, "--peer", region, "--no-wait")

    def compare(self):
        """Never alters a table: a shorter TTL in the inventory would delete readings without a question."""
        # The regions share a table's settings, except for its layouts, which may differ.
        region = next(iter(self.regions))
        existing = {table["table"] for table in self.query(region, "table", "list")}
        for table, flags in self.own.get("tidemark_tables", {}).items():
            if table not in existing:
                continue
            wanted = [flag for flag in shlex.split(flags) if flag != "--if-not-exists"]
            create = ["table", "create", table, "--if-not-exists", *wanted]
            result = self.try_cli("--profile", region, "--timeout", "1m", *create)
            require(
                result.returncode == 0,
                f"{table} in {region} does not match `{flags}` of tidemark_tables. Everything else is done. "
                f"Correct the inventory, or change the table with `tidemark table alter`\n{result.stderr}",
            )
        return {}

    def create_token(self, region, name, grants):
        """The previous token stays valid until it expires, so that its users have time to change."""
        file, request = f"tokens/{name}.token", sorted(grants)
        if self.is_revoked(region, file):
            self.warn_of_revocation(f"the token {name}", f"{file}.json")
            return
        if not self.is_due(file, request) and not self.is_rejected(region, file):
            return
        # A name has at most 64 characters.
        unique = f"{name[:42]}-{time.strftime('%Y%m%d%H%M%S', time.gmtime())}-{os.urandom(2).hex()}"
        options = [f"--grant={grant}" for grant in request]
        self.write(file, self.change(region, "token", "create", unique, "--expires", f"{TOKEN_DAYS}d", *options))
        self.record(file, request, TOKEN_DAYS)
        # Peers import it in the background, and a new peer takes some seconds to connect.
        deadline = time.monotonic() + TOKEN_WAIT_SECONDS
        for peer in self.regions:
            while self.is_rejected(peer, file):
                if time.monotonic() >= deadline:
                    Display().warning(f"{peer} does not accept {file}; see: tidemark --profile {peer} access list")
                    break
                time.sleep(1)

    def is_revoked(self, region, file):
        """True if the token was rejected before its expiry. The record keeps that answer beyond the expiry."""
        record = self.dir / f"{file}.json"
        if not (record.exists() and (self.dir / file).exists()):
            return False
        issued = json.loads(record.read_text())
        is_explained = issued["expires"] < time.time() + DAY or (self.dir / "tokens.lost").exists()
        if not issued.get("revoked") and not is_explained and self.is_rejected(region, file):
            issued["revoked"] = True
            self.write(f"{file}.json", json.dumps(issued))
        return issued.get("revoked", False)

    def is_rejected(self, region, file):
        result = self.try_cli("--profile", region, "--token-file", self.dir / file, "access", "whoami")
        return "TOKEN_REJECTED" in result.stderr


class ActionModule(ActionBase):
    TRANSFERS_FILES = False
    _requires_connection = False

    def run(self, tmp=None, task_vars=None):
        require(not self._task.check_mode, "--check is not supported: each step depends on the one before")
        cluster = Cluster(task_vars)
        result = getattr(cluster, self._task.args["step"])()
        return {**result, "changed": bool(cluster.changes), "changes": cluster.changes}
