"""A client of Kubernetes' API, for the reads that are too frequent for kubectl."""

import http.client
import json
import ssl
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from .network import GATEWAY
from .processes import NETWORK_ERRORS, check

Json = dict[str, Any]


class Api:
    """The administrator's access to the kube-apiserver."""

    def __init__(self, ca: Path, token: str) -> None:
        self.tls = ssl.create_default_context(cafile=ca)
        self.headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}

    def open(self, path: str, body: Json | None = None) -> http.client.HTTPResponse:
        """Sends a GET, or a POST of the body. The connection ends with the response."""
        connection = http.client.HTTPSConnection(GATEWAY, context=self.tls)
        method, text = ("POST", json.dumps(body)) if body else ("GET", None)
        connection.request(method, path, text, {**self.headers, "Connection": "close"})
        return connection.getresponse()

    def call(self, path: str, body: Json | None = None) -> Json:
        with closing(self.open(path, body)) as response:
            text = response.read().decode()
        check(response.status < 300, f"{path}: {response.status} {text}")
        result: Json = json.loads(text)
        return result

    def watch(self, path: str, on_event: Callable[[str, Json], None]) -> None:
        """Passes the type and the object of each event to a function, on another thread."""
        response = self.open(f"{path}?watch=true&timeoutSeconds=86400")

        def read() -> None:
            with suppress(*NETWORK_ERRORS):
                for event in map(json.loads, response):
                    on_event(event["type"], event["object"])

        threading.Thread(target=read, daemon=True).start()
