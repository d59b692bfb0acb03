"""A client of etcd's JSON gateway, which costs the emulated node less than etcdctl."""

import base64
import http.client
import json
import socket
import ssl
from dataclasses import dataclass

from lab.api import Json
from lab.processes import check

CLIENT_PORT = 2379
PEER_PORT = 2380
TIMEOUT_SECONDS = 15


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def decode(text: str) -> str:
    return base64.b64decode(text).decode()


@dataclass
class Access:
    """The settings that the clients of one release share."""

    host: str  # the name in the members' certificate
    tls: ssl.SSLContext | None = None
    token: str = ""

    def connect(self, address: str, port: int, timeout: float) -> socket.socket:
        plain = socket.create_connection((address, port), timeout)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self.tls.wrap_socket(plain, server_hostname=self.host) if self.tls else plain


class Gateway:
    """A persistent connection to one member. After a failure, the next call opens another."""

    def __init__(self, access: Access, address: str, timeout: float = TIMEOUT_SECONDS) -> None:
        self.access = access
        self.address = address
        self.timeout = timeout
        self.connection = http.client.HTTPConnection(address, CLIENT_PORT)

    def send(self, path: str, request: Json) -> tuple[int, str]:
        """Returns the status and the body of the response."""
        headers = {"Authorization": self.access.token} if self.access.token else {}
        try:
            if self.connection.sock is None:
                self.connection.sock = self.access.connect(self.address, CLIENT_PORT, self.timeout)
            self.connection.request("POST", f"/v3/{path}", json.dumps(request).encode(), headers)
            response = self.connection.getresponse()
            return response.status, response.read().decode()
        except BaseException:
            self.connection.close()
            raise

    def call(self, path: str, **request: object) -> Json:
        """Sends a request that must succeed."""
        status, text = self.send(path, request)
        check(status == 200, f"{path} at {self.address}: {status} {text.strip()}")
        response: Json = json.loads(text)
        return response

    def read(self, prefix: str) -> dict[str, str]:
        """All keys with a prefix, and their values."""
        found = self.call("kv/range", key=encode(prefix), range_end=encode(prefix + "\x7f"))
        return {decode(item["key"]): decode(item["value"]) for item in found.get("kvs", [])}
