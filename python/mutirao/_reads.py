"""With `update=True`: the files that a call has used beside its inputs. Its stored result holds while they stay so.

The worker stamps each path that Python uses, and each file that the call names, which covers most of what compiled
libraries and child processes read. The stamps follow the answer, in the form of `_place`'s report.
"""

from __future__ import annotations

import json
import os
import stat
import sys
import zlib
from collections.abc import Collection

from . import _place, _sandbox, _sources, _spies

# Modules and caches are filled early in a process. So many of its first reads count for all its later calls.
_MAX_REMEMBERED = 50

_MISSING = "missing"


def _stamp(action: str, path: str) -> str:
    """Of a written file only its presence counts, because other calls may write it too."""
    try:
        if action == "list":
            names = sorted(name for name in os.listdir(path) if name != "__pycache__")
            return str(zlib.crc32(ascii(names).encode()))
        found = os.stat(path)
    except (OSError, ValueError):
        return _MISSING
    return f"{found.st_size} {found.st_mtime_ns}" if action != "write" and stat.S_ISREG(found.st_mode) else "present"


def changed_path(report: bytes) -> str | None:
    """For the caller: a path that is no longer as the call has seen it."""
    fields = json.loads(report)
    for action, path, stamp in fields["stamps"]:
        now = _MISSING if _place.names_a_server(path) else _stamp(action, path)
        # Another machine may have files that the caller never had.
        if now != stamp and (now != _MISSING or _place.is_within(path, os.getcwd()) or fields["is_here"]):
            return str(path)
    return None


class Reads:
    """Watches the calls of a worker's process."""

    def __init__(self, is_here: bool, conda: list[str]) -> None:
        """`is_here`: the process is on the caller's machine, and sees all its files. `conda`: see `Caller`."""
        self._is_here = is_here
        self._private = [os.environ["SETUP_DIR"], os.environ["RESIDENT_DIR"], os.path.join(sys.prefix, "lib")]
        self._private += conda
        self._inputs: list[str] = []
        self._directory = ""
        self._named: set[str] = set()
        self._seen: dict[tuple[str, str], str | None] = {}
        self._remembered: dict[tuple[str, str], str | None] = {}
        _spies.install(self._observe, with_all_reads=True)

    def begin(self, directory: str, named: Collection[str], inputs: str | None) -> None:
        """Call it in the directory of the call, with the caller's directory and the files that the call names."""
        self._directory = directory
        self._inputs = [inputs] if inputs else []
        self._named = set(map(os.path.abspath, named))
        for path in self._named:
            # A confined process would be blamed for a look at a file that the call may never use.
            if not _sandbox.IS_CONFINED and os.path.isfile(path):
                self._observe("read", path, True)

    def _observe(self, action: _spies.Action, path: str, has_worked: bool) -> None:
        if action == "import" or not self._counts(path := os.path.abspath(path)):
            return
        # A file may be edited while a long call runs, so a read is stamped at once. All else is stamped at the end.
        stamp = _stamp(action, path) if has_worked and action in ("read", "list") else None
        self._seen.setdefault(("write" if action == "append" else action, path), stamp)

    def _counts(self, path: str) -> bool:
        is_private = any(_place.is_within(path, place) for place in self._private + self._inputs)
        is_setting = _place.is_setting(path) and not _place.is_within(path, self._directory)
        return not (is_private or is_setting or _sources.is_installed(path))

    def end(self) -> bytes:
        """Returns what follows the answer of the call."""
        seen, self._seen = {**self._seen, **self._remembered}, {}
        stamps = []
        for (action, path), stamp in seen.items():
            is_temporary = (stamp or action == "write") and not os.path.lexists(path)
            if is_temporary or action != "write" and ("write", path) in seen:
                continue
            stamps.append((action, path, stamp or _stamp(action, path)))
            # A later call that takes a named file from a cache names it too.
            if stamp and path not in self._named and len(self._remembered) < _MAX_REMEMBERED:
                self._remembered[action, path] = stamp
        return _place.encode({"is_here": self._is_here, "stamps": stamps})
