"""Decides in the caller whether a stored result still holds, from the record of `_reads`. In doubt it does not.

A record may come from a neighbour, so its paths are only compared.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import gzip
import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from .._cluster._bridge import Fields
from .._code import _edits
from .._files import _disks
from .._files._contents import content_of
from .._files._declared import Files
from .._files._missing import some_of
from .._software import _wheels
from .._worker._observer import MISSING
from .._worker._workdir import names_a_server
from . import _dependencies, _inputs
from ._journal import UNSTABLE, Access, append, hash_of, stamp_of, stamp_of_code, version_of
from ._reads import CONTENTS, FORMAT, OF_ONE_CALL, OUTPUTS
from ._remote_files import RemoteFile
from ._runs import Run

# A run directory is deleted after this many seconds without use.
_KEPT_FOR = 90 * 24 * 3600

_INCOMPLETE = "the record of the files used is incomplete"
_UNOBSERVED = "the worker could not observe which files were used; pass project=True or input= to reuse such calls"


class Verdict(NamedTuple):
    # Why the call must run again.
    reason: str | None
    # Without a reason: what a worker must still find unchanged.
    remote_files: list[RemoteFile] = []
    # Whether the project already has the call's changes, so that merging them again would drop later ones.
    is_merged: bool = False


class _Process(NamedTuple):
    """The one that has made a stored result, and the declared files that its call would get now."""

    run: Run
    is_here: bool
    changes: _inputs.Changes | None
    # The directory to which the names of the declared files are relative.
    base: str


class _Submission(NamedTuple):
    # By `time.monotonic`. Every change before that moment counts.
    time: float
    # The name of the manifest of its declared files, and the directory to which their names are relative.
    inputs: str
    base: str


class _Findings(NamedTuple):
    """About a list of accesses. Each number is the position from which something holds."""

    # The first access that no longer holds, with its path.
    change: tuple[int, str]
    imports: dict[str, int]
    children: dict[str, int]
    # The modules that have appeared in or gone from a directory that was searched.
    modules: list[tuple[int, str]]


class Freshness:
    """The checks of one executor in the current directory. Only one thread may run them."""

    def __init__(self, directory: str) -> None:
        cache = _wheels.cache().parent
        store = cache / "projects" / hash_of(directory)
        self._own = Run(store / os.urandom(8).hex())
        self._packages = _dependencies.installed()
        self._runs = {self._own.directory.name: self._own}
        self._memo: dict[object, Any] = {}
        self._memo_since = 0.0
        self._first_manifest: _inputs.Manifest = {}
        for run in cache.glob("projects/*/*"):
            with contextlib.suppress(OSError):
                if run.stat().st_mtime < time.time() - _KEPT_FOR:
                    shutil.rmtree(run)
                elif run.parent == store:
                    self._runs[run.name] = Run(run)
        with contextlib.suppress(OSError):
            self._own.directory.mkdir(mode=0o700, parents=True)
            (self._own.directory / "packages").write_bytes(gzip.compress(json.dumps(self._packages).encode(), 1))

    def prepare(self, files: Files | None) -> tuple[tuple[str, str], Callable[[str, bytes], Verdict]]:
        """For a new submission: what `Reads.begin` takes, and the check for the key and record of a stored result."""
        inputs = ""
        if files and (manifest := files.manifest()) is not None:
            inputs = f"inputs-{hash_of(files.digest())}"
            self._first_manifest = self._first_manifest or manifest
            if not (file := self._own.directory / inputs).exists():
                _inputs.store(file, manifest, self._first_manifest)
        submission = _Submission(time.monotonic(), inputs, getattr(files, "root", files.base) if files else "")
        return (str(self._own.directory), inputs), functools.partial(self._judge, submission)

    def record_merge(self, key: str, report: bytes, paths: Iterable[str]) -> None:
        """Call it when the job with this key and record was merged, and has written these files."""
        with contextlib.suppress(Exception):
            run = self._runs[json.loads(report)["run"]]
            left = (Access("file", path, version_of(path)) for path in paths)
            append(str(run.directory / "merged"), [Access("job", key), *left])

    def discard_run(self) -> None:
        """Call it at the end if no call has run."""
        shutil.rmtree(self._own.directory, ignore_errors=True)

    def _once(self, function: Any, *args: object) -> Any:
        """Calls that were submitted together share one look at the disk."""
        if (function, args) not in self._memo:
            self._memo[function, args] = function(*args)
        return self._memo[function, args]

    def _judge(self, submission: _Submission, key: str, report: bytes) -> Verdict:
        if submission.time >= self._memo_since:
            self._memo = {}
            self._memo_since = time.monotonic()
        try:
            record = json.loads(report)
            if record["format"] != FORMAT:
                return Verdict("another release has stored the result")
            return self._check(key, record, submission) if record["can_be_checked"] else Verdict(_UNOBSERVED)
        except Exception:
            # Whatever is wrong with a record or a journal, the call can simply run again.
            return Verdict(_INCOMPLETE)

    def _check(self, key: str, record: Fields, submission: _Submission) -> Verdict:
        run = self._runs[record["run"]]
        journal, count = record["journal"]
        if len(run.journals[journal]) < count:
            # The call has ended only now, so its files are newer than the last look.
            self._memo = {}
        self._once(run.read)
        if len(run.journals[journal]) < count:
            return Verdict(_INCOMPLETE)
        inline = [Access(*access) for access in record["accesses"]]
        run.add(inline)
        changes = None
        if record["inputs"] and record["inputs"] != submission.inputs:
            changes = self._once(self._changed_inputs, run, record["inputs"], submission.inputs)
        if changes and changes.has_unrecorded:
            return Verdict("a dataset has changed")
        process = _Process(run, bool(record["is_here"]), changes, submission.base)
        parts = (self._once(self._findings_in, journal, process), count), (self._findings(inline, process), len(inline))

        def may_import(name: str, kind: str = "package") -> bool:
            return any(min(it.imports.get(name, end), it.children.get(kind, end)) < end for it, end in parts)

        for package, modules in self._once(self._changed_packages, run):
            if modules is None or any(map(may_import, modules)):
                return Verdict(f"the package {package!r} was installed, changed or removed")
        for found, end in parts:
            modules = (it for it in found.modules if may_import(os.path.basename(it[1]).partition(".")[0], "module"))
            if (first := min([found.change, *modules]))[0] < end:
                return Verdict(f"{some_of([first[1]])} has changed")
        appends = (it for it in inline if it.kind == "own input" and it.stamp.startswith("append "))
        grown = [name for access in appends for name in changes.affecting(access)] if changes else []
        if grown and not (Access("job", key) in run.merged and all(self._is_as_left(it, process) for it in inline)):
            return Verdict(f"{some_of([os.path.join(process.base, grown[0])])} has changed")
        accesses = [] if process.is_here else run.journals[journal][:count] + inline
        return Verdict(None, [_remote(access, run) for access in accesses if self._is_remote(access)], bool(grown))

    def _changed_inputs(self, run: Run, before: str, now: str) -> _inputs.Changes:
        files = run.directory / os.path.basename(before), self._own.directory / now
        return _inputs.Changes(*map(_inputs.stored, files))

    def _changed_packages(self, run: Run) -> list[tuple[str, set[str] | None]]:
        return _dependencies.changed_packages(run.packages, self._packages)

    def _findings_in(self, journal: str, process: _Process) -> _Findings:
        return self._findings(process.run.journals[journal], process, OF_ONE_CALL)

    def _findings(self, accesses: list[Access], process: _Process, skipped: tuple[str, ...] = ()) -> _Findings:
        facts: dict[str, dict[str, int]] = collections.defaultdict(dict)
        modules: list[tuple[int, str]] = []
        change = sys.maxsize, ""
        for at, access in enumerate(accesses):
            if access.kind in ("import", "child"):
                facts[access.kind].setdefault(access.path, at)
            elif access.kind in (*skipped, *CONTENTS, "own output"):
                continue
            elif (access.kind == "modules" and access.stamp != UNSTABLE) or access.stamp == "modules":
                modules += ((at, path) for path in self._changed_modules(access, process))
            elif path := self._change_of(access, process):
                change = at, path
                break
        return _Findings(change, facts["import"], facts["child"], modules)

    def _changed_modules(self, access: Access, process: _Process) -> list[str]:
        if access.kind == "input":
            names = process.changes.affecting(access) if process.changes else ()
            paths = (os.path.join(process.base, name) for name in names)
            return [path for path in paths if path.endswith((".py", ".pyc", ".so")) or not _is_data(path)]
        now = self._once(self._stamp, "modules", access.path)
        if now == MISSING and not process.is_here:
            return []
        return [os.path.join(access.path, name) for name in {*now.split("/")} ^ {*access.stamp.split("/")} if name]

    def _change_of(self, access: Access, process: _Process) -> str | None:
        if access.kind not in ("input", "own input"):
            return None if self._holds(access, process) else access.path
        how, _, left = access.stamp.partition(" ")
        if not process.changes or how == "append":
            return None
        if how == "all" and process.changes.has_in_place:
            return "a dataset"
        for name in process.changes.affecting(access):
            path = os.path.join(process.base, name)
            if how == "all":
                is_own = Access("file", path, self._once(version_of, path)) in process.run.merged
                is_own |= os.path.isdir(path) and path in self._once(_merged_directories, process.run)
            else:
                is_own = how == "content" and bool(left) and left == self._once(_inputs.state_of, path)
            if not is_own:
                return path
        return None

    def _is_as_left(self, access: Access, process: _Process) -> bool:
        """Whether the project has what a call that appends has written. Other calls may have appended more."""
        path = os.path.join(process.base, access.path)
        if access.kind == "own output":
            return not names_a_server(path) and self._once(_inputs.state_of, path) == access.stamp
        if access.kind == "own input" and access.stamp.startswith("append "):
            return _has_size(self._once(self._stamp, "read", path), access.stamp.split()[1])
        return True

    def _stamp(self, kind: str, path: str) -> str:
        path = _on_this_machine(path)
        if names_a_server(path):
            return MISSING
        return stamp_of_code(path, self._once(_loaded_sources).get(path)) if kind == "code" else stamp_of(kind, path)

    def _holds(self, access: Access, process: _Process) -> bool:
        kind, path, stamp, _ = access
        run = process.run
        now: str = self._once(self._stamp, kind, path)
        if kind == "missed":
            # If the worker has another disk there, the bridge judges the look again.
            above, mark = json.loads(stamp)
            is_shared = not names_a_server(above) and _disks.are_same(tuple(mark), self._once(_disks.mark_of, above))
            return now == MISSING or not is_shared
        if kind == "append" and " " in stamp and _has_size(now, stamp.split()[0]):
            return True
        if kind in OUTPUTS:
            # Several calls may write one file. It must be as the last of them has left it.
            stamp = run.writes[path].stamp
        if now == stamp and (path, stamp) not in run.volatile:
            return True
        contents = run.contents.get((path, stamp))
        has_size = now.split()[:1] == stamp.split()[:1]
        if contents and has_size and contents == {self._once(content_of, _on_this_machine(path))}:
            return True
        if not process.is_here:
            # Another machine may have a copy of the file, or files that only a worker can check.
            is_copy = not contents and " " in now and now.split()[:2] == stamp.split()[:2]
            if is_copy or self._is_only_on_workers(access):
                return True
        # Any reader of an SQLite database in WAL mode makes these files. Only a log with content holds data.
        is_idle = path.endswith("-shm") or (path.endswith("-wal") and {now[:2], stamp[:2]} <= {"0 ", MISSING[:2]})
        return is_idle and " " in self._once(self._stamp, "read", path[:-4])

    def _is_only_on_workers(self, access: Access) -> bool:
        if self._once(self._stamp, access.kind, access.path) != MISSING or names_a_server(access.path):
            return False
        return access.path[0] != "~" and not any(_disks.mark_of(os.path.dirname(access.path))[3:])

    def _is_remote(self, access: Access) -> bool:
        is_data = access.kind == "list" or (access.kind == "read" and " " in access.stamp)
        return is_data and self._is_only_on_workers(access)


def _on_this_machine(path: str) -> str:
    return os.path.expanduser(path) if path.startswith("~/") else path


def _is_data(path: str) -> bool:
    """Whether it cannot be a package."""
    return "." in os.path.basename(path) or os.path.isfile(path)


def _has_size(version: str, size: str) -> bool:
    return " " in version and int(version.split()[0]) >= int(size)


def _merged_directories(run: Run) -> set[str]:
    found: set[str] = set()
    for _, path, *_ in run.merged:
        while (path := os.path.dirname(path)) not in found:
            found.add(path)
    return found


def _remote(access: Access, run: Run) -> RemoteFile:
    return RemoteFile(*access[:3], min(run.contents.get(access[1:3], [""])))


def _loaded_sources() -> dict[str, bytes]:
    return {module.path: module.text for module in _edits.own_modules().values()}
