"""Runs steps as the jobs of one batch. Each step calls from its own thread, and waits there.

Methods raise `RunsHere`, or `ClusterError` once the connection has ended.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import os
import re
import secrets
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any

from mutirao import ClusterError, SetupError
from mutirao._cluster import _variables
from mutirao._cluster._advice import wants_neighbours
from mutirao._cluster._bridge import Bridge, Fields
from mutirao._software import _environment
from mutirao._software._packages import PYTHON
from mutirao._software._platforms import PLATFORM
from mutirao._worker._observer import escaped

from . import ExecutorSettings
from ._library import library_for
from ._resources import is_preemptible, stated_gpu_memory, stated_gpus, stated_memory
from ._software import UnusableSoftware, in_words_of_snakemake, is_same, without_python
from ._step import KIT, RuleRunsHere, RunsHere, Step

_DAY_MS = 86_400_000

# The time for installing an environment, beyond a rule's own run time.
_SETUP_MS = 3_600_000

# With one of these causes, a queued job will start by itself.
_IN_LINE = {"BUSY", "STARTING", "AWAITS_ALLOCATION"}

# How long a step waits for workers that have left, in seconds.
_BACK_WITHIN = 60

# These change the results of common programs, and are no secrets.
_SETTINGS = re.compile(r"LANG|LC_[A-Z]+|TZ|PYTHONHASHSEED|SOURCE_DATE_EPOCH|POSIXLY_CORRECT")


class TooManyThreads(Exception):
    """No worker has a slot for each of the step's threads. `Lab.max_threads` now says how many it can get."""


