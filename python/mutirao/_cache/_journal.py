"""What the caller and its workers share with `update=True`: the versions of files, and journals.

Each executor has a *run directory* in the user's cache. Deleting it only makes calls run again.

```text
packages    the installed packages before the first call
inputs*     the manifests of the declared files: the first one, and how each differs from that
merged      a journal of the calls whose changes were merged into the project, and of the files that they wrote
*.journal   the accesses of one worker process
```
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import math
import operator
import os
import stat
import uuid
from collections.abc import Iterable
from pathlib import Path
from types import CodeType
from typing import NamedTuple

from .._code._edits import compiled
from .._files import _disks
from .._worker._observer import DIRECTORY, MISSING, link_to

# The stamp of a file that may have changed after it was read. It equals no real stamp.
UNSTABLE = "unstable"


class Access(NamedTuple):
    """One line of a journal. `_reads` lists the kinds."""

    kind: str
    path: str
    stamp: str = ""
    # In seconds since 1970, by the worker's clock.
    time: float = 0


def hash_of(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]


def version_of(path: str) -> str:
    """What is at a path, as the observer reports it. For a regular file: its size, modification and change time."""
    with contextlib.suppress(OSError, ValueError):
        _disks.current_stat(path)
    try:
        found = os.lstat(path)
        if stat.S_ISLNK(found.st_mode):
            return link_to(os.readlink(path))
    except (OSError, ValueError) as error:
        return "denied" if isinstance(error, PermissionError) else MISSING
    if not stat.S_ISREG(found.st_mode):
        return DIRECTORY if stat.S_ISDIR(found.st_mode) else "special"
    return f"{found.st_size} {found.st_mtime_ns} {found.st_ctime_ns}"


def names_in(directory: str) -> list[str]:
    with contextlib.suppress(OSError, ValueError):
        _disks.current_stat(directory)
        return os.listdir(directory)
    return []


def digest_of_names(names: Iterable[str]) -> int:
    """As the observer computes it. The exclusive or with the digest of some names adds or removes those."""
    hashes = (hashlib.sha1(uuid.NAMESPACE_URL.bytes + os.fsencode(name)) for name in names if name != "__pycache__")
    ids = (uuid.UUID(bytes=each.digest()[:16], version=5).int for each in hashes)
    return functools.reduce(operator.xor, (((each >> 64) ^ each % (1 << 64)) >> 16 for each in ids), 0)


def modules_in(directory: str) -> list[str]:
    """The entries that Python would import in preference to a module elsewhere."""

    def is_package(name: str) -> bool:
        return "." not in name and os.path.exists(os.path.join(directory, name, "__init__.py"))

    return sorted(name for name in names_in(directory) if name.endswith((".py", ".pyc", ".so")) or is_package(name))


def stamp_of(kind: str, path: str) -> str:
    """The present state of what an access of this kind has seen. It is not for code."""
    if kind == "package":
        return stamp_of_package(path)
    if kind in ("list", "modules") and not os.path.isdir(path):
        return MISSING
    if kind == "modules":
        return "/".join(modules_in(path))
    return str(digest_of_names(names_in(path))) if kind == "list" else version_of(path)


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
