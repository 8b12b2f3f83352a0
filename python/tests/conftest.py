import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import joblib
import pytest
from nodes import PATIENCE, Nodes, find_program, free_port

# joblib 1.2 has only the earlier name.
vars(joblib).setdefault("parallel_config", joblib.parallel_backend)


@pytest.fixture(scope="session")
def program():
    return find_program()


@pytest.fixture(scope="session", autouse=True)
def own_account(tmp_path_factory):
    """Keeps the account's options, state and caches from the tests, except the caches of pip and uv."""
    home = tmp_path_factory.mktemp("account")
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    with pytest.MonkeyPatch.context() as patch:
        for key in [key for key in os.environ if key.startswith("NODE_")]:
            patch.delenv(key)
        patch.setenv("PIP_CACHE_DIR", os.environ.get("PIP_CACHE_DIR", str(cache / "pip")))
        patch.setenv("UV_CACHE_DIR", os.environ.get("UV_CACHE_DIR", str(cache / "uv")))
        patch.setenv("XDG_STATE_HOME", str(home / "state"))
        patch.setenv("XDG_CACHE_HOME", str(home / "cache"))
        # Workers must not take the other tests for programs of their owner.
        patch.setenv("MUTIRAO_CPU_TIMES", os.devnull)
        # Tests start programs in other directories.
        for key in {"MUTIRAO_PROGRAM", "PYTHONPATH"} & os.environ.keys():
            patch.setenv(key, os.pathsep.join(map(os.path.abspath, os.environ[key].split(os.pathsep))))
        yield


def default_port_is_taken():
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", 9101))
        except OSError:
            return True
    return False


@pytest.fixture(autouse=True)
def isolation(own_account, request, monkeypatch, tmp_path_factory):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
    if "cluster" in request.fixturenames:
        monkeypatch.setenv("NODE_TO", request.getfixturevalue("cluster").address)
    elif default_port_is_taken():
        # A test that names no master then fails, instead of sending its jobs to that of somebody else.
        monkeypatch.setenv("NODE_TO", f"127.0.0.1:{free_port()}")


@pytest.fixture(autouse=True)
def time_limit():
    """Fails a test that hangs, and again if it then hangs while it cleans up."""
    before = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the test hangs"))
    signal.setitimer(signal.ITIMER_REAL, 8 * PATIENCE, 10)
    yield
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)


@pytest.fixture
def nodes(program):
    with Nodes(program) as nodes:
        yield nodes


@pytest.fixture
def machine(program, tmp_path):
    """Runs a command on the named machine. The test itself is on `home`. All are shut down afterwards."""
    states = {"home": os.environ["XDG_STATE_HOME"]}

    def command(name, *words, through=()):
        env = {key: value for key, value in os.environ.items() if key not in ("PYTHONPATH", "NODE_TO")}
        env["XDG_STATE_HOME"] = states.setdefault(name, str(tmp_path / name))
        if words[0] in ("up", "join"):
            words += (f"--name={name}", "--host=127.0.0.1", f"--port={free_port()}", "--autostart=false", "--slots=1")
        return subprocess.check_output([*through, program, *words], cwd=tmp_path, env=env, text=True)

    yield command
    for name in states:
        command(name, "down")


@pytest.fixture(scope="session")
def cluster(program, own_account):
    """The master of one worker with eight slots."""
    with Nodes(program) as nodes:
        master = nodes.master("master")
        nodes.worker(master, "worker", "--slots=8")
        yield master


@pytest.fixture(scope="module")
def remote_labs(program, tmp_path_factory):
    """A lab whose worker sees neither the tests' files nor their Python, and a sandboxed neighbour."""
    with Nodes(program) as nodes:
        own, other, token, hidden = (nodes.directory / name for name in ("own", "other", "token", "hidden"))
        for secret in own, other:
            subprocess.run([program, "admin", "secret", secret], check=True)
        words = ["admin", "token", f"--secret-file={own}", "--role=neighbour", "--subject=rui", "--confined"]
        token.write_bytes(subprocess.check_output([program, *words]))
        home = nodes.master("home", f"--secret-file={own}")
        neighbour = f"--neighbour={home.address},token-file={token},confined=yes"
        away = nodes.master("away", f"--secret-file={other}", neighbour)
        mounts = "".join(f"mount -t tmpfs none {path} && " for path in (tmp_path_factory.getbasetemp(), sys.prefix))
        copy = shutil.copy(program, nodes.directory)
        hidden.write_text(f"""#!/bin/sh\nexec unshare -rm sh -c '{mounts} exec "$0" "$@"' {copy} "$@"\n""")
        hidden.chmod(0o755)
        system = {"PATH": "/usr/bin:/bin", "HOME": nodes.directory / "no-home", "PYENV_ROOT": os.devnull}
        nodes.worker(away, "guest-room", f"--secret-file={other}", "--slots=2", env=system)
        nodes.program = hidden
        nodes.worker(home, "own-room", f"--secret-file={own}", "--slots=2", "--has=gpu=1", env=system)
        client = {"NODE_TO": home.address, "NODE_SECRET_FILE": str(own), "NODE_NEIGHBOURS": "1"}
        yield {**client, "NODES": str(nodes.directory)}
