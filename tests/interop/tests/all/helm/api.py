"""Serves the JSON files of the current directory as the Kubernetes API, with a certificate and a key as arguments.

It checks no token, but a GET fails with the status in the file `refusal` while that exists.
A PATCH adds to the data of a ConfigMap.
"""

import json
import ssl
import sys
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path


class Handler(SimpleHTTPRequestHandler):
    def do_GET(self) -> None:
        try:
            self.send_error(int(Path("refusal").read_text()))
        except FileNotFoundError:
            super().do_GET()

    def do_PATCH(self):
        path = Path(self.translate_path(self.path))
        patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        stored = json.loads(path.read_text())
        stored.setdefault("data", {}).update(patch["data"])
        path.write_text(json.dumps(stored))
        self.do_GET()


tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(sys.argv[1], sys.argv[2])
server = HTTPServer(("", 443), Handler)
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
