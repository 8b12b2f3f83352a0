"""A cluster on this machine, for a program that has found none. It listens on loopback, and has a secret of its own.

A supervisor process starts its nodes. It ends them, and deletes their files, when the pipe from this program closes. So
nothing stays behind even if the program is killed.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from .._errors import ClusterError
from ._program import APART, program

# How long a node may take to start, in seconds.
_STARTS_WITHIN = 60

_SUPERVISOR = """
import shutil, subprocess, sys
nodes = []
for line in iter(lambda: sys.stdin.readline().strip(), ""):
    with open(line.split()[0] + ".log", "a") as log:
        command = [sys.argv[1], *line.split()[1:]]
        nodes.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
for node in reversed(nodes):
    node.kill()
    node.wait()
shutil.rmtree(sys.argv[2], ignore_errors=True)
"""

_lock = threading.RLock()
_clusters: dict[int, Cluster] = {}


def cluster() -> Cluster:
    """The one of this process, which is started on the first call."""
    with _lock:
        if os.getpid() not in _clusters:
            _clusters[os.getpid()] = Cluster()
        return _clusters[os.getpid()]


@atexit.register
def _end() -> None:
    # This is registered before the function that waits for the open calls, and so runs after it.
    if own := _clusters.get(os.getpid()):
        own.end()


def own_processors() -> int:
    return len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1


class Cluster:
    def __init__(self) -> None:
        self.slots = 0
        self._directory = Path(tempfile.mkdtemp(prefix="mutirao-local-"))
        variables = self._prepare()
        self._supervisor = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _SUPERVISOR, program(), str(self._directory)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd=self._directory,
            env=variables,
            **APART,
        )
        try:
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", 0))
                port = probe.getsockname()[1]
            self._address = self.variables["NODE_TO"] = f"127.0.0.1:{port}"
            options = f"--port={port} --discovery=false --durability=memory --max-file-bytes=1T --job-timeout=none"
            self._start("master", f"master {options}", "Listening on")
            self.provide(own_processors())
        except BaseException:
            self.end()
            raise
        logging.getLogger("mutirao").debug("this program has started a private cluster with %d slots", self.slots)

    def _prepare(self) -> dict[str, str]:
        """Makes the secret, and returns the variables of the nodes."""
        secret = self._directory / "secret"
        # The environment of the commands that use this cluster.
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith("NODE_")}
        self.variables["NODE_SECRET_FILE"] = str(secret)
        path = os.pathsep.join([os.path.dirname(sys.executable), os.environ.get("PATH", "")])
        if not secret.exists():
            subprocess.run([program(), "admin", "secret", str(secret)], capture_output=True, check=True)
        # This cluster ends with its program, and its calls see the allocation as the program does.
        in_slurm = {"MUTIRAO_IGNORE_SLURM": "1"} if "SLURM_JOB_ID" in os.environ else {}
        return {**self.variables, "PATH": path, **in_slurm}

    def changed_variables(self) -> dict[str, str | None]:
        """What this program has changed since the workers inherited its variables. `None` stands for a deleted one."""
        # These lead an executor inside a call to this cluster.
        names = {*self.variables, *os.environ} - {"NODE_TO", "NODE_SECRET_FILE", "NODE_TOKEN"}
        # The workers have a longer `PATH`, to find this Python.
        changed = {"PATH", *(name for name in names if os.environ.get(name) != self.variables.get(name))}
        # They also set these for a job with files.
        changed |= {"FILES", "INPUT", "OUTPUT"}.intersection(os.environ)
        return {name: os.environ.get(name) for name in changed}

    def provide(self, slots: int) -> None:
        """Adds a worker unless there are so many slots."""
        with _lock:
            if (missing := min(slots - self.slots, 1024)) > 0:
                options = f"--master={self._address} --allow-exec --slots={missing}"
                self._start(f"local-{self.slots}", f"worker {options}", "WORKER_JOINED")
                self.slots += missing

    def _start(self, name: str, words: str, ready: str) -> None:
        self._tell_supervisor(f"{name} {words} --name={name} --data-dir=state\n")
        self._wait_for(name, ready)

    def _tell_supervisor(self, line: str) -> None:
        assert self._supervisor.stdin
        self._supervisor.stdin.write(line.encode())
        self._supervisor.stdin.flush()

    def _wait_for(self, name: str, ready: str) -> str:
        """Returns the log of a node once it has this text."""
        log = self._directory / f"{name}.log"
        log.touch()
        until = time.monotonic() + _STARTS_WITHIN
        while ready not in (text := log.read_text(errors="replace")):
            if "error:" in text or time.monotonic() > until:
                raise ClusterError(f"no cluster is configured or running, and none could be started here: {text}")
            time.sleep(0.005)
        return text

    def end(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            self._supervisor.communicate(b"\n")
        shutil.rmtree(self._directory, ignore_errors=True)
