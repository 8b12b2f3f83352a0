"""On a worker that has a copy of the caller's project at the same path: reports what the calls read and list there.

`_missing` compares them with the caller's files.
"""

from __future__ import annotations

import contextlib
import fnmatch
import functools
import os
import sys

from .._cache._journal import Project, hash_of, root_of, stamp_of
from .._code import _sources
from .._software import _wheels
from .._worker import _sandbox, _tracing
from .._worker._workdir import Look, is_within
from . import _contents, _disks

# Larger files, in bytes, are compared only by their size.
_MAX_COMPARED = 1 << 30


def fingerprint_of(path: str, pattern: str | None) -> str:
    """It is equal for equal files on two machines, and empty if there is nothing to compare.

    With a pattern, it stands for the names in a directory that match, except hidden ones and those of tools.
    """
    if pattern is None:
        return _fingerprint(path, stamp) if " " in (stamp := stamp_of(path)) else ""
    names = fnmatch.filter((entry.name for entry in Project([], [], "").entries(path)), pattern)
    visible = sorted(name for name in names if name[0] != ".")
    return hash_of(visible) if visible else ""


@functools.lru_cache(100_000)
def _fingerprint(path: str, stamp: str) -> str:
    size = stamp.split()[0]
    return size if int(size) > _MAX_COMPARED else _contents.content_of(path)


def copy_at(directory: str) -> Copy | None:
    """`directory` is the caller's, which this worker does not share."""
    # A confined process would be blamed for a look at the directories above.
    root = directory if _sandbox.IS_CONFINED else root_of(directory)
    return Copy(directory, root) if directory and _disks.mark_of(root) else None


class Copy:
    def __init__(self, directory: str, root: str) -> None:
        self._directory = directory
        self._root = root
        self._unreported: list[Look] = []
        self._known: set[Look] = set()
        self._written: set[str] = set()
        self._globbed: set[str] = set()
        self._watcher = None
        _tracing.install(self._observe, with_all_reads=True)
        if sys.platform == "linux" and not _sandbox.IS_CONFINED:
            with contextlib.suppress(ImportError, OSError):
                from .._cache._inotify import Watcher

                # Its markers keep the watchers of several processes from taking each other's listings for a call's.
                project = Project([root], [], str(_wheels.cache().parent / "projects" / hash_of(directory) / "copy"))
                os.makedirs(project.markers, exist_ok=True)
                self._watcher = Watcher(project)

    def _observe(self, action: _tracing.Action, path: str, has_worked: bool) -> None:
        if not has_worked or action not in ("read", "name", "write", "list", "match"):
            return
        is_relative = not os.path.isabs(path) and os.getcwd() == self._directory
        path, pattern = os.path.split(path) if action == "match" else (path, "*" if action == "list" else None)
        path = os.path.abspath(path)
        is_of_copy = (is_relative or is_within(path, self._root)) and not _sources.is_installed(path)
        if action == "match":
            self._globbed.add(path)
        if action == "write":
            self._written.update((path, os.path.dirname(path)))
        elif is_of_copy and path not in self._written and "__pycache__" not in path:
            look = Look(path, fingerprint=fingerprint_of(path, pattern), pattern=pattern)
            if look.fingerprint and look not in self._known:
                self._known.add(look)
                self._unreported.append(look)

    def begin_call(self) -> None:
        if self._watcher:
            # The owner of the copy may have used it since the last call.
            self._watcher.report(begins_call=True)

    def end_call(self) -> list[Look]:
        # Any import lists the search path.
        explained = {self._directory, *map(os.path.abspath, sys.path), *self._globbed}
        for access in self._watcher.report(begins_call=False) if self._watcher else ():
            if access.kind == "os-read" and access.time < sys.maxsize and "/.git/" not in access.path:
                self._observe("read", access.path, True)
            elif access.kind == "os-list" and access.path not in explained:
                self._observe("list", access.path, True)
        looks, self._unreported = self._unreported, []
        return looks
