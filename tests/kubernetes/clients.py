"""The clients of the kube-apiserver: writers at a steady pace, and one watch without retries."""

import http.client
import itertools
import json
import threading
import time

NAMESPACE = "load"
OBJECTS = f"/api/v1/namespaces/{NAMESPACE}/configmaps"

# Several writers, so that one request that hangs does not count as a pause of all writes.
WRITERS = 4
WRITES_PER_SECOND = 20


def version_of(item):
    return int(item["metadata"]["resourceVersion"])


class Writers:
    """Create and update ConfigMaps, and delete every third. A failed request is not repeated."""

    def __init__(self, api):
        self.api = api
        self.acknowledged = []  # the time of each successful write
        self.versions = []  # the name and resourceVersion of each creation and update
        self.kept = set()  # created, and never asked to be deleted
        self.deleted = set()
        self.failures = []
        self.stopping = threading.Event()
        self.threads = [
            threading.Thread(target=self.write, args=(number,), daemon=True)
            for number in range(WRITERS)
        ]
        for thread in self.threads:
            thread.start()

    def write(self, number):
        self.stopping.wait(number / WRITES_PER_SECOND)
        for count in itertools.count():
            if self.stopping.is_set():
                return
            name = f"object-{number}-{count}"
            if not self.save("POST", OBJECTS, name):
                continue
            self.kept.add(name)
            self.save("PUT", f"{OBJECTS}/{name}", name)
            if count % 3 == 0:
                self.kept.remove(name)
                if self.send("DELETE", f"{OBJECTS}/{name}"):
                    self.deleted.add(name)

    def save(self, method, path, name):
        body = {"metadata": {"name": name}, "data": {method: "v" * 1000}}
        saved = self.send(method, path, body)
        if saved:
            self.versions.append((name, version_of(saved)))
        return saved

    def send(self, method, path, body=None):
        """Sends a write, and waits for this writer's next turn. Returns None if it failed."""
        next_turn = time.monotonic() + WRITERS / WRITES_PER_SECOND
        try:
            status, text = self.api.call(method, path, body)
        except (OSError, http.client.HTTPException) as error:
            status, text = None, repr(error)
        succeeded = status in (200, 201)
        if succeeded:
            self.acknowledged.append(time.monotonic())
        else:
            self.failures.append(f"{method} {path}: {status} {text.strip()}")
        self.stopping.wait(max(0, next_turn - time.monotonic()))
        return json.loads(text) if succeeded else None

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def longest_pause(self):
        times = sorted(self.acknowledged)
        return max(later - earlier for earlier, later in zip(times, times[1:]))


class Watch:
    """One watch request. If it ends, an informer would have to watch again, or to relist."""

    def __init__(self, api):
        self.events = []  # type, name and resourceVersion
        self.end = None
        version = version_of(json.loads(api.expect("GET", OBJECTS)))
        connection = api.connect(timeout=None)
        connection.request("GET", f"{OBJECTS}?watch=true&resourceVersion={version}")
        threading.Thread(target=self.read, args=(connection.getresponse(),), daemon=True).start()

    def read(self, response):
        try:
            for line in response:
                event = json.loads(line)
                if event.get("type") not in ("ADDED", "MODIFIED", "DELETED"):
                    self.end = line.decode()
                    return
                item = event["object"]
                self.events.append((event["type"], item["metadata"]["name"], version_of(item)))
            self.end = "the server closed it"
        except (OSError, http.client.HTTPException) as error:
            self.end = repr(error)

    def objects(self):
        """The resourceVersion of each object that exists according to the events."""
        last = {name: (kind, version) for kind, name, version in list(self.events)}
        return {name: version for name, (kind, version) in last.items() if kind != "DELETED"}
