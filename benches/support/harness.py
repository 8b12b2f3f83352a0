"""What the benchmarks in Python share: starting nodes, waiting, and a network of their own."""

import fcntl
import functools
import os
import random
import socket
import struct
import subprocess
import time
from collections.abc import Callable

# Time limit for a start, and for the jobs of a stage, in seconds.
PATIENCE = 120

# Runs a command with a network that has only loopback. All processes that it starts end with it.
ISOLATE = ["unshare", "--map-root-user", "--net", "--uts", "--pid", "--mount-proc", "--fork", "--kill-child"]


@functools.cache
def can_isolate() -> bool:
    try:
        return subprocess.run([*ISOLATE, "true"], stderr=subprocess.DEVNULL).returncode == 0
    except OSError:
        return False


def set_up_loopback() -> None:
    """In a new network namespace, loopback is down. HyperQueue's workers find their server by the host name."""
    set_flags = 0x8914
    up = 1
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, set_flags, struct.pack("16sH22x", b"lo", up))
    socket.sethostname("localhost")


def until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"gave up waiting until {what}")
        time.sleep(0.05)


def free_ports(count: int) -> list[int]:
    """Ports below the range that the system hands out by itself, free for TCP and UDP."""
    found = []
    for port in random.sample(range(15000, 30000), 200):
        try:
            with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
        except OSError:
            continue
        found.append(port)
        if len(found) == count:
            return found
    raise RuntimeError("too few ports are free")


def environment(home: str) -> dict[str, str]:
    """For a node or a command that keeps its state in `home`, and sees none of the user's options.

    Its jobs may use the neighbours that a benchmark starts.
    """
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("NODE_")}
    return {**inherited, "HOME": home, "XDG_STATE_HOME": home, "NODE_NEIGHBOURS": "1"}


def spawn(node: str, name: str, *arguments: str) -> subprocess.Popen[bytes]:
    with open(f"{name}.log", "w") as log:
        command = [node, *arguments, "--name", name]
        return subprocess.Popen(command, env=environment(os.getcwd()), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
