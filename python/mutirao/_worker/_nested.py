"""The calls of an executor that is made inside a call. They run in child processes, within the slots of that call.

As jobs they could wait for ever for the slots that their callers hold, and a confined call reaches no master anyway.
Each child is served by a thread. It reads pickles, and answers with the frames of `_runner`.
"""

from __future__ import annotations

import contextlib
import io
import json
import multiprocessing
import os
import pickle
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from .. import _logs
from .._cluster import _results
from .._pickling import _memmaps, _pickler
from .._pickling._answers import Answer
from .._pickling._shared import Shared
from . import _imports, _initializer, _runner
from ._lifetime import Lifetime
from ._time_limit import TimeLimit

_START = """
import json, os, sys
sys.path[:], sys.argv[:] = json.loads(os.environ.pop("MUTIRAO_PARENT"))
from mutirao._worker._nested import serve
serve()
"""


class _Pickler(_pickler.Pickler):
    def reducer_override(self, value: object) -> Any:
        return _memmaps.reduce(value, True, lambda _: None) or super().reducer_override(value)


def _dump(value: object) -> bytes:
    return _pickler.with_remedies(lambda: _pickler.dump(value, _Pickler), value)


class Children:
    """Takes the place of `Calls`. As with `ProcessPoolExecutor`, a call that runs cannot be cancelled."""

    is_local = True

    def __init__(self, variables: dict[str, str], paths: list[str], initializer: object) -> None:
        """`paths` have further packages. `initializer` is a function with its arguments, or `None`."""
        self._variables = {**os.environ, "RESIDENT_FRAMES": "L", **variables}
        for path in paths:
            for name, first in (("PATH", os.path.join(path, "bin")), ("PYTHONPATH", path)):
                self._variables[name] = os.pathsep.join(filter(None, [first, self._variables.get(name)]))
        # In the command, these would count as files that the call needs.
        self._variables["MUTIRAO_PARENT"] = json.dumps([[*paths, *sys.path], sys.argv], default=str)
        self._command = [sys.executable, "-c", _START]
        key = bytes(multiprocessing.current_process().authkey)
        self._greeting = (key, _imports.Heritage(), initializer and _dump(initializer))
        self._idle: list[subprocess.Popen[bytes]] = []
        self._open: dict[Future[Any], None] = {}
        self._is_closed = False
        self._process = os.getpid()

    def own_slots(self) -> int:
        # With only one, joblib would run the calls in this process.
        return max(int(os.environ.get("JOB_SLOTS", 1)), 2)

    def set_limit(self, limit: int | None) -> None:
        self._threads = ThreadPoolExecutor(limit or self.own_slots(), "mutirao-child")

    def share(self, value: object) -> Shared:
        return Shared(_dump(value), [], [])

    def submit(self, call: object) -> Any:
        """Returns the future of a function with its arguments and keywords."""
        future: Future[Any] = Future()
        try:
            pickled = _dump(call)
        except Exception as error:
            future.set_exception(error)
            return future
        future = self._threads.submit(self._run, (pickled, _logs.settings()))
        self._open[future] = None
        future.add_done_callback(self._open.pop)
        future.add_done_callback(lambda _: self._end_unneeded())
        return future

    def _run(self, call: tuple[bytes, bytes]) -> Any:
        try:
            child = self._idle.pop()
            request = pickle.dumps(call)
        except IndexError:
            child = subprocess.Popen(self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=self._variables)
            request = pickle.dumps(self._greeting) + pickle.dumps(call)
        frames = _exchange(child, request)
        if b"A" in frames and b"L" not in frames:
            self._idle.append(child)
        else:
            _end(child)
        if b"A" not in frames:
            raise _results.CrashError(f"the process of a nested call crashed or timed out (status {child.returncode})")
        status = "NOK" if frames.keys() & {b"R", b"F"} else "OK"
        job = {"ID": "", "JOB_ID": os.getenv("JOB_ID"), "STATUS": status, "RESULT": {"mutirao.origin": {"KEY": ""}}}
        value, error = _results.outcome_of(job, Answer(frames[b"A"]), ())
        if error is not None:
            raise error
        return value

    def _end_unneeded(self) -> None:
        with contextlib.suppress(IndexError):
            while self._is_closed and not self._open:
                _end(self._idle.pop())

    def open_calls(self) -> list[Future[Any]]:
        return list(self._open)

    def cancel(self, calls: list[Future[Any]]) -> None:
        for call in reversed(calls):
            call.cancel()

    give_up = cancel

    def cancel_waiting(self) -> None:
        self.cancel(self.open_calls())

    def close(self) -> None:
        if os.getpid() == self._process:
            self._is_closed = True
            self._threads.shutdown(wait=False)
            self._end_unneeded()

    def join(self) -> None:
        self._threads.shutdown()


def _exchange(child: subprocess.Popen[bytes], request: bytes) -> dict[bytes, bytes]:
    """Passes on what the call prints, and returns its frames by their letters."""
    assert child.stdin and child.stdout
    frames: dict[bytes, bytes] = {}
    pending = ""
    with contextlib.suppress(OSError):
        child.stdin.write(request)
        child.stdin.flush()
    while b"A" not in frames and (kind := child.stdout.read(1)):
        frames[kind] = child.stdout.read(int.from_bytes(child.stdout.read(8), "little"))
        if kind == b"O":
            print(frames[kind].decode(errors="replace"), end="")
        elif kind == b"E":
            pending = _logs.show(pending + frames[kind].decode(errors="replace"))
    return frames


def _end(child: subprocess.Popen[bytes]) -> None:
    # Closing its input would not do, because a forked process may have that pipe open too.
    child.communicate(pickle.dumps(None))


def serve() -> None:
    """The main function of a child."""
    channel = _runner._Channel()
    channel.watch()
    lifetime = Lifetime()
    time_limit = TimeLimit(channel.last_words, channel.flush)
    multiprocessing.current_process().authkey, _, initializer = pickle.load(channel.requests)
    while channel.requests.peek(1) and (request := pickle.load(channel.requests)):
        call, logging = request
        _logs.apply(logging)
        time_limit.begin_call()
        try:
            lifetime.begin_call()
            if initializer:
                _initializer.run(*pickle.loads(initializer))
                initializer = None
            function, args, kwargs = _runner._Loader(io.BytesIO(call)).load()
            reply = b"", _dump(function(*args, **kwargs))
        except BaseException as error:
            reply = _runner._describe(error)
        if not channel.is_owner():
            os._exit(0)
        time_limit.end_call()
        if lifetime.is_over(reply[1]):
            channel.send(_runner._frame(b"L", b""))
        channel.answer(*reply)
