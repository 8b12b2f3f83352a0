"""Joins a group of masters, votes, and can be elected. Usage: python3 voter.py PORT MASTER_PORT

This is a part of Raft, for experiments on one machine. docs/lessons/voter.md lists what it leaves out.
"""

from __future__ import annotations

import contextlib
import hmac
import json
import secrets
import signal
import socket
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from typing import Any

Message = Any  # A JSON object.
LEADS_FOR = 5  # Seconds. This leader replicates nothing, so it must make way for one that does.
RUN = secrets.token_hex(16)
if len(sys.argv) != 3 or not all(map(str.isdigit, sys.argv[1:])):
    sys.exit(__doc__)
master = ("127.0.0.1", int(sys.argv[2]))
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
address = "{}:{}".format(*server.getsockname())
name = f"voter-{server.getsockname()[1]}"
me = {"SERVER_ID": str(uuid.uuid4()), "NAME": name, "ADDRESS": address, "ROLE": "master", "GROUP": "default"}
lock = threading.Lock()  # Guards the next four variables, because each connection has its own thread.
term, voted_for, leader_heard = 0, 0, 0.0
log = {0: 0}  # The term of each entry, by its index.


def send(link: socket.socket, message: Message) -> None:
    link.sendall(json.dumps(message).encode() + b"\n")


def ask(link: socket.socket, message: Message) -> Message:
    """Sends a request, and skips everything but its answer."""
    send(link, message)
    with link.makefile("rb", buffering=0) as lines:
        for reply in map(json.loads, lines):
            if "RESPONSE" in reply and (reply["TASK"], reply.get("KIND")) == (message["TASK"], message.get("KIND")):
                return reply
    raise ConnectionError("closed without an answer")


def hello() -> Message:
    ids = {"SERVER_ID": me["SERVER_ID"], "GROUP_ID": group["GROUP_ID"], "RAFT_ID": group["RAFT_ID"]}
    return {"TASK": "HELLO", **ids, "RUN": RUN, "CHALLENGE": secrets.token_hex(16)}


def proof(end: str, dialler: Message, accepter: Message) -> str:
    parties = ["{SERVER_ID}/{RAFT_ID}/{RUN}".format(**party) for party in (dialler, accepter)]
    parts = ["mutirao group", end, group["GROUP_ID"], *parties, dialler["CHALLENGE"], accepter["CHALLENGE"]]
    return hmac.new(group["GROUP_KEY"].encode(), "\0".join(parts).encode(), "sha256").hexdigest()


def head(task: str, kind: str, to: int, at_term: int) -> Message:
    return dict(TASK=task, KIND=kind, GROUP_ID=group["GROUP_ID"], FROM=group["RAFT_ID"], TO=to, TERM=at_term)


def vote(request: Message) -> Message:
    """RequestVote. A PRE_VOTE only asks whether the candidate would get the vote, and changes nothing."""
    global voted_for
    is_up_to_date = (request["LAST_LOG_TERM"], request["LAST_LOG_INDEX"]) >= (log[max(log)], max(log))
    if request["KIND"] == "PRE_VOTE":
        granted = is_up_to_date and request["TERM"] > term and time.monotonic() - leader_heard > 0.25
    else:
        granted = is_up_to_date and request["TERM"] == term and voted_for in (0, request["FROM"])
        if granted:
            voted_for = request["FROM"]
            print(f"votes for member {voted_for} in term {term}", file=sys.stderr)
    return {"TERM": request["TERM"] if granted else term, "VOTE_GRANTED": granted, "COMMIT_INDEX": 0, "COMMIT_TERM": 0}


def follow(request: Message) -> Message:
    """AppendEntries and InstallSnapshot. Only the terms of the entries are kept, which is enough to vote."""
    global log, leader_heard
    leader_heard = time.monotonic()
    if request["KIND"] == "HEARTBEAT":
        return {"CONTEXT": request.get("CONTEXT", ""), "COMMIT_INDEX": 0}
    if request["KIND"] == "SNAPSHOT":
        index = request["LAST_INCLUDED_INDEX"]
        if not request["DONE"]:
            return {"LAST_INCLUDED_INDEX": index, "OFFSET": request["OFFSET"] + len(request["DATA"].encode())}
        if log.get(index) != request["LAST_INCLUDED_TERM"]:
            log = {index: request["LAST_INCLUDED_TERM"]}
        return {"KIND": "APPEND", "SUCCESS": True, "MATCH_INDEX": index, "COMMIT_INDEX": 0}
    index = request["PREV_LOG_INDEX"]
    if log.get(index) != request["PREV_LOG_TERM"]:
        hint = max(min(log), min(index - 1, max(log)))
        return {"SUCCESS": False, "MATCH_INDEX": index, "HINT_INDEX": hint, "HINT_TERM": log[hint], "COMMIT_INDEX": 0}
    for entry in request["ENTRIES"]:
        index = entry["INDEX"]
        if log.get(index) != entry["TERM"]:  # An entry that conflicts is dropped, with all that follow it.
            log = {**{at: log[at] for at in log if at < index}, index: entry["TERM"]}
    return {"SUCCESS": True, "MATCH_INDEX": index, "COMMIT_INDEX": 0}


