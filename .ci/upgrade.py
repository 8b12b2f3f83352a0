#!/usr/bin/env python3
"""Upgrades a lab under load, one node at a time, and checks that nothing is lost: .ci/upgrade OLD_PROGRAM NEW_PROGRAM

The lab has a secret, two masters and three workers. Its neighbour has another secret, stays old, lends and borrows.
Old and new clients submit batches with files, pipelines and jobs with two copies all the time, on loopback only.
Each accepted job must be listed once, as OK. Its client must exit with 0 and save exactly the expected bytes, and the
other release must fetch these again at the end. Nodes must keep their ids. A job may start twice, and a command may be
refused during a restart if none of its jobs is accepted; both are counted.
The exit code is 1 if anything is lost or a wait runs out. The directory with the logs is then kept.
"""

import hashlib
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, NamedTuple

PATIENCE_SECONDS = 120
UPGRADE_ORDER = ["alpha", "beta", "a1", "a2", "b1"]
# Below the ports of outgoing connections, so that none of those takes a master's port during its restart.
PORTS = dict(zip(["alpha", "beta", "gamma"], random.sample(range(20000, 30000), 3), strict=True))
ALPHA, BETA, GAMMA = (f"127.0.0.1:{port}" for port in PORTS.values())
WORKER = "worker --allow-exec --slots 5 --grace 2 --token-file {0}.token --has {0} --master {1}"
NEIGHBOURS = " ".join(f"--neighbour {at},token-file=neighbour.token,method=shell.*" for at in (ALPHA, BETA))
NODES = {
    "alpha": f"master --secret-file home.secret --port {PORTS['alpha']} --peer {BETA}",
    "beta": f"master --secret-file home.secret --port {PORTS['beta']} --peer {ALPHA}",
    "gamma": f"master --secret-file away.secret --port {PORTS['gamma']} {NEIGHBOURS}",
    "a1": WORKER.format("home", ALPHA),
    "a2": WORKER.format("home", f"{ALPHA} --master {BETA}"),
    "b1": WORKER.format("home", BETA),
    "g1": WORKER.format("away", GAMMA),
}
# `--needs away` forces our jobs onto the neighbour's slots, and `--needs home` forces its jobs onto ours.
LOADS = {"plain": (ALPHA, ""), "copies1": (ALPHA, "--copies 2"), "copies2": (BETA, "--copies 2"),
         "borrowed": (ALPHA, "--needs away"), "lent": (GAMMA, "--needs home")}
BLOB = random.Random(0).randbytes(70_000)
# Its arguments are the batch, the number of the job and the batch before it. `expected` computes the same outputs.
JOB = """#!/bin/sh -e
echo "$1 $2" >> "$UPGRADE_DIR/starts"
case $1 in long-*) until [ -e "$UPGRADE_DIR/upgraded" ]; do sleep 0.5; done ;; *-[0-9]*) sleep 4 ;; esac
mkdir -p parts
{ cat seed; echo "$2"; } | tee result
cat result data/deep/blob > "parts/$1-$2"
[ "$2" != 1 ] || seq 15000
[ -z "$3" ] || { cat after/*/*/result parts/"$3"-? after/*.stdout | sha256sum; grep -c '"EXIT":0' after/*.jsonl; }
"""


class Batch(NamedTuple):
    name: str
    load: str
    client: str
    size: int = 3
    after: Any = None  # the Batch before it, if any
    options: str = ""


def expected(batch: Batch, number: int) -> dict[str, bytes]:
    result = f"{batch.name}\n{number}\n".encode()
    printed = result + ("".join(f"{n}\n" for n in range(1, 15001)).encode() if number == 1 else b"")
    if batch.after:
        before = [expected(batch.after, n + 1).values() for n in range(batch.after.size)]
        digest = hashlib.sha256(b"".join(itertools.chain(*zip(*before, strict=True)))).hexdigest()
        printed += f"{digest}  -\n{batch.after.size}\n".encode()
    return {"files/result": result, f"files/parts/{batch.name}-{number}": result + BLOB, "stdout": printed}


