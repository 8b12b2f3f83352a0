"""A conversation with a master, through `mutirao tool bridge`. That repeats each request until it has an answer.

The package has no sockets of its own, so credentials, TLS and files are implemented once. The child process also reads
on while Python is busy, and cancels the calls if Python is killed.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import json
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any, cast

from .._console import note
from .._errors import ClusterError
from . import _local
from ._keywords import with_keywords
from ._lasting import LastingCluster
from ._program import APART, program

Fields = dict[str, Any]

# It holds the longest line, so that Ctrl-C never leaves half of one behind.
_BUFFER = 256 << 10

# With so many requests open, further ones are gathered for so many seconds. The master then stores them together.
_GATHER_FROM = 256
_GATHER_FOR = 0.02

# Answers are then gathered too, for so many seconds, unless the last read may have found the pipe full.
_READ_PAUSE = 0.01
_FULL_READ = 4 << 10 if sys.platform == "win32" else 16 << 10

_encode = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode
_parse = json.JSONDecoder().raw_decode


class Bridge:
    """Callbacks run on the thread that reads. Each request gets exactly one final answer, unless it is withdrawn."""

    def __init__(self, to: str | None, batch: str | None = None, keeps_jobs: bool = False) -> None:
        """Starts a cluster on this machine if none is named, configured or running. Raises `ClusterError`."""
        self.local: _local.Cluster | None = None
        # How often another master has taken over the new calls.
        self.moves = 0
        # How many lines the thread that reads has finished with.
        self.handled = 0
        self._options = [f"--batch={batch}"] if batch else []
        if keeps_jobs:
            self._options.append("--keep-jobs")
        self._numbers = itertools.count()
        self._open: dict[str, Callable[[Fields], None]] = {}
        # The garbage collector may cancel calls on a thread that holds it. With two locks, that could deadlock.
        self.lock = threading.RLock()
        self._is_gathering = False
        self._failure: str | None = None
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        first = self._start([f"--to={to}"] if to else [], None)
        if first.get("EVENT") == "NO_CLUSTER":
            self.local = LastingCluster(batch) if batch and keeps_jobs else _local.cluster()
            first = self._start([], self.local.variables)
        if first.get("EVENT") != "READY":
            raise ClusterError(f"{with_keywords(first.get('DETAIL') or self._last_words())}; nothing was submitted")
        # The variables of this program that `--inherit-env` leaves out.
        self.not_inherited: list[str] = first["NOT_INHERITED"]
        # The umask that this program's jobs get. None on Windows.
        self.umask: int | None = first.get("UMASK")
        # Lets a worker tell the directory in which the bridge has started from a copy.
        self.directory: Fields | None = first.get("DIRECTORY")
        self._reader = threading.Thread(target=self._read, name="mutirao", daemon=True)
        self._reader.start()

    def _start(self, options: list[str], variables: dict[str, str] | None) -> Fields:
        command = [program(), "tool", "bridge", *self._options, *options]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, _BUFFER, None, pipe, pipe, self._errors, env=variables, **APART)
        assert self._process.stdin and self._process.stdout
        self._requests = self._process.stdin
        self._answers = self._process.stdout
        first: Fields = json.loads(self._answers.readline() or "{}")
        if first.get("EVENT") != "READY":
            self._process.communicate()
        return first

    def _last_words(self) -> str:
        with self._errors as errors:
            errors.seek(0)
            text = errors.read().decode(errors="replace").strip().removeprefix("error: ")
        return text.partition("\n\n")[0] or "the connection to the master was closed"

    def send(self, request: Fields, on_answer: Callable[[Fields], None] = lambda _: None) -> None:
        """`on_answer` also gets the output of a job. If the bridge has failed, the answer has `"ERROR":"BROKEN"`."""
        request_id = request.setdefault("ID", str(next(self._numbers)))
        line = _encode(request).encode() + b"\n"
        with self.lock:
            failure = self._failure
            if failure is None:
                self._open[request_id] = on_answer
                # If the process has ended, the thread that reads answers this request too.
                with contextlib.suppress(OSError, ValueError):
                    self._requests.write(line)
                    if len(self._open) < _GATHER_FROM:
                        self._requests.flush()
                    elif not self._is_gathering:
                        self._flush_soon()
        if failure is not None:
            on_answer({"ERROR": "BROKEN", "DETAIL": failure})

    def _flush_soon(self) -> None:
        def flush() -> None:
            with self.lock, contextlib.suppress(OSError, ValueError):
                self._is_gathering = False
                self._requests.flush()

        try:
            threading.Timer(_GATHER_FOR, flush).start()
            self._is_gathering = True
        except RuntimeError:
            # No thread can start while the interpreter ends.
            flush()

    def ask(self, request: Fields) -> Future[Fields]:
        answer: Future[Fields] = Future()
        self.send(request, answer.set_result)
        return answer

    def workers(self) -> list[Fields]:
        """Those of the master. It is empty if the token may not list them."""
        workers: list[Fields] = []
        page: Fields = {"MORE": True}
        while page.get("MORE"):
            page = self.ask({"TASK": "WORKERS", "AFTER": workers[-1]["WORKER_UUID"] if workers else None}).result()
            workers += page.get("WORKERS", [])
        return workers

    def forget(self, key: str) -> None:
        """The SUBMIT of this job gets no answer."""
        self._open.pop(key, None)

    def withdraw(self, key: str) -> None:
        """Cancels a job. Its SUBMIT gets no answer."""
        self.forget(key)
        self.send({"TASK": "CANCEL", "KEY": key})

    def may_wait(self) -> bool:
        """False in a callback, where no answer can arrive."""
        return threading.current_thread() is not self._reader

    def _lines(self) -> Iterator[bytes]:
        """Waking this thread and the user's for each answer would cost more than handling the answer."""
        while chunk := cast(io.BufferedReader, self._answers).read1(_BUFFER):
            yield from io.BytesIO(chunk if chunk.endswith(b"\n") else chunk + self._answers.readline())
            if len(self._open) >= _GATHER_FROM and len(chunk) < _FULL_READ:
                time.sleep(_READ_PAUSE)

    def _read(self) -> None:
        failure = None
        for line in self._lines():
            fields = _parse(line.decode())[0] if line.endswith(b"\n") else {}
            event = fields.get("EVENT")
            if event == "FAILED" or event == "AWAY" and self.local:
                failure = fields["DETAIL"]
                self.end()
                break
            if event == "AWAY" and self._open:
                note(f"waiting for the master; the calls resume when it is back: {fields['DETAIL']}")
            if event == "WAITING":
                note(f"the master is not accepting calls now, so they wait: {ascii(fields['DETAIL'])}")
            if event == "NOTE":
                note(with_keywords(fields["DETAIL"]))
            if event == "MOVED":
                self.moves += 1
                note(fields["DETAIL"])
            on_answer = self._open.get(fields.get("ID", "")) if event else self._open.pop(fields.get("ID", ""), None)
            if on_answer:
                on_answer(fields)
            del on_answer, fields
            self.handled += 1
        self.end()
        self._answers.close()
        self._process.wait()
        last_words = self._last_words()
        with self.lock:
            self._failure = failure or last_words
        while self._open:
            with contextlib.suppress(KeyError):
                self._open.popitem()[1]({"ERROR": "BROKEN", "DETAIL": self._failure})
            self.handled += 1

    def end(self) -> None:
        """Cancels the jobs that are still awaited, unless it keeps jobs. It does not wait."""
        # A forked child may have the pipe open too, so an empty line says that nothing follows.
        with self.lock, contextlib.suppress(OSError, ValueError), self._requests:
            self._requests.write(b"\n")

    def has_ended_cleanly(self) -> bool:
        """Whether the masters have confirmed all requests, including the cancellations."""
        return self._process.returncode == 0

    def join(self) -> None:
        if self.may_wait():
            self._reader.join()
