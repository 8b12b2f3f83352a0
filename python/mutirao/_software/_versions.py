"""Names the workers whose calls use another version of a library than the caller has.

A process tells of each library that it has imported, in the envelope of an answer.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import sys
from collections.abc import Collection
from importlib.machinery import PathFinder
from typing import Any

from .._code import _sources

# The longest JSON that is read, in bytes.
_MAX_REPORT = 1 << 16

# Pairs of a worker and a library.
_named: set[tuple[str, str]] = set()


class Used:
    """On a worker: the libraries that are imported from now on."""

    def __init__(self) -> None:
        self._seen = {*sys.modules, *_sources.LIBRARIES}
        self._count = 0
        self._untold: dict[str, str] = {}

    def report(self, callers: Collection[str], has_failed: bool) -> bytes:
        """What to add to an answer. It leaves out the libraries in the directories `callers`."""
        if self._count != len(sys.modules):
            self._count = len(sys.modules)
            for name in set(sys.modules) - self._seen:
                self._seen.add(name)
                directory = _directory_of(name)
                if directory and directory not in callers and (version := _version_of(name, directory)):
                    self._untold[name] = version
        report = json.dumps(self._untold).encode() if self._untold else b""
        # The caller may never see the answer of a failed attempt.
        if not has_failed:
            self._untold.clear()
        return report


def differences(job: dict[str, Any], report: bytes) -> str:
    """In the caller: what is news in an answer, which may be a neighbour's. Usually it is empty."""
    if not report.startswith(b"{"):
        return ""
    worker = str(job.get("WORKER_UUID"))
    found = []
    with contextlib.suppress(ValueError, TypeError, RecursionError):
        for name, version in sorted(json.loads(report[:_MAX_REPORT]).items()):
            directory = _directory_of(name)
            own = directory and _version_of(name, directory)
            if own and own != version and (worker, name) not in _named and re.fullmatch(r"[\w.+!-]{1,64}", version):
                _named.add((worker, name))
                found.append(f"{name} {version} instead of {own}")
    return ", ".join(found)


def warning(job: dict[str, Any], records: dict[str, Any], found: str) -> str:
    """`records` answers the question for the jobs of this worker, and has its name."""
    name = (records.get("JOBS") or [{}])[0].get("WORKER_NAME") or job.get("WORKER_UUID")
    return f"the worker {name!r} has {found}, so its results may differ; packages=[...] sends your versions"


def _directory_of(name: str) -> str:
    """The entry of the search path that has this library, or nothing. It imports nothing."""
    if not name.isidentifier():
        return ""
    spec = _sources.globals_of(name).get("__spec__") or PathFinder.find_spec(name)
    if not spec or not spec.has_location or spec.name != name:
        return ""
    directory = os.path.dirname(str(spec.origin))
    directory = os.path.dirname(directory) if spec.submodule_search_locations else directory
    return "" if _sources.is_installed(directory) and not directory.endswith("-packages") else directory


def _version_of(name: str, directory: str) -> str:
    version = _installed_in(directory).get(name) or _sources.globals_of(name).get("__version__")
    return version if isinstance(version, str) else ""


@functools.cache
def _installed_in(directory: str) -> dict[str, str]:
    """The versions by the names of the modules, which are often not those of their packages."""
    versions = {}
    with contextlib.suppress(OSError):
        for entry in os.listdir(directory):
            if found := re.fullmatch(r"([^-]+)-([^-]+)(-.*)?\.(dist|egg)-info", entry):
                versions[found[1]] = found[2]
                listing = os.path.join(directory, entry, "RECORD" if found[4] == "dist" else "top_level.txt")
                with contextlib.suppress(OSError), open(listing, errors="replace") as file:
                    versions.update(dict.fromkeys(re.findall(r"(?m)^\w+", file.read()), found[2]))
    return versions
