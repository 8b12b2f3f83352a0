"""The process that runs the nodes of a private cluster with `update=True`, while a program or a call needs them.

It is run as a script, with the program `mutirao` as its argument, in the directory of the cluster:

```text
gate        locked while a program joins, or while this process looks whether it can end
keeper      locked by this process
users/      a locked file for each executor
nodes       a line for each node to start: its name and its arguments
variables   those of the nodes, with the master's address
runs/       what unfinished calls read
```
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import IO

# The time between two looks at the files, and between two questions to the master, in seconds.
_LOOK_EVERY = 0.05
_ASK_EVERY = 1

# If calls wait for so many seconds and none runs, they are left for the next run.
_STUCK_AFTER = 60


def try_lock(path: Path) -> IO[bytes] | None:
    """`None` if the file is locked already. The lock ends when the file is closed, or with its process."""
    file = path.open("ab")
    try:
        if sys.platform == "win32":
            import msvcrt

            msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        else:
            import fcntl

            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        file.close()
        return None
    return file


def lock(path: Path) -> IO[bytes]:
    while not (file := try_lock(path)):
        time.sleep(_LOOK_EVERY)
    return file


def is_locked(path: Path) -> bool:
    if file := try_lock(path):
        file.close()
    return file is None


def _has_users() -> bool:
    return any(map(is_locked, Path("users").iterdir()))


def _states_of_open_jobs(program: str) -> set[str]:
    """If the master does not answer, the jobs are taken to wait."""
    try:
        variables = json.loads(Path("variables").read_text())
        answer = json.loads(subprocess.check_output([program, "batch", "ls", "--json"], env=variables))
    except (OSError, ValueError, subprocess.CalledProcessError):
        return {"QUEUED"}
    return {state for batch in answer["BATCHES"] for state in ("RUNNING", "QUEUED", "DELAYED") if batch[state]}


def _supervise(program: str, nodes: list[subprocess.Popen[bytes]]) -> IO[bytes] | None:
    """Returns the locked gate when the nodes are no longer needed, and `None` when one of them has ended."""
    needed_at = time.monotonic()
    while all(node.poll() is None for node in nodes):
        for name, *words in map(str.split, Path("nodes").read_text().split("\n")[len(nodes) : -1]):
            with open(f"{name}.log", "a") as log:
                nodes.append(subprocess.Popen([program, *words], stdout=log, stderr=log))
        if _has_users():
            needed_at = time.monotonic()
        elif gate := try_lock(Path("gate")):
            states = _states_of_open_jobs(program)
            if "RUNNING" in states or _has_users():
                needed_at = time.monotonic()
            elif not states:
                shutil.rmtree("runs", ignore_errors=True)
                return gate
            elif time.monotonic() > needed_at + _STUCK_AFTER:
                return gate
            gate.close()
            time.sleep(_ASK_EVERY)
        time.sleep(_LOOK_EVERY)
    return None


def main() -> None:
    nodes: list[subprocess.Popen[bytes]] = []
    with lock(Path("keeper")):
        try:
            gate = _supervise(sys.argv[1], nodes)
        finally:
            for node in reversed(nodes):
                node.kill()
                node.wait()
            Path("variables").unlink(missing_ok=True)
    if gate:
        gate.close()


if __name__ == "__main__":
    main()
