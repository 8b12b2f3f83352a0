"""Masters and workers on 127.0.0.1, each with a directory of its own for its state, its cache and its log."""

import json
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

# Time limit of every wait, in seconds.
PATIENCE = 60


def until(what, condition):
    """Returns the first true value of `condition()`."""
    deadline = time.monotonic() + PATIENCE
    while not (value := condition()):
        assert time.monotonic() < deadline, f"gave up waiting until {what}"
        time.sleep(0.02)
    return value


def ask(program, *words):
    return json.loads(subprocess.run([program, "tool", "send", *words], capture_output=True, check=True).stdout)


def counts(program, batch):
    return ask(program, json.dumps({"TASK": "BATCHES", "NAME": batch}))["BATCHES"][0]


def is_free(port):
    try:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True


def free_port():
    """A port below those that the system hands out by itself, so that it is still free when a node restarts."""
    return next(port for port in random.SystemRandom().sample(range(15000, 30000), 200) if is_free(port))


def find_program():
    path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    found = shutil.which(os.environ.get("MUTIRAO_PROGRAM", "mutirao"), path=path)
    assert found, "the program mutirao is missing; install the wheel, or set MUTIRAO_PROGRAM"
    return os.path.abspath(found)


class Node:
    def __init__(self, command, port, home, env, ready):
        self.port = port
        self.address = f"127.0.0.1:{port}"
        self.home = home
        self.process = None
        self._command = [*map(str, command), f"--port={port}"]
        self._ready = ready
        # Without PYTHONPATH, a worker has only what its Python has installed and what is sent to it.
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(("NODE_", "PYTHONPATH"))}
        self._env = {
            **inherited,
            "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]]),
            "XDG_STATE_HOME": str(home / "state"),
            "XDG_CACHE_HOME": str(home / "cache"),
            **{key: str(value) for key, value in (env or {}).items()},
        }
        home.mkdir(exist_ok=True)
        (home / "log").touch()

    def log(self):
        return (self.home / "log").read_text(errors="replace")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def restart(self):
        """Kills the node if it runs, starts it with the same port and state, and waits until it is ready."""
        self.kill()
        before = self.log().count(self._ready)
        with (self.home / "log").open("a") as log:
            self.process = subprocess.Popen(
                self._command, cwd=self.home, env=self._env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

        def is_ready():
            assert self.process.poll() is None, f"{self.home.name} has ended:\n{self.log()}"
            return self.log().count(self._ready) > before

        until(f"{self.home.name} is ready", is_ready)


class Nodes:
    """Starts nodes, and kills them at the end of the `with` block."""

    def __init__(self, program=None):
        self.program = program or find_program()
        self.directory = Path(tempfile.mkdtemp(prefix="nodes-"))
        self.started = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for node in reversed(self.started):
            node.kill()
            # pytest shows this if the test has failed.
            print(f"--- {node.home.name}\n{node.log()[-4000:]}")
        shutil.rmtree(self.directory, ignore_errors=True)

    def master(self, name, *options, port=None):
        return self._start(name, ["master", *options], port or free_port(), None, "Listening on")

    def worker(self, master, name, *options, env=None, through=()):
        """It runs commands, unless the options have `--allow-exec=false`. `through` is a command that starts it."""
        if not any(str(option).partition("=")[0] == "--allow-exec" for option in options):
            options = (*options, "--allow-exec")
        words = ["worker", f"--master={master.address}", *options]
        return self._start(name, words, free_port(), env, "WORKER_JOINED", through)

    def _start(self, name, words, port, env, ready, through=()):
        node = Node([*through, self.program, *words, f"--name={name}"], port, self.directory / name, env, ready)
        self.started.append(node)
        node.restart()
        return node
