"""Connects the root of the caller's project with the copy of it in which a call runs.

A worker shows that copy at the root's *own path* if it can, and otherwise somewhere else. The job's files also have
`KIT`, with the kit and the large arguments, which the worker moves out of the copy.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterable
from pathlib import PurePath
from types import CodeType
from typing import Any

KIT = ".mutirao-kit"

# The variables of a job with the caller's root and, if the copy has only declared files, with its directory in there.
ROOT = "MUTIRAO_ROOT"
DECLARED_IN = "MUTIRAO_DECLARED_IN"


def name_in(root: str, path: str) -> str | None:
    """An absolute path relative to the root, or `None` if it leads elsewhere."""
    for resolve in (os.path.normpath, os.path.realpath):
        if ((whole := resolve(path)) + os.sep).startswith(root + os.sep):
            return whole[len(root) + 1 :].replace(os.sep, "/")
    return None


def root_of(directory: str) -> str:
    """The top of the Git repository around a directory, or else the nearest `pyproject.toml`'s, or else itself."""
    above = [directory]
    while not is_too_general(parent := os.path.dirname(above[-1])) and parent != above[-1]:
        above.append(parent)
    markers = (os.path.join(place, name) for name in (".git", "pyproject.toml") for place in above)
    return next(map(os.path.dirname, filter(os.path.exists, markers)), directory)


def is_too_general(directory: str) -> bool:
    """Whether it holds the files of all of the user's programs, like the home directory."""
    places = os.path.expanduser("~"), tempfile.gettempdir(), "/dev/shm"
    return any((place + os.sep).startswith(os.path.join(directory, "")) for place in places)


def in_copy(name: str) -> str:
    """Runs on a worker. Returns the path of a file of the project."""
    return os.path.normpath(os.path.join(os.environ["JOB_PROJECT"], name))


class _InCopy:
    def __init__(self, name: str) -> None:
        self._name = name

    def __reduce__(self) -> tuple[Any, ...]:
        return in_copy, (self._name,)


class Mentions:
    """Finds out, in the caller, whether what is pickled holds the absolute path of the root."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._pattern = re.compile(re.escape(root.encode()) + rb"(?![\w.-])")
        # Whether the latest pickles have it, and whether something has it that any call may use.
        self.is_in_call = self.is_in_shared = False
        self._in_code = 0

    def begin(self) -> None:
        self.is_in_call = False
        self._in_code = 0

    def see_code(self, code: CodeType, marshalled: bytes) -> None:
        """The name of its file is only for tracebacks."""
        self._in_code += len(self._pattern.findall(marshalled))
        self.is_in_call |= self._is_among(code.co_consts)

    def _is_among(self, constants: Iterable[object]) -> bool:
        for value in constants:
            inner = value.co_consts if isinstance(value, CodeType) else value
            if isinstance(inner, (tuple, frozenset)) and self._is_among(inner):
                return True
            if isinstance(value, str) and self._pattern.search(value.encode(errors="replace")):
                return True
        return False

    def see_path(self, path: PurePath) -> None:
        """Its pickle has only the parts."""
        self.is_in_call |= path.is_absolute() and name_in(self._root, str(path)) is not None

    def move_script(self, reduced: tuple[Any, ...]) -> None:
        """Takes what cloudpickle has made of a function, and gives that the `__file__` in the call's copy."""
        for names in (reduced[1][1], reduced[2][1]["__globals__"]):
            file = names.get("__file__")
            if isinstance(file, str) and (name := name_in(self._root, os.path.abspath(file))):
                names["__file__"] = _InCopy(name)

    def end(self, pickles: Iterable[bytes], is_shared: bool) -> None:
        self.is_in_call |= sum(len(self._pattern.findall(body)) for body in pickles) > self._in_code
        self.is_in_shared |= is_shared and self.is_in_call

    def see_shared(self, content: bytes | memoryview) -> None:
        """Takes a module or a column."""
        self.is_in_shared |= bool(self._pattern.search(content))


class View:
    """The copy, for the process on a worker."""

    def __init__(self, root: str) -> None:
        self.root = root
        self.path = os.environ["JOB_PROJECT"]
        # Where the worker puts `KIT` during a call.
        self.kit = os.environ["RESIDENT_KIT"]
        self.declared_in = os.environ.pop(DECLARED_IN, None)

    def directory_for(self, callers: str) -> str:
        """Where a call runs that was submitted in this directory. It is created if it was not sent."""
        name = os.path.relpath(callers, self.root) if self.declared_in is None else self.declared_in
        os.makedirs(directory := in_copy(name), exist_ok=True)
        return directory
