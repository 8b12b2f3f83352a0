"""Upgrades a lab under load. .ci/upgrade prepares the directory that is its argument, and starts it in namespaces.

The old `up`, `invite` and `join` make a lab of two masters, two further workers and two clients. Its neighbour
`gamma` stays old, lends and borrows. Each machine gets the new program and `mutirao up`, masters first. Two machines
wait for their running jobs, and two get `up --now`. Old and new clients submit all the time.

- Each accepted job is listed once, as OK. Its client exits with 0 and saves exactly the expected bytes, and the other
  release fetches these again at the end.
- Long jobs go on from every checkpoint that was seen. `up` alone stops no job, and `up --now` keeps a last checkpoint.
- `--update` keeps the finished jobs of the other release without a second attempt, and reruns them after an edit.
- Python programs with either package get every result, without an exception.
- Nodes keep their ids, none crashes, and in the end all but the neighbour's run the new program.
- promises.py checks undo, stored Python calls, usage totals, and --project beside an old worker.

A job may start twice, and a command may be refused during a restart if none of its jobs is accepted; both are counted.
The exit code is 1 if anything is lost or a wait runs out.
"""

import itertools
import os
import re
import signal
import subprocess
import sys
import time
import traceback
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from batches import LOADS, Batch
from clients import Clients
from machines import Failure, connect, wait_until
from promises import Promises

RELEASES = ["old", "new"]
MASTERS = ["alpha", "beta"]
# The tablet stays old. Its user submits only before the upgrade, so his usage is known.
CLIENTS = ["laptop", "tablet"]
# The machines in the order of the upgrade, with the names of their workers.
WORKERS = {"alpha": "alpha-worker", "beta": "beta-worker", "a1": "a1", "b1": "b1"}
# These get `up --now`. Only they take the jobs that last through the whole upgrade, so the others can become idle.
HURRIED = ["alpha", "b1"]
INVITATIONS = {"beta": ("alpha", "--master"), "a1": ("alpha", ""), "b1": ("beta", ""),
               "laptop": ("alpha", "--client ana"), "tablet": ("alpha", "--client rui"),
               "gamma": ("alpha", "--neighbour gamma")}
# What the short calls and the long call of a Python program need.
PYTHON_NEEDS = {"plain": ("home", "hurried"), "borrowed": ("away", "away"), "lent": ("home", "hurried")}


def options_of(name: str) -> str:
    if name in CLIENTS:
        return ""
    has = "away" if name == "gamma" else f"home,{name}" + (",hurried" if name in HURRIED else "")
    return f"--autostart=false --slots 12 --grace 2 --share /mnt/signals --has {has}"


