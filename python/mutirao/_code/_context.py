"""Describes the caller for `_imports`, in two parts.

Every worker gets its paths, in the kit, and its logging levels. Its variables, its arguments, the key of its
`multiprocessing` and the modules that do not travel stay on this machine, in files that only its user can read.
"""

from __future__ import annotations

import itertools
import marshal
import os
import sys
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

from .. import _logs
from .._cluster._local import Cluster
from .._files import _disks
from . import _edits, _sources


def search_path() -> list[str]:
    return [entry for entry in sys.path if isinstance(entry, str)]


def marks_of(directories: Iterable[str]) -> dict[str, tuple[str, _disks.Mark]]:
    """The real path and the mark of each. A relative one is left out if the current directory is deleted."""
    found = (directory for directory in directories if os.path.isabs(directory) or _has_directory())
    return {directory: (os.path.realpath(directory), _disks.mark_of(directory or ".")) for directory in found}


def _has_directory() -> bool:
    try:
        return bool(os.getcwd())
    except OSError:
        return False


class Private:
    """The part that stays. Only a private cluster gets variables, except those that `env=` has `given`."""

    def __init__(self, directory: Path, cluster: Cluster | None, given: Collection[str]) -> None:
        self._paths = (directory / f"surroundings-{number}" for number in itertools.count(1))
        self._cluster = cluster
        self._given = given
        self._loads = -1
        self._modules = ""
        self._state: object = None
        self._path = ""

    def variables_for_start(self) -> dict[str, str]:
        """Those that a process reads before it runs any code of ours."""
        changed = self._variables().items()
        return {name: value for name, value in changed if value and name.startswith(("PYTHON", "LD_", "DYLD_", "LC_"))}

    def present(self) -> tuple[str, bytes]:
        """The file that describes this moment, and the settings of `logging`. Call it for each call."""
        # Reading `os.environ` itself would take longer than all the rest of a call.
        variables = getattr(os.environ, "_data", os.environ) if self._cluster else {}
        key = None
        if "multiprocessing.managers" in sys.modules:
            key = sys.modules["multiprocessing"].current_process().authkey
        if self._state != (variables, key, _sources.loads, sys.argv):
            if self._loads != _sources.loads:
                modules = {name: tuple(module) for name, module in _edits.own_modules().items()}
                self._loads = _sources.loads
                self._modules = self._write(
                    (modules, marks_of({os.path.dirname(str(path)) for path, *_ in modules.values()}))
                )
            self._state = (dict(variables), key, self._loads, sys.argv[:])
            self._path = self._write((self._variables(), list(map(str, sys.argv)), bytes(key or b""), self._modules))
        return self._path, _logs.settings()

    def _variables(self) -> dict[str, str | None]:
        changed = self._cluster.changed_variables() if self._cluster else {}
        return {name: value for name, value in changed.items() if name not in self._given}

    def _write(self, value: Any) -> str:
        path = next(self._paths)
        path.write_bytes(marshal.dumps(value))
        return str(path)
