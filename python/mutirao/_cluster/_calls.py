"""The open calls of one executor, from their pickles to their futures. Each call is one job.

It outlives its executor until these calls have ended.
"""

from __future__ import annotations

import atexit
import base64
import collections
import concurrent.futures
import contextlib
import functools
import os
import secrets
import sys
import threading
import time
from collections.abc import Callable, Collection, Hashable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from .._console import note
from .._errors import ClusterError, JobError, NoWorkerError, SetupError, UntrustedResultError
from .._files import _declared, _missing, _own_path
from .._files._project import MergedFiles
from .._pickling._answers import Answer, unpack
from .._pickling._shared import File
from .._software import _packages, _versions
from .._worker._workdir import is_within
from . import _checkpoints, _results
from ._advice import Advisor
from ._bridge import Bridge, Fields
from ._keywords import with_keywords
from ._offers import Offers
from ._scratch import Scratch
from ._shutdown import Processes
from ._turns import Turns
from ._variables import Variables

# The most calls that wait at the master. The others wait here.
_MAX_SENT = 20_000

# The time between two questions why no call ends, in seconds: before the first one has, and afterwards.
_ASK_FIRST = 0.25
_ASK_LATER = 5

# The causes of a job that only waits for its turn, and those that leave hope for a worker with the right Python.
_IN_LINE = {"BUSY", "STARTING"}
_MAY_COME = {"NEEDS_UNMET", "LENDER_AWAY"}

_NO_PYTHON = (
    "Install that version on a worker with uv, pixi or pyenv and run `mutirao up` there, or pass software= with an "
    "environment whose Python is from uv or conda"
)

_unfinished: set[Calls] = set()
_is_exiting = threading.Event()


class Call(Future[Any]):
    """It stays pending until it has ended, because a call that runs can be cancelled too."""

    def __init__(self, calls: Calls, key: str) -> None:
        super().__init__()
        self.key = key
        self.identity = ""
        self.is_sent = False
        # Whether it waits in `Turns`, and so has no job yet.
        self.awaits_turn = False
        self.kind: Hashable = None
        # Its request, while it is open and sent.
        self.job: Fields = {}
        # What its worker reads on this machine. That is deleted when no open call needs it.
        self.files: Collection[File] = ()
        self.is_offered = False
        self.output = _results.Output()
        # Once it was sent home for a file: what happens if it cannot run there, and the report with that file.
        self.without_home: Callable[[], None] | None = None
        self.lack: Fields = {}
        self.has_own_process = False
        # With `project=`: the upload whose files it gets, and whether its pickles have the absolute path of the root.
        self.snapshot: Future[Fields] | None = None
        self.names_root = False
        # Once its declared files were to be put at their own path: the job that it had before.
        self.plain_job: Fields | None = None
        # The value of `Bridge.handled` while the thread that reads still refers to the result.
        self.held_during = -1
        self._calls = calls

    def cancel(self) -> bool:
        self._calls.cancel([self])
        return self.cancelled()

    def running(self) -> bool:
        """Asks the master."""
        if self.done() or not self.is_sent or not self._calls.bridge.may_wait():
            return False
        with contextlib.suppress(concurrent.futures.TimeoutError):
            return (
                self._calls.bridge.ask({"TASK": "RESULT", "KEY": self.key}).result(_ASK_LATER).get("STATUS")
                == "RUNNING"
            )
        return False

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        """It does not run on the thread that reads the answers, so it may wait for another call."""
        super().add_done_callback(functools.partial(self._calls.call_back, fn))

    def set_cancelled(self) -> None:
        super().cancel()
        # Only this wakes `wait` and `as_completed`.
        self.set_running_or_notify_cancel()