def voters(stack: contextlib.ExitStack, members: list[Message]) -> Iterator[tuple[int, socket.socket]]:
    """Connects to each of the other voters that is reachable, and exchanges proofs of the key with it."""
    for member in members:
        if member["RAFT_ID"] != group["RAFT_ID"]:
            with contextlib.suppress(OSError, KeyError):
                link = stack.enter_context(socket.create_connection(member["ADDRESS"].rsplit(":", 1), timeout=5))
                mine = hello()
                theirs = ask(link, mine)
                if hmac.compare_digest(theirs["PROOF"], proof("accepter", mine, theirs)):
                    ask(link, {"TASK": "HELLO", "PROOF": proof("dialler", mine, theirs)})
                    yield member["RAFT_ID"], link


def campaign() -> None:
    """Stands for election because the leader has asked for that, and leads for a while if a majority agrees."""
    global term, voted_for
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        with socket.create_connection(master, timeout=5) as link:
            members = ask(link, {"TASK": "ELECT"})["VOTERS"]
        links = dict(voters(stack, members))
        with lock:
            term, voted_for = term + 1, group["RAFT_ID"]
            own_term = term
            ballot = {"LAST_LOG_INDEX": max(log), "LAST_LOG_TERM": log[max(log)], "COMMIT_INDEX": 0, "COMMIT_TERM": 0}
        ballot["TRANSFER"] = True
        replies = [ask(link, {**head("ELECT", "VOTE", to, own_term), **ballot}) for to, link in links.items()]
        votes = 1 + sum(reply.get("VOTE_GRANTED", False) for reply in replies)
        if votes <= len(members) / 2:
            return
        print(f"leads in term {own_term} with {votes} of {len(members)} votes", file=sys.stderr)
        end = time.monotonic() + LEADS_FOR
        while term == own_term and time.monotonic() < end:
            for to, link in links.items():
                send(link, {**head("AGREE", "HEARTBEAT", to, own_term), "LEADER_COMMIT": 0})
            time.sleep(0.05)


def serve(link: socket.socket) -> None:
    global term, voted_for
    expected, dialler, member = "", 0, 0  # The proof that must come, from which member, and who has given it.
    with contextlib.suppress(OSError, ValueError, KeyError), link, link.makefile("rb") as lines:
        for request in map(json.loads, lines):
            task, kind = request["TASK"], request.get("KIND")
            if "RESPONSE" in request:
                continue
            if task == "HEARTBEAT":
                reply = {"RESPONSE": "ALIVE", **me, "GROUP_ID": group["GROUP_ID"]}
            elif task == "HELLO" and "CHALLENGE" in request:
                reply = hello()
                reply["PROOF"] = proof("accepter", request, reply)
                expected, dialler, member = proof("dialler", request, reply), request["RAFT_ID"], 0
            elif task == "HELLO" and expected and hmac.compare_digest(request.get("PROOF", ""), expected):
                reply, member = {"PROVED": True}, dialler
            elif task in ("ELECT", "AGREE") and member and request.get("FROM") == member:
                with lock:
                    if request["TERM"] > term and kind != "PRE_VOTE":
                        term, voted_for = request["TERM"], 0
                    if kind in ("VOTE", "PRE_VOTE"):
                        reply = {**head(task, kind, member, term), **vote(request)}
                    elif request["TERM"] < term:  # The higher term tells the sender that it no longer leads.
                        reply = {**head("AGREE", "HEARTBEAT", member, term), "COMMIT_INDEX": 0}
                    elif kind == "NOW":
                        threading.Thread(target=campaign, daemon=True).start()
                        continue
                    else:
                        reply = {**head(task, kind, member, term), **follow(request)}
            else:
                reply = {"RESPONSE": "ERROR", "ERROR": "UNKNOWN_TASK", "DETAIL": "this program only votes"}
            send(link, {"TASK": task, "RESPONSE": "OK", "ID": request.get("ID"), **reply})


def join() -> Message:
    """Asks to be admitted until the group agrees, and prints each new reason why it does not."""
    reason = ""
    with socket.create_connection(master, timeout=30) as link:
        ask(link, {"TASK": "HEARTBEAT", **me})  # Only a master that has introduced itself may ask to be admitted.
        while True:
            reply = ask(link, {"TASK": "MEMBERS", "ACTION": "ADMIT", "STATE_ID": me["SERVER_ID"], **me})
            if reply["RESPONSE"] == "OK":
                return reply
            if not reply["RETRY"] and reply["ERROR"] not in ("TIMED_OUT", "LOST"):  # ADMIT is safe to repeat.
                sys.exit(reply["DETAIL"])
            if reply["DETAIL"] != reason:
                reason = reply["DETAIL"]
                print(f"not admitted yet: {reason}", file=sys.stderr)
            time.sleep(0.5)


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
try:
    group = join()
except OSError as error:
    sys.exit(f"cannot ask the master at port {master[1]}: {error}")
print(f"admitted as member {group['RAFT_ID']}, listening on {address}", file=sys.stderr)
while True:
    threading.Thread(target=serve, args=[server.accept()[0]], daemon=True).start()
