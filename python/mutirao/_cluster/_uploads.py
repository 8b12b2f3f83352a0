"""Sends the files of calls to the master, as sets. A call is submitted when its set is there, and fails with it."""

from __future__ import annotations

import functools
import itertools
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple

from .._code._kit import Kit
from .._files import _own_path
from .._files._project import MergedFiles
from .._pickling._shared import File
from . import _results
from ._bridge import Fields
from ._calls import Call, Calls

# How many sets of large arguments are remembered, so that they are not uploaded again.
_MAX_SETS = 1024

# How many named needs a master accepts for a job.
_MAX_NEEDS = 8


class WrittenKit(NamedTuple):
    paths: list[str]
    # The member `setup` of the jobs that get it.
    setup: Fields


class Uploads:
    """Those of one executor, whose lock guards them."""

    def __init__(self, calls: Calls, kit: Kit, setup: Fields, beside_kit: list[Path]) -> None:
        self._calls = calls
        self._kit = kit
        self._beside_kit = beside_kit
        self._written = WrittenKit([], setup)
        self._kits = itertools.count(1)
        self._sets: dict[tuple[str, ...], Future[Fields]] = {}
        # The last set that is known to be at the master. Most calls have that one, and so need not ask its future.
        self._stored: Future[Fields] | None = None

    def begin_with(self, base: Future[Fields]) -> None:
        """Forgets all sets. The further ones add to this one."""
        self._sets = {(): base}

    def follow_kit(self) -> WrittenKit:
        """Returns the kit as it is now. It stays on the disk until the executor ends."""
        project = self._calls.files
        bridge = self._calls.bridge
        if self._kit.has_changed or self._sets[()] is not self._stored and _has_failed(self._sets[()]):
            paths, digest = self._kit.write(self._calls.directory / f"kit-{next(self._kits)}")
            setup = {**self._written.setup, "run": digest, "inputs": [path.name for path in paths]}
            kit = self._written = WrittenKit(list(map(str, paths + self._beside_kit)), setup)
            # The user's inputs must not be read again for a new kit.
            self.begin_with(project.uploaded if project else bridge.ask({"TASK": "UPLOAD", "PATHS": kit.paths}))
        return self._written

    def set_with(self, files: list[File], kit: WrittenKit) -> Future[Fields]:
        """The answer names a set with the kit, the user's latest inputs and these files.

        Without such inputs, the kit must be the latest one.
        """
        project = self._calls.files
        bridge = self._calls.bridge
        if not files and not project:
            return self._sets[()]
        # A master that has taken over may lack the earlier sets.
        names = (str(bridge.moves), kit.setup["run"], *sorted(file.path.name for file in files))
        if names not in self._sets or _has_failed(self._sets[names]):
            if len(self._sets) > _MAX_SETS:
                self.begin_with(self._sets[()])
            uploaded = self._sets[names] = Future()

            def finish(answer: Fields) -> None:
                # The files are deleted when nothing refers to them, so this keeps them until now.
                waiting.clear()
                uploaded.set_result(answer)

            def add_to(base: Future[Fields]) -> None:
                if _has_failed(base):
                    return finish(base.result())
                request = {"TASK": "UPLOAD", "PATHS": added, "WITH": base.result()["SET"]}
                bridge.send(request, lambda answer: finish({**base.result(), **answer}))

            waiting = list(files)
            added = [str(file.path) for file in files] + (kit.paths if project else [])
            self._sets[()].add_done_callback(add_to)
        return self._sets[names]

    def submit_after(
        self, uploaded: Future[Fields], call: Call, job: Fields, variables: Future[Fields] | None = None
    ) -> None:
        if variables:
            if not variables.done():
                return variables.add_done_callback(functools.partial(self.submit_after, uploaded, call, job))
            if _has_failed(variables):
                return self._calls.fail(call, _results.failure_of(variables.result()))
            self._calls.variables.add_to(job, variables.result())
        if uploaded is self._stored or uploaded.done() and not _has_failed(uploaded):
            self._stored = uploaded
            _send(self._calls, [(call, job)], uploaded)
        else:
            uploaded.add_done_callback(functools.partial(_send, self._calls, [(call, job)]))


def _send(calls: Calls, waiting: list[tuple[Call, Fields]], uploaded: Future[Fields]) -> None:
    # A future keeps its callbacks, and would keep the call and its result with them.
    call, job = waiting.pop()
    answer = uploaded.result()
    if "ERROR" in answer:
        calls.fail(call, _results.failure_of(answer))
    else:
        job["FILES"] = answer["SET"]
        if "LAB_ONLY" in answer:
            job["LAB_ONLY"] = True
        params = job["PARAMS"]
        for name, datasets in answer.get("PARAMS", {}).items():
            params[name] = params[name] + datasets if name in params else datasets
        if places := answer.get("PLACES"):
            params["terminal"]["places"] = places
        if isinstance(project := calls.files, MergedFiles):
            job = _own_path.in_project(job, project.base, call.names_root)
            if call.names_root and calls.has_own_path is False:
                return calls.fail(call, _own_path.refusal("the call's code or arguments have", project.root))
        if "PLATFORM" in answer:
            job["NEEDS"] = _restricted(job["NEEDS"], answer["PLATFORM"])
        (calls.offers if call.is_offered else calls).submit(call, job)


def _restricted(needs: list[str], platform: str) -> list[str]:
    """Adds the platform of compiled files, unless the needs name a platform already, or are full."""
    has_platform = any(need.startswith(("linux-", "macos-", "windows-")) for need in needs)
    return needs if has_platform or len(needs) >= _MAX_NEEDS else [*needs, platform]


def _has_failed(uploaded: Future[Fields]) -> bool:
    return uploaded.done() and "ERROR" in uploaded.result()