def has_expected_bytes(batch: Batch, directory: Path) -> bool:
    saved = [{str(file.relative_to(job)): file.read_bytes() for file in [*job.glob("stdout"), *job.glob("files/**/*")]
              if file.is_file()} for job in directory.glob("*")]
    return len(saved) == batch.size and all(expected(batch, n + 1) in saved for n in range(batch.size))


def write_inputs(batch: Batch, place: Path) -> None:
    (place / "data/deep").mkdir(parents=True)
    (place / "seed").write_text(f"{batch.name}\n")
    (place / "data/deep/blob").write_bytes(BLOB)
    (place / "data/job").write_text(JOB)
    (place / "data/job").chmod(0o755)


def client_words(batch: Batch) -> list[str]:
    """`each` for several jobs, and `submit` for one."""
    before = batch.after.name if batch.after else ""
    options = f"--batch {batch.name} --input seed --input data {LOADS[batch.load][1]} {batch.options}"
    options += f" --after {before}" if before else ""
    if batch.size == 1:
        return f"submit {options} --output-dir saved/1/files shell.run -- data/job {batch.name} 1 {before}".split()
    job = f"data/job {batch.name} {{}} {before}"
    return ["each", *options.split(), "--output-dir", "saved", job, ":::", f"1..{batch.size}"]


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {PATIENCE_SECONDS} s in vain until {what}")
        time.sleep(0.5)


class Labs:
    """The processes of both labs and of their clients."""

    def __init__(self, root: Path, programs: dict[str, str]) -> None:
        self.root, self.programs, self.closed = root, programs, False
        self.processes: list[subprocess.Popen[bytes]] = []
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}

    def spawn(self, release: str, master: str, words: list[str], place: Path, log: str) -> subprocess.Popen[bytes]:
        if self.closed:
            raise RuntimeError("the labs are stopped")
        variables = {"PATH": os.environ["PATH"], "HOME": str(self.root), "UPGRADE_DIR": str(self.root)}
        if master:
            secret = self.root / ("away.secret" if master == GAMMA else "home.secret")
            variables |= {"NODE_TO": master, "NODE_SECRET_FILE": str(secret)}
        with open(place / f"{log}.out", "ab") as out, open(place / f"{log}.log", "ab") as err:
            process = subprocess.Popen([self.programs[release], *words], cwd=place, env=variables,
                                       stdin=subprocess.DEVNULL, stdout=out, stderr=err)
        self.processes.append(process)
        return process

    def ask(self, master: str, line: str, release: str = "old") -> tuple[int, str]:
        """Returns the exit code and the standard output of a short command."""
        log = f"asked/{os.urandom(8).hex()}"
        code = self.spawn(release, master, line.split(), self.root, log).wait(PATIENCE_SECONDS)
        return code, (self.root / f"{log}.out").read_text()

    def listed(self, master: str, line: str, key: str = "JOBS") -> list[dict[str, Any]]:
        return [row for page in self.ask(master, f"{line} --json")[1].splitlines() for row in json.loads(page)[key]]

    def members(self, master: str = ALPHA) -> dict[str, dict[str, Any]]:
        rows = self.listed(master, "member ls", "MEMBERS")
        return {row["NAME"]: row for row in rows if row["STATUS"] in ("ALIVE", "IDLE", "BUSY")}

    def start_nodes(self, names: list[str], release: str) -> None:
        for name in names:
            words = f"{NODES[name]} --name {name} --data-dir {name}".split()
            self.nodes[name] = self.spawn(release, "", words, self.root, name)
        wait_until("the lab is whole", lambda: all(self.members(at).keys() >= {*UPGRADE_ORDER} for at in (ALPHA, BETA)))

    def start(self) -> None:
        (self.root / "asked").mkdir()
        for lab in ("home", "away"):
            self.ask("", f"admin secret {lab}.secret")
        roles = {"home": "worker", "away": "worker", "neighbour": "neighbour --subject gamma --method shell.*"}
        for name, role in roles.items():
            token = self.ask(GAMMA if name == "away" else ALPHA, f"admin token --role {role}")[1]
            (self.root / f"{name}.token").write_text(token)
        self.start_nodes(list(NODES), "old")

    def close(self) -> None:
        self.closed = True
        for process in self.processes:
            process.kill()
            process.wait()


