"""Checks that what the old release has stored on clients and masters is still of use after the upgrade."""

import json
import shutil
import subprocess

from clients import Clients
from machines import PATIENCE_SECONDS, Failure, program

# A call that runs again returns other random digits.
STORED_CALLS = """
import os
import mutirao

def measure(number):
    with open("table") as table:
        return 2 * number, table.read(), os.urandom(8).hex()

with mutirao.Executor(batch="stored", update=True, input=["table"], needs=["home"]) as pool:
    print(list(pool.map(measure, [1, 2])))
"""
ORIGINAL_NOTES = {"a": "first\n", "b": "second\n"}
RENAMED_NOTES = {"a.up": "FIRST\n", "b.up": "SECOND\n"}
RENAME = "tr a-z A-Z < {} > {}.up && rm {}"
RUIS_JOBS = 3


class Promises:
    """Each public method belongs to one stage of the upgrade, and adds what it finds to the losses."""

    def __init__(self, clients: Clients) -> None:
        self.machines, self.losses = clients.machines, clients.losses
        self.laptop = self.machines["laptop"]
        self.notes = self.laptop.home / "notes"

    def _expect(self, condition: object, loss: str) -> None:
        if not condition:
            self.losses.append(loss)

    def _start_python(self, name: str, source: str, release: str) -> subprocess.Popen[bytes]:
        """Installs the package at the same path for both releases, as an upgrade of the wheel does."""
        place, packages = self.laptop.home / name, self.laptop.home / f"{name}-packages"
        place.mkdir(exist_ok=True)
        if not (place / "main.py").exists():
            (place / "main.py").write_text(source)
            (place / "table").write_text("1,2\n")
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

    def _change_notes(self, release: str, words: list[str], expected: dict[str, str]) -> None:
        code = self.laptop.spawn([program(release), *words], "notes", "../asked/notes").wait(PATIENCE_SECONDS)
        files = {file.name: file.read_text() for file in self.notes.iterdir() if file.is_file()}
        errors = (self.laptop.home / "asked/notes.log").read_text()[-400:]
        outcome = f"the {release} {words} exited with {code}, and left {files}: {errors}"
        self._expect(code == 0 and files == expected, outcome)

    def before_the_upgrade(self) -> None:
        self._run_stored_calls("old")
        self.machines["tablet"].type_in(f"each --needs home true ::: 1..{RUIS_JOBS}")
        self.notes.mkdir()
        for name, text in ORIGINAL_NOTES.items():
            (self.notes / name).write_text(text)
        self.laptop.hand_over(self.notes)
        options = ["--batch", "notes", "--needs", "home", "--input", ".", "--output", "."]
        self._change_notes("old", ["each", *options, RENAME, ":::", *ORIGINAL_NOTES], RENAMED_NOTES)

    def after_the_upgrade(self) -> None:
        self._change_notes("new", ["batch", "undo", "notes"], ORIGINAL_NOTES)
        self._change_notes("new", ["batch", "undo", "notes", "--redo"], RENAMED_NOTES)
        # The identities of calls may change once with the release.
        results = self._run_stored_calls("new")
        self._expect(self._run_stored_calls("new") == results, "calls stored with update=True ran again twice")
        accounts = json.loads(self.machines["alpha"].type_in("history --usage --by user --json"))["ACCOUNTS"]
        counted = [account["JOBS"] for account in accounts if account["NAME"] == "rui"]
        self._expect(counted == [RUIS_JOBS], f"of rui's {RUIS_JOBS} old jobs, the usage report has {counted}")
