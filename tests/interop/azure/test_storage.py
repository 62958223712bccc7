"""Backups, export, import and the witness on Azurite, with each kind of credential and in an immutable container."""

import base64
import hmac
import http.client
import json
import os
import re
import ssl
import subprocess
import uuid
from urllib.parse import urlencode

import pytest
from conftest import BIN_DIR, LIMIT, Handler, cli, free_address, running, serving, wait_for

ACCOUNT, KEY = "plant", base64.b64encode(b"the key of the account").decode()


def signed(lines, **fields):
    signature = base64.b64encode(hmac.digest(base64.b64decode(KEY), lines.encode(), "sha256"))
    return urlencode({**fields, "se": "2999-01-01", "sv": "2019-12-12", "sig": signature})


ACCOUNT_SAS = signed("plant\nc\nb\nc\n\n2999-01-01\n\n\n2019-12-12\n", sp="c", ss="b", srt="c")
# For the container, because Azurite cannot delete in batches with the signature of an account.
SAS = signed("rcwdl\n\n2999-01-01\n/blob/plant/lake\n\n\n\n2019-12-12\nc" + "\n" * 6, sp="rcwdl", sr="c")


class Azurite:
    def __init__(self, address, ca):
        self.address, self.ca, self.endpoint = address, str(ca), f"https://{address}/{ACCOUNT}"
        self.context = ssl.create_default_context(cafile=ca)

    def request(self, method, path, body=None, headers={}):
        connection = http.client.HTTPSConnection(self.address, context=self.context, timeout=LIMIT)
        connection.request(method, path, body, headers)
        with connection.getresponse() as response:
            return response.status, response.read(), response.getheaders()

    def connection_string(self, rest, endpoint=None):
        text = f"BlobEndpoint={endpoint or self.endpoint}/;{rest}"
        return {"AZURE_STORAGE_CONNECTION_STRING": text, "SSL_CERT_FILE": self.ca}

    def identity(self, issuer):
        return issuer.variables | {"AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT, "AZURE_STORAGE_ENDPOINT": self.endpoint}


@pytest.fixture(scope="module")
def azurite(certificate, tmp_path_factory):
    """With the container `lake`. It checks keys and signatures, and a token's issuer, audience and times."""
    address, log = free_address("127.0.0.1"), tmp_path_factory.mktemp("azurite") / "log"
    command = [os.environ["TIDEMARK_TEST_AZURITE"], "--blobPort", address.split(":")[1], "--oauth", "basic"]
    command += ["--cert", certificate[0], "--key", certificate[1]]
    command += "--inMemoryPersistence --skipApiVersionCheck --disableTelemetry --silent".split()
    with running(command, log, env={**os.environ, "AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}"}):
        wait_for("Azurite", lambda: "successfully listens" in log.read_text())
        server = Azurite(address, certificate[0])
        assert server.request("PUT", f"/{ACCOUNT}/lake?restype=container&{ACCOUNT_SAS}")[0] == 201
        yield server


class Policy(Handler):
    """Azurite has no retention policies. This proxy refuses what Azure documents, while `server.is_locked`."""

    REASON = "This operation is not permitted as the blob is immutable due to a policy."

    def forward(self):
        body, azurite = self.body(), self.server.azurite
        if self.server.is_locked and "comp=batch" in self.path:
            part = "--b\r\nContent-Type: application/http\r\nContent-ID: {}\r\n\r\nHTTP/1.1 409 {}\r\nA: b\r\n\r\n\r\n"
            parts = "".join(part.format(number, self.REASON) for number in range(body.count(b"DELETE /")))
            return self.reply(202, f"{parts}--b--\r\n".encode(), [("Content-Type", "multipart/mixed; boundary=b")])
        if self.server.is_locked and self.command in ("PUT", "DELETE"):
            if azurite.request("HEAD", f"{self.path.split('?')[0]}?{SAS}")[0] == 200:
                error = f"<Error><Code>BlobImmutableDueToPolicy</Code><Message>{self.REASON}</Message></Error>"
                return self.reply(409, error.encode())
        status, body, headers = azurite.request(self.command, self.path, body, dict(self.headers))
        self.reply(status, body, [it for it in headers if it[0].lower() not in ("connection", "transfer-encoding")])

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward


@pytest.fixture
def policy(azurite):
    with serving(Policy) as server:
        server.azurite, server.is_locked = azurite, True
        server.variables = azurite.connection_string(f"AccountKey={KEY}", f"{server.url}/{ACCOUNT}")
        yield server


class Shell:
    """Runs `tidemark` with nothing but `variables` in its environment. `{t}` is a table of its own, with two cells."""

    def __init__(self, node, variables):
        self.variables, self.table = {"TIDEMARK_ADDRESS": node.address, **variables}, f"t{uuid.uuid4().hex[:8]}"
        for line in ("table create {t} --family m", "put {t} a m:v=1", "put {t} b m:v=2"):
            self.ok(line)

    def run(self, line):
        command = [BIN_DIR / "tidemark", *line.format(t=self.table).split()]
        return subprocess.run(command, env=self.variables, capture_output=True, text=True, timeout=2 * LIMIT)

    def ok(self, line):
        done = self.run(line)
        assert done.returncode == 0, done.stderr
        return [json.loads(line) for line in done.stdout.splitlines()]

    def error(self, line):
        done = self.run(line)
        assert done.returncode != 0, done.stdout
        return done.stderr

    def back_up_and_restore(self, url):
        assert self.ok(f"backup create {{t}} --to {url}")[0]["kind"] == "full"
        self.ok("put {t} c m:v=3")
        assert self.ok(f"backup create {{t}} --to {url}")[0]["kind"] == "incremental"
        assert len(self.ok(f"backup verify --from {url}")) == 2
        self.ok(f"backup restore --from {url} --table {{t}}_restored")
        assert self.ok("scan {t}_restored") == self.ok("scan {t}")
        self.ok(f"backup create {{t}} --to {url} --full")

    def export_and_import(self, url):
        self.ok(f"export {{t}} --to {url}")
        self.ok(f"import {url} --table {{t}}_imported --create")
        assert self.ok("scan {t}_imported") == self.ok("scan {t}")


@pytest.mark.parametrize("kind", ["key", "sas", "identity"])
def test_each_credential_serves_every_command(kind, azurite, issuer, node):
    # A connection string wins over the identity of the pod.
    variables, url = {
        "key": (azurite.connection_string(f"AccountName={ACCOUNT};AccountKey={KEY}"), "az://lake"),
        "sas": (azurite.connection_string(f"SharedAccessSignature={SAS}"), "https://plant.blob.core.windows.net/lake"),
        "identity": (azurite.identity(issuer), "abfss://lake@plant.dfs.core.windows.net"),
    }[kind]
    shell = Shell(node, issuer.variables | variables)
    shell.back_up_and_restore(f"{url}/{kind}/backups")
    assert len(shell.ok(f"backup prune --from {url}/{kind}/backups --keep 1 --yes")) == 2
    shell.export_and_import(f"{url}/{kind}/export/")
    assert (issuer.granted > 0) == (kind == "identity")


def test_errors_have_their_cause_and_no_secret(azurite, issuer, node):
    wrong = base64.b64encode(b"another key").decode()
    (other := issuer.file.with_name("other")).write_text(wrong)
    for variables, cause in [
        (azurite.connection_string(f"AccountKey={wrong}"), "Authorization"),
        (azurite.connection_string("SharedAccessSignature=" + re.sub("sig=.*", f"sig={wrong}", SAS)), "Authorization"),
        (azurite.connection_string(f"AccountKey;{wrong}"), "part 2"),
        (azurite.connection_string(f"SharedAccessSignature=sig={wrong}", "http://127.0.0.1:1/a"), "Connection refused"),
        (azurite.identity(issuer) | {"AZURE_FEDERATED_TOKEN_FILE": str(other)}, "AADSTS70021"),
        (azurite.identity(issuer) | {"AZURE_CLIENT_ID": ""}, "AZURE_CLIENT_ID"),
    ]:
        shell = Shell(node, variables)
        for line in ("backup list --from az://lake/a", "export {t} --to az://lake/b/"):
            error = shell.error(line)
            assert cause in error and wrong.rstrip("=") not in error, error


def test_an_immutable_container_takes_backups_and_single_files(policy, node):
    shell, url = Shell(node, policy.variables), "az://lake/locked/backups"
    shell.back_up_and_restore(url)
    prune, backups = f"backup prune --from {url} --yes", shell.ok(f"backup list --from {url}")
    kept = shell.run(f"{prune} --keep 1")
    assert kept.returncode == 0 and "immutable" in kept.stderr and "removed 0 of 3" in kept.stderr, kept.stderr
    assert "immutable" in shell.error(f"{prune} --backup {backups[1]['backup']}")
    assert shell.ok(f"backup list --from {url}") == backups

    shell.export_and_import("az://lake/locked/one.parquet")
    assert "immutable" in shell.error("export {t} --to az://lake/locked/directory/")
    policy.is_locked = False
    assert len(shell.ok(f"{prune} --keep 1")) == 2


def two_regions(start_node, variables):
    regions = {}
    for number, name in enumerate(("east", "west"), 1):
        settings = {"TIDEMARK_REGION__NAME": name, "TIDEMARK_REGION__ID": str(number), "NO_PROXY": "*"}
        regions[name] = start_node(env=settings | variables)
    cli(regions["east"], "peer", "add", "west", "--addresses", regions["west"].address)
    cli(regions["west"], "peer", "add", "east", "--addresses", regions["east"].address)
    shell = Shell(regions["east"], {})
    shell.ok("replication enable {t} --peer west --mode active-passive")
    return shell, regions


def test_the_witness_promotes_the_standby_with_workload_identity(azurite, issuer, start_node):
    shell, regions = two_regions(start_node, azurite.identity(issuer))
    shell.ok("dr witness --all --at abfss://lake@plant.dfs.core.windows.net/witness")
    regions["east"].kill()
    describe = ["table", "describe", shell.table]
    wait_for("the promotion", lambda: '"owner":"west"' in cli(regions["west"], *describe, check=False))


def test_an_immutable_container_is_refused_as_a_witness(policy, start_node):
    shell, _ = two_regions(start_node, policy.variables)
    assert "its container is immutable" in shell.error("dr witness --all --at az://lake/locked/witness")
