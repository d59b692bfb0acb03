"""A replacement for kube-proxy: forwards connections from Services to their ready pods."""

import random
import socket
import threading
from contextlib import suppress

from .api import Api, Json


class Services:
    """The endpoints of all Services, as Kubernetes publishes them."""

    def __init__(self, api: Api) -> None:
        self.slices: dict[str, Json] = {}
        self.names: dict[str, tuple[str, str]] = {}  # the namespace and name of each cluster IP
        api.watch("/apis/discovery.k8s.io/v1/endpointslices", self.on_slice)
        api.watch("/api/v1/services", self.on_service)

    def on_slice(self, kind: str, item: Json) -> None:
        if kind == "DELETED":
            self.slices.pop(item["metadata"]["uid"], None)
        else:
            self.slices[item["metadata"]["uid"]] = item

    def on_service(self, kind: str, item: Json) -> None:
        if kind != "DELETED":
            metadata = item["metadata"]
            self.names[item["spec"]["clusterIP"]] = (metadata["namespace"], metadata["name"])

    def addresses(self, namespace: str, name: str) -> list[str]:
        """The addresses of a Service's ready pods."""
        return [
            endpoint["addresses"][0]
            for item in list(self.slices.values())
            if item["metadata"]["namespace"] == namespace
            and item["metadata"]["labels"]["kubernetes.io/service-name"] == name
            for endpoint in item.get("endpoints") or []
            if endpoint["conditions"].get("ready")
        ]

    def forward(self, port: int) -> None:
        """Serves one port of all Services, from the same port of their pods."""
        listener = socket.create_server(("0.0.0.0", port))

        def accept() -> None:
            while True:
                client, _ = listener.accept()
                threading.Thread(target=self.serve, args=(client, port), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()

    def serve(self, client: socket.socket, port: int) -> None:
        with client, suppress(OSError):
            service = self.names.get(client.getsockname()[0])
            if service and (addresses := self.addresses(*service)):
                with socket.create_connection((random.choice(addresses), port)) as pod:
                    responses = threading.Thread(target=copy, args=(pod, client), daemon=True)
                    responses.start()
                    copy(client, pod)
                    responses.join()


def copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while chunk := source.recv(1 << 16):
            target.sendall(chunk)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
