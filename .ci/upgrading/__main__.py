"""Upgrades a lab under load. .ci/upgrade prepares the directory that is its argument, and starts it in namespaces.

The old `up`, `invite` and `join` make a lab of two masters, two further workers and two clients. Its neighbour
`gamma` lends and borrows. Each machine gets the new program and `mutirao up`: the masters first, and the neighbour
last. Two machines wait for their running jobs, and two get `up --now`. Clients submit all the time, with the program
that their machine has, and old ones that started before the upgrade wait until its end.

- Each accepted job is listed once, as OK. Its client exits with 0 and saves exactly the expected bytes, and the new
  release fetches these again at the end.
- Long jobs go on from every checkpoint that was seen. `up` alone stops no job, and `up --now` keeps a last checkpoint.
- An old worker delivers its job to a new master, and gets no other. An old master gets no job from a new client, and
  the neighbour lends again once it is upgraded. `why` and `doctor` name whatever must be upgraded.
- `--update` reruns the jobs of the old release at most once, and then only after an edit.
- Python programs with either package get every result, without an exception.
- Nodes keep their ids, none crashes, and in the end all run the new program.
- promises.py checks undo, stored Python calls and usage totals.

A job may start twice, and a command may be refused while the masters restart if none of its jobs is accepted; both are
counted. The exit code is 1 if anything is lost or a wait runs out.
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

MASTERS = ["alpha", "beta"]
# The tablet stays old. Its user submits only before the upgrade, so his usage is known.
CLIENTS = ["laptop", "tablet"]
# The machines in the order of the upgrade, with the names of their workers.
WORKERS = {"alpha": "alpha-worker", "beta": "beta-worker", "a1": "a1", "b1": "b1"}
MASTER_OF = {"alpha": "alpha", "beta": "beta", "a1": "alpha", "b1": "beta"}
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
        self.long = [Batch(f"long-{load}", load, "old", size=1, until="upgraded",
                           options="" if load == "borrowed" else "--needs hurried") for load in LOADS]
        # Each runs on one machine until that is upgraded. It comes from the machine's own master, because masters of
        # different releases lend each other nothing.
        self.pinned = {name: Batch(f"pinned-{name}", f"at-{master}", "old", size=1,
                                   options=f"--needs {name}", until=name) for name, master in MASTER_OF.items()}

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

    def update(self, client: str, size: int, edit: str = "", may_rerun: bool = False) -> None:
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
            if (kept := had & has) != (set() if edit else had) and not may_rerun:
                self.losses.append(f"{batch.name}: the {client} update to {size} jobs kept {len(kept)} of {len(had)}")

    def repeat_pipelines(self, load: str) -> None:
        for n in itertools.takewhile(lambda _: not (self.signals / "upgraded").exists(), itertools.count()):
            machine = self.machines[LOADS[load][0]]
            head = Batch(f"loop-{load}-{n}", load, machine.release, has_setup=n % 3 != 2)
            self.clients.submit(head).result()
            self.clients.submit(Batch(f"{head.name}-next", load, machine.release, 1 + n // 2 % 2, head)).result()

    def limit_held_queue(self, limit: int) -> None:
        for name in ("alpha", "gamma"):
            self.machines[name].type_in(f"queue set held --limit {limit}")

    def start_waiting_clients(self) -> list[Future[None]]:
        """Starts jobs and calls that run through the whole upgrade, and jobs that a queue holds until its end."""
        held = [Batch(f"held-{batch.load}", batch.load, "old", 2, batch, "--queue held", has_setup=n % 2 == 0)
                for n, batch in enumerate(self.early)]
        self.limit_held_queue(0)
        clients = [self.clients.submit(batch) for batch in self.long + held]
        clients += [self.clients.start_python(load, "old", needs) for load, needs in PYTHON_NEEDS.items()]
        wait_until("the Python programs run", lambda: all(
            "the long call runs" in (place / "client.log").read_text() and (place / "client.out").read_text()
            for place in self.clients.python_places))
        wait_until("the held jobs wait", lambda: all(len(self.clients.jobs(batch)) == batch.size for batch in held))
        return clients

    def start_pinned_jobs(self) -> None:
        for batch in self.pinned.values():
            self.clients.submit(batch)
        list(self.clients.pool.map(self.clients.note_checkpoint, [*self.long, *self.pinned.values()]))

    def switch(self, name: str) -> str:
        """Installs the new program, and returns what `up` prints."""
        self.machines[name].install("new")
        return self.machines[name].type_in("up")

    def upgrade(self, name: str) -> None:
        """Upgrades a machine while a job runs that no other machine can take."""
        machine, pinned = self.machines[name], self.pinned[name]
        processes = ["master", "up", "worker"] if name in MASTERS else ["up", "worker"]
        self.clients.note_checkpoint(pinned)
        if "up --now" not in self.switch(name):
            self.losses.append(f"{name}: `up` does not say that it waits for jobs")
        if name in HURRIED:
            machine.type_in("up --now")
        (self.signals / name).touch()
        wait_until(f"{name} runs the new program", lambda: machine.running("new") == processes)
        wait_until(f"{pinned.name} has ended", self.clients.started[pinned.name].done)
        events = re.findall("started|stopped", self.clients.journal(pinned))
        if events != (["started", "stopped", "started"] if name in HURRIED else ["started"]):
            self.losses.append(f"{pinned.name}: its journal has {events}")
        self.say(f"upgraded {name}")

    def wait_for_text(self, name: str, line: str, pattern: str) -> None:
        machine = self.machines[name]
        wait_until(f"`{line}` on {name} says `{pattern}`", lambda: re.search(pattern, machine.ask(line).stdout))

    def check_old_master(self) -> None:
        """Only alpha is upgraded."""
        self.wait_for_text("alpha", "doctor --json", r"master beta \S+ \S+ speaks protocol 1")
        answer = self.machines["beta"].ask("submit --to beta:9101 --batch refused -- true", "new")
        if answer.returncode == 0 or "upgrade the node at" not in answer.stderr:
            self.losses.append(f"the old master has not been refused by a new client: {answer.stderr}")

    def check_old_worker(self) -> Batch:
        """Returns a batch that waits for the worker a1, which is still old."""
        self.wait_for_text("alpha", "doctor --json", "worker a1 speaks protocol 1")
        batch = Batch("after-a1", "at-alpha", "new", size=1, options="--needs a1")
        self.clients.submit(batch)
        wait_until(f"{batch.name} waits", lambda: self.clients.jobs(batch))
        self.wait_for_text("alpha", f"why {self.clients.jobs(batch)[0]['JOB_ID']}", "upgrade worker a1")
        return batch

    def upgrade_neighbour(self) -> None:
        self.wait_for_text("alpha", "doctor --json", "neighbour gamma.*speaks protocol 1")
        self.wait_for_text("gamma", "doctor --json", "upgrade this master")
        self.switch("gamma")
        self.machines["gamma"].type_in("up --now")
        wait_until("gamma runs the new program", lambda: len(self.machines["gamma"].running("new")) == 3)
        self.say("upgraded gamma")

    def check_machines(self, ids: dict[str, str]) -> None:
        if self.wait_for_members() != ids:
            self.losses.append("a node has another id")
        for name, machine in self.machines.items():
            if old := machine.running("old"):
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
        self.start_pinned_jobs()
        loops = [self.clients.pool.submit(self.repeat_pipelines, load) for load in LOADS]
        self.say(f"{len(waiting)} clients wait for the end of the upgrade")
        self.clients.phase += 1
        self.upgrade("alpha")
        self.check_old_master()
        self.upgrade("beta")
        self.wait_for_members()
        self.clients.phase += 1
        blocked = self.check_old_worker()
        self.upgrade("a1")
        wait_until("a1 gets jobs again", self.clients.started[blocked.name].done)
        self.upgrade("b1")
        self.switch("laptop")
        self.clients.phase += 1
        self.upgrade_neighbour()
        self.clients.phase += 1
        if any(client.done() for client in waiting):
            self.losses.append("a client has not waited until the end of the upgrade")
        (self.signals / "upgraded").touch()
        self.limit_held_queue(100)
        waiting += [self.clients.start_python(load, "new", needs) for load, needs in PYTHON_NEEDS.items()]
        self.run_successors("late")
        self.update("new", 3, may_rerun=True)
        self.update("new", 4)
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
