"""Asks the worker what this process and its children have done with files, and divides that among the calls.

`docs/protocol/observation.md` describes the report.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple
from urllib.parse import quote, unquote_to_bytes

if sys.platform != "win32":
    import resource

MISSING = "missing"
DIRECTORY = "directory"


class Use(NamedTuple):
    """What was done with an absolute path without links. The versions are those of `_journal.version_of`."""

    path: str
    before: str
    after: str
    is_read: bool = False
    is_tested: bool = False
    is_appended: bool = False
    is_written: bool = False
    # The digest of a directory's names if it was listed, and that of its modules if it was searched for an import.
    names: int | None = None
    modules: int | None = None
    # Whether the path was missing, and a write below it has failed.
    is_destination: bool = False
    # Stands for the content of a data file that was only read.
    checksum: int | None = None

    @property
    def is_input(self) -> bool:
        return self.is_read or self.is_tested or self.names is not None or self.modules is not None

    @property
    def is_changed(self) -> bool:
        """Opening a file for writing need not change it, as with SQLite."""
        return (self.is_written or self.is_appended) and self.after != self.before

    def fields(self) -> dict[str, Any]:
        """As in a report, without the search for modules."""
        flags = {"read": self.is_read, "tested": self.is_tested, "destination": self.is_destination}
        flags.update(appended=self.is_appended and self.is_changed, written=self.is_written and self.is_changed)
        fields: dict[str, Any] = {name: True for name, is_set in flags.items() if is_set}
        versions = {"before": self.before != MISSING and self.before, "after": self.is_changed and self.after}
        fields.update({name: _value_of(version) for name, version in versions.items() if version})
        numbers = {"names": self.names, "checksum": self.checksum}
        return {**fields, **{name: number for name, number in numbers.items() if number is not None}}


class Observer:
    def __init__(self, ask: Callable[[], bytes]) -> None:
        """`ask` returns the worker's report on the time since the last one."""
        self._ask = ask
        # It is false from the first sign that a use may have gone unseen.
        self.sees_all = sys.platform == "linux" and "U" in os.environ.get("RESIDENT_FRAMES", "")
        # What a call has tried that does not work under the observer.
        self.obstacle = ""
        # Those of the last report.
        self.surroundings: dict[str, Any] = {}
        self._can_tell_idle = False
        self._has_begun = False
        self._is_stale = True
        self._waits = 0
        self._early: list[Use] = []
        self._is_refused = not self.sees_all

    def resume(self) -> None:
        """Call it when a request has arrived."""
        if self._can_tell_idle:
            self._waits = _waits()

    def works(self) -> bool:
        """Whether the worker observes this process."""
        if not self._has_begun and not self._is_refused:
            waits = _waits()
            os.path.exists(os.path.join(os.environ["RESIDENT_DIR"], "probe"))
            self._can_tell_idle = _waits() > waits
            self._take()
        return not self._is_refused

    def begin(self) -> None:
        """Call it right before the user's code runs."""
        uses = self._take() if self._is_stale or not self._is_idle() else []
        # This package has used files too, so only those are kept that a thread of an earlier call may have read.
        read = (use for use in uses if self._has_begun and use.is_read and " " in use.before and not use.is_changed)
        self._early = [Use(use.path, use.before, use.before, is_read=True) for use in read]
        self._has_begun = True
        self.obstacle = ""
        self.resume()

    def end(self, is_exact: bool) -> list[Use]:
        """The uses of the call. Unless `is_exact`, those of a child that was not awaited may count for a later call."""
        self._is_stale = is_exact or not self._is_idle()
        return self._early + self._take() if self._is_stale else self._early

    def _is_idle(self) -> bool:
        """The observer stops a thread at each use, so a process that has not waited has used nothing."""
        return self._can_tell_idle and _waits() == self._waits

    def _take(self) -> list[Use]:
        findings = None if self._is_refused else json.loads(self._ask() or "null")
        if findings is None:
            self.sees_all = self._can_tell_idle = False
            self._is_refused = True
            return []
        self.sees_all &= not findings["INCOMPLETE"]
        self.obstacle = findings["OBSTACLE"] or ""
        self.surroundings = findings["SURROUNDINGS"]
        parts = (findings["ROOT"], findings["INSIDE"]), (os.sep, findings["OUTSIDE"])
        return [_use_of(start, name, fields) for start, uses in parts for name, fields in uses.items()]


def link_to(target: str) -> str:
    """The version of a link. Only that of a file has spaces."""
    return f"link:{os.fsencode(target).hex()}"


def _waits() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw if sys.platform != "win32" else 0


def escaped(path: str) -> str:
    """As in a report."""
    return quote(os.fsencode(path), safe="/!\"#$&'()*+,:;<=>?@[\\]^`{|}")


def unescaped(text: str) -> str:
    return os.fsdecode(unquote_to_bytes(text))


def _version_in(value: Any) -> str:
    if isinstance(value, str):
        return value
    return link_to(unescaped(value["link"])) if "link" in value else " ".join(map(str, *value.values()))


def _value_of(version: str) -> Any:
    if version.startswith("link:"):
        return {"link": escaped(os.fsdecode(bytes.fromhex(version[5:])))}
    return {"stamp": list(map(int, version.split()))} if " " in version else version


def _use_of(start: str, name: str, fields: dict[str, Any]) -> Use:
    before = _version_in(fields.get("before", MISSING))
    after = _version_in(fields["after"]) if "after" in fields else before
    read, tested, appended, written = (name in fields for name in ("read", "tested", "appended", "written"))
    path = os.path.normpath(os.path.join(start, unescaped(name)))
    listings = fields.get("names"), fields.get("modules")
    others = "destination" in fields, fields.get("checksum")
    return Use(path, before, after, read, tested, appended, written, *listings, *others)
