"""With `update=True`: records which of its declared files a call has used, and tells whether one of those has changed.

Each upload has a *manifest* with the content of every entry, which the run directory keeps. A use is an access of the
kind "input", with the entry's name as its path. Its stamp begins with one of these words:

| use | what counts | after the word |
|---|---|---|
| content | any change of the entry | what the call has made of it, if anything |
| append | the same, unless the call is already merged | the size that the call has left |
| list | the appearance or removal of a name in this directory | the names that the call has added or removed |
| modules | the same, for a module that the process has imported or looked for | |
| each | a change of a file that was in this directory | |
| all | any change, except by the merges of the call's own run | |

The kind "own input" is for a use that does not count for later calls. A call that has appended to a file also names
all else that it has written, in accesses of the kind "own output".
"""

from __future__ import annotations

import collections
import contextlib
import gzip
import json
import os
import posixpath
import unicodedata
from collections.abc import Iterator
from pathlib import Path

from .._files._contents import content_of
from .._worker._observer import MISSING, Use
from .._worker._workdir import is_within
from ._journal import Access, version_of

# By name: "d" for a directory, "f" with a hash for a file, and "l" with the target for a link.
Manifest = dict[str, str]

# The entry for all datasets that are read in place. It begins with "!" if the use of their files is not recorded.
IN_PLACE = "/"

EVERYTHING = Access("input", "", "all")

# A process without a journal repeats its uses in each answer, so it names at most so many per directory, and in all.
_MAX_IN_DIRECTORY = 100
_MAX_USES = 1000


def state_of(path: str) -> str:
    """It is equal for equal entries on two machines."""
    version = version_of(path)
    return content_of(path) or os.urandom(8).hex() if " " in version else version


class Uses:
    """The side of a worker's process."""

    def __init__(self) -> None:
        self._reported: set[Access] = set()
        self._counts: collections.Counter[str] = collections.Counter()

    def of_call(self, uses: list[Use], base: str, has_journal: bool) -> list[Access]:
        """`uses` are in the job's directory. `base` has the entries of the manifest, which may also be beside it."""
        found = set()
        changed = collections.defaultdict(list)
        for use in uses:
            if use.is_changed and MISSING in (use.before, use.after):
                changed[os.path.dirname(use.path)].append(os.path.basename(use.path))
        has_appended = any(use.is_appended and use.is_changed for use in uses)
        of_this_call = []
        read = set()
        for use in uses:
            name = use.path[len(base) + 1 :].replace(os.sep, "/")
            if not is_within(use.path, base):
                found.update([] if is_within(base, use.path) and use.names is None else [EVERYTHING])
                continue
            if use.names is not None:
                found.add(Access("input", name, f"list {'/'.join(sorted(changed[use.path]))}"))
            if use.modules is not None:
                found.add(Access("input", name, "modules"))
            if use.is_appended and " " in use.after and not use.is_read and not use.is_written:
                of_this_call.append(Access("own input", name, f"append {use.after.split()[0]}"))
                continue
            is_output = use.is_written or use.is_appended
            # A file that the call has replaced by the same content is not among the job's outputs.
            is_used = use.is_input or (is_output and use.before != MISSING)
            left = state_of(use.path) if use.is_changed and (is_used or has_appended) else ""
            if " " in use.before and not is_output:
                read.add(name)
            if use.is_input:
                found.add(Access("input", name, f"content {left}"))
            elif is_used:
                of_this_call.append(Access("own input", name, f"content {left}"))
            if left and has_appended:
                of_this_call.append(Access("own output", name, left))
        found -= self._reported
        new = found if has_journal else {self._bounded(use, use.path in read) for use in found}
        self._reported |= new
        return [*new, *of_this_call]

    def _bounded(self, use: Access, is_read: bool) -> Access:
        directory = posixpath.dirname(use.path)
        self._counts[directory] += 1
        if is_read and self._counts[directory] > _MAX_IN_DIRECTORY:
            use = Access("input", directory, "each")
        self._counts[IN_PLACE] += use not in self._reported
        self._reported.add(use)
        return use if self._counts[IN_PLACE] <= _MAX_USES else EVERYTHING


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
    """Those between two manifests."""

    def __init__(self, before: Manifest, now: Manifest) -> None:
        names = sorted({name for name, _ in before.items() ^ now.items()})
        self.has_in_place = IN_PLACE in names
        self.has_unrecorded = self.has_in_place and "!" in before.get(IN_PLACE, "")[:1] + now.get(IN_PLACE, "")[:1]
        self._names = [name for name in names if name != IN_PLACE]
        # By the folded name of the entry, and of its directory.
        self._changed: dict[str, list[str]] = collections.defaultdict(list)
        self._replaced: dict[str, list[str]] = collections.defaultdict(list)
        self._appeared: dict[str, list[str]] = collections.defaultdict(list)
        for name in self._names:
            self._changed[_folded(name)].append(name)
            if name in before:
                self._replaced[_folded(posixpath.dirname(name))].append(name)
            if (name in before) != (name in now):
                self._appeared[_folded(posixpath.dirname(name))].append(name)

    def affecting(self, use: Access) -> Iterator[str]:
        """The changed entries that may count for this use."""
        how, _, own = use.stamp.partition(" ")
        name = _folded(use.path)
        if how == "all":
            yield from self._names
        elif how == "each":
            yield from self._replaced.get(name, ())
        elif how in ("list", "modules"):
            yield from (it for it in self._appeared.get(name, ()) if posixpath.basename(it) not in own.split("/"))
        else:
            yield from self._changed.get(name, ())