class Trial:
    """The load and the upgrade, and what they have lost."""

    def __init__(self, labs: Labs) -> None:
        self.labs, self.pool, self.upgraded = labs, ThreadPoolExecutor(64), labs.root / "upgraded"
        self.clients: dict[Batch, Future[None]] = {}
        self.losses: list[str] = []
        self.refused: list[Batch] = []
        self.phase = 0  # odd while a node restarts

    def jobs(self, batch: Batch) -> list[dict[str, Any]]:
        return self.labs.listed(LOADS[batch.load][0], f"job ls --batch {batch.name}")

    def starts(self) -> list[str]:
        return (self.labs.root / "starts").read_text().splitlines()

    def run_client(self, batch: Batch) -> None:
        """Repeats the command only if a restart has kept it from submitting anything."""
        place = self.labs.root / "clients" / batch.name
        write_inputs(batch, place)
        while True:
            phase = self.phase
            code = self.labs.spawn(batch.client, LOADS[batch.load][0], client_words(batch), place, "client").wait()
            if code == 0 or (phase == self.phase and phase % 2 == 0):
                break
            wait_until("the restart is over", lambda: self.phase % 2 == 0 or self.labs.closed)
            if self.jobs(batch):
                break
            self.refused.append(batch)
        if batch.size == 1 and code == 0:
            (place / "saved/1/files/stdout").unlink(missing_ok=True)  # long printed output is also saved as a file
            shutil.copy(place / "client.out", place / "saved/1/stdout")
        if code != 0 or not has_expected_bytes(batch, place / "saved"):
            what = f"exited with {code}: {(place / 'client.log').read_text()[-300:]}" if code else "saved other bytes"
            self.losses.append(f"{batch.name}: its {batch.client} client {what}".strip())

    def submit(self, batches: list[Batch]) -> list[Future[None]]:
        self.clients |= {batch: self.pool.submit(self.run_client, batch) for batch in batches}
        return [self.clients[batch] for batch in batches]

    def run_each_load(self, name: str, client: str, before: list[Batch] | None = None) -> list[Batch]:
        batches = [Batch(f"{name}-{load}", load, client, after=before and before[n]) for n, load in enumerate(LOADS)]
        clients = self.submit(batches)
        wait_until(f"the {name} batches have ended", lambda: all(client.done() for client in clients))
        return batches

    def repeat_pipelines(self, load: str) -> None:
        for n in itertools.takewhile(lambda _: not (self.upgraded.exists() or self.labs.closed), itertools.count()):
            head = Batch(f"{load}-{n}", load, ["old", "new"][n % 2])
            for batch in (head, Batch(f"{load}-{n}-next", load, ["new", "old"][n % 2], 1 + n // 2 % 2, head)):
                wait(self.submit([batch]))

    def limit_held_queue(self, limit: int) -> None:
        line = f"queue set held --limit {limit}"
        wait_until("the queue is set", lambda: all(self.labs.ask(at, line)[0] == 0 for at in (ALPHA, GAMMA)))

    def start_waiting_clients(self, early: list[Batch]) -> list[Future[None]]:
        """Starts jobs that run through the whole upgrade, and successors that a paused queue holds until its end."""
        long = [Batch(f"long-{load}", load, ["old", "new"][n % 2], size=1) for n, load in enumerate(LOADS)]
        held = [Batch(f"held-{b.load}-{c}", b.load, c, 2, b, "--queue held") for b in early for c in ("old", "new")]
        self.limit_held_queue(0)
        clients = self.submit(long + held)
        wait_until("the long jobs run", lambda: {f"{batch.name} 1" for batch in long} <= set(self.starts()))
        wait_until("the held jobs wait", lambda: 2 * len(held) == sum(
            len(self.labs.listed(at, "job ls --queue held")) for at in (ALPHA, GAMMA)))
        return clients

    def upgrade(self, name: str) -> None:
        wait_until(f"{name} runs jobs", lambda: self.labs.members().get(name, {}).get("RUNNING"))
        self.phase += 1
        self.labs.nodes[name].terminate()
        if code := self.labs.nodes[name].wait(PATIENCE_SECONDS):
            self.losses.append(f"{name} exited with {code} after SIGTERM")
        self.labs.start_nodes([name], "new")
        self.phase += 1
        print(f"upgraded {name}", flush=True)

    def check(self, batch: Batch) -> None:
        self.clients[batch].result()
        ends = [(job["STATUS"], job.get("WORKER_NAME")) for job in self.jobs(batch)]
        workers = {"borrowed": ["g1"], "lent": ["a1", "a2", "b1"]}.get(batch.load)
        if len(ends) != batch.size or any(end != "OK" or (workers and at not in workers) for end, at in ends):
            self.losses.append(f"{batch.name}: its {batch.size} jobs are listed as {ends}")
        for release in (it for it in ("old", "new") if it != batch.client or batch.name.startswith("early-")):
            target = f"clients/{batch.name}/fetched-{release}"
            code, _ = self.labs.ask(LOADS[batch.load][0], f"batch results {batch.name} --output-dir {target}", release)
            if code != 0 or not has_expected_bytes(batch, self.labs.root / target):
                self.losses.append(f"{batch.name}: the {release} client cannot fetch its outputs (exit code {code})")

    def run(self) -> None:
        self.labs.start()
        ids = {name: self.labs.members()[name]["SERVER_ID"] for name in UPGRADE_ORDER}
        early = self.run_each_load("early", "old")
        waiting = self.start_waiting_clients(early)
        loops = [self.pool.submit(self.repeat_pipelines, load) for load in LOADS]
        for name in UPGRADE_ORDER:
            self.upgrade(name)
            if name in ("alpha", "a1"):  # while the masters differ, and while the workers differ
                self.run_each_load(f"mixed-{name}", "new", early)
        if any(client.done() for client in waiting) or any(start.startswith("held-") for start in self.starts()):
            self.losses.append("a client or a held job has not waited until the end of the upgrade")
        self.upgraded.touch()
        self.limit_held_queue(100)
        self.run_each_load("late", "new", early)
        wait_until("all clients have ended", lambda: all(client.done() for client in waiting + loops))
        for loop in loops:
            loop.result()
        self.losses += [f"{name} has another id" for name in ids if self.labs.members()[name]["SERVER_ID"] != ids[name]]
        list(ThreadPoolExecutor(4).map(self.check, self.clients))
        print("jobs:", *(f"{sum(b.size for b in self.clients if b.load == load)} {load}," for load in LOADS),
              f"in {len(self.clients)} batches; {len(waiting)} clients waited through the whole upgrade")
        print(f"{len(self.starts()) - len(set(self.starts()))} repeated starts, {len(self.refused)} refused commands")


def main() -> int:
    if len(sys.argv) != 3:
        print("usage: .ci/upgrade OLD_PROGRAM NEW_PROGRAM", file=sys.stderr)
        return 2
    os.umask(0o077)
    root = Path(tempfile.mkdtemp(prefix="mutirao-upgrade-"))
    trial = Trial(Labs(root, {"old": os.path.abspath(sys.argv[1]), "new": os.path.abspath(sys.argv[2])}))
    try:
        trial.run()
    except (TimeoutError, subprocess.TimeoutExpired) as error:
        waiting = [batch.name for batch, client in trial.clients.items() if not client.done()]
        trial.losses.append(f"{error}; these clients still wait: {' '.join(waiting)}")
    finally:
        losses = list(trial.losses)
        trial.labs.close()
    print(*losses, f"FAILED; the logs are in {root}" if losses else "nothing is lost", sep="\n")
    if not losses:
        shutil.rmtree(root)
    return 1 if losses else 0


if __name__ == "__main__":
    sys.exit(main())
