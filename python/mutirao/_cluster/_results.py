"""Turns what a master says about the job of a call into its output, its value or its exception."""

from __future__ import annotations

import base64
import contextlib
import datetime
import functools
import linecache
import re
from collections.abc import Collection
from concurrent.futures.process import BrokenProcessPool
from typing import Any

from .. import _logs
from .._console import note, show
from .._errors import ClusterError, JobError, RemoteTraceback, SetupError, UntrustedResultError, remote_error
from .._pickling import _data
from .._pickling._answers import Answer
from .._pickling._arguments import sources
from ._bridge import Fields
from ._keywords import with_keywords

# How `faulthandler` begins to show the stacks of all threads.
_STACKS = re.compile(r"Timeout \([\d:.]+\)!\n|Fatal Python error: ")

_OWN_FRAME = re.compile(r'(?m)^  File ".*[/\\](mutirao[/\\]_worker[/\\]\w+|lib[/\\]run)\.py", .*\n')
_IDLE_THREAD = re.compile(r'(?m)^(Current t|T)hread 0x.*\n(  File ".*[/\\]threading\.py", .*\n)*(\n|\Z)')


class CrashError(JobError, BrokenProcessPool):
    """The process of a call has died. The executor keeps working."""


class Output:
    """Prints what a call prints, each byte of an attempt once."""

    # The start of a log record whose end is still to come.
    _pending = ""
    # The stacks after a crash or a timeout. They are shown once they are complete, without the frames of this package.
    _stacks = ""

    def __init__(self) -> None:
        self._attempt = 0
        self._shown = {"stdout": 0, "stderr": 0}

    def _begin(self, attempt: int) -> None:
        if attempt != self._attempt:
            self._show_stacks()
            self._attempt = attempt
            self._pending = ""
            self._shown = dict.fromkeys(self._shown, 0)

    def add(self, event: Fields) -> None:
        self._begin(event["ATTEMPT"])
        data = base64.b64decode(event["DATA_BASE64"]) if "DATA_BASE64" in event else event["DATA"].encode()
        # `AT` is the offset of this data in the attempt's output. If it lies beyond what was shown, a lost connection
        # has dropped some output. The data is then skipped, and `complete` prints the rest from the job's result.
        repeated = sum(self._shown.values()) - event.get("AT", sum(self._shown.values()))
        if repeated >= 0:
            self._show(event["STREAM"], data[repeated:])

    def complete(self, answer: Fields) -> None:
        result = answer.get("RESULT")
        has_output = isinstance(result, dict) and (result.get("STDOUT") or result.get("STDERR"))
        if not result or not has_output or answer.get("CAUSE") == "SETUP_FAILED":
            return self._show_stacks() if self._stacks else None
        self._begin(answer["ATTEMPT"])
        for stream, shown in self._shown.items():
            name = stream.upper()
            end = base64.b64decode(result.get(f"{name}_BASE64", "")) or result.get(name, "").encode()
            missed = result.get(f"{name}_LEFT_OUT", 0) - shown
            if missed > 0:
                note(f"{missed} bytes are left out; see: mutirao job show {answer['JOB_ID']}")
            self._show(stream, end[max(-missed, 0) :])
        self._show_stacks()

    def _show_stacks(self) -> None:
        stacks, self._stacks = self._stacks, ""
        _logs.show(_IDLE_THREAD.sub("", _OWN_FRAME.sub("", stacks)))

    def _show(self, stream: str, data: bytes) -> None:
        if data:
            self._shown[stream] += len(data)
            text = data.decode(errors="replace")
            if stream == "stderr" and (warning := re.search(r"mutirao: warning: (the sandbox .*)\n\Z", text)):
                text = text[: warning.start()]
                _note_once(warning[1])
            if stream == "stderr":
                start = 0 if self._stacks else found.start() if (found := _STACKS.search(text)) else len(text)
                self._stacks += text[start:]
                self._pending = _logs.show(self._pending + text[:start])
            else:
                show(stream, text)


@functools.lru_cache
def _note_once(text: str) -> None:
    """A worker repeats its warning for every later call of a process."""
    note(text)


