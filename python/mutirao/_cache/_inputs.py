"""With `update=True`: records which of its declared files a call has used, and tells whether one of those has changed.

Each upload has a *manifest* with the content of every entry, which the run directory keeps. A use is an access of the
kind "input", with the entry's name as its path, and one of these as its stamp:

| use | what counts |
|---|---|
| content | any change of the entry |
| exists | its appearance or removal |
| written | a change of the entry that it has replaced |
| match | the appearance or removal of a name that matches this pattern |
| each | a change of a file that was in this directory |
| tree | any change at or below it |

With "os-" before it, a use counts only for native calls. A worker that cannot watch its files reports "os-tree".
"""

from __future__ import annotations

import collections
import contextlib
import fnmatch
import gzip
import json
import os
import posixpath
import sys
import unicodedata
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from .._worker import _sandbox
from .._worker._workdir import is_within
from ._journal import Access

if TYPE_CHECKING:
    from ._inotify import Opens

# By name: "d" for a directory, "f" with a hash for a file, and "l" with the target for a link.
Manifest = dict[str, str]

# The entry for all datasets that are read in place.
IN_PLACE = "/"

# A process without a journal repeats its uses in each answer, so it names at most so many per directory, and in all.
_MAX_IN_DIRECTORY = 100
_MAX_USES = 1000

# As in Linux, the most links in one path.
_MAX_LINKS = 40

_USES = {"exists": "exists", "name": "exists", "mention": "os-exists", "write": "written", "remove": "tree"}


class Uses:
    """The side of a worker's process."""

    def __init__(self) -> None:
        self._base = self._top = ""
        self._seen: set[tuple[str, str]] = set()
        self._reported: set[tuple[str, str]] = set()
        self._counts: collections.Counter[str] = collections.Counter()
        self._opens: Opens | None = None
        if sys.platform == "linux" and not _sandbox.IS_CONFINED:
            with contextlib.suppress(ImportError, OSError):
                from ._inotify import Opens

                self._opens = Opens()

    def begin(self, base: str, top: str, manifest: str) -> None:
        """`base` has the entries of this manifest. `top` is the same, unless some are also beside `base`."""
        self._base, self._top = base, top
        if self._opens:
            self._opens.begin(top, manifest)

    def observe(self, action: str, path: str, has_worked: bool) -> None:
        """Takes an action of `_tracing`, with an absolute path."""
        if self._top and is_within(path, self._top) and "__pycache__" not in path:
            self._seen.add((action if has_worked else "exists", path))

    def end(self, has_programs: bool, has_journal: bool) -> list[Access]:
        seen, self._seen = self._seen, set()
        opened = self._opens.end() if self._opens else None
        # Any import lists the search path, and `glob` wants only some names.
        explained = {os.path.dirname(path) for action, path in seen if action == "match"}
        explained.update(map(os.path.abspath, sys.path))
        seen.update(use for use in opened or () if use[0] != "list" or use[1] not in explained)
        uses = {("os-tree", "")} if opened is None else set()
        for action, path in seen:
            name = path[len(self._base) + 1 :].replace(os.sep, "/")
            if not is_within(path, self._base):
                uses.update([] if is_within(self._base, path) and action != "list" else [("tree", "")])
            elif action in ("list", "match"):
                uses.add(("match", posixpath.join(name, "*") if action == "list" else name))
            elif action == "name" and has_programs:
                uses.add(("tree", name))
            elif _USES.get(action, "").removeprefix("os-") != "exists" or ("write", path) not in seen:
                uses.add((_USES.get(action, "content"), name))
        new = {use if has_journal else self._bounded(*use) for use in uses - self._reported}
        self._reported |= new
        return [Access("input", name, how) for how, name in new]

    def _bounded(self, how: str, name: str) -> tuple[str, str]:
        directory = posixpath.dirname(name)
        self._counts[directory] += 1
        if how == "content" and self._counts[directory] > _MAX_IN_DIRECTORY:
            how, name = "each", directory
        self._counts[IN_PLACE] += (how, name) not in self._reported
        self._reported.add((how, name))
        return (how, name) if self._counts[IN_PLACE] <= _MAX_USES else ("os-tree" if "os-" in how else "tree", "")


def store(file: Path, manifest: Manifest, first: Manifest) -> None:
    """Writes only how it differs from the `first` one of the run, because a project gets a new one for each merge."""
    changes = {name: manifest.get(name) for name, _ in manifest.items() ^ first.items()}
    with contextlib.suppress(OSError):
        if not (whole := file.with_name("inputs")).exists():
            whole.write_bytes(gzip.compress(json.dumps(first).encode(), 1))
        file.write_text(json.dumps(changes))


def stored(file: Path) -> Manifest:
    """Raises `OSError` or `ValueError`."""
    entries = {**json.loads(gzip.decompress(file.with_name("inputs").read_bytes())), **json.loads(file.read_text())}
    return {name: content for name, content in entries.items() if content}


def _folded(name: str) -> str:
    """A worker's disk may ignore these differences."""
    return unicodedata.normalize("NFC", name).lower()


class Changes:
    """Those between two manifests. Each table maps folded names to real ones."""

    def __init__(self, before: Manifest, now: Manifest) -> None:
        names = sorted({name for name, _ in before.items() ^ now.items()})
        self.has_in_place = IN_PLACE in names
        self._changed = {_folded(name): name for name in names if name != IN_PLACE}
        self._replaced = {folded: name for folded, name in self._changed.items() if name in before}
        self.appeared = {key: name for key, name in self._changed.items() if (name in before) != (name in now)}
        self._directories = {name for name in self.appeared.values() if "d" in (before.get(name), now.get(name))}
        self._links = {_folded(name): _folded(it[1:]) for name, it in before.items() if it[0] == "l"}
        # A worker does not see which target a link has had, so this counts for all calls.
        self.link = next((name for name in names if "l" in (before.get(name, "")[:1], now.get(name, "")[:1])), None)

    def _resolved(self, name: str) -> str:
        for _ in range(_MAX_LINKS if self._links else 0):
            places = (name, *map(str, PurePosixPath(name).parents))
            if (link := next(filter(self._links.__contains__, places), None)) is None:
                break
            name = posixpath.normpath(posixpath.join(posixpath.dirname(link), self._links[link]) + name[len(link) :])
        return "" if name == "." else name

    def affecting(self, use: Access, is_native: bool) -> str | None:
        """A changed entry that counts for this use."""
        name, how = self._resolved(_folded(use.path)), use.stamp.removeprefix("os-") if is_native else use.stamp
        above = list(map(str, PurePosixPath(name).parents))
        if how.startswith("os-"):
            return None
        if how == "tree" and any(f"{link}/".startswith(posixpath.join(name, "")) for link in self._links):
            name = ""
        hits = [self._replaced.get(directory) for directory in above]
        directory, pattern = posixpath.split(name)
        if how == "tree":
            hits += (real for key, real in self._changed.items() if f"{key}/".startswith(posixpath.join(name, "")))
        elif how == "each":
            hits += (real for key, real in self._replaced.items() if posixpath.dirname(key) == name)
        elif how == "match":
            inside = [(key, real) for key, real in self.appeared.items() if posixpath.dirname(key) == directory]
            hits += (real for key, real in inside if fnmatch.fnmatch(posixpath.basename(key), pattern))
            # It may lead to a match.
            hits += (real for _, real in inside if real in self._directories)
        else:
            hits.append({"content": self._changed, "exists": self.appeared, "written": self._replaced}[how].get(name))
        return next(filter(None, hits), None)