class Calls:
    outlive_program = False
    # Whether jobs go on that this program no longer waits for.
    _has_given_up = False

    def __init__(self, to: str | None, batch: str, trusted: Collection[str]) -> None:
        self.bridge = Bridge(to, batch, self.outlive_program)
        self.is_local = self.bridge.local is not None
        self._scratch = Scratch("mutirao-calls-")
        self.directory = self._scratch.path
        # In a private cluster, this one stays until the last call has ended.
        self.lasting_directory = self.directory
        # Whether large arguments and results pass through `directory`.
        self.shares_directory = self.is_local and not self.outlive_program
        # What a worker must have to run this Python at all.
        self.python_needs: list[str] = []
        # Results may need the packages in these wheels. The list stays empty if they are for another platform.
        self.wheels: list[Path] = []
        self.home = _missing.Home()
        self.files: _declared.Files | None = None
        # Whether a worker can show a project at its own path. It is `None` while no worker is known.
        self.has_own_path: bool | None = None
        # The kinds of calls that need the absolute paths of their files.
        self._at_own_path: set[Hashable] = set()
        self.variables = Variables(self.bridge)
        self.processes: Processes | None = None
        self.turns: Turns | None = None
        # The time limit of each call, in seconds.
        self.timeout: float | None = None
        self.offers = Offers(self)
        self._callbacks = ThreadPoolExecutor(1, "mutirao-callbacks")
        self.advisor = Advisor(self.bridge)
        self._batch = batch
        self._trusted = trusted
        # The kinds of calls whose results could not be taken from a neighbour.
        self._kept_home: set[Hashable] = set()
        self._lock = self.bridge.lock
        # Whoever takes a call out of here ends its future.
        self._open: dict[str, Call] = {}
        self._unsent: collections.OrderedDict[Call, Fields] = collections.OrderedDict()
        self._sent = 0
        self.limit = _MAX_SENT
        self._ended = 0
        # How many notes wait for an answer of the master.
        self._untold = 0
        self._gpu_remarks = {
            "HIDDEN_GPUS": 'GPUs that other jobs hold were hidden from a call. If it needs one, pass needs="gpu"',
            "USED_GPUS": 'a call has used a GPU without asking, so others may get that too. Pass needs="gpu"',
        }
        self._is_closed = False
        self._is_over = threading.Event()
        self._process = os.getpid()
        _unfinished.add(self)
        threading.Thread(target=self._watch, name="mutirao-watch", daemon=True).start()

    def set_limit(self, limit: int | None) -> None:
        """Lets at most so many calls run at a time."""
        self.limit = min(limit or _MAX_SENT, _MAX_SENT)
        if self.bridge.local and limit:
            self.bridge.local.provide(limit)

    def workers(self) -> list[Fields]:
        workers = self.bridge.workers()
        shells = [worker["HAS"]["SHELL"] for worker in workers if "SHELL" in worker.get("HAS", {})]
        self.has_own_path = any(shell.get("OWN_PATH") for shell in shells) if shells else None
        return workers

    def own_slots(self) -> int:
        return sum(worker["SLOTS"] for worker in self.workers())

    def begin(self) -> Call:
        with self._lock:
            if self._is_closed or _is_exiting.is_set():
                when = "interpreter shutdown" if _is_exiting.is_set() else "shutdown"
                raise RuntimeError(f"cannot schedule new futures after {when}")
            # No neighbour may be able to guess a key, not even from another one. See `_results.outcome_of`.
            call = Call(self, os.urandom(16).hex())
            self._open[call.key] = call
        return call

    def has_others(self) -> bool:
        """Whether a call besides the one that has just begun may still change the project."""
        return len(self._open) > 1 or isinstance(self.files, MergedFiles) and self.files.is_merging()

    def submit(self, call: Call, job: Fields) -> None:
        with self._lock:
            if call.key in self._open:
                self._unsent[call] = job
        self._send_due()

    def _send_due(self) -> None:
        if not self._unsent:
            return
        with self._lock:
            while self._unsent and self._sent < self.limit:
                call, job = self._unsent.popitem(last=False)
                call.is_sent = True
                self._sent += 1
                if call.kind in self.home.kinds:
                    job = _missing.bound_for_home(job, "")
                elif call.kind in self._at_own_path:
                    self._send_to_own_path(call, job, functools.partial(self._repeat, call, job))
                    continue
                self._send(call, {**job, "LOCAL": True} if call.kind in self._kept_home else job)

    def _send_to_own_path(self, call: Call, job: Fields, otherwise: Callable[[], None]) -> None:
        """Sends a call so that it finds its files by their absolute paths, or calls `otherwise` if that cannot be."""

        def send(relocated: Future[Fields]) -> None:
            if "ERROR" in relocated.result():
                return otherwise()
            with self._lock:
                if self.files and call.key == key and key in self._open:
                    self._send(call, _own_path.relocated(job, relocated.result(), self.files.base))
                    self.bridge.send({"TASK": "RESULT", "KEY": key}, check)

        def check(state: Fields) -> None:
            if call.key == key and _has_no_worker(state):
                self.bridge.withdraw(key)
                otherwise()

        key = call.key
        if isinstance(self.files, MergedFiles):
            self._send(call, _own_path.at_own_path(job))
        elif self.files:
            call.plain_job = job
            self.files.relocated(job["FILES"]).add_done_callback(send)

    def _repeat_at_own_path(self, call: Call, otherwise: Callable[[], None]) -> None:
        """For a call that has used the absolute path of one of its files."""
        with self._lock:
            job = call.job
            is_new = job and not _own_path.is_at_own_path(job) and call.plain_job is None
            if is_new and self.has_own_path is not False and job.get("ATTEMPTS") != 1:
                self._change_key(call)
                return self._send_to_own_path(call, job, otherwise)
        otherwise()

    def _send(self, call: Call, job: Fields) -> None:
        job["ID"] = job["KEY"] = call.key
        call.job = job
        self.advisor.follow(job, bool(self.wheels))
        self.bridge.send(job, functools.partial(self._hear, call))

    def _repeat_at_home(self, call: Call, refusal: UntrustedResultError) -> bool:
        """Sends a call again, for the master's own workers. Returns false if it must not run again."""

        def check(job: Fields) -> None:
            if _has_no_worker(job):
                self.bridge.withdraw(call.key)
                return self.fail(call, refusal)
            is_first = not self._kept_home
            self._kept_home.add(call.kind)
            if is_first:
                note(f"some calls run again on your own workers, and further ones stay there, because {refusal}")

        with self._lock:
            if call.key not in self._open or call.job.get("LOCAL") or call.job.get("ATTEMPTS") == 1:
                return False
            self._change_key(call)
            self._send(call, {**call.job, "LOCAL": True})
            self.bridge.send({"TASK": "RESULT", "KEY": call.key}, check)
        return True

    def _change_key(self, call: Call, key: str | None = None) -> None:
        key = key or secrets.token_hex(16)
        self._open[key] = call
        del self._open[call.key]
        call.key = key

    def _repeat(self, call: Call, job: Fields) -> None:
        with self._lock:
            if call.key in self._open:
                self._change_key(call)
                self._send(call, job)

    def _go_home(self, call: Call, report: Fields, error: BaseException | None, keep: Callable[[], None]) -> None:
        """Repeats a call that has missed or left a file, or whose process had missed it before.

        If that is no use, it fails the call, or calls `keep` if the file is optional.
        """
        job = call.job and (call.plain_job or call.job)
        lacks: _missing.Lack = report["lacks"]
        may_repeat = job.get("ATTEMPTS") != 1

        def without_home() -> None:
            call.without_home = None
            if not lacks.is_certain and not isinstance(error, OSError):
                keep()
            elif lacks.is_inherited and may_repeat and not call.has_own_process:
                call.has_own_process = True
                self._repeat(call, _missing.with_resident(job, key=secrets.token_hex(8), idle_ms=0))
            else:
                self._finish(call, None, _missing.refusal(report, error, self.home.root))

        def check(state: Fields) -> None:
            if call.key == key and _has_no_worker(state) and state.get("CAUSE") != "FAILS_HERE":
                self.bridge.withdraw(key)
                without_home()

        if not job:
            return
        self.home.retire_process_of(job)
        job = _missing.after_loss(job) if report.get("follows_loss") else job
        # No worker has more in the directory of a call than what it is sent.
        is_unsent = self.files and self.files.has_directory and is_within(lacks.path, self.home.root or self.files.base)
        if call.without_home or is_unsent and lacks.kind != "module" and "absolute" not in report or not may_repeat:
            return without_home()
        call.without_home = without_home
        call.lack = report
        self._repeat(call, _missing.bound_for_home(job, "" if lacks.kind == "output" else lacks.path))
        key = call.key
        self.bridge.send({"TASK": "RESULT", "KEY": key}, check)

    def take_back(self, call: Call) -> bool:
        """Lets a call whose job has ended be submitted again. Returns whether it is still open."""
        with self._lock:
            if call.key not in self._open:
                return False
            self._change_key(call)
            call.is_sent = False
            self._sent -= 1
        self._send_due()
        return True

    def _take(self, call: Call) -> bool:
        """Returns whether the call was still open. If so, the caller must end its future and then call `_go_on`."""
        with self._lock:
            if self._open.pop(call.key, None) is None:
                return False
            self._unsent.pop(call, None)
            self._sent -= call.is_sent
            call.files = ()
            call.job = {}
            call.snapshot = call.plain_job = None
            call.without_home = None
            return True

    def _go_on(self) -> None:
        self._send_due()
        if not self._open:
            self.home.tell_of_left(self._is_closed)
            self.advisor.ask(is_last=True)
        if self._is_closed and not self._open and not self._untold:
            self.bridge.end()
            self._is_over.set()

    def fail(self, call: Call, error: BaseException) -> None:
        self._end(call, {}, lambda: (None, error))

    def _end(self, call: Call, job: Fields, outcome: Callable[[], tuple[Any, BaseException | None]]) -> None:
        try:
            value, error = outcome()
        except BaseException as unreadable:
            value, error = None, unreadable
        self.home.tell_of_denial(job)
        report = job.get("report") or _missing.report_of_denial(job)
        directory = call.job.get("PARAMS", {}).get("resident", {}).get("caller_dir", "")
        directory = self.files.base if self.files and report.get("is_relocated") else directory
        judged = functools.partial(self._judged, call, job, value, error)
        self.home.judge(self.bridge, report, directory, error is not None, judged)

    def _judged(self, call: Call, job: Fields, value: Any, error: BaseException | None, report: Fields) -> None:
        if "problem" in report:
            return self._finish(call, None, error or report["problem"])
        if self.files and not self.home.root:
            report = _missing.with_absolute(report, self.files.declares)
        keep = functools.partial(self._deliver, call, job, report, value, error)
        go_home = functools.partial(self._go_home, call, report, error, keep)
        if isinstance(self.files, MergedFiles) and (path := _missing.absolute_in(report, self.files.root)):
            refusal = _own_path.refusal(f"the call has used {path!r}, which has", self.files.root)
            self._at_own_path.update([call.kind] if self.has_own_path else [])
            return self._repeat_at_own_path(call, functools.partial(self.fail, call, refusal))
        if self.files and "absolute" in report:
            return self._repeat_at_own_path(call, go_home)
        if "lacks" in report:
            self._at_own_path.discard(call.kind)
            return go_home()
        if report.get("is_relocated"):
            self._at_own_path.add(call.kind)
        if report.get("is_away"):
            self.home.kinds.discard(call.kind)
            if call.without_home:
                return call.without_home()
            if (request := call.job).get("LOCAL"):
                return self._repeat(call, _missing.bound_for_home(request, None))
        elif call.without_home and job.get("STATUS") == "OK":
            self.home.kinds.add(call.kind)
            self.home.tell_of_lack(call.lack)
        self._deliver(call, job, report, value, error)

    def _deliver(self, call: Call, job: Fields, report: Fields, value: Any, error: BaseException | None) -> None:
        # An exception that the function itself has raised has its traceback as the cause.
        if isinstance(error, UntrustedResultError) and not error.__cause__ and self._repeat_at_home(call, error):
            return
        if isinstance(error, (ClusterError, JobError, SetupError)) and not error.__cause__ and self._replace(call):
            return
        if error is not None and "STATUS" in job:
            self.variables.tell_of_withheld()
        saved = functools.partial(self._saved, call, value, error)
        has_files = "STATUS" in job and call.key in self._open
        if isinstance(self.files, MergedFiles):
            if has_files and (snapshot := call.snapshot) and not job.get("is_merged"):
                merged = functools.partial(self._merged, call, job, saved)
                return self.files.merge(job, snapshot.result()["SET"], len(self._open) == 1, merged)
        elif self.files:
            # Without an answer, only the request tells the layout.
            report = report or {"is_relocated": "project" in call.job.get("PARAMS", ())}
            if self.files.output_dir and has_files:
                return self.files.save(job, report, saved)
            self.home.add_left(self.files.leave(job, "" if report.get("is_relocated") else _checkpoints.WORK))
        self._finish(call, value, error)

    def _merged(self, call: Call, job: Fields, then: Callable[..., None], problem: JobError | None) -> None:
        if problem is None:
            self._on_merged(call, job)
        then(problem)

    def _on_merged(self, call: Call, job: Fields) -> None:
        """Is called once the project has the changes of a call's job."""

    def _saved(self, call: Call, value: Any, error: BaseException | None, problem: JobError | None) -> None:
        if problem is None or not self._replace(call):
            self._finish(call, value, problem if error is None else error)

    def _finish(self, call: Call, value: Any, error: BaseException | None) -> None:
        if self._take(call):
            self._ended += 1
            call.held_during = -1 if self.bridge.may_wait() else self.bridge.handled
            self._send_due()
            try:
                call.set_result(value) if error is None else call.set_exception(error)
            finally:
                self._go_on()

    def wait_until_released(self, call: Call) -> None:
        """Afterwards, the result of a finished call is freed as soon as the program drops it."""
        while call.held_during == self.bridge.handled and self.bridge.may_wait():
            time.sleep(0)

    def call_back(self, callback: Callable[[Future[Any]], object], call: Future[Any]) -> None:
        if not self.bridge.may_wait() or self.turns and threading.current_thread() is self.turns.thread:
            # No thread takes work while the interpreter ends.
            with contextlib.suppress(RuntimeError):
                self._callbacks.submit(Future.add_done_callback, call, callback)
                return
        callback(call)

    def _replace(self, call: Call) -> bool:
        """Returns whether a call whose job has brought no result gets another one."""
        return False

    def _note_gpus(self, job: Fields) -> None:
        """Says once that a call without a GPU could not see one, and once that it has used one."""
        differences = job.get("RESULT", {}).get("DIFFERENCES", ())
        for kind in [kind for kind in self._gpu_remarks if kind in differences]:
            note(self._gpu_remarks.pop(kind))

    def _hear(self, call: Call, job: Fields) -> None:
        # A neighbour can write anything into these, and that must not end the thread that reads.
        with contextlib.suppress(Exception):
            show = call.output.add if "EVENT" in job else call.output.complete
            show(job)
            self._note_gpus(job)
        if "EVENT" in job:
            return
        if job.get("STATUS") == "CANCELLED":
            self.cancel([call])
        elif call.plain_job and "project" in call.job.get("PARAMS", ()) and job.get("CAUSE") == "NO_ENVIRONMENT":
            # The worker could not show the declared files at their own path, and so has not started the call.
            self._at_own_path.discard(call.kind)
            self._repeat(call, call.plain_job)
        elif not _results.has_answer(job):
            self._end(call, job, lambda: (None, _results.failure_of(job, self.timeout)))
        elif job["RESULT"]["ANSWER"] == "" and self.offers.send_again(call):
            return
        elif (answer := job["RESULT"]["ANSWER"]) == "" and self.shares_directory:
            # See `_answers`.
            self._end(call, job, lambda: self._load(job, {}, self.directory / job["JOB_ID"]))
        elif answer is not None:
            self._end(call, job, lambda: self._outcome(job, unpack(base64.b64decode(answer))))
        else:
            # A resumed cell may download the same job while its abandoned call still does.
            path = self.directory / secrets.token_hex(16)
            request = {"TASK": "DOWNLOAD", "JOB_ID": job["JOB_ID"], "NAME": "output", "PATH": str(path)}
            self.bridge.send(request, lambda saved: self._end(call, job, lambda: self._load(job, saved, path)))

    def _load(self, job: Fields, saved: Fields, path: Path) -> tuple[Any, BaseException | None]:
        try:
            if "ERROR" in saved:
                return None, _results.failure_of(saved)
            return self._outcome(job, unpack(path.read_bytes()))
        finally:
            path.unlink(missing_ok=True)

    def _outcome(self, job: Fields, answer: Answer) -> tuple[Any, BaseException | None]:
        """Loads a result. If it needs a package that this program lacks, it tries again with the workers' wheels."""
        if answer.place:
            job["report"] = self.home.read(answer.place)
        if differences := _versions.differences(job, answer.versions):
            self._name_worker(job, differences)
        try:
            return _results.outcome_of(job, answer, self._trusted)
        except ModuleNotFoundError as missing:
            if not _packages.make_importable(self.wheels, str(missing.name)):
                text = (
                    f"job {job['JOB_ID']} has run, but its result needs the module {missing.name}, which is missing "
                    "locally. Install it here too, or return plain values"
                )
                return None, ModuleNotFoundError(text, name=missing.name)
        return self._outcome(job, answer)

    def _name_worker(self, job: Fields, differences: str) -> None:
        def tell(records: Fields) -> None:
            note(_versions.warning(job, records, differences))
            self._untold -= 1
            self._go_on()

        self._untold += 1
        self.bridge.send({"TASK": "RECORDS", "BATCH": self._batch, "WORKER": job.get("WORKER_UUID")}, tell)

    def open_calls(self) -> list[Call]:
        with self._lock:
            return list(self._open.values())

    def cancel(self, calls: list[Call]) -> None:
        """The newest goes first, so that no waiting call takes the slot of a cancelled one."""
        with self._lock:
            taken = [call for call in reversed(calls) if self._take(call)]
            for call in taken:
                if call.is_sent:
                    self.bridge.withdraw(call.key)
        for call in taken:
            call.set_cancelled()
        self._go_on()

    def give_up(self, calls: list[Call]) -> None:
        """For calls whose results the program will not take, as after Ctrl-C or an exception."""
        self.cancel(calls)

    def prepare_exit(self) -> None:
        if isinstance(getattr(sys, "last_value", None), KeyboardInterrupt):
            self.give_up(self.open_calls())

    def cancel_waiting(self) -> None:
        """Cancels the calls that have not started."""
        self.cancel([call for call in self.open_calls() if call.awaits_turn or call in self._unsent])
        if not self.bridge.may_wait():
            return
        started = set()
        page: Fields = {"MORE": True, "JOBS": [{"JOB_ID": None}]}
        # This answer comes when the master has stored all jobs before it, and so has started those that can start.
        for call in self.open_calls()[-1:]:
            self.bridge.ask({"TASK": "RESULT", "KEY": call.key}).result()
        while page.get("MORE"):
            after = page["JOBS"][-1]["JOB_ID"]
            page = self.bridge.ask({"TASK": "RECORDS", "BATCH": self._batch, "AFTER": after}).result()
            started |= {job.get("KEY") for job in page.get("JOBS", []) if _has_started(job)}
        self.cancel([call for call in self.open_calls() if call.key not in started])

    def close(self) -> None:
        """Takes no more calls, and ends the bridge after the last one."""
        if os.getpid() == self._process:
            self._is_closed = True
            self._go_on()

    def join(self) -> None:
        """Waits for the end after `close`. Ctrl-C cancels the calls."""
        if not self.bridge.may_wait():
            return
        try:
            self._is_over.wait()
        finally:
            self.give_up(self.open_calls())
            self._wind_down()

    def _wind_down(self) -> None:
        self.bridge.join()
        # A callback that shuts the executor down cannot wait for itself.
        with contextlib.suppress(RuntimeError):
            self._callbacks.shutdown()
        if self.processes and self.bridge.has_ended_cleanly() and not self._has_given_up:
            self.processes.end()
        self._clean_up()

    def _clean_up(self) -> None:
        if self.turns:
            self.turns.end()
        self._scratch.delete()
        _unfinished.discard(self)

    def _watch(self) -> None:
        """Tells the caller why nothing happens, and fails the calls if no worker has its Python."""
        ended = 0
        previous = told = None
        while not self._is_over.wait(_ASK_LATER if self._ended else _ASK_FIRST):
            self._look_around()
            if self.files and (self.has_own_path is None or self._ended and not self.has_own_path):
                self.workers()
            self.advisor.ask(is_last=False)
            oldest = [call.key for call in self.open_calls()[:1]] if ended == self._ended else []
            ended = self._ended
            job = self.bridge.ask({"TASK": "RESULT", "KEY": oldest[0]}).result() if oldest else {}
            reason = with_keywords(job.get("REASON", "")) if job.get("STATUS") == "QUEUED" else ""
            causes = {job.get("CAUSE"), *job.get("HELP", [])}
            # The first answer may come before the neighbours have answered, or before the workers have reconnected.
            if reason and reason == previous and not causes & _IN_LINE:
                if not self._ended and "NO_PYTHON" in causes and not causes & _MAY_COME:
                    self._fail_all(reason.removeprefix("waits: "))
                elif reason != told:
                    told = reason
                    note(f"job {job['JOB_ID']} {reason if reason.isprintable() else ascii(reason)}")
            previous = reason
        self._wind_down()

    def _look_around(self) -> None:
        """Is called every few seconds, and may wait for the master."""
        self.offers.count_workers()

    def _fail_all(self, reason: str) -> None:
        wanted = " on ".join(self.python_needs)
        with self._lock:
            taken = [call for call in self.open_calls() if self._take(call)]
        for call in taken:
            if call.is_sent:
                self.bridge.withdraw(call.key)
            call.set_exception(NoWorkerError(f"this program needs workers with {wanted}, but {reason}. {_NO_PYTHON}"))
        self._go_on()


def _has_no_worker(job: Fields) -> bool:
    return "ERROR" in job or job["STATUS"] == "QUEUED" and job.get("CAUSE") not in {*_IN_LINE, "AWAITS_ALLOCATION"}


def _has_started(job: Fields) -> bool:
    """A job that has got its slot is still listed as queued until its start is stored."""
    return job["STATUS"] not in ("QUEUED", "DELAYED") or job.get("CAUSE") == "STARTING"


@atexit.register
def _finish_all() -> None:
    """As with other executors, the program ends after its calls, unless Ctrl-C has ended it."""
    _is_exiting.set()
    own = [calls for calls in list(_unfinished) if calls._process == os.getpid()]
    for calls in own:
        calls.prepare_exit()
        calls.close()
    for calls in own:
        calls.join()
