"""Tells the caller whether its project has changed since it was sent. A call must see what was written before it.

Comparing the times of all files takes too long for each call, so on Linux the kernel reports this machine's changes.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import stat
import struct
import sys
import time
import weakref
from collections.abc import Iterable, Iterator

from . import _disks

# From <sys/inotify.h>: a file was modified, got other attributes, was closed after writing, moved, made or deleted.
_EVENTS = 0x2 | 0x4 | 0x8 | 0x40 | 0x80 | 0x100 | 0x200
_HEADER = struct.Struct("iIII")

# For a file that is sent: its size, modification time and change time. Of other entries only the name counts.
_Stamps = dict[str, tuple[int, ...]]


class Changes:
    def __init__(self, root: str) -> None:
        self._root = root
        self._sent: set[str] = set()
        self._stamps: _Stamps = {}
        self._sent_at = 0
        self._is_certain = False
        self._due = 0.0
        self._watched: dict[int, str] = {}
        self._libc = ctypes.CDLL(None) if sys.platform == "linux" else None
        self._queue = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC) if self._libc else -1
        self._sees_all = self._queue >= 0
        if self._sees_all:
            weakref.finalize(self, os.close, self._queue)

    def begin_upload(self) -> None:
        self._has_events()
        self._is_certain = False
        self._stamps = self._look()
        self._sent_at = time.time_ns()
        with contextlib.suppress(OSError):
            self._sent_at += int(1e9 * _disks.clock_lead(self._root, os.stat(self._root)))

    def end_upload(self, names: Iterable[str]) -> None:
        """Takes the entries that were sent, with a character for each byte."""
        self._sent = {os.path.normpath(f"{self._root}/{os.fsdecode(name.encode('latin-1'))}") for name in names}
        before, self._stamps = self._stamps, self._look()
        for path, stamp in self._stamps.items():
            self._is_certain |= bool(stamp) and stamp != before.get(path) and stamp[-1] > self._sent_at

    def has_any(self, is_first: bool) -> bool:
        """`is_first`: no other call is open. The kernel does not report memory maps and other machines."""
        if self._is_certain or self._has_events():
            return True
        return (is_first or not self._sees_all or time.monotonic() >= self._due) and self._look() != self._stamps

    def _look(self) -> _Stamps:
        begun = time.monotonic()
        stamps: _Stamps = {}
        directories = [self._root]
        for directory in directories:
            self._watch(directory)
            with contextlib.suppress(OSError):
                for entry in [entry for entry in os.scandir(directory) if entry.name != "__pycache__"]:
                    stamps[entry.path] = ()
                    if entry.path in self._sent and (entry.is_dir() or entry.is_file()):
                        found = _disks.current_stat(entry.path)
                        if entry.is_symlink():
                            self._watch(entry.path)
                        if stat.S_ISDIR(found.st_mode):
                            directories.append(entry.path)
                        else:
                            stamps[entry.path] = found.st_size, found.st_mtime_ns, found.st_ctime_ns
        self._due = begun + 10 * (time.monotonic() - begun)
        return stamps

    def _watch(self, path: str) -> None:
        if self._libc and self._sees_all:
            watch = self._libc.inotify_add_watch(self._queue, os.fsencode(path), _EVENTS)
            self._sees_all = watch >= 0 or not os.path.exists(path)
            if not os.path.islink(path) or watch not in self._watched:
                self._watched[watch] = path

    def _has_events(self) -> bool:
        has_some = False
        with contextlib.suppress(OSError):
            while self._queue >= 0 and (events := os.read(self._queue, 1 << 16)):
                for watch, name in _events_in(events):
                    path = os.path.join(self._watched.get(watch, ""), name)
                    has_some |= name != "__pycache__" and (path in self._sent or path not in self._stamps)
        return has_some


def _events_in(data: bytes) -> Iterator[tuple[int, str]]:
    """The watch and the name of each."""
    end = 0
    while end < len(data):
        watch, _, _, length = _HEADER.unpack_from(data, end)
        end += _HEADER.size + length
        yield watch, os.fsdecode(data[end - length : end].rstrip(b"\0"))
