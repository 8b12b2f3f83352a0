"""Reads a run directory, whose files `_journal` describes. A missing or damaged snapshot raises an exception."""

from __future__ import annotations

import collections
import functools
import gzip
import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ._journal import MISSING, Access, read_journal
from ._reads import CONTENTS, OUTPUTS


class Run:
    """The content of a run directory. Its journals may still grow."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.journals: dict[str, list[Access]] = collections.defaultdict(list)
        # By kind and path, from all journals.
        self.accesses: dict[tuple[str, str], list[Access]] = collections.defaultdict(list)
        # For each file that was written without Python, the journals of the processes that may have done it.
        self.suspects: dict[str, set[str]] = collections.defaultdict(set)
        # The hashes that were seen for a path with a stamp, and the versions whose stamp does not prove the content.
        self.contents: dict[tuple[str, str], set[str]] = {}
        self.volatile: set[tuple[str, str]] = set()
        self._offsets: collections.Counter[str] = collections.Counter()

    @functools.cached_property
    def snapshot(self) -> Any:
        os.utime(self.directory)
        return json.loads(gzip.decompress((self.directory / "snapshot").read_bytes()))

    def read(self, pattern: str) -> list[Access]:
        """Returns what is new in these journals, up to any damaged line."""
        found = []
        for path in self.directory.glob(pattern):
            accesses, self._offsets[path.name] = read_journal(path, self._offsets[path.name])
            found += accesses
            self.journals[path.name] += accesses
            self.add_contents(accesses)
            for access in accesses:
                self.accesses[access[:2]].append(access)
                if access.kind == "os-write":
                    self.suspects[access.path].add(path.name)
        return found

    def add_contents(self, accesses: Iterable[Access]) -> None:
        for kind, path, stamp_and_content, *_ in accesses:
            if kind in CONTENTS:
                stamp, content = stamp_and_content.rsplit(" ", 1)
                self.contents.setdefault((path, stamp), set()).add(content)
                if kind == "volatile":
                    self.volatile.add((path, stamp))

    def has(self, path: str, *kinds: str) -> bool:
        return any((kind, path) in self.accesses for kind in kinds)

    def is_temporary(self, path: str) -> bool:
        """Whether a call has created it, or a directory above it, and left nothing there."""
        for place in (path, *map(str, Path(path).parents)):
            writes = [write for kind in OUTPUTS for write in self.accesses.get((kind, place), ())]
            is_gone = writes and max(writes, key=lambda write: write.time).stamp == MISSING
            if is_gone and self.has(place, "call") and not self.has(place, "removed"):
                return True
        return False

    def last_stamp(self, access: Access) -> str:
        """Several calls may write one file. It must be as the last of them has left it."""
        return max([access, *self.accesses.get(access[:2], ())], key=lambda write: write.time).stamp
