"""A trial: one workload on one system, in a process group and a directory of its own.

The benchmark and the trial exchange lines of JSON:

    benchmark ── the order ──> trial starts the system
              <── ready ────
              ── a delay ────> waits that long, and runs the workload
              <── the timing, or an error

When its input closes, the trial kills its process group. So nothing is left even if the benchmark is killed.
"""

import contextlib
import json
import os
import queue
import signal
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

sys.path.append(os.path.join(os.path.dirname(__file__), "../support"))

from farms import Farms
from harness import ISOLATE, can_isolate, set_up_loopback
from system import System, Timing
from workloads import WORKLOADS, Workload
from yardsticks import Dask, HyperQueue


class Trial:
    """The benchmark's end. After a failure, `error` says what went wrong, and further steps do nothing."""

    def __init__(self, load: Workload, system: str, node: str, options: list[str]) -> None:
        is_isolated = system != "mutirao" and can_isolate()
        self.error: str | None = None
        self.directory = tempfile.TemporaryDirectory(prefix="lending-", ignore_cleanup_errors=True)
        self.log = Path(self.directory.name, "trial.log")
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*(ISOLATE if is_isolated else []), sys.executable, os.path.abspath(__file__)],
                cwd=self.directory.name,
                env={**os.environ, "TMPDIR": self.directory.name},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,
            )
        self.send({"title": load.title(), "system": system, "node": node, "options": options, "isolated": is_isolated})

    def send(self, message: object) -> None:
        assert self.process.stdin
        # If the trial has ended, `receive` reports that.
        with contextlib.suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), json.dumps(message).encode() + b"\n")

    def receive(self) -> Any:
        assert self.process.stdout
        line = b"" if self.error else self.process.stdout.readline()
        if line:
            return json.loads(line)
        self.error = self.error or self.log.read_text(errors="replace").strip().rpartition("\n")[2] or "it has ended"
        return None

    def wait_until_ready(self) -> None:
        self.receive()

    def begin(self, delay: float) -> None:
        self.send(delay)

    def timing(self) -> Timing | None:
        answer = self.receive()
        return Timing(**answer) if answer else None

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.communicate()
        self.directory.cleanup()


def start(order: dict[str, Any], load: Workload) -> System:
    if order["isolated"]:
        set_up_loopback()
    if order["system"] == "hyperqueue":
        return HyperQueue(load)
    if order["system"] == "dask":
        return Dask(load, order["isolated"])
    return Farms(load, order["node"], order["options"])


def run(system: System, load: Workload) -> Timing:
    """The time of all stages together, without the pauses between them."""
    for number, stage in enumerate(load.stages):
        begin = time.monotonic()
        for burst in stage:
            time.sleep(max(0, begin + burst.at - time.monotonic()))
            system.submit(number, burst)
        system.wait(number)
    timings = [system.timing(number) for number in range(len(load.stages))]
    return Timing(sum(timing.last_end for timing in timings), timings[0].first_borrowed)


def end_everything() -> None:
    os.killpg(0, signal.SIGKILL)
    # The first process of a namespace does not get that signal.
    os._exit(1)


def main() -> None:
    messages: queue.Queue[Any] = queue.Queue()
    # What the systems print must not mix with the answers.
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)

    def listen() -> None:
        for line in sys.stdin:
            messages.put(json.loads(line))
        end_everything()

    listener = threading.Thread(target=listen)
    listener.start()
    try:
        order = messages.get()
        load = next(load for load in WORKLOADS if load.title() == order["title"])
        system = start(order, load)
        print(json.dumps("ready"), file=answers)
        time.sleep(messages.get())
        print(json.dumps(asdict(run(system, load))), file=answers)
    except Exception as error:
        print(f"\n{type(error).__name__}: {' '.join(str(error).split())}", file=sys.stderr, flush=True)
    finally:
        end_everything()


if __name__ == "__main__":
    main()
