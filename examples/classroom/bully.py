"""A bully election: the live node with the highest port leads. Usage: python3 bully.py PORT [HOST:PORT ...]"""

from __future__ import annotations

import contextlib
import json
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

PORT = int(sys.argv[1])  # Also this node's rank.
PEERS = sys.argv[2:]
INTERVAL = 0.5  # Seconds between two announcements of the leader.
REPLY_TIMEOUT = 1.0  # Seconds to wait for a peer's answer.
LEADER_TIMEOUT = 3.0  # Seconds of silence after which the leader counts as dead.

leader = 0  # The leader's port, or 0 if there is none.
deadline = 0.0  # When to hold an election, unless a leader speaks first.


def ask(peer: str, task: str) -> dict[str, object]:
    """Returns an empty answer for a peer that is dead, slow or cut off. There is no way to tell which."""
    host, port = peer.rsplit(":", 1)
    with contextlib.suppress(OSError, ValueError), socket.create_connection((host, int(port)), REPLY_TIMEOUT) as link:
        link.sendall(json.dumps({"TASK": task, "RANK": PORT}).encode() + b"\n")
        return dict(json.loads(link.makefile("rb").readline()))
    return {}


def ask_all(task: str) -> list[dict[str, object]]:
    with ThreadPoolExecutor(len(PEERS) + 1) as pool:  # A peer that hangs must not delay the others.
        return list(pool.map(lambda peer: ask(peer, task), PEERS))


def watch() -> None:
    global leader, deadline
    while True:
        if leader != PORT and time.monotonic() > deadline:
            leader, deadline = 0, time.monotonic() + LEADER_TIMEOUT
            if not any(reply.get("HIGHER") for reply in ask_all("ELECTION")):
                leader = PORT
                print("I lead", file=sys.stderr)
        if leader == PORT:
            ask_all("COORDINATOR")
        time.sleep(INTERVAL)


def answer(task: str, rank: int) -> dict[str, object]:
    global leader, deadline
    if task == "ELECTION":
        return {"RESPONSE": "OK", "HIGHER": rank < PORT}
    if task == "COORDINATOR":
        if rank > PORT and rank >= leader:
            leader, deadline = rank, time.monotonic() + LEADER_TIMEOUT
        return {"RESPONSE": "OK"}
    known = leader  # Another thread may change `leader` meanwhile.
    address = f"127.0.0.1:{known or PORT}"
    state = "LEADER" if known == PORT else "FOLLOWER"
    view = {"STATE": state, "LEADER_ADDRESS": address} if known else {"STATE": "CANDIDATE"}
    answers: dict[str, dict[str, object]] = {
        "HEARTBEAT": {"RESPONSE": "ALIVE", "SERVER_ID": f"bully-{PORT}"},
        "LOAD": {"RESPONSE": "OK", "PENDING": 0},
        "REDIRECT": {"RESPONSE": "REDIRECT", "TARGET": address},
        "ELECT": {"RESPONSE": "OK", **view},
    }
    return answers.get(task, {"RESPONSE": "ERROR", "ERROR": "UNKNOWN_TASK"})


def serve(link: socket.socket) -> None:
    with contextlib.suppress(OSError, ValueError, KeyError), link, link.makefile("rb") as lines:
        for request in map(json.loads, lines):
            task = request["TASK"].upper()
            reply = {"TASK": task, **answer(task, request.get("RANK", 0))}
            if "ID" in request:
                reply["ID"] = request["ID"]
            link.sendall(json.dumps(reply).encode() + b"\n")


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
with socket.create_server(("127.0.0.1", PORT)) as server:
    print(f"listening on 127.0.0.1:{PORT}", file=sys.stderr)
    threading.Thread(target=watch, daemon=True).start()
    while True:
        threading.Thread(target=serve, args=[server.accept()[0]], daemon=True).start()
