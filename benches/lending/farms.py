"""The program of this project: masters with their own workers, each a process that listens on 127.0.0.1."""

import json
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness import PATIENCE, free_ports, spawn, until
from system import Timing
from workloads import Burst, Workload

Message = dict[str, Any]


class Master:
    def __init__(self, node: str, name: str, port: int, options: list[str]) -> None:
        self.name = name
        self.port = port
        self.process = spawn(node, name, f"--port={port}", *options)
        until(f"{name} listens", self.connect)

    def connect(self) -> bool:
        if self.process.poll() is not None:
            raise RuntimeError(f"{self.name} has ended: {Path(f'{self.name}.log').read_text()[-300:]!r}")
        try:
            self.link = socket.create_connection(("127.0.0.1", self.port), timeout=PATIENCE)
        except ConnectionError:
            return False
        self.link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.lines = self.link.makefile("rb")
        self.unanswered = 0
        return True

    def send(self, requests: list[Message]) -> None:
        """Sends without waiting for the answers, so that one master's disk does not delay the jobs of the next."""
        for first in range(0, len(requests), 200):
            if self.unanswered >= 1000:
                self.last_answer()
            some = requests[first : first + 200]
            self.link.sendall(b"".join(json.dumps(request).encode() + b"\n" for request in some))
            self.unanswered += len(some)

    def last_answer(self) -> Message:
        answer: Message = {}
        while self.unanswered:
            answer = json.loads(self.lines.readline())
            self.unanswered -= 1
            if answer.get("RESPONSE") != "OK":
                raise RuntimeError(f"{self.name} has refused: {answer}")
        return answer

    def ask(self, request: Message) -> Message:
        self.last_answer()
        self.send([request])
        return self.last_answer()

    def workers(self) -> int:
        return int(self.ask({"TASK": "LOAD"})["WORKERS"])

    def succeeded(self, batch: str) -> int:
        return int(self.ask({"TASK": "BATCHES", "NAME": batch})["BATCHES"][0]["OK"])

    def records(self, batch: str) -> Iterator[tuple[float, Message]]:
        """The record of each job, and the moment from which its times count backwards."""
        request = {"TASK": "RECORDS", "BATCH": batch}
        while True:
            now = time.monotonic()
            page = self.ask(request)
            yield from ((now, job) for job in page["JOBS"])
            if not page["MORE"]:
                return
            request["AFTER"] = page["JOBS"][-1]["JOB_ID"]


class Farms:
    def __init__(self, load: Workload, node: str, options: list[str]) -> None:
        ports = free_ports(load.masters)
        self.masters = []
        # The number of measured jobs, by stage and master.
        self.counts: dict[int, Counter[int]] = defaultdict(Counter)
        for number, port in enumerate(ports):
            peers = [f"--peer=127.0.0.1:{other}" for other in ports if other != port]
            self.masters.append(Master(node, f"m{number}", port, peers + options))
            for worker in range(load.workers):
                spawn(node, f"m{number}-w{worker}", "worker", f"--master=127.0.0.1:{port}", f"--slots={load.slots}")
        until("all workers are there", lambda: all(master.workers() == load.workers for master in self.masters))
        # The masters learn each other's services from heartbeats.
        time.sleep(3)

    def submit(self, stage: int, burst: Burst) -> None:
        batch = f"stage{stage}" if burst.measured else "background"
        jobs = [{"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": ms}, "BATCH": batch} for ms in burst.jobs]
        self.masters[burst.master].send(jobs)
        if burst.measured:
            self.counts[stage][burst.master] += len(jobs)

    def wait(self, stage: int) -> None:
        counts = self.counts[stage].items()
        until("all jobs are OK", lambda: all(self.masters[it].succeeded(f"stage{stage}") == n for it, n in counts))

    def timing(self, stage: int) -> Timing:
        submissions = []
        ends = []
        borrowed_starts = []
        for master in (self.masters[number] for number in self.counts[stage]):
            for now, job in master.records(f"stage{stage}"):
                start = now - job["STARTED_MS"] / 1000
                submissions.append(now - job["AGE_MS"] / 1000)
                ends.append(start + job["DURATION_MS"] / 1000)
                if not job["WORKER_NAME"].startswith(f"{master.name}-"):
                    borrowed_starts.append(start)
        begin = min(submissions)
        return Timing(max(ends) - begin, min(borrowed_starts) - begin if borrowed_starts else None)
