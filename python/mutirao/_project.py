"""What the caller and its workers share with `update=True`: the extent of the project, file stamps, and journals.

Each executor has a *run directory* in the user's cache. Deleting it only makes calls run again.

```text
snapshot    the project's files and the installed packages before the first call
products    a journal of the paths that the program or its calls have written
*.journal   the accesses of one worker process
../listing/ a marker for each directory that this package is listing
```
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import stat
import sys
from collections.abc import Callable, Iterable, Iterator
from types import CodeType
from typing import NamedTuple

from ._edits import compiled
from ._place import is_within

MISSING = "missing"

# The stamp of a file that may have changed after it was read. It equals no real stamp.
UNSTABLE = "unstable"

# Git reads this file first. The rest of a repository is not observed.
GIT_HEAD = "/.git/HEAD"

# Editors and other tools change these on their own.
_OF_TOOLS = re.compile(
    r"\.(git|hg|svn|idea|vscode|DS_Store|ipynb_checkpoints|(mypy|ruff|pytest)_cache|nfs\w+|.*\.sw.)"
    r"|__pycache__|.*\.ipynb|.*~|mutirao-(calls|local)-\w+|\.mutirao-trash-\d+"
)


class Access(NamedTuple):
    """One line of a journal. `_reads` lists the kinds."""

    kind: str
    path: str
    stamp: str = ""
    # In seconds since 1970, by the worker's clock.
    time: float = 0


class Project(NamedTuple):
    roots: list[str]
    skipped: list[str]
    run_directory: str

    def contains(self, path: str) -> bool:
        return any(is_within(path, root) for root in self.roots)

    def ignores(self, path: str) -> bool:
        return path in self.skipped or bool(_OF_TOOLS.fullmatch(os.path.basename(path)))

    @property
    def markers(self) -> str:
        return os.path.join(os.path.dirname(self.run_directory), "listing")

    def entries(self, directory: str) -> list[os.DirEntry[str]]:
        return [entry for entry in self._list(directory) if not self.ignores(entry.path)]

    def _list(self, directory: str) -> list[os.DirEntry[str]]:
        """Lists a directory, if possible. A marker tells the watchers of all processes that no call has asked."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):
                if sys.platform == "linux" and self.run_directory:
                    marker = os.path.join(self.markers, f"{os.stat(directory).st_ino}-{os.urandom(4).hex()}")
                    os.close(os.open(marker, os.O_CREAT, 0o600))
                    stack.callback(os.unlink, marker)
            with contextlib.suppress(OSError):
                return list(os.scandir(directory))
        return []

    def walk(self, tops: list[str], enter: Callable[[str], bool]) -> Iterator[tuple[str, list[os.DirEntry[str]]]]:
        """Lists each directory that `enter` accepts, breadth first. It follows links, and skips Python environments."""
        waiting: list[tuple[str, tuple[str, ...]]] = [(top, ()) for top in tops]
        for directory, above in waiting:
            real = os.path.realpath(directory)
            is_environment = any(os.path.exists(os.path.join(real, name)) for name in ("pyvenv.cfg", "conda-meta"))
            if real in above or (above and is_environment) or not enter(directory):
                continue
            entries = self.entries(directory)
            for entry in entries:
                with contextlib.suppress(OSError):
                    if entry.is_dir():
                        waiting.append((entry.path, (*above, real)))
            yield directory, entries

    def stamp_of_names(self, directory: str) -> str:
        """Unlike `entries`, this includes the files of tools, because a call may look for notebooks."""
        if not os.path.isdir(directory):
            return MISSING
        return hash_of(sorted(entry.name for entry in self._list(directory) if entry.name != "__pycache__"))


def hash_of(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]


def stamp_of(path: str) -> str:
    """For a regular file: its size, modification time, inode and change time."""
    try:
        found = os.stat(path)
    except (OSError, ValueError):
        return MISSING
    if not stat.S_ISREG(found.st_mode):
        return "present"
    return f"{found.st_size} {found.st_mtime_ns} {found.st_ino} {found.st_ctime_ns}"


def stamp_of_code(path: str, text: bytes | None = None) -> str:
    """Comments and line numbers do not count. `text` replaces the content of the file."""
    if text is None and os.path.isfile(path):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            text = file.read()
    return MISSING if text is None else hash_of(_meaning(compiled(text, path) or text))


def _meaning(value: object) -> object:
    if not isinstance(value, CodeType):
        return sorted(map(ascii, value)) if isinstance(value, frozenset) else value
    names = "name code names varnames freevars cellvars exceptiontable flags argcount posonlyargcount kwonlyargcount"
    return [getattr(value, f"co_{name}", None) for name in names.split()], list(map(_meaning, value.co_consts))


def append(journal: str, accesses: Iterable[Access]) -> bool:
    """Returns whether all were written."""
    lines = "".join(json.dumps(access) + "\n" for access in accesses).encode()
    with contextlib.suppress(OSError), open(journal, "ab", buffering=0) as file:
        return file.write(lines) == len(lines)
    return False
