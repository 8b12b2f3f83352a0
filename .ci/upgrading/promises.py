"""Checks what docs/compatibility.md promises for 0.5.0 in particular. A trial from a later release needs others."""

import json
import shutil
import subprocess
from functools import partial

from clients import Clients
from machines import PATIENCE_SECONDS, Failure, program, wait_until

# A call that runs again returns other random digits.
STORED_CALLS = """
import os
import mutirao

def measure(number):
    return 2 * number, os.urandom(8).hex()

with mutirao.Executor(batch="stored", update=True, needs=["home"]) as pool:
    print(list(pool.map(measure, [1, 2])))
"""
CHECKPOINTED_CALL = """
import mutirao

with mutirao.Executor(batch="checkpointed", checkpoint="state", needs=["b1"]) as pool:
    assert pool.submit(lambda: 6 * 7).result() == 42
"""
RUIS_JOBS = 3


class Promises:
    """Each public method belongs to one stage of the upgrade, and adds what it finds to the losses."""

    def __init__(self, clients: Clients) -> None:
        self.machines, self.losses = clients.machines, clients.losses
        self.laptop = self.machines["laptop"]
        self.stored_results = ""
        self.checkpointed: subprocess.Popen[bytes] | None = None

    def _expect(self, condition: object, loss: str) -> None:
        if not condition:
            self.losses.append(loss)

    def _start_python(self, name: str, source: str, release: str) -> subprocess.Popen[bytes]:
        """Installs the package at the same path for both releases, as an upgrade of the wheel does."""
        place, packages = self.laptop.home / name, self.laptop.home / f"{name}-packages"
        place.mkdir(exist_ok=True)
        if not (place / "main.py").exists():
            (place / "main.py").write_text(source)
        shutil.rmtree(packages, ignore_errors=True)
        shutil.copytree(self.laptop.root / "common" / release / "lib", packages / "lib")
        self.laptop.hand_over(place)
        variables = [f"PYTHONUSERBASE=/home/{packages.name}", f"MUTIRAO_PROGRAM={program(release)}"]
        return self.laptop.spawn([*variables, "python3", "main.py"], name, f"../asked/{name}")

    def _finish_python(self, name: str, process: subprocess.Popen[bytes]) -> str:
        if code := process.wait(PATIENCE_SECONDS):
            raise Failure(f"{name} exited with {code}: {(self.laptop.home / f'asked/{name}.log').read_text()[-600:]}")
        return (self.laptop.home / f"asked/{name}.out").read_text()

    def _run_stored_calls(self, release: str) -> str:
        return self._finish_python("stored", self._start_python("stored", STORED_CALLS, release))

    def before_the_upgrade(self) -> None:
        self.stored_results = self._run_stored_calls("old")
        self.machines["tablet"].type_in(f"each --needs home true ::: 1..{RUIS_JOBS}")
        for option in ("--preemptible", "--gpu-memory 1G"):
            answer = self.laptop.ask(f"submit --batch rejected {option} -- true", "new")
            self._expect(answer.returncode and not self.laptop.listed("job ls --batch rejected"),
                         f"an old master was given a job with {option}")

    def with_one_old_master(self) -> None:
        answer = self.machines["alpha"].ask("history --usage")
        self._expect(answer.returncode == 1 and "beta" in answer.stderr,
                     f"the usage report exited with {answer.returncode} beside an old master: {answer.stderr}")

    def with_one_old_worker(self) -> None:
        """Both masters are new, and the worker b1 is old."""
        self.checkpointed = self._start_python("checkpointed", CHECKPOINTED_CALL, "new")
        jobs = partial(self.laptop.listed, "job ls --batch checkpointed")
        wait_until("the call with a checkpoint is submitted", jobs)
        self.machines["beta"].type_in("submit --wait --preemptible --needs b1 -- true")
        self._expect(not any(job.get("ATTEMPT") for job in jobs()), "an old worker got a call with a checkpoint")

    def after_the_upgrade(self) -> None:
        if self.checkpointed:
            self._finish_python("checkpointed", self.checkpointed)
        self._expect(self._run_stored_calls("new") == self.stored_results, "calls stored with update=True ran again")
        accounts = json.loads(self.machines["alpha"].type_in("history --usage --by user --json"))["ACCOUNTS"]
        counted = [account["JOBS"] for account in accounts if account["NAME"] == "rui"]
        self._expect(counted == [RUIS_JOBS], f"of rui's {RUIS_JOBS} old jobs, the usage report has {counted}")
