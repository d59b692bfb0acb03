"""Commands, servers, and waiting for a condition."""

import http.client
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

# The emulated node is slow, and slower on a busy machine.
WAIT_SECONDS = 240

NETWORK_ERRORS = (OSError, http.client.HTTPException)


class Failure(Exception):
    """A check of the test has failed."""


def check(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def until(what: str, condition: Callable[[], T | None], seconds: float = WAIT_SECONDS) -> T:
    """Returns the first true result. A failed check or connection counts as false."""
    deadline = time.monotonic() + seconds
    while True:
        reason = ""
        try:
            if result := condition():
                return result
        except (Failure, *NETWORK_ERRORS) as error:
            reason = f": {error}"
        check(time.monotonic() < deadline, f"timed out waiting until {what}{reason}")
        time.sleep(0.5)


def run(*command: str | Path, stdin: str = "") -> str:
    """Runs a command that must succeed, and returns its output."""
    line = " ".join(map(str, command))
    try:
        done = subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise Failure(f"{line}: timed out") from error
    check(done.returncode == 0, f"{line}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


class Server:
    """A process that writes its output to a log. The end of a `with` block kills it."""

    def __init__(self, log: Path, *command: str | Path) -> None:
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )

    def __enter__(self) -> "Server":
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