def has_answer(job: Fields) -> bool:
    """Whether the function has returned or raised."""
    result = job.get("RESULT")
    # A worker removes `EXIT` if the job fails afterwards, because of its outputs or its datasets.
    return job.get("STATUS") in ("OK", "NOK") and isinstance(result, dict) and "ANSWER" in result and "EXIT" in result


def failure_of(job: Fields, timeout: float | None = None) -> Exception:
    """The exception for a job without an answer. `timeout`: that of its call, in seconds."""
    if "ERROR" in job:
        return ClusterError(with_keywords(job["DETAIL"]))
    reason = with_keywords(job.get("REASON", "no reason was given"))
    result = job.get("RESULT") or {}
    if timeout and re.search(r"Timeout \([\d:.]+\)!\n", result.get("STDERR", "")):
        limit = datetime.timedelta(seconds=timeout)
        return JobError(f"job {job['JOB_ID']} had no result within its timeout of {limit}, and was stopped")
    if job.get("CAUSE") == "SETUP_FAILED":
        return SetupError(f"{reason}\n{result.get('STDOUT', '')}{result.get('STDERR', '')}".strip())
    has_ended = "EXIT" in result or "SIGNAL" in result or ("STDERR" in result and job.get("CAUSE") == "OTHER")
    kind = CrashError if has_ended and "ANSWER" not in result else JobError
    return kind(f"job {job['JOB_ID']} is {job['STATUS']}: {reason}")


def outcome_of(job: Fields, answer: Answer, trusted: Collection[str]) -> tuple[Any, BaseException | None]:
    """The value or the exception in the answer of a job."""
    origin = job["RESULT"].get("mutirao.origin")
    # Only the master of the job knows its key, so no neighbour can have written this.
    is_known = isinstance(origin, dict) and str(origin.get("KEY")).endswith(job["ID"])
    neighbour = origin.get("NEIGHBOUR") if is_known else None
    circle = origin.get("CIRCLE") if is_known else None
    names = [neighbour, f"@{circle}"] if circle else [neighbour]
    is_trusted = is_known and (neighbour is None or any(name in trusted for name in names))
    try:
        value = _data.load(answer.pickled) if is_trusted else _data.load_data(answer.pickled)
        if answer.is_described:
            from .._pickling import _dataframes

            value = _dataframes.rebuild(value)
    except _data.NotData as what:
        if answer.is_described:
            advice = "pass packages= to send your versions of pandas and pyarrow, or neighbours=False"
            return None, UntrustedResultError(f"the result of job {job['JOB_ID']} holds {what}; {advice}")
        if not is_known:
            advice = "its master does not report which lab ran the job; return plain data"
            return None, UntrustedResultError(f"the result of job {job['JOB_ID']} holds {what}, and {advice}")
        choices = " or ".join(f"trust=[{name!r}]" for name in names)
        return None, UntrustedResultError(
            f"the result of job {job['JOB_ID']} comes from the neighbour {neighbour} and holds {what}, whose loading "
            f"could run code here. Return plain data, such as numbers, lists, arrays or data frames of those; or pass "
            f"{choices} to allow that, or neighbours=False to use no neighbour"
        )
    if job["STATUS"] == "OK":
        return value, None
    name, text, trace, exception, *bases = value
    error: BaseException = remote_error(str(name), str(text), *map(str, bases))
    if is_trusted and exception is not None:
        # Many exceptions cannot be built again from their `args`.
        with contextlib.suppress(Exception):
            error = loaded if isinstance(loaded := _data.load(exception), BaseException) else error
    where = f" at the neighbour {neighbour}" if neighbour else ""
    error.__cause__ = RemoteTraceback(f"in job {job['JOB_ID']}{where}\n{_with_source(trace)}".rstrip())
    return None, error


def _with_source(trace: str) -> str:
    """Adds the lines of code that the worker could not show, because it lacks their file."""

    def complete(place: re.Match[str]) -> str:
        line = linecache.getline(place[1], int(place[2])).strip() if place[1] in sources else ""
        return f"{place[0]}    {line}\n" if line else place[0]

    return re.sub(r'(?m)^  File "(.*)", line (\d+), in .*\n(?!    )', complete, trace)
