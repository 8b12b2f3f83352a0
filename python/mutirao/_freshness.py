"""Decides in the caller whether a stored result still holds, from the record of `_reads`. In doubt it does not.

A call is *native* if it may use files without Python: through a child process, or through a library that is not known
to leave that to Python. Its failed lookups cannot be observed, so any new or deleted name in the project counts for it.
The exception is *products*, which the program or its calls have written.

A record may come from a neighbour, so its paths are only compared.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import gzip
import json
import logging
import os
import re
import shutil
import sys
import time
from pathlib import Path
from typing import Any

from . import _disks, _edits, _sources, _wheels
from ._bridge import Fields
from ._home import some_of
from ._installed import packages
from ._place import is_within, names_a_server
from ._project import MISSING, Access, Project, append, hash_of, stamp_of, stamp_of_code
from ._reads import FORMAT, OUTPUTS

# The most files and directories in a snapshot. The calls of a larger project are not reused.
_MAX_ENTRIES = 200_000

# A run directory is deleted after this many seconds without use.
_KEPT_FOR = 90 * 24 * 3600

# These kinds of accesses describe the process, not a file.
_FACTS = ("import", "child", "native", "lost")

_INCOMPLETE = "the record of the files used is incomplete"

# The latest project for each working directory, with what this program has written there.
_writes: dict[str, tuple[Project, set[Access]]] = {}
_THIS_PROGRAM = os.urandom(8).hex()


def _audit(event: str, args: tuple[Any, ...]) -> None:
    """Notes the program's own products, also those that it writes after the last call."""
    if event not in ("open", "os.mkdir", "os.rename", "os.remove", "sqlite3.connect"):
        return
    with contextlib.suppress(Exception):
        if event == "open" and not args[2] & os.O_CREAT:
            return
        path = os.path.abspath(os.fsdecode(args[event == "os.rename"]))
        if path.endswith(os.sep + "products") or (event in ("os.mkdir", "sqlite3.connect") and os.path.exists(path)):
            return
        mark = Access("removed" if event == "os.remove" else "caller", path, _THIS_PROGRAM)
        for project, marks in list(_writes.values()):
            if mark not in marks and project.contains(path) and not is_within(path, project.markers):
                marks.add(mark)
                append(os.path.join(project.run_directory, "products"), [mark])


