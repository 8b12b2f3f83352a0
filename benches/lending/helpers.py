"""A batch of commands with an input, first alone and then with one imperfect neighbour.

Each row is a process of its own in new namespaces, which prints the two times in seconds.
"""

import os
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import dataclass
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(__file__), "../support"))

from harness import ISOLATE, set_up_loopback, spawn, until
from labs import Lab
from relay import Relay


@dataclass
class Batch:
    jobs: int = 64
    home_slots: int = 4
    helper_slots: int = 4
    # The text of the program that the jobs run, in each lab.
    home_tool: str = "sleep 1"
    helper_tool: str | None = "sleep 1"


COMPUTE = "exec python3 -c 'import time\nwhile time.process_time() < 2: pass'"

KINDS = {
    "is healthy": Batch(),
    "lacks the program": Batch(helper_tool=None),
    "lacks a module": Batch(helper_tool="exit 1"),
    "has a full disk": Batch(),
    "has a slow link": Batch(),
    "has a dropping link": Batch(),
    "restarts": Batch(),
    "vanishes": Batch(),
    "is slow": Batch(jobs=16, helper_slots=2, home_tool="sleep 3", helper_tool="sleep 30"),
    "is busy": Batch(jobs=6, home_slots=1, helper_slots=1, home_tool=COMPUTE, helper_tool=COMPUTE),
}

INPUT_BYTES = 4_000_000

# Bytes in a second on the slow link.
SLOW_RATE = 125_000

# Seconds until a mishap, and between two drops of the link.
MISHAP_AFTER = 2.5


def start_worker(lab: Lab, slots: int, tool: str | None) -> None:
    programs = lab.home / "bin"
    programs.mkdir()
    if tool:
        (programs / "the-tool").write_text(f"#!/bin/sh\n{tool}\n")
        (programs / "the-tool").chmod(0o755)
    options = [f"--master=127.0.0.1:{lab.port}", f"--slots={slots}", "--allow-exec", f"--data-dir={lab.home}/disk"]
    command = [f"PATH={programs}:{os.defpath}", lab.node, "worker", "--port=0", *options, *lab.credentials("worker")]
    lab.processes.append(spawn("env", f"{lab.name}-w", *command, f"--share={programs}"))
    until(f"{lab.name} has its worker", lambda: lab.has_workers(1))


def start_beside_owner(home: Lab, helper: Lab, batch: Batch) -> None:
    """Gives each worker one core. The helper's owner keeps its core busy until the row ends."""
    cores = os.sched_getaffinity(0)
    if len(cores) < 2:
        raise RuntimeError("this row needs two cores")
    os.sched_setaffinity(0, {max(cores)})
    start_worker(helper, batch.helper_slots, batch.helper_tool)
    subprocess.Popen(["sh", "-c", "while :; do :; done"], start_new_session=True)
    os.sched_setaffinity(0, {min(cores)})
    start_worker(home, batch.home_slots, batch.home_tool)


def disturb(kind: str, helper: Lab, relay: Relay) -> None:
    time.sleep(MISHAP_AFTER)
    if kind == "has a dropping link":
        for _ in range(KINDS[kind].jobs):
            relay.drop()
            time.sleep(MISHAP_AFTER)
    elif kind == "restarts":
        helper.restart_master()
    elif kind == "vanishes":
        helper.freeze()


def time_batch(home: Lab, jobs: int, *options: str) -> float:
    Path("data").write_bytes(os.urandom(INPUT_BYTES))
    begin = time.monotonic()
    printed = home.each(jobs, *options, "--input=data", "the-tool data && echo {}")
    if sorted(map(int, printed)) != list(range(1, jobs + 1)):
        raise RuntimeError(f"the jobs have printed {printed}")
    return time.monotonic() - begin


def run_row(node: str, kind: str) -> None:
    batch = KINDS[kind]
    set_up_loopback()
    home = Lab(node, is_protected=True).start(0, 0)
    relay = Relay(home.port, 0, SLOW_RATE if kind == "has a slow link" else float("inf"))
    helper = Lab(node, is_protected=True).start(0, 0, home.invite(relay.port) + ",confined=yes")
    if kind == "has a full disk":
        (helper.home / "disk").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "none", helper.home / "disk"], check=True)
    if kind == "is busy":
        start_beside_owner(home, helper, batch)
    else:
        start_worker(home, batch.home_slots, batch.home_tool)
        start_worker(helper, batch.helper_slots, batch.helper_tool)
    alone = time_batch(home, batch.jobs, "--local")
    threading.Thread(target=disturb, args=[kind, helper, relay], daemon=True).start()
    print(alone, time_batch(home, batch.jobs))


def measure(node: str, kind: str) -> tuple[float, float] | str:
    """The times alone and with help, or why there are none."""
    with tempfile.TemporaryDirectory(prefix="lending-", ignore_cleanup_errors=True) as directory:
        command = [*ISOLATE, sys.executable, os.path.abspath(__file__), node, kind]
        row = subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if row.returncode != 0:
        return row.stderr[-1000:]
    alone, helped = map(float, row.stdout.split())
    return alone, helped


if __name__ == "__main__":
    run_row(sys.argv[1], sys.argv[2])
