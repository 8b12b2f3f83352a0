"""Observes folders with inotify, which needs no privileges and never delays or interrupts a system call.

It reports what any process of this machine opens, lists and writes, but not which process. It cannot see `stat` or a
failed lookup. Each observed directory of the project is reported as "watched"; the caller compares the others.

A seccomp filter would see more, but would make `sudo` fail in every call. Names in the call's text stand in for failed
lookups.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import functools
import itertools
import os
import select
import struct
import sys
import threading
import time
from collections.abc import Iterator

from .._files._contents import descriptor_of
from ._journal import (
    GIT_HEAD,
    MAX_NAMED_ENTRIES,
    MISSING,
    UNSTABLE,
    Access,
    Project,
    append,
    git_head_of,
    stamp_of,
    stamp_of_code,
)

# From <sys/inotify.h>.
_ACCESS, _MODIFY, _CLOSE_WRITE, _CLOSE_NOWRITE, _OPEN = 0x1, 0x2, 0x8, 0x10, 0x20
_MOVED_FROM, _MOVED_TO, _CREATE, _DELETE = 0x40, 0x80, 0x100, 0x200
_UNMOUNT, _OVERFLOW, _IGNORED, _IS_DIRECTORY = 0x2000, 0x4000, 0x8000, 0x40000000
_NAME_CHANGES = _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE
_EVENTS = _ACCESS | _MODIFY | _CLOSE_WRITE | _CLOSE_NOWRITE | _OPEN | _NAME_CHANGES
_HEADER = struct.Struct("iIII")

# The account has a limited number of instances. This many are left for the calls and for other programs.
_SPARE_INSTANCES = 16

# The most directories of a call that `Opens` watches.
_MAX_OWN = 2000

# The pause between two reads of the event queue, in seconds.
_PAUSE = 0.01


class _Use:
    """What has happened to one file since the last report."""

    opens = 0
    is_read = is_written = is_created = is_unstable = is_unfinished = has_finished_reader = False

    def add(self, mask: int) -> None:
        self.opens += bool(mask & _OPEN) - bool(mask & (_CLOSE_WRITE | _CLOSE_NOWRITE))
        if mask & (_MODIFY | _NAME_CHANGES):
            if self.is_written:
                self.is_unstable |= self.has_finished_reader and not self.is_created
            else:
                # A file that is open besides the writer's descriptor may be mapped, and reading that has no event.
                self.is_unstable = self.is_read or self.opens > bool(mask & _MODIFY)
                self.is_created = bool(mask & _CREATE)
            self.is_written = True
        if mask & (_MODIFY | _CLOSE_WRITE | _NAME_CHANGES):
            self.is_unfinished = bool(mask & _MODIFY)
        self.is_read |= bool(mask & (_ACCESS | _CLOSE_NOWRITE))
        self.has_finished_reader |= bool(mask & _CLOSE_NOWRITE)


def _new_queue(libc: ctypes.CDLL) -> int:
    instances = [libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC) for _ in range(_SPARE_INSTANCES + 1)]
    queue = -1 if -1 in instances else instances[0]
    for spare in set(instances) - {queue, -1}:
        os.close(spare)
    if queue < 0:
        raise OSError("cannot watch files: the inotify instance limit was reached")
    return queue


def events_in(data: bytes) -> Iterator[tuple[int, int, str]]:
    """The watch, the mask and the name of each."""
    end = 0
    while end < len(data):
        watch, mask, _, length = _HEADER.unpack_from(data, end)
        end += _HEADER.size + length
        yield watch, mask, os.fsdecode(data[end - length : end].rstrip(b"\0"))


class Opens:
    """Observes the directory that a call has for itself, so that all events are that call's."""

    def __init__(self) -> None:
        """Raises `OSError` if inotify is not available."""
        self._libc = ctypes.CDLL(None)
        self._queue = _new_queue(self._libc)
        self._version: str | None = None
        self._directories: list[str] = []
        self._watched: dict[int, str] = {}

    def begin(self, top: str, version: str) -> None:
        """Directories with the same `version` have the same entries."""
        if self._version != version:
            self._version = version
            self._directories = [path[len(top) :] for path, _, _ in itertools.islice(os.walk(top), _MAX_OWN + 1)]
        paths = [top + name for name in self._directories] if len(self._directories) <= _MAX_OWN else []
        mask = _OPEN | _MOVED_FROM | _MOVED_TO | _DELETE
        self._watched = {self._libc.inotify_add_watch(self._queue, os.fsencode(path), mask): path for path in paths}

    def end(self) -> list[tuple[str, str]] | None:
        """The actions, as in `_tracing`, with their paths. `None` if some may be missing."""
        watched, self._watched = self._watched, {}
        for watch in watched:
            self._libc.inotify_rm_watch(self._queue, watch)
        found = []
        is_complete = bool(watched) and -1 not in watched
        try:
            while True:
                for watch, mask, name in events_in(os.read(self._queue, 1 << 16)):
                    is_complete &= not mask & _OVERFLOW
                    if watch in watched and mask & _EVENTS:
                        action = "remove" if not mask & _OPEN else "list" if mask & _IS_DIRECTORY else "read"
                        found.append((action, os.path.normpath(os.path.join(watched[watch], name))))
        except OSError as error:
            return found if is_complete and isinstance(error, BlockingIOError) else None