class Lab:
    def __init__(self, settings: ExecutorSettings, scratch: Path, tell: Callable[[Any, str], None]) -> None:
        project = re.sub("[^A-Za-z0-9]+", "-", Path.cwd().name).strip("-")[:24]
        self.batch = f"{project or 'snakemake'}-{secrets.token_hex(4)}"
        self.bridge = Bridge(settings.to, self.batch)
        self._settings = settings
        self.uses_neighbours = (settings.neighbours or wants_neighbours()) and not settings.local
        # Whoever takes it tells the user about idle neighbours. It is never released.
        self._idle_note = threading.Lock()
        self._scratch = scratch.absolute()
        self._tell = tell
        self._locks: dict[Hashable, threading.Lock] = {}
        self._made: dict[Hashable, Fields] = {}
        # What to request instead of slots, or slots and memory, that no worker has.
        self.max_threads: dict[int, int] = {}
        self._max_memory: dict[tuple[int, int], int] = {}
        # The slots and needs for which a worker has been found.
        self._proven: set[Hashable] = set()

    def _ask(self, request: Fields) -> Fields:
        return _checked(self.bridge.ask(request).result())

    def _once(self, key: Hashable, make: Callable[[], Fields]) -> Fields:
        with self._locks.setdefault(key, threading.Lock()):
            if key not in self._made:
                self._made[key] = make()
            return self._made[key]

    def run(self, job: Any, step: Step) -> Fields:
        """Returns the master's answer about the ended job.

        It has `IS_TRUSTED` if a worker of this lab has run it, and the credentials that it lacked as `WITHHELD`.
        """
        variables = {name: value for name, value in os.environ.items() if _SETTINGS.fullmatch(name)}
        params: Fields = {
            "command": ["bash", f"{KIT}/rule", job.rule.name, *(f"{key}={it}" for key, it in job.wildcards.items())],
            "env": {"LANG": "C", **variables, **step.variables, "MUTIRAO_STEP": str(step.directory)},
            "outputs": ["."],
            "terminal": {
                "required_programs": sorted(step.programs),
                "umask": self.bridge.umask,
                "only_named_paths": True,
                "observes": step.is_observed,
            },
            "may_exceed_memory": True,
            "wants_origin": True,
        }
        if step.placement.has_own_path:
            params["project"] = {"root": os.getcwd()}
        # Neighbours neither share this lab's disks, nor can their sandboxes provide a path.
        needs_lab = step.needs_own_path or step.in_place or step.shared_outputs or step.watched
        request: Fields = {
            "TASK": "SUBMIT",
            "SERVICE": "shell",
            "PARAMS": params,
            "BATCH": self.batch,
            "ROW": {"N": job.jobid, "INPUTS": {**job.wildcards_dict, "rule": job.rule.name}},
            "NEEDS": [PLATFORM, *([PYTHON] if step.uses_python else [])],
            "LOCAL": self._settings.local or bool(needs_lab),
            "LAB_ONLY": step.stays_in_lab or not self.uses_neighbours,
            "TIMEOUT_MS": 365 * _DAY_MS,
            "WAIT_MS": _DAY_MS,
        }
        if gpus := stated_gpus(job):
            request["NEEDS"].append(f"gpu={gpus}")
        sharing = {"GPU_MEMORY": stated_gpu_memory(job), "PREEMPTIBLE": is_preemptible(job)}
        request.update({name: value for name, value in sharing.items() if value})
        if step.seconds:
            request["TIMEOUT_MS"] = step.seconds * 1000 + (_SETUP_MS if step.environment else 0)
        withheld = self._add_variables(request, job, step)
        with contextlib.ExitStack() as stack:
            # Only a worker that shares a directory sees a file that has just been made there.
            probes = {it: tempfile.NamedTemporaryFile(dir=it, prefix=".mutirao-") for it in step.shared_directories}  # noqa: SIM115
            for probe in map(stack.enter_context, probes.values()):
                os.chmod(probe.name, 0o644)
            self._add_files(request, job, step, [probe.name for probe in probes.values()])
            answer = self._submit(request, job, step)
        if answer.get("CAUSE") == "NO_DATASET":
            raise RuleRunsHere(f"no worker sees {', '.join(sorted({*step.in_place, *probes})[:3])}")
        # No neighbour knows the job's key.
        origin = (answer.get("RESULT") or {}).get("mutirao.origin")
        is_own = isinstance(origin, dict) and str(origin.get("KEY")).endswith(answer["ID"]) and not origin["NEIGHBOUR"]
        return {**answer, "IS_TRUSTED": request["LOCAL"] or request["LAB_ONLY"] or is_own, "WITHHELD": withheld}

    def _add_variables(self, request: Fields, job: Any, step: Step) -> list[str]:
        """Gives the job the variables that the bridge chooses, and returns the credentials that it has left out."""
        if of_machine := step.used_variables.intersection(self.bridge.not_inherited):
            raise RunsHere(f"it uses ${min(of_machine)}, which is specific to this machine")
        # A step gets the user's software as files, unless it has the user's `PATH`.
        given = {*request["PARAMS"]["env"], *(() if step.has_users_path else ["PATH"])}
        asked = _variables.request_for(sorted(set(os.environ) - given), step.named_variables)
        asked.update(MODE="DEFAULT", HAS_CONDA=not step.has_users_path, STORE=True)
        stored = self._once(repr(asked), lambda: self._ask(asked))
        if not stored["SET"]:
            if step.used_variables or step.has_users_path:
                raise RunsHere(f"the master cannot store ${min(step.used_variables, default='PATH')}")
            return []
        if stored["LAB_ONLY"] and not request["LAB_ONLY"]:
            self._tell(job, "stays in this lab, because it names one of your credentials")
        _variables.add_chosen(request, stored)
        # The workers of a private cluster have all variables of this program.
        return [] if self.bridge.local else list(stored["WITHHELD"])

    def _add_files(self, request: Fields, job: Any, step: Step, probes: list[str]) -> None:
        params = request["PARAMS"]
        shared = []
        if step.environment:
            solved = self.software_of(job, step)
            shared.append(solved["PATH"])
            params["conda"] = solved["CONDA"]
            request["NEEDS"] = sorted({*request["NEEDS"], *solved["NEEDS"]})
        datasets = list(map(os.path.basename, shared))
        needs_library = not is_same(step.environment, sys.prefix) if step.environment else step.uses_python
        entries = library_for(frozenset(step.modules)) if needs_library else frozenset()
        datasets += [f"{KIT}/library"] if entries else []
        base = self._once((entries, *shared), lambda: self._upload_kit(entries, shared))
        inputs = [f"./{path}" for path in step.inputs if step.inputs.isdisjoint(map(str, Path(path).parents))]
        in_place = sorted({*step.in_place, *probes})
        project = {"BASE": os.getcwd(), "INPUT": [str(step.directory), *inputs], "DATASET": in_place}
        files = {path for path in step.placeholders if not path.endswith("/")}
        directories = (step.directories - {"."}) | {path[:-1] for path in step.placeholders - files}
        empty = {"DIRECTORIES": sorted(map(escaped, directories)), "FILES": sorted(map(escaped, files))}
        upload = {"TASK": "UPLOAD", "PATHS": [], "WITH": base["SET"], "PROJECT": project, "STEP": empty}
        uploaded = self._ask({**upload, "NEIGHBOURS": not (request["LAB_ONLY"] or request["LOCAL"])})
        request["LAB_ONLY"] |= "LAB_ONLY" in uploaded
        request["FILES"] = uploaded["SET"]
        params.update(uploaded["PARAMS"], datasets=datasets)

    def _upload_kit(self, library: frozenset[Path], bundles: list[str]) -> Fields:
        kit = Path(tempfile.mkdtemp(dir=self._scratch), KIT)
        (kit / "library").mkdir(parents=True)
        shutil.copy(Path(__file__).with_name("rule"), kit)
        for entry in library:
            (kit / "library" / entry.name).symlink_to(entry)
        return self._ask({"TASK": "UPLOAD", "PATHS": [str(kit.parent), *bundles]})

    def software_of(self, job: Any, step: Step) -> Fields:
        """The bundle of the step's environment. Its `SOURCES` are the files of the project's editable packages."""
        solved = self._once(step.environment, lambda: self._collect(job, step))
        if "ERROR" in solved:
            raise UnusableSoftware(f"its environment cannot be sent: {solved['ERROR']}")
        return solved

    def _collect(self, job: Any, step: Step) -> Fields:
        """Makes the bundle of the step's environment, as it is installed on this machine."""
        options = [f"--sources-in={os.getcwd()}"]
        if not step.has_active_environment and job.conda_env.file is not None:
            if job.conda_env.post_deploy_file:
                return {"ERROR": "it has a post-deploy script"}
            if b"variables:" in job.conda_env.content:
                path = Path(tempfile.mkdtemp(dir=self._scratch), "environment.yaml")
                path.write_bytes(job.conda_env.content)
                options.append(f"--variables-from={path}")
        try:
            file = str(step.environment)
            return _environment.collect("software", file, False, *options, reword=in_words_of_snakemake)
        except SetupError as error:
            return {"ERROR": str(error)}

    def _submit(self, request: Fields, job: Any, step: Step) -> Fields:
        key = secrets.token_hex(16)
        slots = max(job.threads, 1)
        stated = stated_memory(job)
        memory = self._max_memory.get((slots, stated), stated)
        amounts = {"SLOTS": slots, "MEMORY": memory} if memory > 0 else {"SLOTS": slots}
        answer = self.bridge.ask({**request, "ID": key, "KEY": key, **amounts})
        pause = 2.0
        kind = (slots, memory, *map(request.get, ("LOCAL", "LAB_ONLY", "GPU_MEMORY", "PREEMPTIBLE")), *request["NEEDS"])
        stuck_for = 0.0
        while not concurrent.futures.wait([answer], pause).done:
            state = self.bridge.ask({"TASK": "RESULT", "KEY": key}).result()
            causes = {state.get("CAUSE"), *state.get("HELP", [])}
            if state.get("STATUS") == "QUEUED":
                self._note_idle_neighbours(job, key)
            is_stuck = state.get("STATUS") == "QUEUED" and not causes & _IN_LINE
            # Neighbours need a moment to answer, and workers that have run such steps may be reconnecting.
            if is_stuck and stuck_for > (_BACK_WITHIN if kind in self._proven else 0):
                self.bridge.withdraw(key)
                workers = self.bridge.workers()
                largest = max((worker["SLOTS"] for worker in workers), default=1)
                if 0 < largest < slots:
                    self._tell(job, f"takes {largest} instead of {slots} slots, because no worker has more")
                    self.max_threads[slots] = largest
                    raise TooManyThreads
                most = max((it.get("HAS", {}).get("MEMORY", 0) for it in workers if it["SLOTS"] >= slots), default=0)
                if 0 < most < memory:
                    self._tell(job, f"reserves only {most // 10**6} MB of memory, because no worker has more")
                    self._max_memory[slots, stated] = most
                    return self._submit(request, job, step)
                reason = state.get("REASON", "").removeprefix("waits: ").partition(";")[0]
                reason = f"no worker can run it: {reason}"
                if kind in self._proven:
                    raise RunsHere(reason)
                lacks_python = step.uses_python and "NO_PYTHON" in causes and not step.environment
                raise without_python(reason) if lacks_python else UnusableSoftware(reason)
            pause = 3 if is_stuck else min(2 * pause, 30)
            stuck_for = stuck_for + pause if is_stuck else 0
        self._proven.add(kind)
        return {**_checked(answer.result()), "ID": key}

    def _note_idle_neighbours(self, job: Any, key: str) -> None:
        if self.uses_neighbours or self._idle_note.locked():
            return
        answer = self.bridge.ask({"TASK": "WHY", "KEY": key}).result()
        if answer.get("IDLE_NEIGHBOURS") and self._idle_note.acquire(blocking=False):
            how = "to send steps there too, with their files, add --mutirao-neighbours"
            self._tell(job, f"waits while neighbours are idle; {how}")

    def gather(self, answer: Fields, step: Step, directory: Path) -> Fields:
        """Downloads the job's files. The answer may have its `LINKS`, what was `OBSERVED`, `EDITED` and `NEEDED`."""
        request = {"TASK": "GATHER", "JOB_ID": answer["JOB_ID"], "RESULT": answer.get("RESULT"), "BASE": os.getcwd()}
        request.update(DISCARD=[step.tmpdir] if step.has_own_tmpdir else [], HAS_FAILED=answer["STATUS"] != "OK")
        return self._ask({**request, "PATH": str(directory.absolute())})

    def install(self, answer: Fields, directory: Path) -> None:
        """Moves collected files into the project. What they replace goes to the trash."""
        request = {"TASK": "INSTALL", "JOB_ID": answer["JOB_ID"], "FROM": str(directory.absolute())}
        self._ask({**request, "PATH": os.getcwd()})

    def forget(self, jobs: list[str]) -> None:
        """Removes ended jobs from the master, which can then delete their files."""
        self.bridge.ask({"TASK": "BATCH", "ACTION": "EDIT", "NAME": self.batch, "REMOVE": jobs}).result()

    def show_output(self, answer: Fields, step: Step) -> None:
        result = answer.get("RESULT") or {}
        for name, stream in (("STDOUT", sys.stdout), ("STDERR", sys.stderr)):
            path = step.directory.absolute() / name.lower()
            request = {"TASK": "DOWNLOAD", "JOB_ID": answer["JOB_ID"], "NAME": path.name, "PATH": str(path)}
            if f"{name}_LEFT_OUT" in result and "ERROR" not in self.bridge.ask(request | {"RESULT": result}).result():
                with path.open(errors="replace") as whole:
                    stream.writelines(whole)
            else:
                stream.write(result.get(name, ""))
            stream.flush()

    def peak_mebibytes(self, answer: Fields) -> float | None:
        records = self.bridge.ask({"TASK": "RECORDS", "JOB_ID": answer["JOB_ID"]}).result().get("JOBS")
        return records[0]["PEAK_MEMORY"] / 2**20 if records and "PEAK_MEMORY" in records[0] else None


def _checked(answer: Fields) -> Fields:
    if answer.get("ERROR") == "BROKEN":
        raise ClusterError(answer["DETAIL"])
    if "ERROR" in answer:
        raise RunsHere(f"it cannot be transferred: {answer.get('DETAIL')}")
    return answer
