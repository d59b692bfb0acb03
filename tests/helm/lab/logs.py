"""Copies the log of every container to a file, because Kubernetes deletes it with the pod."""

import threading
from contextlib import closing, suppress
from pathlib import Path

from .api import Api, Json
from .processes import NETWORK_ERRORS


class Logs:
    """Appends to FOLDER/NAMESPACE/POD.log, over all restarts and all pods of that name."""

    def __init__(self, api: Api, folder: Path) -> None:
        self.api = api
        self.folder = folder
        self.containers: set[str] = set()
        api.watch("/api/v1/pods", self.on_pod)

    def on_pod(self, _: str, pod: Json) -> None:
        for status in pod["status"].get("containerStatuses", []):
            container = status.get("containerID")
            if container and container not in self.containers:
                self.containers.add(container)
                names = (pod["metadata"]["namespace"], pod["metadata"]["name"])
                threading.Thread(target=self.follow, args=names, daemon=True).start()

    def follow(self, namespace: str, pod: str) -> None:
        file = self.folder / namespace / f"{pod}.log"
        file.parent.mkdir(parents=True, exist_ok=True)
        path = f"/api/v1/namespaces/{namespace}/pods/{pod}/log?follow=true"
        with suppress(*NETWORK_ERRORS), closing(self.api.open(path)) as response:
            with file.open("ab", buffering=0) as log:
                log.write(b"--- a container has started\n")
                log.writelines(response)
