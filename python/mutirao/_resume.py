"""The calls of an executor with `update=True`, which take over the jobs of earlier runs.

A job's `IDENTITY` is `CALLER-CALL-NUMBER-LIMITS`, where `NUMBER` tells equal calls apart. Keys stay random. A call that
finds its job in the master's records is submitted with that job's key, so the master answers with that job, or makes
a new one if it has dropped it meanwhile. The answer then passes the same checks as any other.

A program submits its calls bit by bit, so an earlier job may be wanted at any time. Results are therefore left to
expire, and unfinished jobs are stopped only for the sake of new calls.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import os
import sys
import tempfile
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from . import _results
from ._answers import Answer
from ._bridge import Fields
from ._calls import Call, Calls, _has_started, _unfinished
from ._console import inform
from ._errors import JobError
from ._freshness import Freshness
from ._identity import Identity, digest_of
from ._lasting import LastingCluster
from ._project import Project

# After so many seconds without a call, the program is taken to have submitted all that it wants for now.
_QUIET_AFTER = 2

_LIMITS = ("SLOTS", "MEMORY", "NEEDS", "TIMEOUT_MS", "ATTEMPTS", "LOCAL")
_UNFINISHED = ("QUEUED", "DELAYED", "RUNNING")

_NEW = "no stored call has the same code, arguments and inputs"
_NO_RESULT = "the earlier attempt left no usable result"

# The most reasons that the summary names.
_MAX_REASONS = 4


class ResumedCalls(Calls):
    outlive_program = True

    def __init__(self, to: str | None, batch: str, trusted: Collection[str]) -> None:
        # Outside a lab, other people's jobs may be in the same batch.
        self._caller = digest_of((os.path.expanduser("~"), os.getcwd()))[:8]
        self._counts: collections.Counter[str] = collections.Counter()
        # For each identity without its limits, the job that no call has taken yet.
        self._earlier: dict[str, Fields] = {}
        # The keys of the unfinished jobs that no call has, oldest first, and of those among them that may still wait.
        self._unclaimed: dict[str, None] = {}
        self._in_line: list[str] = []
        self._stopped: set[str] = set()
        # The ids of the jobs that calls have taken over, by their keys.
        self._taken: dict[str, str] = {}
        self._has_new_calls = False
        self._has_given_up = False
        # By working directory.
        self._freshness: dict[str, Freshness] = {}
        # For each key in `_taken`: the identity of its call, and what tells from a record why it must run again.
        self._checks: dict[str, tuple[str, Callable[[bytes], str | None]]] = {}
        # Why each call runs, by its identity. It is `None` for one that is reused.
        self._reasons: dict[str, str | None] = {}
        self._submitted_at = time.monotonic()
        super().__init__(to, batch, trusted)
        try:
            if isinstance(self.bridge.local, LastingCluster):
                self.lasting_directory = Path(tempfile.mkdtemp(dir=self.bridge.local.runs))
            self._read_records()
        except BaseException:
            self.close()
            raise

    def _read_records(self) -> None:
        page: Fields = {"MORE": True, "JOBS": [{"JOB_ID": None}]}
        while page["MORE"]:
            after = page["JOBS"][-1]["JOB_ID"]
            page = self.bridge.ask({"TASK": "RECORDS", "BATCH": self._batch, "AFTER": after}).result()
            if "ERROR" in page:
                raise _results.failure_of(page)
            for job in page["JOBS"]:
                if "KEY" in job and job.get("IDENTITY", "").startswith(f"{self._caller}-"):
                    self._remember({name: job[name] for name in ("JOB_ID", "KEY", "STATUS", "IDENTITY")})
        self._in_line = list(self._unclaimed)

    def _remember(self, job: Fields) -> None:
        """Of two jobs for one call, the later one has repeated the other at home."""
        identity = job["IDENTITY"].rpartition("-")[0]
        if job["STATUS"] in ("OK", *_UNFINISHED) or identity not in self._earlier:
            self._earlier[identity] = job
        if job["STATUS"] in _UNFINISHED and not _is_awaited(job["KEY"]):
            self._unclaimed[job["KEY"]] = None

    def claim(self, call: Call, identity: Identity, options: Fields, directory: str) -> Project:
        """Gives a call its identity, and its earlier job if that is of use. Call it in the order of the calls."""
        if directory not in self._freshness:
            skipped = [*self.files.datasets, self.files.output_dir or ""] if self.files else []
            self._freshness[directory] = Freshness(directory, [path for path in skipped if path != directory])
        files = self._freshness[directory]
        check = functools.partial(files.reason_to_rerun, is_native=identity.is_native, submitted_at=time.monotonic())
        self._claim(call, identity.digest, options, check)
        return files.project

    def _claim(self, call: Call, digest: str, options: Fields, check: Callable[[bytes], str | None]) -> None:
        limits = digest_of([options.get(name) for name in _LIMITS])[:8]
        with self._lock:
            self._submitted_at = time.monotonic()
            self._counts[digest] += 1
            identity = f"{self._caller}-{digest}-{self._counts[digest]}"
            call.identity = f"{identity}-{limits}"
            job = self._earlier.pop(identity, None)
            self._has_new_calls |= job is None
            self._reasons[call.identity] = _NO_RESULT if job else self.variables.change or _NEW
            if job is None or call.key not in self._open or _is_awaited(job["KEY"]):
                return
            self._unclaimed.pop(job["KEY"], None)
            # With its former limits, a job might wait for ever.
            is_waiting = job["STATUS"] in _UNFINISHED and job["IDENTITY"] == call.identity
            if not is_waiting and job["STATUS"] not in ("OK", "RUNNING"):
                return self._remove(job["JOB_ID"])
            self._reasons[call.identity] = None
            self._checks[job["KEY"]] = call.identity, check
            self._taken[job["KEY"]] = job["JOB_ID"]
            self._change_key(call, job["KEY"])

    def _remove(self, job_id: str) -> None:
        self.bridge.send({"TASK": "BATCH", "ACTION": "EDIT", "NAME": self._batch, "REMOVE": [job_id]})

    def _send(self, call: Call, job: Fields) -> None:
        # Nothing is lost if one of these is wanted later, because it has not begun.
        while self._has_new_calls and self._in_line:
            if (key := self._in_line.pop()) in self._unclaimed:
                self._stop_unless_started(key)
        if call.key not in self._taken:
            # A call also gets a new job when its stored result sends it home.
            self._reasons[call.identity] = self._reasons.get(call.identity) or _NO_RESULT
        super()._send(call, {**job, "IDENTITY": call.identity})

    def _stop_unless_started(self, key: str) -> None:
        def decide(job: Fields) -> None:
            if "STATUS" in job and not _has_started(job):
                self._stop(key)

        self.bridge.send({"TASK": "RESULT", "KEY": key}, decide)

    def _stop(self, key: str) -> None:
        with self._lock:
            if key in self._unclaimed:
                del self._unclaimed[key]
                if not _is_awaited(key):
                    self._stopped.add(key)
                    self.bridge.withdraw(key)

    def _look_around(self) -> None:
        """Stops the jobs that no call has claimed, if a call waits for a slot."""
        if not self._unclaimed or not self._has_new_calls or time.monotonic() < self._submitted_at + _QUIET_AFTER:
            return
        for newest in [call for call in self.open_calls() if call.is_sent][-1:]:
            if self.bridge.ask({"TASK": "RESULT", "KEY": newest.key}).result().get("STATUS") == "QUEUED":
                self._stop_unclaimed()

    def _stop_unclaimed(self) -> None:
        for key in reversed(list(self._unclaimed)):
            self._stop(key)

    def _hear(self, call: Call, job: Fields) -> None:
        if "STATUS" in job and self._taken.get(call.key) not in (None, job.get("JOB_ID")):
            # The master had dropped the earlier job, and has made a new one.
            self._checks.pop(call.key, None)
            self._reasons[call.identity] = _NO_RESULT
        is_wanted_after_all = job.get("STATUS") == "CANCELLED" and call.key in self._stopped
        if not (is_wanted_after_all and self._replace(call)):
            super()._hear(call, job)

    def _outcome(self, job: Fields, answer: Answer) -> tuple[Any, BaseException | None]:
        """Refuses the result of an earlier run if a file has changed since. The call then gets a new job."""
        if job["ID"] in self._checks:
            identity, check = self._checks.pop(job["ID"])
            if reason := check(answer.reads):
                self._reasons[identity] = reason
                return None, JobError(reason)
        return super()._outcome(job, answer)

    def _replace(self, call: Call) -> bool:
        """Gives a call a new job, if an earlier run has made the one that has failed."""
        with self._lock:
            if not call.job or call.key not in self._taken:
                return False
            self._remove(self._taken[call.key])
            self._change_key(call)
            self._send(call, call.job)
        return True

    def give_up(self, calls: list[Call]) -> None:
        """Cancels only the futures. The jobs go on, for the next run."""
        with self._lock:
            taken = [call for call in calls if self._take(call)]
            self._has_given_up |= bool(taken)
            self._has_new_calls &= not taken
            keys = [call.key for call in taken if call.is_sent]
            self._unclaimed.update(dict.fromkeys(keys))
            self._in_line += keys
            for key in keys:
                self.bridge.forget(key)
        for call in taken:
            call.set_cancelled()
        self._go_on()

    def _go_on(self) -> None:
        if self._is_closed and not self._open and self._has_new_calls and not self._has_given_up:
            self._stop_unclaimed()
        with self._lock:
            if self._is_closed and not self._open and self._reasons:
                self._summarize()
        super()._go_on()

    def _summarize(self) -> None:
        reasons = collections.Counter(self._reasons.values())
        reused = reasons.pop(None, 0)
        parts = [f"batch {self._batch}: reused {reused} of {len(self._reasons)} calls"]
        self._reasons.clear()
        ranked = reasons.most_common()
        parts += [f"{count} ran because {reason}" for reason, count in ranked[:_MAX_REASONS]]
        if others := sum(count for _, count in ranked[_MAX_REASONS:]):
            parts.append(f"{others} for other reasons")
        if reused:
            parts.append("not checked: the network")
            if any(files.has_native_calls for files in self._freshness.values()):
                parts[-1] += ", and files that compiled code or child processes only stat, or read outside the project"
        if not self._has_given_up:
            inform("; ".join(parts))
            for files in () if reasons else self._freshness.values():
                files.discard_snapshot()

    def prepare_exit(self) -> None:
        """The program waits only until the master has all calls, and for those that have callbacks."""
        with contextlib.suppress(KeyboardInterrupt):
            while not hasattr(sys, "last_value") and any(map(_needs_program, self.open_calls())):
                time.sleep(0.05)
        self.give_up(self.open_calls())

    def _clean_up(self) -> None:
        if self.bridge.local:
            self.bridge.local.end()
        super()._clean_up()


def _is_awaited(key: str) -> bool:
    """Whether any executor of this program waits for this job."""
    return any(key in calls._open for calls in list(_unfinished))


def _needs_program(call: Call) -> bool:
    return not call.is_sent or bool(vars(call).get("_done_callbacks", True))
