"""A master for sprints 1 and 2 of 2026/1. Usage: python3 master.py [PORT [TASKS [HOST]]]"""
import json
import logging
import signal
import socket
import sys
import threading
from collections import deque

NAME = "MASTER_1"
port, count, host = sys.argv[1:] + ["9101", "10", "127.0.0.1"][len(sys.argv) - 1:]
waiting = deque(f"user-{n}" for n in range(int(count)))
running = {}  # The task of each connection.
lock = threading.Lock()  # Guards both, because each connection has its own thread.


def answer(message, link):
    if message.get("TASK") == "HEARTBEAT":
        return {"SERVER_UUID": NAME, "TASK": "HEARTBEAT", "RESPONSE": "ALIVE"}
    if message.get("WORKER") == "ALIVE":
        worker = message["WORKER_UUID"]
        if waiting and link not in running:  # A worker that asks twice gets the same task.
            running[link] = waiting.popleft()
            logging.info("%r goes to %r of %r", running[link], worker, message.get("SERVER_UUID", NAME))
        return {"TASK": "QUERY", "USER": running[link]} if link in running else {"TASK": "NO_TASK"}
    if message.get("STATUS") in ("OK", "NOK"):
        logging.info("%r reports %s for %r", message["WORKER_UUID"], message["STATUS"], running.pop(link, None))
        return {"STATUS": "ACK"}
    if message.get("TASK") == "QUERY":  # From a client. The course leaves this exchange open.
        waiting.append(message["USER"])
        return {"TASK": "SUBMIT", "RESPONSE": "OK", "STATUS": "QUEUED"}
    raise ValueError("unknown message")


def serve(link):
    try:
        with link, link.makefile("rb") as lines:
            for line in lines:  # Whole lines, however TCP has split or joined them.
                try:
                    with lock:
                        reply = answer(json.loads(line), link)
                    link.sendall(json.dumps(reply).encode() + b"\n")
                except (ValueError, KeyError, AttributeError) as error:  # A bad line must not end the connection.
                    logging.warning("ignored %.100r: %.100r", line, error)
    except OSError as error:
        logging.warning("connection lost: %s", error)
    finally:
        with lock:
            if link in running:  # The worker is gone, so another must do its task.
                waiting.appendleft(running.pop(link))


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
with socket.create_server((host, int(port))) as server:
    logging.info("listening on %s:%s", *server.getsockname())
    while True:
        threading.Thread(target=serve, args=[server.accept()[0]], daemon=True).start()
