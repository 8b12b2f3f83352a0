"""A batch of commands with an input, first alone and then with one imperfect neighbour.

Each row is a process of its own in new namespaces, which prints the two times in seconds. Both labs have four slots.
"""

import os
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(__file__), "../support"))

from harness import ISOLATE, set_up_loopback, spawn, until
from labs import Lab
from relay import Relay

KINDS = [
    "is healthy",
    "lacks the program",
    "lacks a module",
    "has a full disk",
    "has a slow link",
    "has a dropping link",
    "restarts",
    "vanishes",
]

SLOTS = 4
JOBS = 64
INPUT_BYTES = 4_000_000

# Bytes in a second on the slow link.
SLOW_RATE = 125_000

# Seconds until a mishap, and between two drops of the link.
MISHAP_AFTER = 2.5


def start_worker(lab: Lab, tool: str | None) -> None:
    """`tool` is the text of the program that the jobs run."""
    if tool:
        (lab.home / "the-tool").write_text(f"#!/bin/sh\n{tool}\n")
        (lab.home / "the-tool").chmod(0o755)
    options = [f"--master=127.0.0.1:{lab.port}", f"--slots={SLOTS}", "--allow-exec", f"--data-dir={lab.home}/disk"]
    command = [f"PATH={lab.home}:{os.defpath}", lab.node, "worker", "--port=0", *options, *lab.credentials("worker")]
    lab.processes.append(spawn("env", f"{lab.name}-w", *command))
    until(f"{lab.name} has its worker", lambda: lab.has_workers(1))


def disturb(kind: str, helper: Lab, relay: Relay) -> None:
    time.sleep(MISHAP_AFTER)
    if kind == "has a dropping link":
        for _ in range(JOBS):
            relay.drop()
            time.sleep(MISHAP_AFTER)
    elif kind == "restarts":
        helper.restart_master()
    elif kind == "vanishes":
        helper.freeze()


def time_batch(home: Lab, *options: str) -> float:
    Path("data").write_bytes(os.urandom(INPUT_BYTES))
    begin = time.monotonic()
    printed = home.each(JOBS, *options, "--input=data", "the-tool data && echo {}")
    if sorted(map(int, printed)) != list(range(1, JOBS + 1)):
        raise RuntimeError(f"the jobs have printed {printed}")
    return time.monotonic() - begin


def run_row(node: str, kind: str) -> None:
    set_up_loopback()
    home = Lab(node, is_protected=True).start(0, 0)
    relay = Relay(home.port, 0, SLOW_RATE if kind == "has a slow link" else float("inf"))
    helper = Lab(node, is_protected=True).start(0, 0, home.invite(relay.port))
    if kind == "has a full disk":
        (helper.home / "disk").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "none", helper.home / "disk"], check=True)
    start_worker(home, "sleep 1")
    start_worker(helper, {"lacks the program": None, "lacks a module": "exit 1"}.get(kind, "sleep 1"))
    alone = time_batch(home, "--local")
    threading.Thread(target=disturb, args=[kind, helper, relay], daemon=True).start()
    print(alone, time_batch(home))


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
