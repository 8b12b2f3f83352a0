"""What the caller and its workers share with `update=True`: the extent of the project, file stamps, and journals.

Each executor has a *run directory* in the user's cache. Deleting it only makes calls run again.

```text
snapshot    the project's files and the installed packages before the first call
inputs*     the manifests of the declared files: the first one, and how each differs from that
products    a journal of the paths that the program or its calls have written
*.journal   the accesses of one worker process
../listing/ a marker for each directory that this package is listing
```
"""

from __future__ import annotations

import contextlib
import fnmatch
import hashlib
import itertools
import json
import math
import os
import re
import stat
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import CodeType
from typing import NamedTuple

from .._code._edits import compiled
from .._files import _disks
from .._files._guesses import is_pattern
from .._worker._workdir import is_within

MISSING = "missing"

# The stamp of a file that may have changed after it was read. It equals no real stamp.
UNSTABLE = "unstable"

# The stamp of a file of which only the existence was asked.
ANY_FILE = "file"

# The most entries of a folder or a pattern outside the project that are checked.
MAX_NAMED_ENTRIES = 50_000

# Git reads this file first. The rest of a repository is not observed.
GIT_HEAD = "/.git/HEAD"

# Editors and other tools change these on their own.
_OF_TOOLS = re.compile(
    r"\.(git|hg|svn|idea|vscode|DS_Store|ipynb_checkpoints|(mypy|ruff|pytest)_cache|nfs\w+|.*\.sw.|[#~].*)"
    r"|__pycache__|.*\.ipynb|.*~|#.*#|mutirao-(calls|local)-\w+|\.mutirao-trash-\d+"
)


def git_head_of(directory: str) -> str:
    """Where the `GIT_HEAD` of a directory is. In a worktree or a submodule, `.git` is a file that says so."""
    try:
        with open(os.path.join(directory, ".git"), "rb") as pointer:
            return os.path.join(directory, os.fsdecode(pointer.readline().removeprefix(b"gitdir: ").rstrip()), "HEAD")
    except OSError:
        return directory + GIT_HEAD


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
    # The caller's working directory.
    directory: str = ""
    # Of one call: the places outside the project that it names.
    named: tuple[str, ...] = ()
    # The file with the manifest of its declared files, if it has any.
    inputs: str = ""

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

    def stamp(self, kind: str, path: str) -> str:
        """The present state of what an access of this kind has seen. It is not for code."""
        if kind in ("list", "os-list"):
            return self.stamp_of_names(path)
        if kind == "match":
            directory, pattern = os.path.split(path)
            if not os.path.isdir(directory):
                return MISSING
            entries = (entry for entry in self._list(directory) if entry.name != "__pycache__")
            return hash_of(sorted(entry.name for entry in entries if _may_match(entry, pattern)))
        if kind == "link":
            return os.readlink(path) if os.path.islink(path) else MISSING
        if kind == "package":
            return stamp_of_package(path)
        return self._stamp_of_matches(path) if kind == "pattern" else stamp_of(path)

    def _stamp_of_matches(self, pattern: str) -> str:
        """It is the same for copies with equal times, and empty if there are too many entries to look at."""
        parts = pattern.split(os.sep)
        top = os.sep.join(itertools.takewhile(lambda part: not is_pattern(part), parts)) or os.sep
        # Here `*` also matches a separator.
        whole = pattern.replace("**" + os.sep, "*")

        def may_lead_to_match(directory: str) -> bool:
            names = directory.rstrip(os.sep).split(os.sep)
            return "**" in pattern or (len(names) < len(parts) and all(map(fnmatch.fnmatch, names, parts)))

        matches: list[str] = []
        count = 0
        for _, entries in self.walk([top], may_lead_to_match):
            if (count := count + len(entries)) > MAX_NAMED_ENTRIES:
                return ""
            matches += fnmatch.filter((entry.path for entry in entries), whole)
        return hash_of([(path, stamp_of(path).split()[:2]) for path in sorted(matches)]) if matches else MISSING

    def stamp_of_names(self, directory: str) -> str:
        """Unlike `entries`, this includes the files of tools, because a call may look for notebooks."""
        if not os.path.isdir(directory):
            return MISSING
        return hash_of(sorted(entry.name for entry in self._list(directory) if entry.name != "__pycache__"))


def root_of(directory: str) -> str:
    """The top of the Git repository around a directory, or else the nearest `pyproject.toml`'s, or else itself."""
    above = [directory]
    while not is_too_general(parent := os.path.dirname(above[-1])) and parent != above[-1]:
        above.append(parent)
    markers = (os.path.join(place, name) for name in (".git", "pyproject.toml") for place in above)
    return next(map(os.path.dirname, filter(os.path.exists, markers)), directory)


def is_too_general(directory: str) -> bool:
    """Whether it holds the files of all of the user's programs, like the home directory."""
    return any(is_within(place, directory) for place in (os.path.expanduser("~"), tempfile.gettempdir(), "/dev/shm"))


def _may_match(entry: os.DirEntry[str], pattern: str) -> bool:
    """A directory may be on the way to a match."""
    return any(fnmatch.fnmatch(case(entry.name), case(pattern)) for case in (str, str.lower)) or os.path.isdir(entry)


def existence_in(stamp: str) -> str:
    return ANY_FILE if " " in stamp else stamp


def hash_of(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]


def stamp_of(path: str) -> str:
    """For a regular file: its size, modification time, inode and change time."""
    try:
        found = _disks.current_stat(path)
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


def stamp_of_package(place: str, loaded_at: float = math.inf) -> str:
    """Of an installed module or package, to notice edits. `loaded_at`: when a process began to load it."""
    paths = [place] if os.path.isfile(place) else []
    for directory, below, names in os.walk(place):
        below[:] = sorted(set(below) - {"__pycache__", "tests", "include"})
        paths += (os.path.join(directory, name) for name in sorted(names))
    digest = hashlib.sha256()
    for path in paths:
        with contextlib.suppress(OSError):
            status = _disks.current_stat(path)
            if path.endswith(".py"):
                if loaded_at < math.inf and status.st_mtime - _disks.clock_lead(path, status) > loaded_at:
                    return UNSTABLE
                with open(path, "rb") as file:
                    digest.update(file.read())
            digest.update(os.fsencode(f"{path} {status.st_size}"))
    return digest.hexdigest()[:16]


def read_journal(journal: str | Path, offset: int) -> tuple[list[Access], int]:
    """The accesses from this offset up to any damaged line, and the offset after them."""
    accesses = []
    with contextlib.suppress(OSError, ValueError, TypeError), open(journal, "rb") as file:
        file.seek(offset)
        for line in file:
            accesses.append(Access(*json.loads(line[:-1])))
            offset += len(line)
    return accesses, offset


def append(journal: str, accesses: Iterable[Access]) -> bool:
    """Returns whether all were written."""
    lines = "".join(json.dumps(access) + "\n" for access in accesses).encode()
    with contextlib.suppress(OSError), open(journal, "ab", buffering=0) as file:
        return file.write(lines) == len(lines)
    return False