class Watcher:
    def __init__(self, project: Project) -> None:
        """Raises `OSError` if inotify is not available."""
        with open("/proc/sys/fs/inotify/max_user_watches") as limit:
            self._max_watches = int(limit.read()) // (2 * (os.cpu_count() or 1))
        self._libc = ctypes.CDLL(None)
        self._queue = _new_queue(self._libc)
        self._project = project
        self._lock = threading.Lock()
        # Links can give one watch several paths.
        self._paths: dict[int, set[str]] = {}
        self._inodes: dict[str, int] = {}
        markers = os.fsencode(project.markers if project.run_directory else "")
        self._marker_watch = self._libc.inotify_add_watch(self._queue, markers, _CREATE | _DELETE)
        self._markers: set[str] = set()
        self._uses: dict[str, _Use] = collections.defaultdict(_Use)
        self._listed: dict[str, bool] = {}
        self._found: list[Access] = []
        self._is_in_call = False
        self._since = time.time()
        for directory, entries in project.walk(project.roots, self._watch):
            self._complete(directory, entries)
            self._drain()
        self._uses.clear()
        threading.Thread(target=self._follow, name="inotify", daemon=True).start()

    def add(self, folder: str) -> bool:
        """Also observes a folder outside the project. Returns false if it is too large."""
        tree = []
        count = 0
        for directory, entries in self._project.walk([folder], lambda directory: not self.covers(directory)):
            tree.append((directory, entries))
            count += len(entries)
            if count > MAX_NAMED_ENTRIES or len(self._paths) + len(tree) > self._max_watches:
                return False
        with self._lock:
            for directory, entries in tree:
                if self._watch(directory):
                    self._complete(directory, entries)
        return True

    def covers(self, directory: str) -> bool:
        return directory in self._inodes

    def _watch(self, path: str) -> bool:
        real = git_head_of(path.removesuffix(GIT_HEAD)) if path.endswith(GIT_HEAD) else path
        has_room = len(self._paths) < self._max_watches
        watch = self._libc.inotify_add_watch(self._queue, os.fsencode(real), _EVENTS) if has_room else -1
        if watch < 0:
            if os.access(real, os.R_OK):
                self._found.append(Access("lost", ""))
            return False
        self._paths.setdefault(watch, set()).add(path)
        return True

    def _complete(self, directory: str, entries: list[os.DirEntry[str]]) -> None:
        """Events go to the directory of a link's target, and Python reads a module's bytecode instead of its source."""
        others = [entry.path for entry in entries if entry.is_symlink() and os.path.isfile(entry)]
        others += filter(os.path.isdir, [os.path.join(directory, "__pycache__")])
        others += [directory + GIT_HEAD] if os.path.isfile(git_head_of(directory)) else []
        with contextlib.suppress(OSError):
            self._inodes[directory] = os.stat(directory).st_ino
            if all(map(self._watch, others)) and self._project.contains(directory):
                self._found.append(Access("watched", directory))

    def _follow(self) -> None:
        """Keeps the queue from overflowing during a long call."""
        waiter = select.poll()
        waiter.register(self._queue, select.POLLIN)
        while self._queue >= 0:
            waiter.poll()
            time.sleep(_PAUSE)
            with self._lock:
                self._drain()

    def _drain(self) -> None:
        if self._queue < 0:
            return
        try:
            # One read takes the whole queue, unless it almost fills the buffer.
            while self._handle(os.read(self._queue, 1 << 16)) > 1 << 15:
                pass
        except BlockingIOError:
            pass
        except OSError:
            # A call has closed the descriptor.
            self._queue = -1
            self._found.append(Access("lost", ""))

    def _handle(self, events: bytes) -> int:
        for watch, mask, name in events_in(events):
            if mask & (_OVERFLOW | _UNMOUNT):
                self._found.append(Access("lost", ""))
            elif mask & _IGNORED:
                for deleted in self._paths.pop(watch, ()):
                    self._inodes.pop(deleted, None)
            elif watch == self._marker_watch:
                (self._markers.add if mask & _CREATE else self._markers.discard)(name)
            elif mask & _EVENTS:
                for watched in list(self._paths.get(watch, ())):
                    self._note(watched, name, mask)
        return len(events)

    def _note(self, watched: str, name: str, mask: int) -> None:
        path = os.path.join(watched, name) if name else watched
        if watched.endswith("/__pycache__"):
            if name.endswith(".pyc") and mask & _ACCESS:
                self._uses[os.path.join(os.path.dirname(watched), name.partition(".")[0] + ".py")].add(_ACCESS)
            return
        if self._project.ignores(path):
            return
        if mask & _NAME_CHANGES and watched in self._listed:
            self._listed[watched] = False
        if not mask & _IS_DIRECTORY:
            self._uses[path].add(mask)
        elif mask & _ACCESS and not any(marker.startswith(f"{self._inodes.get(path)}-") for marker in self._markers):
            self._listed.setdefault(path, True)
        if mask & (_CREATE | _MOVED_TO):
            self._add_new(path)

    def _add_new(self, path: str) -> None:
        made = [path]
        if os.path.isdir(path):
            for directory, entries in self._project.walk([path], self._watch):
                self._complete(directory, entries)
                made += [entry.path for entry in entries]
            # These were made before their directory was watched.
            for entry in made:
                self._uses[entry].add(_CREATE)
        elif os.path.islink(path) and os.path.isfile(path):
            self._watch(path)
        if self._is_in_call and self._project.run_directory:
            # The next run may begin before this call has ended.
            append(os.path.join(self._project.run_directory, "products"), (Access("call", entry) for entry in made))

    def report(self, begins_call: bool) -> list[Access]:
        """The accesses since the last report. Between calls only reads count, which a background thread may do."""
        with self._lock:
            self._drain()
            uses = list(self._uses.items())
            stamps = {path: _stamp_of_read(path) for path, _ in uses}
            listed = {path: self._project.stamp_of_names(path) for path in self._listed if not begins_call}
            # An edit before a stamp was taken must show in the events.
            self._drain()
            found, self._found = self._found, []
            found += [Access("os-list", path, listed[path] if self._listed[path] else UNSTABLE) for path in listed]
            self._listed.clear()
            for path, use in uses:
                del self._uses[path]
                if not (begins_call and use.is_written):
                    found += self._judge(path, use, stamps[path])
            self._is_in_call = begins_call
            self._since = time.time()
        return found

    def _judge(self, path: str, use: _Use, stamp: str) -> list[Access]:
        if not (use.is_written or use.is_read or _is_open_here(path)):
            # Another call has probably opened it in order to write, so any call that makes it explains this.
            return [Access("os-read", path, stamp, sys.maxsize)]
        if use.is_unstable or not use.is_written:
            return [Access("os-read", path, UNSTABLE if use.is_unstable else stamp, self._since)]
        found = [Access("os-read", path, stamp, time.time())] if use.is_read and stamp != MISSING else []
        # A file that another process is still writing, such as a log, is no output of this call.
        if not use.is_unfinished or _is_open_here(path):
            found.append(Access("os-write", path, stamp_of(path), time.time()))
            found.append(found[-1]._replace(kind="made", time=self._since))
        return found


def _stamp_of_read(path: str) -> str:
    return _stamp_of_version(path, stamp_of(path)) if path.endswith(".py") else stamp_of(path)


@functools.cache
def _stamp_of_version(path: str, _stamp: str) -> str:
    """Reading the source is an event too, so without the cache the watchers would keep each other busy."""
    return stamp_of_code(path)


def _is_open_here(path: str) -> bool:
    with contextlib.suppress(OSError):
        if descriptor_of(os.stat(path)) is not None:
            return True
    with contextlib.suppress(OSError), open("/proc/self/maps", "rb") as maps:
        return os.fsencode(os.path.realpath(path) + "\n") in maps.read()
    return True
