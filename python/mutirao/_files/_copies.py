"""On a worker that has a copy of the caller's project at the same path: reports what the calls read and list there.

`_missing` compares them with the caller's files.
"""

from __future__ import annotations

import fnmatch
import functools
import os
import re
import sys
from typing import NamedTuple

from .._cache._journal import hash_of, names_in, version_of
from .._code import _sources
from .._worker import _sandbox, _tracing
from .._worker._observer import Use
from .._worker._workdir import is_within
from . import _contents, _disks
from ._root import root_of

# Editors and other tools make these on their own.
_OF_TOOLS = re.compile(r"\..*|__pycache__|.*\.ipynb|.*~|#.*#|mutirao-(calls|local)-\w+")

# Larger files, in bytes, are compared only by their size.
_MAX_COMPARED = 1 << 30


class Look(NamedTuple):
    """What was read in the copy, or listed with this pattern."""

    path: str
    fingerprint: str
    pattern: str | None


def fingerprint_of(path: str, pattern: str | None) -> str:
    """It is equal for equal files on two machines, and empty if there is nothing to compare.

    With a pattern, it stands for the names in a directory that match, except hidden ones and those of tools.
    """
    if pattern is None:
        return _fingerprint(path, version) if " " in (version := version_of(os.path.realpath(path))) else ""
    visible = sorted(name for name in fnmatch.filter(names_in(path), pattern) if not _OF_TOOLS.fullmatch(name))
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
        _tracing.install(self._observe, with_all_reads=True)

    def has(self, path: str) -> bool:
        return is_within(path, self._root)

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
            look = Look(path, fingerprint_of(path, pattern), pattern)
            if look.fingerprint and look not in self._known:
                self._known.add(look)
                self._unreported.append(look)

    def end_call(self, uses: list[Use]) -> list[Look]:
        """`uses` also have those of compiled code and commands."""
        # Any import lists the search path.
        explained = {self._directory, *map(os.path.abspath, [*sys.path, *sys.path_importer_cache]), *self._globbed}
        loaded = {file for file, _ in _sources.loaded().values()} if uses else set()
        for use in uses:
            if use.is_changed:
                self._observe("write", use.path, True)
        for use in uses:
            if use.is_read and "/.git/" not in use.path and use.path not in loaded:
                self._observe("read", use.path, True)
            elif use.names is not None and use.path not in explained:
                self._observe("list", use.path, True)
        looks, self._unreported = self._unreported, []
        return looks
