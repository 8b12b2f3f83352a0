"""Sends a heartbeat, then submits one task for each USER. Usage: python3 client.py HOST:PORT [USER...]"""
import json
import signal
import socket
import sys

if len(sys.argv) < 2 or ":" not in sys.argv[1]:
    sys.exit(__doc__)
host, port = sys.argv[1].rsplit(":", 1)
requests = [{"TASK": "HEARTBEAT"}] + [{"TASK": "QUERY", "USER": user} for user in sys.argv[2:]]

signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
try:
    with socket.create_connection((host, int(port)), timeout=5) as link, link.makefile("rb") as lines:
        for request in requests:
            link.sendall(json.dumps(request).encode() + b"\n")
            line = lines.readline()  # One recv() may return half a line, or two lines.
            if not line:
                raise ConnectionError("the master closed the connection")
            answer = json.loads(line)
            print(json.dumps(answer))
            if answer.get("RESPONSE") not in ("ALIVE", "OK"):
                raise ValueError("the master refused the request")
except (OSError, ValueError, AttributeError) as error:
    sys.exit(f"{host}:{port}: {error}")
