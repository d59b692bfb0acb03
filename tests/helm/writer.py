"""The writer that runs beside each step of a scenario, and the figures of those steps."""

import itertools
import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from gateway import Gateway, encode
from lab.processes import NETWORK_ERRORS, Failure, check, until
from release import Release, restarts_of

PREFIX = "/writer/"

# Several connections, so that one request that hangs does not count as a pause of all writes.
CONNECTIONS = 2
WRITES_PER_SECOND = 5
# A shorter attempt takes slow writes for an outage, and its TLS handshakes can cause one.
ATTEMPT_SECONDS = 3

# A pause above the target is only marked, because a busy machine stalls the emulated node.
PAUSE_TARGET_SECONDS = 3
PAUSE_MAX_SECONDS = 15


class Writer:
    """Puts new keys through ready pods, as a client of the Service does, inside a `with` block."""

    def __init__(self, release: Release) -> None:
        self.release = release
        self.numbers = itertools.count()
        self.acknowledged: dict[str, str] = {}
        self.times: list[float] = []
        self.cluster_ids: set[str] = set()
        self.outages: list[str] = []
        self.stopping = threading.Event()
        self.threads: list[threading.Thread] = []

    def __enter__(self) -> "Writer":
        self.stopping.clear()
        self.cluster_ids.clear()
        self.threads = [threading.Thread(target=self.write) for _ in range(CONNECTIONS)]
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join()
        # Checked last, so that one outage does not hide the results of the later steps.
        outages = "; ".join(self.outages)
        check(failure or not outages, f"no write for more than {PAUSE_MAX_SECONDS} s: {outages}")

    def write(self) -> None:
        gateway, failed = None, ""
        log = self.release.cluster.folders.logs / f"{self.release.namespace}-writer.log"
        while not self.stopping.wait(CONNECTIONS / WRITES_PER_SECOND):
            ready = self.release.ready_addresses()
            try:
                check(ready, "no pod is ready")
                if gateway is None or gateway.address not in ready:
                    address = random.choice([it for it in ready if it != failed] or ready)
                    gateway = Gateway(self.release.access, address, ATTEMPT_SECONDS)
                self.put(gateway)
            except (Failure, *NETWORK_ERRORS) as error:
                gateway, failed = None, gateway.address if gateway else ""
                with log.open("a") as file:
                    print(time.strftime("%T", time.gmtime()), failed, repr(error), file=file)

    def put(self, gateway: Gateway) -> None:
        number = next(self.numbers)
        key, value = f"{PREFIX}{number:06}", f"value {number}"
        response = gateway.call("kv/put", key=encode(key), value=encode(value))
        self.cluster_ids.add(response["header"]["cluster_id"])
        self.acknowledged[key] = value
        self.times.append(time.monotonic())

    def await_write(self) -> None:
        count = len(self.times)
        until("a write is acknowledged", lambda: len(self.times) > count)

    @contextmanager
    def step(self, title: str, size: int, *, is_outage: bool = False) -> Iterator[None]:
        """Measures the commands of a block, until the release has the size and takes writes."""
        if not is_outage:
            self.await_write()
        begin = time.monotonic()
        yield
        self.release.await_size(size)
        figures = [f"{time.monotonic() - begin:3.0f} s"]
        if size:
            self.await_write()
        pause, since = (0.0, begin) if is_outage else self.longest_pause(begin)
        if not is_outage:
            figures.append(f"longest pause {pause:.1f} s")
        if pause > PAUSE_TARGET_SECONDS:
            clock = time.strftime("%T", time.gmtime(time.time() - time.monotonic() + since))
            figures.append(f"above the target of {PAUSE_TARGET_SECONDS} s, from {clock}")
        if restarts := sum(map(restarts_of, self.release.pods())):
            figures.append(f"{restarts} restarts of containers")
        print(f"    {title:<46}{', '.join(figures)}")
        if pause > PAUSE_MAX_SECONDS:
            self.outages.append(title)
        check(len(self.cluster_ids) <= 1, f"{title}: a second cluster has acknowledged writes")

    def longest_pause(self, begin: float) -> tuple[float, float]:
        """Returns its length and its beginning."""
        times = [begin, *sorted(it for it in self.times if it > begin)]
        return max((later - earlier, earlier) for earlier, later in itertools.pairwise(times))

    def verify(self) -> None:
        """Checks that every ready member has every acknowledged write."""
        expected, addresses = dict(self.acknowledged), self.release.ready_addresses()
        check(expected and addresses, "there is no write or no member to check")
        for address in addresses:
            stored = Gateway(self.release.access, address).read(PREFIX)
            lost = [key for key, value in expected.items() if stored.get(key) != value]
            check(not lost, f"{address} lacks {len(lost)} acknowledged writes: {lost[:5]}")
        print(f"    {len(addresses)} members have all {len(expected)} acknowledged writes")
