"""The calls of an executor with `update=True`, which take over the jobs of earlier runs.

A job's `IDENTITY` is `CALLER-CALL-NUMBER-LIMITS`, where `NUMBER` tells equal calls apart. With declared files, the end
of `CALL` stands for those, and a finished job is found without it, because its record tells which it has used. Keys
stay random. A call that finds its job in the master's records is submitted with that job's key, so the master answers
with that job, or makes a new one if it has dropped it meanwhile. The answer then passes the same checks as any other. A
call may take over a job of this program in the same way; `_claims` decides when.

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
import weakref
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from .._cluster import _checkpoints, _results
from .._cluster._bridge import Fields
from .._cluster._calls import Call, Calls, _has_started, _unfinished
from .._cluster._lasting import LastingCluster
from .._cluster._options import APPENDED
from .._console import inform
from .._errors import JobError
from .._files._declared import written_by
from .._pickling._answers import Answer
from .._pickling._classes import Counterparts
from . import _cells, _remote_files
from ._claims import Claim, Claims
from ._freshness import Freshness, Verdict
from ._identity import Identity, digest_of, has_state

# After so many seconds without a call, the program is taken to have submitted all that it wants for now.
_QUIET_AFTER = 2

# So many digits of a call's digest find its job. With a manifest, the rest is this mark and `Identity.inputs`.
_STEM = 22
_HAS_MANIFEST = "ffff"

_LIMITS = ("SLOTS", "MEMORY", "NEEDS", "TIMEOUT_MS", "ATTEMPTS")
# These count only if they are given, so that the identities of stored calls keep their values.
_OPTIONAL_LIMITS = ("GPU_MEMORY", "PREEMPTIBLE", *APPENDED)
_UNFINISHED = ("QUEUED", "DELAYED", "RUNNING")

_NEW = "no stored call has the same code, arguments and inputs"
_NO_RESULT = "the earlier attempt left no usable result"
_OTHER_CLASSES = "the classes in the stored result cannot be matched with those of this program"

# The most reasons that the summary names.
_MAX_REASONS = 4


class ResumedCalls(Calls):
    outlive_program = True

    def __init__(self, to: str | None, batch: str, trusted: Collection[str]) -> None:
        # Outside a lab, other people's jobs may be in the same batch.
        self._caller = digest_of((os.path.expanduser("~"), os.getcwd()))[:8]
        self._claims = Claims()
        self._claim_of: weakref.WeakKeyDictionary[Call, Claim] = weakref.WeakKeyDictionary()
        # The claims whose calls were given up before their end, and that no other has replaced.
        self._abandoned: set[tuple[str, int]] = set()
        # How many calls have had each `Identity.former`.
        self._former_counts: collections.Counter[str] = collections.Counter()
        # For each identity without its limits, the job that no call has taken yet.
        self._earlier: dict[str, Fields] = {}
        # The keys of the unfinished jobs that no call has, oldest first, and of those among them that may still wait.
        self._unclaimed: dict[str, None] = {}
        self._in_line: list[str] = []
        self._stopped: set[str] = set()
        # For a call that replaces a job with a checkpoint: the id of that job, and whether it had other limits.
        self._predecessors: weakref.WeakKeyDictionary[Call, tuple[str, bool]] = weakref.WeakKeyDictionary()
        self.has_jobs_without_manifest = False
        self._has_new_calls = False
        self._has_given_up = False
        # By working directory.
        self._freshness: dict[str, Freshness] = {}
        # By key, the stored jobs whose files only a worker can check, with their answers and those files.
        self._unconfirmed: dict[str, tuple[Fields, Answer, list[_remote_files.RemoteFile]]] = {}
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
        caller, digest, number = [*job["IDENTITY"].split("-"), ""][:3]
        identity = f"{caller}-{digest[:_STEM]}-{number}"
        self.has_jobs_without_manifest |= not _end_of(job).startswith(_HAS_MANIFEST)
        if job["STATUS"] in ("OK", *_UNFINISHED) or identity not in self._earlier:
            self._earlier[identity] = job
        if job["STATUS"] in _UNFINISHED and not _is_awaited(job["KEY"]):
            self._unclaimed[job["KEY"]] = None

    def number(self, call: Call, identity: Identity) -> None:
        """Tells a call from equal ones. Call it in the order of the calls, on the thread that submits them."""
        if cell := _cells.place():
            self._supersede(identity.digest, cell)

        def is_stored(number: int) -> bool:
            return self._earlier.get(f"{self._stem_of(identity)}-{number}", {}).get("STATUS") == "OK"

        with self._lock:
            self._submitted_at = time.monotonic()
            claim = self._claim_of[call] = self._claims.add(call, identity.digest, cell, is_stored)
            self._abandoned.discard((claim.digest, claim.number))
            self._has_given_up = bool(self._abandoned)

    def _stem_of(self, identity: Identity) -> str:
        return f"{self._caller}-{identity.digest[:_STEM]}"

    def claim(self, call: Call, identity: Identity, options: Fields, directory: str) -> tuple[str, str]:
        """Gives a numbered call its identity, and its earlier job if that is of use. The result is for `Reads`."""
        if directory not in self._freshness:
            self._freshness[directory] = Freshness(directory)
        for_worker, check = self._freshness[directory].prepare(self.files)
        self._claim(call, identity, options, check)
        return for_worker

    def _claim(self, call: Call, identity: Identity, options: Fields, check: Callable[[str, bytes], Verdict]) -> None:
        given = [(name, options[name]) for name in _OPTIONAL_LIMITS if name in options]
        # Stored identities count a project that stays in the lab as local, and have no mark for other such calls.
        is_local = options.get("LOCAL") or (options.get("LAB_ONLY") if self.home.root else None)
        if not self.home.root and "LAB_ONLY" not in options:
            given.append(("NEIGHBOURS", True))
        limits = digest_of([*map(options.get, _LIMITS), is_local, *given])[:8]
        stem = self._stem_of(identity)
        end = _HAS_MANIFEST + identity.inputs if identity.inputs else identity.digest[_STEM:]
        with self._lock:
            claim = self._claim_of.get(call)
            if claim is None:
                # The call was given up meanwhile.
                return
            call.identity = f"{stem}{end}-{claim.number}-{limits}"
            names = [f"{stem}-{claim.number}", *map(self._former_job, identity.former)]
            job = claim.job or next((self._earlier.pop(name) for name in names if name in self._earlier), None)
            if job and job["STATUS"] != "OK" and _end_of(job) not in (end, *(it[_STEM:] for it in identity.former)):
                job = claim.job = None
            self._has_new_calls |= job is None
            self._reasons[call.identity] = _NO_RESULT if job else self.variables.change or _NEW
            if job is None or call.key not in self._open or _is_awaited(job["KEY"]):
                return
            self._unclaimed.pop(job["KEY"], None)
            # With its former limits, a job might wait for ever.
            is_waiting = job["STATUS"] in _UNFINISHED and job["IDENTITY"].endswith(limits)
            if not is_waiting and job["STATUS"] not in ("OK", "RUNNING", None):
                return self._retire(call, options, job["JOB_ID"], not job["IDENTITY"].endswith(limits))
            self._reasons[call.identity] = None
            claim.job, claim.is_taken_over, claim.check, claim.classes = job, True, check, identity.classes
            self._change_key(call, job["KEY"])

    def _former_job(self, digest: str) -> str:
        """Counts a call as an earlier release did, and returns the identity that it had there, without its limits."""
        self._former_counts[digest] += 1
        return f"{self._caller}-{digest[:_STEM]}-{self._former_counts[digest]}"

    def _supersede(self, digest: str, cell: str) -> None:
        """Frees the jobs of a failed cell that runs again. It may also have made a new executor."""
        for calls in list(_unfinished):
            if isinstance(calls, ResumedCalls) and (calls._batch, calls._process) == (self._batch, self._process):
                with calls._lock:
                    superseded = calls._claims.superseded(digest, cell)
                if superseded:
                    calls.give_up(superseded)

    def _taken_over(self, call: Call) -> Claim | None:
        """The claim of a call, while it waits for the job of an earlier submission."""
        claim = self._claim_of.get(call)
        return claim if claim and claim.is_taken_over and claim.job and claim.job["KEY"] == call.key else None

    def _retire(self, call: Call, options: Fields, job_id: str, has_new_limits: bool) -> None:
        """Removes the job that a call replaces. One with a checkpoint stays until the new job has that."""
        if "CHECKPOINT" in options:
            self._predecessors[call] = job_id, has_new_limits
        else:
            self._remove(job_id)

    def _send_resumed(self, call: Call, job: Fields, predecessor: str, copied: Fields) -> None:
        if "ERROR" in copied:
            return self.fail(call, _results.failure_of(copied))
        with self._lock:
            if call.key in self._open:
                self._send(call, {**job, "FILES": copied.get("SET", job["FILES"])})
                self._remove(predecessor)

    def _remove(self, job_id: str) -> None:
        self.bridge.send({"TASK": "BATCH", "ACTION": "EDIT", "NAME": self._batch, "REMOVE": [job_id]})

    def _send(self, call: Call, job: Fields) -> None:
        if predecessor := self._predecessors.pop(call, None):
            send = functools.partial(self._send_resumed, call, job, predecessor[0])
            return _checkpoints.pass_on(self.bridge, *predecessor, job, send)
        # Nothing is lost if one of these is wanted later, because it has not begun.
        while self._has_new_calls and self._in_line:
            if (key := self._in_line.pop()) in self._unclaimed:
                self._stop_unless_started(key)
        if not self._taken_over(call) and (claim := self._claim_of.get(call)):
            claim.job = {"KEY": call.key, "JOB_ID": None, "STATUS": None, "IDENTITY": call.identity}
            claim.is_taken_over = False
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
        if "STATUS" in job and (claim := self._taken_over(call)) and claim.job:
            if claim.job["JOB_ID"] not in (None, job.get("JOB_ID")):
                # The master had dropped the earlier job, and has made a new one.
                claim.check = None
                self._reasons[call.identity] = _NO_RESULT
            claim.job["JOB_ID"] = job.get("JOB_ID")
            may_have_failed_before = claim.job["STATUS"] is None and job["STATUS"] != "OK"
            is_wanted_after_all = job["STATUS"] == "CANCELLED" and call.key in self._stopped
            if (may_have_failed_before or is_wanted_after_all) and self._replace(call):
                return
        # By the time its answer is loaded, the key may belong to a call that has replaced this one.
        job["call"] = call
        super()._hear(call, job)

    def _outcome(self, job: Fields, answer: Answer) -> tuple[Any, BaseException | None]:
        """Refuses the result of an earlier submission if it does not hold any more. The call then gets a new job."""
        call = job["call"]
        job["reads"] = answer.reads
        claim = self._taken_over(call)
        if not claim or not claim.check:
            return super()._outcome(job, answer)
        reason, remote_files, is_merged = claim.check(call.key, answer.reads)
        job["is_merged"] = is_merged
        if remote_files:
            self._unconfirmed[call.key] = job, answer, remote_files
            claim.check = lambda *_: Verdict(None, [], is_merged)
            return None, JobError("the files that only workers have are not checked yet")
        if not reason:
            counterparts = Counterparts(claim.classes, answer.classes)
            try:
                with counterparts.in_use():
                    outcome = super()._outcome(job, answer)
                if counterparts.are_right(has_state):
                    return outcome
            except Exception:
                if not counterparts.has_guessed():
                    raise
        self._reasons[call.identity] = reason or _OTHER_CLASSES
        return None, JobError(reason or _OTHER_CLASSES)

    def _on_merged(self, call: Call, job: Fields) -> None:
        paths = [os.path.join(self.home.root, name) for name in written_by(job, "")]
        for freshness in list(self._freshness.values()):
            freshness.record_merge(call.key, job.get("reads", b""), paths)

    def _replace(self, call: Call) -> bool:
        """Gives a call a new job, if the one that has failed was made for an earlier submission."""
        with self._lock:
            claim = self._taken_over(call)
            if not call.job or not claim or not claim.job:
                return False
            if call.key in self._unconfirmed:
                self._confirm(call, *self._unconfirmed.pop(call.key))
                return True
            if claim.job["JOB_ID"]:
                self._retire(call, call.job, claim.job["JOB_ID"], has_new_limits=False)
            self._change_key(call)
            self._send(call, call.job)
        return True

    def _confirm(self, call: Call, job: Fields, answer: Answer, files: list[_remote_files.RemoteFile]) -> None:
        """Uses a stored result once a worker has found these files unchanged."""

        def decide(checked: Fields) -> None:
            if "JOB_ID" in checked:
                self._remove(checked["JOB_ID"])
            if reason := _remote_files.reason_in(checked):
                self._reasons[call.identity] = reason
                self._replace(call)
            else:
                self._end(call, job, lambda: self._outcome(job, answer))

        self.bridge.send(_remote_files.job_to_check(call.job, files), decide)

    def give_up(self, calls: list[Call]) -> None:
        """Cancels only the futures. The jobs go on, for a later submission or the next run."""
        with self._lock:
            taken = [call for call in calls if self._take(call)]
            self._has_new_calls &= not taken
            keys = [call.key for call in taken if call.is_sent]
            self._unclaimed.update(dict.fromkeys(keys))
            self._in_line += keys
            for key in keys:
                self.bridge.forget(key)
            for call in taken:
                if claim := self._claim_of.get(call):
                    self._abandoned.add((claim.digest, claim.number))
                # An answer that is being read must not end the call that takes over this key.
                call.key = os.urandom(16).hex()
            self._has_given_up = bool(self._abandoned)
            for call in calls:
                if claim := self._claim_of.pop(call, None):
                    self._claims.release(claim)
        if keys and KeyboardInterrupt in (sys.exc_info()[0], getattr(sys, "last_type", None)):
            how = "" if self.is_local else f", or stop them with: mutirao batch cancel {self._batch}"
            inform(f"the calls keep running; run this again to get their results{how}")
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
        if not self._has_given_up:
            inform("; ".join(parts))
            for files in () if reasons else self._freshness.values():
                files.discard_run()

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


def _end_of(job: Fields) -> str:
    return str(job["IDENTITY"].split("-")[1][_STEM:])


def _is_awaited(key: str) -> bool:
    """Whether any executor of this program waits for this job."""
    return any(key in calls._open for calls in list(_unfinished))


def _needs_program(call: Call) -> bool:
    return not call.job or bool(vars(call).get("_done_callbacks", True))
