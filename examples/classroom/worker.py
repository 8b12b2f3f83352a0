"""A worker for sprints 1 and 2 of 2026/1. Usage: python3 worker.py HOST:PORT"""
import json
import logging
import signal
import socket
import sys
import time
import uuid

if len(sys.argv) != 2 or ":" not in sys.argv[1]:
    sys.exit(__doc__)
host, port = sys.argv[1].rsplit(":", 1)
ME = str(uuid.uuid4())


def work(user):
    """Your computation goes here. Returns whether it succeeded."""
    logging.info("working on %r", user)
    return bool(user)


def ask(stream, request, key, *values):
    """Sends a line, and returns the first message that has one of these values under the key."""
    stream.write(json.dumps(request).encode() + b"\n")
    stream.flush()
    for line in stream:  # Whole lines, however TCP has split or joined them.
        try:
            message = json.loads(line)
            if message.get(key) in values:
                return message
            raise ValueError("unexpected message")  # Sprint 3: a redirect or a release arrives here.
        except (ValueError, AttributeError) as error:
            logging.warning("ignored %.100r: %s", line, error)
    raise ConnectionError("the master closed the connection")


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
pause = 0.5
while True:
    try:
        with socket.create_connection((host, int(port)), timeout=5) as link, link.makefile("rwb") as stream:
            next_heartbeat = time.monotonic()
            while True:
                if time.monotonic() >= next_heartbeat:
                    ask(stream, {"SERVER_UUID": ME, "TASK": "HEARTBEAT"}, "RESPONSE", "ALIVE")
                    next_heartbeat = time.monotonic() + 10
                task = ask(stream, {"WORKER": "ALIVE", "WORKER_UUID": ME}, "TASK", "QUERY", "NO_TASK")
                pause = 0.5
                if task["TASK"] == "QUERY":
                    status = "OK" if work(task.get("USER")) else "NOK"
                    ask(stream, {"STATUS": status, "TASK": "QUERY", "WORKER_UUID": ME}, "STATUS", "ACK")
                else:
                    time.sleep(0.5)
    except OSError as error:  # Refused, closed, or silent for 5 s.
        logging.warning("%s; next try in %s s", error, pause)
        time.sleep(pause)
        pause = min(2 * pause, 5)
