"""The private cluster of a batch with `update=True`. Its results stay on disk, and its calls outlive the program.

The next run joins it, or starts it again. `_supervisor` ends its nodes, and describes its directory.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import secrets
import shutil
import socket
import subprocess
import sys
import threading
from pathlib import Path

from .._console import inform
from . import _supervisor
from ._local import Cluster, own_processors
from ._program import APART, program


class LastingCluster(Cluster):
    """One executor's use of the cluster, until `end`."""

    def __init__(self, batch: str) -> None:
        base = os.environ.get("XDG_CACHE_HOME") or os.environ.get("LOCALAPPDATA") or Path.home() / ".cache"
        place = hashlib.sha256(ascii((socket.gethostname(), sys.prefix, os.getcwd())).encode()).hexdigest()[:12]
        self._directory = Path(base, "mutirao", "batches", f"{batch}-{place}").absolute()
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.runs = self._directory / "runs"
        users = self._directory / "users"
        with _supervisor.lock(self._directory / "gate"):
            is_running = _supervisor.is_locked(self._directory / "keeper")
            if not is_running:
                shutil.rmtree(users, ignore_errors=True)
            users.mkdir(exist_ok=True)
            self.runs.mkdir(exist_ok=True)
            self._use = _supervisor.lock(users / secrets.token_hex(8))
            if not is_running:
                self._start_supervisor()
            self.variables = json.loads((self._directory / "variables").read_text())
            listening = self._wait_for("master", "Listening on")
            self._address = self.variables["NODE_TO"] = re.findall(r"Listening on\D*([\d.]+:\d+)", listening)[0]
            (self._directory / "variables").write_text(json.dumps(self.variables))
        self.provide(own_processors())
        inform(
            f"no cluster is configured or running, so this program has its own, with its results in {self._directory}"
        )

    def _start_supervisor(self) -> None:
        variables = self._prepare()
        (self._directory / "variables").write_text(json.dumps(self.variables))
        for log in self._directory.glob("*.log"):
            log.unlink()
        options = "--port=0 --discovery=false --max-file-bytes=1T --job-timeout=none"
        (self._directory / "nodes").write_text(f"master master {options} --name=master --data-dir=master\n")
        command = [sys.executable, "-I", "-S", _supervisor.__file__, program()]
        nothing = subprocess.DEVNULL
        supervisor = subprocess.Popen(
            command, stdin=nothing, stdout=nothing, stderr=nothing, cwd=self._directory, env=variables, **APART
        )
        threading.Thread(target=supervisor.wait, name="mutirao-supervisor", daemon=True).start()

    def provide(self, slots: int) -> None:
        with _supervisor.lock(self._directory / "gate"):
            self.slots = sum(map(int, re.findall(r"--slots=(\d+)", (self._directory / "nodes").read_text())))
            super().provide(slots)

    def _tell_supervisor(self, line: str) -> None:
        with (self._directory / "nodes").open("a") as nodes:
            nodes.write(line)

    def end(self) -> None:
        self._use.close()
