"""Runs the commands and Python programs of the load, and notes in `losses` whatever they do not get back."""

import shutil
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from batches import LOADS, ORIGINS, Batch, client_words, has_expected_bytes, write_inputs
from machines import Machine, Row, program, wait_until

WORKERS = {"borrowed": ["gamma-worker"], "lent": ["alpha-worker", "beta-worker", "a1", "b1"]}


class Clients:
    def __init__(self, machines: dict[str, Machine]) -> None:
        self.machines, self.pool = machines, ThreadPoolExecutor(64)
        self.batches: dict[str, Batch] = {}  # each as it was last submitted
        self.started: dict[str, Future[None]] = {}
        self.checkpoints: dict[str, list[str]] = {}
        self.python_places: list[Path] = []
        self.losses: list[str] = []
        self.refused: list[Batch] = []
        self.phase = 0  # odd while masters are being upgraded

    def machine(self, batch: Batch) -> Machine:
        return self.machines[ORIGINS[batch.load][0]]

    def jobs(self, batch: Batch) -> list[Row]:
        return self.machine(batch).listed(f"job ls --batch {batch.name}")

    def submit(self, batch: Batch) -> Future[None]:
        self.batches[batch.name] = batch
        self.started[batch.name] = self.pool.submit(self.run_command, batch)
        return self.started[batch.name]

    def finish(self, batches: list[Batch]) -> None:
        """Submits the batches together, and waits for their clients."""
        clients = [self.submit(batch) for batch in batches]
        wait_until(f"{batches[0].name} and those beside it have ended", lambda: all(it.done() for it in clients))
        for client in clients:
            client.result()

    def run_command(self, batch: Batch) -> None:
        """Repeats the command only if a restart has kept it from submitting anything."""
        machine = self.machine(batch)
        place = machine.home / batch.name
        leftovers = max(len(list(place.glob("saved/[!.]*"))) - batch.size, 0)
        write_inputs(batch, place)
        machine.hand_over(place)
        while True:
            phase = self.phase
            code = machine.spawn([program(batch.client), *client_words(batch)], batch.name, "client").wait()
            if code == 0 or (phase == self.phase and phase % 2 == 0):
                break
            wait_until("the restart is over", lambda: self.phase % 2 == 0)
            if self.jobs(batch):
                break
            self.refused.append(batch)
            batch = batch._replace(client=machine.release)  # The upgrade may have replaced the program.
        if batch.size == 1 and code == 0:
            (place / "saved/1/files/stdout").unlink(missing_ok=True)  # long printed output is also saved as a file
            shutil.copy(place / "client.out", place / "saved/1/stdout")
        if code != 0 or not has_expected_bytes(batch, place / "saved", leftovers):
            what = f"exited with {code}: {(place / 'client.log').read_text()[-300:]}" if code else "saved other bytes"
            self.losses.append(f"{batch.name}: its {batch.client} client {what}".strip())

    def start_python(self, load: str, release: str, needs: tuple[str, str]) -> Future[None]:
        machine, name = self.machines[LOADS[load][0]], f"python-{load}-{release}"
        place = machine.home / name
        place.mkdir()
        shutil.copy(Path(__file__).with_name("calls.py"), place)
        machine.hand_over(place)
        variables = [f"PYTHONUSERBASE=/mnt/{release}", f"MUTIRAO_PROGRAM={program(release)}"]
        process = machine.spawn([*variables, "python3", "calls.py", release, *needs], name, "client")

        def watch() -> None:
            if code := process.wait():
                self.losses.append(f"{name} exited with {code}: {(place / 'client.log').read_text()[-600:]}")

        self.python_places.append(place)
        self.started[name] = self.pool.submit(watch)
        return self.started[name]

    def note_checkpoint(self, batch: Batch) -> None:
        """Waits until the master has a checkpoint of this long job, and remembers it."""
        machine, seen = self.machine(batch), self.checkpoints.setdefault(batch.name, [])
        target = f"{batch.name}/checkpoint-{len(seen)}"
        journal = machine.home / target / "journal"

        def fetch() -> bool:
            for job in self.jobs(batch):
                machine.ask(f"job show {job['JOB_ID']} --output-dir {target}")
            return journal.exists()

        wait_until(f"{batch.name} has a checkpoint", fetch)
        seen.append(journal.read_text())

    def journal(self, batch: Batch) -> str:
        """The journal that the client of a long job has saved, or an empty one."""
        path = self.machine(batch).home / batch.name / "saved/1/files/journal"
        return path.read_text() if path.exists() else ""

    def check(self, batch: Batch) -> list[Row]:
        """Checks what the masters have of an ended batch, and returns its jobs."""
        machine, jobs, workers = self.machine(batch), self.jobs(batch), WORKERS.get(batch.load)
        ends = [(job["STATUS"], job.get("WORKER_NAME")) for job in jobs]
        if len(ends) != batch.size or any(end != "OK" or (workers and at not in workers) for end, at in ends):
            self.losses.append(f"{batch.name}: its {batch.size} jobs are listed as {ends}")
        target = f"{batch.name}/fetched"
        answer = machine.ask(f"batch results {batch.name} --output-dir {target}")
        if answer.returncode != 0 or not has_expected_bytes(batch, machine.home / target):
            self.losses.append(f"{batch.name}: its outputs cannot be fetched: {answer.stderr}")
        if batch.until and not all(self.journal(batch).startswith(seen) for seen in self.checkpoints[batch.name]):
            self.losses.append(f"{batch.name} has not gone on from a checkpoint that its master had")
        return jobs