class Trial:
    def __init__(self, root: Path) -> None:
        self.began, self.signals = time.monotonic(), root / "common/signals"
        self.machines = connect(root, ["alpha", *INVITATIONS])
        self.clients = Clients(self.machines)
        self.losses = self.clients.losses
        self.promises = Promises(self.clients)
        self.updated: dict[str, set[tuple[str, int]]] = {}  # each batch's job ids and attempts after its last update
        self.early = [Batch(f"early-{load}", load, "old") for load in LOADS]
        self.long = [Batch(f"long-{load}", load, RELEASES[n % 2], size=1, until="upgraded",
                           options="" if load == "borrowed" else "--needs hurried") for n, load in enumerate(LOADS)]

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:4.0f} s  {text}")

    def wait_for_members(self) -> dict[str, str]:
        """Returns the ids of the lab's nodes, once both masters see them all."""
        names = {*MASTERS, *WORKERS.values()}
        wait_until("the lab is whole", lambda: all(self.machines[at].members().keys() >= names for at in MASTERS))
        return {name: row["SERVER_ID"] for name, row in self.machines["alpha"].members().items() if name in names}

    def found_labs(self) -> None:
        self.machines["alpha"].type_in(f"up {options_of('alpha')}")
        for name, (inviter, kind) in INVITATIONS.items():
            line = re.findall(r"join \S+/\S+", self.machines[inviter].type_in(f"invite {kind}"))[0]
            self.machines[name].type_in(f"{line} {options_of(name)}")

    def run_successors(self, name: str) -> None:
        self.clients.finish([Batch(f"{name}-{batch.load}", batch.load, "new", after=batch) for batch in self.early])

    def update(self, client: str, size: int, edit: str = "") -> None:
        """Updates four batches. Each must keep all its jobs, or none after an edit."""
        batches = [Batch(f"update-{load}", load, client, size, options="--update", has_setup=n % 2 == 0, edit=edit)
                   for n, load in enumerate(["copies2", "borrowed", "lent", "plain"])]

        def runs(batch: Batch) -> set[tuple[str, int]]:
            return {(job["JOB_ID"], job["ATTEMPT"]) for job in self.clients.jobs(batch)}

        self.clients.finish(batches)
        for batch in batches:
            had = self.updated.get(batch.name, set())
            has = self.updated[batch.name] = runs(batch)
            if len(has) != size:
                self.losses.append(f"{batch.name}: the {client} update to {size} jobs left {len(has)}")
            if (kept := had & has) != (set() if edit else had):
                self.losses.append(f"{batch.name}: the {client} update to {size} jobs kept {len(kept)} of {len(had)}")

    def repeat_pipelines(self, load: str) -> None:
        for n in itertools.takewhile(lambda _: not (self.signals / "upgraded").exists(), itertools.count()):
            head = Batch(f"loop-{load}-{n}", load, RELEASES[n % 2], has_setup=n % 3 != 2)
            for batch in (head, Batch(f"{head.name}-next", load, RELEASES[1 - n % 2], 1 + n // 2 % 2, head)):
                self.clients.submit(batch).result()

    def limit_held_queue(self, limit: int) -> None:
        for name in ("alpha", "gamma"):
            self.machines[name].type_in(f"queue set held --limit {limit}")

    def start_waiting_clients(self) -> list[Future[None]]:
        """Starts jobs and calls that run through the whole upgrade, and jobs that a queue holds until its end."""
        held = [Batch(f"held-{batch.load}-{client}", batch.load, client, 2, batch, "--queue held", has_setup=n % 2 == 0)
                for n, batch in enumerate(self.early) for client in RELEASES]
        self.limit_held_queue(0)
        clients = [self.clients.submit(batch) for batch in self.long + held]
        clients += [self.clients.start_python(load, release, needs)
                    for load, needs in PYTHON_NEEDS.items() for release in RELEASES]
        wait_until("the Python programs run", lambda: all(
            "the long call runs" in (place / "client.log").read_text() and (place / "client.out").read_text()
            for place in self.clients.python_places))
        wait_until("the held jobs wait", lambda: all(len(self.clients.jobs(batch)) == batch.size for batch in held))
        return clients

    def upgrade(self, name: str) -> None:
        """Upgrades a machine while a job runs that no other machine can take."""
        machine = self.machines[name]
        pinned = Batch(f"pinned-{name}", "plain", "old", size=1, options=f"--needs {name}", until=name)
        client = self.clients.submit(pinned)
        list(self.clients.pool.map(self.clients.note_checkpoint, [*self.long, pinned]))
        processes = ["master", "up", "worker"] if name in MASTERS else ["up", "worker"]
        self.clients.phase += name in MASTERS
        machine.install("new")
        if "up --now" not in machine.type_in("up"):
            self.losses.append(f"{name}: `up` does not say that it waits for jobs")
        if name in HURRIED:
            machine.type_in("up --now")
        (self.signals / name).touch()
        wait_until(f"{name} runs the new program", lambda: machine.running("new") == processes)
        self.wait_for_members()
        self.clients.phase += name in MASTERS
        wait_until(f"{pinned.name} has ended", client.done)
        events = re.findall("started|stopped", self.clients.journal(pinned))
        if events != (["started", "stopped", "started"] if name in HURRIED else ["started"]):
            self.losses.append(f"{pinned.name}: its journal has {events}")
        self.say(f"upgraded {name}")

    def check_machines(self, ids: dict[str, str]) -> None:
        if self.wait_for_members() != ids:
            self.losses.append("a node has another id")
        for name, machine in self.machines.items():
            if (old := machine.running("old")) != (["master", "up", "worker"] if name == "gamma" else []):
                self.losses.append(f"{name}: the old program runs as {old}")
            if name not in CLIENTS:
                log = (machine.home / ".local/state/mutirao/lab/log").read_text()
                crashes = re.findall(r"(?m)^.*(?:panicked|supervisor: the \w+ (?:has ended|exited)).*", log)
                self.losses += [f"{name}: {line}" for line in crashes]

    def check_batches(self) -> None:
        clients = self.clients
        jobs = list(itertools.chain(*ThreadPoolExecutor(4).map(clients.check, clients.batches.values())))
        resumed = [batch for batch in clients.batches.values() if clients.journal(batch).count("started") > 1]
        self.losses += [f"{batch.name} was never resumed" for batch in self.long
                        if batch.load != "borrowed" and batch not in resumed]
        calls = sum((place / "client.out").read_text().count("right") for place in clients.python_places)
        self.say(f"checked {len(jobs)} jobs in {len(clients.batches)} batches, and {calls} calls from Python")
        self.say(f"{sum(job['ATTEMPT'] > 1 for job in jobs)} jobs had several attempts, {len(resumed)} went on from "
                 f"checkpoints, and {len(clients.refused)} commands were refused")

    def run(self) -> None:
        self.found_labs()
        ids = self.wait_for_members()
        self.say("the labs are up")
        self.clients.finish(self.early)
        self.update("old", 2)
        self.promises.before_the_upgrade()
        waiting = self.start_waiting_clients()
        loops = [self.clients.pool.submit(self.repeat_pipelines, load) for load in LOADS]
        self.say(f"{len(waiting)} clients wait for the end of the upgrade")
        self.upgrade("alpha")
        self.promises.with_one_old_master()
        self.run_successors("mixed-masters")
        self.update("new", 3)
        self.upgrade("beta")
        self.upgrade("a1")
        self.run_successors("mixed-workers")
        self.update("old", 4)
        self.promises.with_one_old_worker()
        self.upgrade("b1")
        self.machines["laptop"].install("new")
        self.machines["laptop"].type_in("up")
        if any(client.done() for client in waiting):
            self.losses.append("a client has not waited until the end of the upgrade")
        (self.signals / "upgraded").touch()
        self.limit_held_queue(100)
        self.run_successors("late")
        self.update("new", 5)
        self.update("new", 2, edit=" edited")
        wait_until("all clients have ended", lambda: all(client.done() for client in waiting + loops))
        for client in [*loops, *self.clients.started.values()]:
            client.result()
        self.promises.after_the_upgrade()
        self.check_machines(ids)
        self.check_batches()


def main() -> None:
    if os.getpid() != 1:
        sys.exit("start this with .ci/upgrade, which makes its namespaces")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Process 1 ignores a signal that has no handler.
    trial = Trial(Path(sys.argv[1]))
    try:
        trial.run()
    except (Failure, subprocess.TimeoutExpired) as error:
        waiting = [name for name, client in list(trial.clients.started.items()) if not client.done()]
        trial.losses.append(f"{error}; these clients still wait: {' '.join(waiting)}")
    except (Exception, KeyboardInterrupt):
        trial.losses.append(traceback.format_exc())
    print("\n".join(trial.losses) or "nothing is lost")
    # An ordinary exit would wait for the threads of clients. This one ends all processes of the namespace.
    os._exit(1 if trial.losses else 0)


if __name__ == "__main__":
    main()
