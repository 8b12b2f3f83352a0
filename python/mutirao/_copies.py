"""On a worker that has a copy of the caller's project at the same path: reports which of its files the calls read.

`_home` compares them with the caller's files.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys

from . import _contents, _sandbox, _sources, _spies
from ._place import Look, is_within
from ._project import Project, root_of, stamp_of

# Larger files, in bytes, are compared only by their size.
_MAX_COMPARED = 1 << 30


def fingerprint_of(path: str) -> str:
    """It is equal for equal files on two machines, and empty for anything but a readable file."""
    return _fingerprint(path, stamp) if " " in (stamp := stamp_of(path)) else ""


@functools.lru_cache(100_000)
def _fingerprint(path: str, stamp: str) -> str:
    size = stamp.split()[0]
    return size if int(size) > _MAX_COMPARED else _contents.content_of(path)


def copy_at(directory: str) -> Copy | None:
    """`directory` is the caller's, which this worker does not share."""
    # A confined process would be blamed for a look at the directories above.
    root = directory if _sandbox.IS_CONFINED else root_of(directory)
    return Copy(directory, root) if directory and os.access(root, os.R_OK) else None


class Copy:
    def __init__(self, directory: str, root: str) -> None:
        self._directory = directory
        self._root = root
        # The fingerprint of each file that was read and is not reported yet, and the files that need no report.
        self._read: dict[str, str] = {}
        self._known: set[str] = set()
        self._watcher = None
        _spies.install(self._observe, with_all_reads=True)
        if sys.platform == "linux" and not _sandbox.IS_CONFINED:
            with contextlib.suppress(ImportError, OSError):
                from ._inotify import Watcher

                self._watcher = Watcher(Project([root], [], ""))

    def _observe(self, action: _spies.Action, path: str, has_worked: bool) -> None:
        if not has_worked or action not in ("read", "name", "write"):
            return
        is_relative = not os.path.isabs(path) and os.getcwd() == self._directory
        path = os.path.abspath(path)
        if path not in self._known and (is_relative or is_within(path, self._root)) and not _sources.is_installed(path):
            self._known.add(path)
            if action != "write" and "__pycache__" not in path:
                self._read[path] = fingerprint_of(path)

    def begin_call(self) -> None:
        if self._watcher:
            # The owner of the copy may have used it since the last call.
            self._watcher.report(begins_call=True)

    def end_call(self) -> list[Look]:
        for access in self._watcher.report(begins_call=False) if self._watcher else ():
            if access.kind == "os-read" and access.time < sys.maxsize and "/.git/" not in access.path:
                self._observe("read", access.path, True)
        read, self._read = self._read, {}
        return [Look(path, fingerprint=fingerprint) for path, fingerprint in read.items() if fingerprint]
