"""A peer that answers HEARTBEAT, LOAD, REDIRECT and ELECT. Usage: python3 peer.py [PORT [PENDING [HOST]]]"""

from __future__ import annotations

import contextlib
import json
import signal
import socket
import sys
import threading
import uuid

SERVER_ID = str(uuid.uuid4())
CAPACITY = 100  # With more waiting jobs than this, the peer is saturated.
port, pending, host = sys.argv[1:] + ["9102", "0", "127.0.0.1"][len(sys.argv) - 1 :]


def answer(task: str, address: str) -> dict[str, object]:
    if task == "HEARTBEAT":
        return {"RESPONSE": "ALIVE", "SERVER_ID": SERVER_ID}
    if task == "LOAD":
        return {"RESPONSE": "OK", "PENDING": int(pending), "SATURATED": int(pending) > CAPACITY}
    if task == "REDIRECT":  # This peer knows no other, so it names itself.
        return {"RESPONSE": "REDIRECT", "TARGET": address}
    if task == "ELECT":  # It belongs to no group, so it neither leads nor follows.
        return {"RESPONSE": "OK", "STATE": "NONE"}
    return {"RESPONSE": "ERROR", "ERROR": "UNKNOWN_TASK", "DETAIL": "send HEARTBEAT, LOAD, REDIRECT or ELECT"}


def serve(link: socket.socket) -> None:
    address = "{}:{}".format(*link.getsockname())  # Where the other side has reached this peer.
    with contextlib.suppress(OSError), link, link.makefile("rb") as lines:
        for line in lines:
            try:
                request = json.loads(line)
                task = request["TASK"].upper()
            except (ValueError, KeyError, TypeError, AttributeError):
                print(f"ignored {line[:100]!r}", file=sys.stderr)
                continue
            if "RESPONSE" in request:  # Two programs that answer answers would never stop.
                continue
            reply = {"TASK": task, **answer(task, address)}
            if "ID" in request:
                reply["ID"] = request["ID"]
            link.sendall(json.dumps(reply).encode() + b"\n")


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
with socket.create_server((host, int(port))) as server:
    print("listening on {}:{}".format(*server.getsockname()), file=sys.stderr)
    while True:
        threading.Thread(target=serve, args=[server.accept()[0]], daemon=True).start()
