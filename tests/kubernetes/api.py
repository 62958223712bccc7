"""Requests to the API server of the cluster whose directory is the current one."""

import http.client
import json
import ssl
import threading
import time
from pathlib import Path

TOKEN = Path("tokens.csv").read_text().split(",")[0]
# The certificates of the API server and of the pods do not name the addresses that are used here.
TLS = ssl._create_unverified_context()
ATTEMPTS = 100
threads = threading.local()


def api(path, method="GET", body=None):
    """Returns the object, or the Status of a failure. A relative path is in the core API."""
    kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
    for _ in range(ATTEMPTS):
        if not hasattr(threads, "connection"):
            threads.connection = http.client.HTTPSConnection("127.0.0.1", 6443, context=TLS, timeout=60)
        try:
            url = path if path.startswith("/") else f"/api/v1/{path}"
            threads.connection.request(method, url, body and json.dumps(body), headers)
            return json.load(threads.connection.getresponse())
        except (OSError, http.client.HTTPException):
            del threads.connection
            time.sleep(0.1)
    raise TimeoutError(f"the API server does not answer {method} {path}")
