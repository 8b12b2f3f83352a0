"""Reads a run directory, whose files `_journal` describes. A missing or damaged file raises an exception."""

from __future__ import annotations

import collections
import functools
import gzip
import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ._journal import Access, read_journal
from ._reads import CONTENTS, OUTPUTS


class Run:
    """The content of a run directory. Its journals may still grow."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.journals: dict[str, list[Access]] = collections.defaultdict(list)
        # For each file, the last write of any process.
        self.writes: dict[str, Access] = {}
        # The keys of the jobs that were merged, and the versions that their merges have left.
        self.merged: set[Access] = set()
        # The hashes that were seen for a path with a stamp, and the versions whose stamp does not prove the content.
        self.contents: dict[tuple[str, str], set[str]] = {}
        self.volatile: set[tuple[str, str]] = set()
        self._offsets: collections.Counter[str] = collections.Counter()

    @functools.cached_property
    def packages(self) -> Any:
        os.utime(self.directory)
        return json.loads(gzip.decompress((self.directory / "packages").read_bytes()))

    def read(self) -> None:
        """Reads what is new in the journals, up to any damaged line."""
        for path in self.directory.glob("*.journal"):
            accesses = self._new_in(path)
            self.journals[path.name] += accesses
            self.add(accesses)
        self.merged.update(self._new_in(self.directory / "merged"))

    def _new_in(self, path: Path) -> list[Access]:
        accesses, self._offsets[path.name] = read_journal(path, self._offsets[path.name])
        return accesses

    def add(self, accesses: Iterable[Access]) -> None:
        for access in accesses:
            kind, path, stamp, time = access
            if kind in OUTPUTS and time >= self.writes.get(path, access).time:
                self.writes[path] = access
            elif kind in CONTENTS:
                stamp, content = stamp.rsplit(" ", 1)
                self.contents.setdefault((path, stamp), set()).add(content)
                if kind == "volatile":
                    self.volatile.add((path, stamp))
