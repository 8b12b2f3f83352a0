"""`project=` of one executor. The bridge finds and sends the project, and merges the changes of each call.

Each upload is a *snapshot*. A call gets a new one if anything has changed, including by the merge of an earlier call.

Merges wait while calls are being submitted, because a snapshot after every merge would slow a `map` to one call per
scan.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import itertools
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future
from typing import TYPE_CHECKING

from .._cluster import _checkpoints
from .._cluster._bridge import Bridge, Fields
from .._cluster._keywords import with_keywords
from .._console import note
from .._errors import ClusterError, JobError
from . import _root
from ._changes import Changes
from ._declared import FEW, WAIT, Files, attached_to

if TYPE_CHECKING:
    from .._cluster._calls import Call
    from .._software._environment import Environment

# While the program submits calls, merges wait, because each would cost the next call a snapshot. They go on after a
# pause as long as an upload, within these bounds in seconds, and at the latest after `_MAX_HELD` such pauses.
_MIN_PAUSE = 0.02
_MAX_PAUSE = 0.5
_MAX_HELD = 20


class MergedFiles(Files):
    has_inputs = has_directory = True

    def __init__(
        self,
        bridge: Bridge,
        root: str | None,
        inputs: list[str],
        datasets: list[str],
        outputs: list[str],
        checkpoint: list[str],
        update: bool,
        may_leave_lab: bool,
    ) -> None:
        """Finds the project, but sends nothing. Raises `OSError` for a missing file, and `ValueError`."""
        for path in (*inputs, *datasets):
            os.stat(path)
        self.base = os.getcwd()
        request: Fields = {"BASE": self.base, "ROOT": root, "INPUT": inputs, "DATASET": datasets, "OUTPUT": outputs}
        request["UPDATE"] = update
        found = bridge.ask({"TASK": "PROJECT", "EXCLUDED": [*checkpoint, *_redirected()], **request}).result()
        if found.get("ERROR") == "FAILED":
            raise ValueError(f"project=: {with_keywords(found['DETAIL'])}")
        if "ERROR" in found:
            raise ClusterError(f"the project cannot be read: {found['DETAIL']}")
        self.root: str = found["ROOT"].removeprefix("\\\\?\\")
        if any(self._has(path) for path in outputs):
            raise ValueError(
                "with project=, output_dir= must be outside it; a project gets files where calls write them"
            )
        for path in outputs:
            os.makedirs(path, exist_ok=True)
        is_environment = any(os.path.exists(os.path.join(sys.prefix, name)) for name in ("pyvenv.cfg", "conda-meta"))
        self.software: str | None = sys.prefix if is_environment else found["SOFTWARE"]
        self.output_dir = None
        self.datasets = list(map(os.path.abspath, datasets))
        self._bridge = bridge
        self._checkpoint = checkpoint
        self._may_leave_lab = may_leave_lab
        self._warnings = _checkpoints.Warnings()
        # The files that `_changes` does not watch: those outside the project, and the datasets that are read in place.
        self._paths = [os.path.abspath(it) for it in datasets if os.path.isabs(it) or not self._has(it)]
        self._paths += (os.path.abspath(it) for it in inputs if not self._has(it))
        self._due = 0.0
        self._changes = Changes(self.root)
        self._settings: Fields = {}
        # The snapshots that the bridge has, and the one whose names `_changes` has.
        self._snapshots: set[Future[Fields]] = set()
        self._known: Future[Fields] | None = None
        self._names: list[str] = []
        self._has_merged = False
        # The bridge merges in the order of the requests.
        self._last_merge: Future[None] = Future()
        self._last_merge.set_result(None)
        self._told: set[str] = set()
        self._held: list[Callable[[], None]] = []
        self._held_since = self._submitted_at = 0.0
        self._pause = _MIN_PAUSE

    def _has(self, path: str) -> bool:
        return _root.name_in(self.root, os.path.abspath(path)) is not None

    def start(self, environment: Environment | None, has_own_path: bool | None) -> None:
        """Sends the project. Raises `ClusterError`."""
        self._settings = {"HAS_SOFTWARE": environment is not None, "HAS_OWN_PATH": has_own_path}
        self._settings["ENVIRONMENT"] = environment and environment.directory
        self._send_snapshot(())
        self._await_first()
        self._follow_upload()

    def _send_snapshot(self, calls: Collection[Call]) -> None:
        unused = {old for old in self._snapshots - {call.snapshot for call in calls} if old.done()}
        self._snapshots -= unused
        self._has_merged = False
        self._stamps = self._look()
        self._changes.begin_upload()
        sets = [old.result()["SET"] for old in unused if "SET" in old.result()]
        self._upload({"SNAPSHOT": {**self._settings, "UNUSED": sets}})
        self._snapshots.add(self.uploaded)

    def _follow_upload(self) -> None:
        if self._known is not self.uploaded and self.uploaded.done():
            self._known = self.uploaded
            self._names = self.uploaded.result().pop("NAMES", [])
            self._changes.end_upload(self._names)

    def sent_paths(self) -> Iterable[str]:
        self._follow_upload()
        inside = (os.path.join(self.root, os.fsdecode(name.encode("latin-1"))) for name in self._names)
        return itertools.chain(inside, super().sent_paths())

    def refresh(self, calls: dict[str, Call]) -> bool:
        if not self._has(os.curdir):
            raise ValueError(f"the current directory {os.getcwd()!r} is outside the project {self.root!r}")
        begun = time.monotonic()
        self._submitted_at = math.inf
        try:
            if not self.renew(calls, is_first=len(calls) == 1):
                return False
            concurrent.futures.wait([self.uploaded], WAIT if self._bridge.may_wait() else 0)
            self._follow_upload()
            self._pause = min(max(time.monotonic() - begun, _MIN_PAUSE), _MAX_PAUSE)
            return True
        finally:
            self._submitted_at = time.monotonic()

    def renew(self, calls: dict[str, Call], is_first: bool = False) -> bool:
        """Begins to send a snapshot if anything has changed, and returns whether it has. `calls` are the open ones."""
        self._follow_upload()
        is_stale = self._has_merged or self._changes.has_any(is_first)
        may_look = is_first or len(self._stamps) <= FEW or time.monotonic() >= self._due
        if not is_stale and not self._has_failed() and (not may_look or self._look() == self._stamps):
            return False
        self._send_snapshot(list(calls.values()))
        return True

    def is_merging(self) -> bool:
        return not self._last_merge.done()

    def await_merges(self) -> None:
        """A merge goes on if its call is cancelled."""
        self._last_merge.result()

    def merge(self, job: Fields, snapshot: str, is_alone: bool, then: Callable[[JobError | None], None]) -> None:
        """Applies what a job has changed in the set `snapshot`. `is_alone`: no other call is open."""

        def finish(answer: Fields) -> None:
            self._has_merged = True
            merged.set_result(None)
            for text in set(answer.get("NOTES", ())) - self._told:
                self._told.add(text)
                note(with_keywords(text))
            problem = with_keywords(answer.get("DETAIL", ""))
            if problem and "ERROR" not in answer:
                problem += f". The call's files are in {os.path.join(self.root, '.mutirao-conflicts')}"
            then(JobError(f"the changes of job {job['JOB_ID']} were not merged: {problem}") if problem else None)

        self._warnings.report(job)
        result = job.get("RESULT")
        if not isinstance(result, dict) or _has_no_changes(job):
            return then(None)
        request = {"TASK": "MERGE", "JOB_ID": job["JOB_ID"], "SET": snapshot, "IS_OK": job["STATUS"] == "OK"}
        merged: Future[None] = Future()
        with self._bridge.lock:
            self._last_merge = merged
            self._held.append(functools.partial(self._bridge.send, {**request, "RESULT": result}, finish))
            if len(self._held) > 1:
                return
            self._held_since = -math.inf if is_alone else time.monotonic()
        self._release()

    def _release(self) -> None:
        now = time.monotonic()
        if now < min(self._submitted_at + self._pause, self._held_since + _MAX_HELD * self._pause):
            # No thread can start while the interpreter ends.
            with contextlib.suppress(RuntimeError):
                return threading.Timer(_MIN_PAUSE, self._release).start()
        with self._bridge.lock:
            held, self._held = self._held, []
        for send in held:
            send()


def _has_no_changes(job: Fields) -> bool:
    """A long answer is among the outputs too."""
    attached = attached_to(job)
    own = int(job["RESULT"].get("ANSWER", "") is None)
    is_empty = attached.get("COUNT") == own and len(attached.get("PATHS", ())) == own and attached.get("DELETED") == []
    return is_empty and "DIRECTORY_WITH_MODE" not in attached and "FILES_LEFT_BEHIND" not in job["RESULT"]


def _redirected() -> list[str]:
    """The files that get this program's output. They would change between any two calls."""
    return [os.path.realpath(path) for path in ("/proc/self/fd/1", "/proc/self/fd/2") if os.path.isfile(path)]