class _Run:
    """The content of a run directory. Its journals may still grow."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.journals: dict[str, list[Access]] = collections.defaultdict(list)
        # By kind and path, from all journals.
        self.accesses: dict[tuple[str, str], list[Access]] = collections.defaultdict(list)
        # For each file that was written without Python, the journals of the processes that may have done it.
        self.suspects: dict[str, set[str]] = collections.defaultdict(set)
        self._offsets: collections.Counter[str] = collections.Counter()

    @functools.cached_property
    def snapshot(self) -> Any:
        os.utime(self.directory)
        return json.loads(gzip.decompress((self.directory / "snapshot").read_bytes()))

    def read(self, pattern: str) -> list[Access]:
        """Returns what is new in these journals, up to any damaged line."""
        found = []
        for path in self.directory.glob(pattern):
            with contextlib.suppress(OSError, ValueError, TypeError), path.open("rb") as file:
                file.seek(self._offsets[path.name])
                for line in file:
                    found.append(access := Access(*json.loads(line[:-1])))
                    self._offsets[path.name] += len(line)
                    self.journals[path.name].append(access)
                    self.accesses[access[:2]].append(access)
                    if access.kind == "os-write":
                        self.suspects[access.path].add(path.name)
        return found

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


class Freshness:
    """The checks of one executor in the current directory. Only one thread may call `reason_to_rerun`."""

    def __init__(self, directory: str, skipped: list[str]) -> None:
        """Takes the snapshot for this run. `skipped`: paths that are checked in another way."""
        cache = _wheels.cache().parent
        store = cache / "projects" / hash_of(directory)
        state = os.path.join(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "mutirao")
        skipped = [*skipped, str(cache), state]
        roots = [directory] if directory else []
        if script := getattr(sys.modules["__main__"], "__file__", None):
            # What the calls use of the script is part of their identities.
            skipped.append(script := os.path.realpath(script))
            is_tool = _sources.is_installed(script) or is_within(script, os.path.realpath(sys.prefix))
            if not is_tool and not is_within(script, directory):
                roots.append(os.path.dirname(script))
        self._own = _Run(store / os.urandom(8).hex())
        self.project = Project(roots, skipped, str(self._own.directory))
        self._packages = _installed()
        self._runs: dict[str, _Run] = {}
        self._products: dict[str, set[str]] = collections.defaultdict(set)
        self._memo: dict[object, Any] = {}
        self._memo_since = 0.0
        self.has_native_calls = False
        for run in cache.glob("projects/*/*"):
            with contextlib.suppress(OSError):
                if run.stat().st_mtime < time.time() - _KEPT_FOR:
                    shutil.rmtree(run)
                elif run.parent == store:
                    self._runs[run.name] = _Run(run)
                    self._read_products(self._runs[run.name])
        with contextlib.suppress(OSError):
            self._own.directory.mkdir(mode=0o700, parents=True)
            os.makedirs(self.project.markers, exist_ok=True)
            snapshot = json.dumps({"files": self._scan(), "packages": self._packages})
            (self._own.directory / "snapshot").write_bytes(gzip.compress(snapshot.encode(), 1))
        if not _writes:
            sys.addaudithook(_audit)
        _writes[directory] = self.project, set()

    def discard_snapshot(self) -> None:
        """Call it at the end if no call has run."""
        with contextlib.suppress(OSError):
            (self._own.directory / "snapshot").unlink()

    def _scan(self) -> dict[str, dict[str, str]] | None:
        files = {}
        count = 0
        for directory, entries in self.project.walk(self.project.roots, bool):
            count += len(entries)
            if count > _MAX_ENTRIES:
                return None
            files[directory] = {entry.name: stamp_of(entry.path) for entry in entries}
        return files

    def _read_products(self, run: _Run) -> None:
        for mark in run.read("products"):
            self._products[mark.path].add("this program" if mark.stamp == _THIS_PROGRAM else mark.kind)

    def _once(self, function: Any, *args: object) -> Any:
        """Calls that were submitted together share one look at the disk."""
        if (function, args) not in self._memo:
            self._memo[function, args] = function(*args)
        return self._memo[function, args]

    def reason_to_rerun(self, report: bytes, is_native: bool, submitted_at: float) -> str | None:
        """`submitted_at` is by `time.monotonic`. Every change before that moment counts."""
        if submitted_at >= self._memo_since:
            self._memo = {}
            self._memo_since = time.monotonic()
        try:
            record = json.loads(report)
            return self._check(record, is_native) if record["format"] == FORMAT else _INCOMPLETE
        except Exception:
            # Whatever is wrong with a record or a journal, the call can simply run again.
            return _INCOMPLETE

    def _check(self, record: Fields, is_native: bool) -> str | None:
        run = self._runs[record["run"]]
        name, count = record["journal"]
        if len(run.journals[name]) < count:
            # The call has ended only now, so its files are newer than the last look.
            self._memo = {}
        self._once(run.read, "*.journal")
        self._once(self._read_products, run)
        self._once(self._read_products, self._own)
        if len(run.journals[name]) < count:
            return _INCOMPLETE
        inline = [Access(*access) for access in record["accesses"]]
        facts = collections.defaultdict(set)
        for access in [access for at, access in self._once(_facts_in, run, name) if at < count] + inline:
            facts[access.kind].add(access.path)
        is_native = is_native or bool(facts["child"] or facts["native"])
        self.has_native_calls |= is_native
        for package, modules in self._once(self._changed_packages, run):
            if modules is None or facts["child"] or not facts["import"].isdisjoint(modules):
                return f"the package {package!r} was installed, changed or removed"
        how = run, is_native, bool(record["is_here"])
        first, path = self._once(self._first_change, name, *how)
        if first >= count:
            path = next((access.path for access in inline if not self._holds(access, *how)), None)
        if not path and any(self._is_shared_output(access.path, run) for access in inline):
            path = self._once(self._changed_shared_output, *how)
        if not path and record["sees_project"]:
            if run.snapshot["files"] is None:
                return f"the project has more than {_MAX_ENTRIES:,} files; pass large directories as dataset="
            path = self._once(self._unobserved_change, run, "" if facts["lost"] else name, is_native)
        return f"{some_of([path])} has changed" if path else None

    def _changed_packages(self, run: _Run) -> list[tuple[str, list[str] | None]]:
        """An added package counts only with its modules. One that was there may have been used without an import."""
        before = run.snapshot["packages"]
        changed = [name for name in {**before, **self._packages} if before.get(name) != self._packages.get(name)]
        return [(name, None if name in before else self._packages[name][1] or None) for name in changed]

    def _first_change(self, journal: str, run: _Run, is_native: bool, is_here: bool) -> tuple[int, str | None]:
        for at, access in enumerate(run.journals[journal]):
            if access.kind not in OUTPUTS and not self._holds(access, run, is_native, is_here):
                return at, access.path
        return sys.maxsize, None

    def _is_shared_output(self, path: str, run: _Run) -> bool:
        return len(run.suspects.get(path, ())) > 1 and not run.has(path, "write", "append", "caller")

    def _changed_shared_output(self, run: _Run, is_native: bool, is_here: bool) -> str | None:
        """Calls whose outputs cannot be told apart rerun together. Otherwise each rerun would invalidate others."""
        for journal in [name for name in run.journals if name.endswith(".journal")]:
            if changed := self._once(self._first_change, journal, run, is_native, is_here)[1]:
                return str(changed)
        shared = (path for path in run.suspects if self._is_shared_output(path, run))
        return next((it for it in shared if not self._holds(Access("os-write", it), run, is_native, is_here)), None)

    def _stamp(self, kind: str, path: str) -> str:
        if names_a_server(path):
            return MISSING
        if kind in ("list", "os-list"):
            return self.project.stamp_of_names(path)
        if kind == "code":
            return stamp_of_code(path, self._once(_loaded_sources).get(path))
        return stamp_of_code(path) if kind == "os-read" and path.endswith(".py") else stamp_of(path)

    def _holds(self, access: Access, run: _Run, is_native: bool, is_here: bool) -> bool:
        kind, path, stamp, _ = access
        if kind in (*_FACTS, "watched", "made"):
            return True
        now: str = self._once(self._stamp, kind, path)
        if kind in ("write", "os-write"):
            stamp = run.last_stamp(access)
        if now == stamp:
            return not (kind == "os-write" and run.has(path, "removed") and not run.has(path, "caller"))
        if kind == "append" and " " in now and " " in stamp and int(now.split()[0]) > int(stamp.split()[0]):
            return True
        if now == MISSING and kind not in OUTPUTS and run.is_temporary(path):
            return True
        if not is_here:
            # Another machine may have a copy of the file, or files that the caller never had.
            is_copy = now.split()[:2] == stamp.split()[:2] and now.split()[2:3] != stamp.split()[2:3]
            if is_copy or (now == MISSING and not self.project.contains(path) and not _is_on_network(path)):
                return True
        if kind in ("os-read", "name") or (is_native and (kind == "test" or (kind, stamp) == ("read", MISSING))):
            # The file was seen while a call was making it, and is still as that call has left it.
            makers = run.accesses.get(("made", path), ())
            if any(made.stamp == now and made.time <= access.time for made in makers):
                return True
        return self._is_of_others(access, run, is_native)

    def _is_of_others(self, access: Access, run: _Run, is_native: bool) -> bool:
        """Whether something other than the call explains an access that Python has not made."""
        kind, path, *_ = access
        if kind == "os-write":
            return run.has(path, "write", "append", "caller") or self._is_log(path)
        if kind in ("os-read", "name"):
            is_explained = run.has(path, "read") or not self._products[path] <= {"call"}
            return self._is_log(path) or (is_explained and not is_native)
        return kind == "os-list" and not (is_native and self._listing_counts(path, run))

    def _listing_counts(self, directory: str, run: _Run) -> bool:
        """Any import lists the search path. There, a new product counts only if files of its type were read."""
        if directory not in {*self.project.roots, *map(os.path.abspath, sys.path)}:
            return True
        read = [path for kind, path in run.accesses if kind == "os-read" and os.path.dirname(path) == directory]
        types = {Path(path).suffix for path in read if not run.has(path, "read", "name")} - {".py"}
        names = self._once(self._names, directory) - run.snapshot["files"].get(directory, {}).keys()
        new = (os.path.join(directory, name) for name in names)
        return any(Path(path).suffix in types and not run.has(path, "os-read", "made", "write") for path in new)

    def _is_log(self, path: str) -> bool:
        is_own = path.endswith(".log") and not self._products[path].isdisjoint(("caller", "this program"))
        return is_own or _file_id(path) in self._once(_open_logs)

    def _names(self, directory: str) -> set[str]:
        return {entry.name for entry in self.project.entries(directory)}

    def _unobserved_change(self, run: _Run, journal: str, is_native: bool) -> str | None:
        """Compares the project with the snapshot, as far as the process of this journal could not observe it."""
        watches = (access for access in run.journals[journal] if access.kind == "watched")
        watched = {access.path for access in watches if str(_file_id(access.path)[0]) == access.stamp}
        before = run.snapshot["files"]
        directories = [directory for directory in before if is_native or directory not in watched]
        for directory in directories:
            stamps = before.get(directory, {})
            names = self._once(self._names, directory)
            # After a listing, programs such as `du` and `find` ask for sizes and times, which causes no event.
            is_surveyed = run.has(directory, "os-list") and directory not in self.project.roots
            is_observed = directory in watched and (not is_surveyed or run.has(directory, "list"))
            for name in sorted(names ^ stamps.keys() if is_observed else names | stamps.keys()):
                path = os.path.join(directory, name)
                now = self._once(stamp_of, path)
                if now == stamps.get(name) or self._is_log(path):
                    continue
                if not is_native:
                    is_harmless = bool(self._products[path])
                elif directory in watched:
                    is_harmless = bool(self._products[path] - {"this program"}) or name.endswith(".log")
                else:
                    is_harmless = now == run.last_stamp(Access("write", path))
                if not is_harmless:
                    return str(path)
                if path not in before and os.path.isdir(path) and not os.path.islink(path):
                    directories.append(path)
                    # New directories get a watch, unless another machine has made them.
                    may_be_remote = run.has(path, "call", "python", "caller") and _is_on_network(path)
                    if directory in watched and not may_be_remote:
                        watched.add(path)
        return None


def _facts_in(run: _Run, journal: str) -> list[tuple[int, Access]]:
    return [(at, access) for at, access in enumerate(run.journals[journal]) if access.kind in _FACTS]


def _loaded_sources() -> dict[str, bytes]:
    return {module.path: module.text for module in _edits.own_modules().values()}


def _is_on_network(path: str) -> bool:
    return not names_a_server(path) and any(_disks.mark_of(os.path.dirname(path))[3:])


def _file_id(file: str | int) -> tuple[int, int]:
    """The inode and the device, or zeros."""
    with contextlib.suppress(OSError):
        if isinstance(file, int) or not names_a_server(file):
            found = os.stat(file)
            return found.st_ino, found.st_dev
    return 0, 0


def _open_logs() -> set[tuple[int, int]]:
    """The files behind this program's standard streams and logging handlers."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    handlers = [handler for logger in loggers for handler in getattr(logger, "handlers", ())]
    paths = [handler.baseFilename for handler in handlers if isinstance(handler, logging.FileHandler)]
    return {_file_id(1), _file_id(2), *map(_file_id, paths)} - {(0, 0)}


def _installed() -> dict[str, list[Any]]:
    """For each package, a hash that tells builds apart, and the modules that it provides or has plugins for."""
    # `_packages.make_importable` adds to the path, in some runs earlier than in others.
    found = {}
    for name, package in packages(without=_wheels.cache()).items():
        record = package.text("RECORD")
        modules = re.findall(r"(?m)^\w+", record) + re.findall(r"(?m)^\[([^\W_]+)", package.text("entry_points.txt"))
        # A `.pth` file can provide any module.
        found[name] = [hash_of((package.info.name, record)), [] if ".pth," in record else sorted(set(modules))]
    return found
