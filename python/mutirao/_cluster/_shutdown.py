"""Lets `shutdown` end an executor's processes on this machine normally, and wait for them.

Both sides use these files in the caller's private directory, so it works only for unconfined processes of the same
user, and not on Windows. Other processes exit when their worker finds them idle.

```text
exit            a FIFO that becomes readable when the processes are to exit
processes       their ids; a living process locks the byte whose offset is its id
stdout, stderr  what they print while they exit
shared-memory   the names of the blocks that calls have created, which now last as long as the caller
```
"""

from __future__ import annotations

import contextlib
import importlib
import os
import select
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

from .. import _logs
from .._code import _import_hooks
from .._console import note, show

if sys.platform != "win32":
    import fcntl

# After so many seconds, `shutdown` says what it waits for, and then gives up.
_NOTE_AFTER = 10
_GIVE_UP_AFTER = 60

_STREAMS = {1: "stdout", 2: "stderr"}


class Processes:
    """The caller's side."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        if sys.platform != "win32":
            with contextlib.suppress(OSError):
                os.mkfifo(directory / "exit")

    def end(self) -> None:
        """Returns when all have exited. Any thread may call it, also repeatedly, once no call is running."""
        path = self._directory / "processes"
        with self._lock, contextlib.suppress(OSError), path.open("r+b") as file:
            path.unlink()
            living = [pid for pid in map(int, file.read().split()) if _is_locked(file, pid)]
            with open(self._directory / "exit", "r+b", buffering=0) as fifo:
                fifo.write(b"x")
            if slow := _wait(living, lambda pid: _is_locked(file, pid), _NOTE_AFTER):
                note(
                    f"waiting for the threads and exit handlers of process {', '.join(map(str, slow))}; "
                    f"after {_GIVE_UP_AFTER} s it is killed, and its files may be incomplete"
                )
                _wait(slow, lambda pid: _is_locked(file, pid), _GIVE_UP_AFTER - _NOTE_AFTER)
            # The kernel releases this lock a moment before the other resources of a process.
            _wait(living, _exists, 2)
            for name in (self._directory / "shared-memory").read_text().split():
                # Attaching to a block that still exists makes this program delete it when it ends.
                with contextlib.suppress(OSError):
                    importlib.import_module("multiprocessing.shared_memory").SharedMemory(name[1:]).close()
            for stream in _STREAMS.values():
                if text := (self._directory / stream).read_text("utf-8", "replace"):
                    show(stream, _logs.show(text) if stream == "stderr" else text)


def _wait(pids: list[int], is_alive: Callable[[int], bool], seconds: float) -> list[int]:
    """Returns those that are still alive after that time."""
    until = time.monotonic() + seconds
    while (pids := list(filter(is_alive, pids))) and time.monotonic() < until:
        time.sleep(0.005)
    return pids


def _is_locked(file: IO[bytes], pid: int) -> bool:
    with contextlib.suppress(BlockingIOError, PermissionError):
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, pid)
        return False
    return True


def _exists(pid: int) -> bool:
    with contextlib.suppress(OSError):
        os.kill(pid, 0)
        return True
    return False


class Requests:
    """The side of a process: the lines from its worker, until either that or the caller ends the process."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._directory = ""
        self._fifo: int | None = None
        self._outputs: dict[int, int] = {}
        self._blocks: int | None = None
        _import_hooks.after_import("multiprocessing.resource_tracker", self._spare_shared_memory)

    def _spare_shared_memory(self, tracker: Any) -> None:
        """The tracker would delete each block that this process has used. The standard pool has only the caller's."""
        register, unregister = tracker.register, tracker.unregister
        tracked: set[str] = set()

        def register_own(name: str, kind: str) -> None:
            is_created = kind == "shared_memory" and sys._getframe(1).f_locals.get("create")
            if is_created and self._blocks is not None:
                os.write(self._blocks, f"{name}\n".encode())
            elif is_created or kind != "shared_memory":
                tracked.add(name)
                register(name, kind)

        def unregister_own(name: str, kind: str) -> None:
            if name in tracked or kind != "shared_memory":
                tracked.discard(name)
                unregister(name, kind)

        tracker.register, tracker.unregister = register_own, unregister_own

    def register(self, directory: str) -> None:
        """Takes the caller's private directory, or an empty string if this process cannot use that."""
        if directory and not self._directory and sys.platform != "win32":
            self._directory = directory
            with contextlib.suppress(OSError):
                self._fifo = os.open(os.path.join(directory, "exit"), os.O_RDWR)
                processes = self._append_to("processes")
                fcntl.lockf(processes, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, os.getpid())
                os.write(processes, b"%d\n" % os.getpid())
                self._blocks = self._append_to("shared-memory")
                self._outputs = {descriptor: self._append_to(name) for descriptor, name in _STREAMS.items()}

    def _append_to(self, name: str) -> int:
        return os.open(os.path.join(self._directory, name), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def __iter__(self) -> Iterator[bytes]:
        worker = self._stream.fileno()
        # The worker sends a line only after the previous answer, so none can wait unseen in the buffer.
        while self._fifo is None or worker in select.select([worker, self._fifo], [], [])[0]:
            if not (line := self._stream.readline()):
                break
            yield line
        for descriptor, file in self._outputs.items():
            os.dup2(file, descriptor)


def c_stdout_flusher() -> Callable[[], object]:
    """Returns a function that flushes the C library's `stdout`, which otherwise keeps its text until the exit."""
    try:
        import ctypes

        library = ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None)
        # Flushing all streams would wait for a thread that is reading one of them.
        stream = ctypes.c_void_p.in_dll(library, "stdout") if sys.platform == "linux" else None
        return lambda: library.fflush(stream)
    except (ImportError, OSError, ValueError):
        return lambda: None
