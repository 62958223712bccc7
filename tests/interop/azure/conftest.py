"""Stand-ins for Azure: Azurite for Blob Storage, and a token endpoint in place of Microsoft Entra ID."""

import base64
import json
import runpy
import ssl
import subprocess
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

import pytest

_NODES = runpy.run_path(str(Path(__file__).resolve().parents[3] / "client/python/tests/conftest.py"))
BIN_DIR, LIMIT, cli, free_address, node, start_node, wait_for = (
    _NODES[name] for name in "BIN_DIR LIMIT cli free_address node start_node wait_for".split()
)

TENANT, CLIENT, SECRET = "plant-tenant", "ingest", "correct-horse"


@pytest.fixture(scope="session")
def certificate(tmp_path_factory):
    """The files of a self-signed certificate for 127.0.0.1, and of its key."""
    crt, key = (tmp_path_factory.getbasetemp() / name for name in ("tls.crt", "tls.key"))
    command = "openssl req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    options = ["-addext", "basicConstraints=critical,CA:FALSE", "-out", crt, "-keyout", key]
    subprocess.run([*command.split(), *options], check=True, capture_output=True)
    return crt, key


class Handler(BaseHTTPRequestHandler):
    def body(self):
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def reply(self, status, body, headers=()):
        self.send_response(status)
        for name, value in {"content-length": len(body), **{name.lower(): value for name, value in headers}}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextmanager
def serving(handler, certificate=None):
    """Yields a server, with its `url`."""
    with ThreadingHTTPServer(("127.0.0.1", 0), handler, bind_and_activate=False) as server:
        server.request_queue_size = 128
        server.server_bind()
        server.server_activate()
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        server.url = f"{'https' if certificate else 'http'}://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@contextmanager
def running(command, log, **options):
    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file, **options) as process:
        try:
            yield process
        finally:
            process.kill()
            print(log.read_text()[-4000:])


class Issuer(Handler):
    """Grants unsigned tokens for the secret, or for the present contents of the file with the federated token."""

    def do_POST(self):
        form, server = dict(parse_qsl(self.body().decode())), self.server
        assertion = {
            "client_id": CLIENT,
            "client_assertion_type": "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
            "client_assertion": server.file.read_text(),
        }
        basic = "Basic " + base64.b64encode(f"{CLIENT}:{SECRET}".encode()).decode()
        is_known = assertion.items() <= form.items() or self.headers["Authorization"] == basic
        if server.is_down:
            server.refused += 1
            return self.reply(503, b"")
        if self.requestline.split()[1] != f"/{TENANT}/oauth2/v2.0/token" or form["grant_type"] != "client_credentials":
            return self.reply(404, b"")
        if not is_known:
            return self.reply(401, b'{"error": "invalid_client", "error_description": "AADSTS70021: no match"}')
        now, scope = int(time.time()), form["scope"]
        claims = {"sub": CLIENT, "scope": scope, "aud": scope.removesuffix("/.default"), "iat": now, "nbf": now}
        claims |= {"exp": now + server.lifetime + 1, "iss": f"https://sts.windows.net/{TENANT}/"}
        parts = (base64.urlsafe_b64encode(json.dumps(it).encode()).rstrip(b"=") for it in ({"alg": "none"}, claims))
        server.granted += 1
        token = {"access_token": b".".join(parts).decode() + ".", "expires_in": server.lifetime}
        self.reply(200, json.dumps(token).encode())


@pytest.fixture
def issuer(certificate, tmp_path):
    """The token endpoint. Its `variables` are those that AKS gives a pod, and the CA."""
    with serving(Issuer, certificate) as server:
        server.file, server.lifetime, server.is_down = tmp_path / "federated-token", 3600, False
        server.granted = server.refused = 0
        server.file.write_text("assertion-1")
        server.variables = {
            "AZURE_AUTHORITY_HOST": f"{server.url}/",
            "AZURE_CLIENT_ID": CLIENT,
            "AZURE_TENANT_ID": TENANT,
            "AZURE_FEDERATED_TOKEN_FILE": str(server.file),
            "SSL_CERT_FILE": str(certificate[0]),
        }
        yield server
