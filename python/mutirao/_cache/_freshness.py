"""Decides in the caller whether a stored result still holds, from the record of `_reads`. In doubt it does not.

A call is *native* if it may use files without Python: through a child process, or through a library that is not known
to leave that to Python. Its failed lookups cannot be observed, so a new or deleted name in the project counts for it if
the call could have built that name, and always if it starts a program. The exception is *products*, which the program
or its calls have written.

A record may come from a neighbour, so its paths are only compared.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import gzip
import itertools
import json
import logging
import os
import re
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from .._cluster._bridge import Fields
from .._code import _edits, _sources
from .._files import _disks
from .._files._contents import content_of, descriptor_of
from .._files._declared import Files
from .._files._guesses import Vocabulary, places_outside
from .._files._missing import some_of
from .._software import _wheels
from .._worker._workdir import is_within, names_a_server
from . import _dependencies, _inputs
from ._identity import Identity
from ._journal import (
    MAX_NAMED_ENTRIES,
    MISSING,
    Access,
    Project,
    append,
    existence_in,
    hash_of,
    root_of,
    stamp_of,
    stamp_of_code,
)
from ._reads import CONTENTS, FACTS, FORMAT, OUTPUTS
from ._remote_files import RemoteFile
from ._runs import Run

# The most files and directories in a snapshot. The calls of a larger project are not reused.
_MAX_ENTRIES = 200_000

# A run directory is deleted after this many seconds without use.
_KEPT_FOR = 90 * 24 * 3600

# People edit these while calls run, and a library opens none that the call does not name.
_DOCUMENTS = (".md", ".rst", ".tex", ".org", ".py")

# The same holds for a database that this program has open, such as that of Optuna or IPython.
_DATABASE = re.compile(r"(.*\.(?:db|sqlite3?))(?:-journal|-wal|-shm)?")

_INCOMPLETE = "the record of the files used is incomplete"

# The latest project for each working directory, with what this program has written there.
_writes: dict[str, tuple[Project, set[Access]]] = {}
_THIS_PROGRAM = os.urandom(8).hex()


def _audit(event: str, args: tuple[Any, ...]) -> None:
    """Notes the program's own products, also those that it writes after the last call."""
    if event not in ("open", "os.mkdir", "os.rename", "os.remove", "sqlite3.connect"):
        return
    with contextlib.suppress(Exception):
        # `rmtree` names files relative to a descriptor.
        if (event == "open" and not args[2] & os.O_CREAT) or (event == "os.remove" and args[1] >= 0):
            return
        path = os.path.abspath(os.fsdecode(args[event == "os.rename"]))
        if path.endswith(os.sep + "products") or (event in ("os.mkdir", "sqlite3.connect") and os.path.exists(path)):
            return
        mark = Access("removed" if event == "os.remove" else "caller", path, _THIS_PROGRAM)
        for project, marks in list(_writes.values()):
            if mark not in marks and project.contains(path) and not is_within(path, project.markers):
                marks.add(mark)
                append(os.path.join(project.run_directory, "products"), [mark])


class Verdict(NamedTuple):
    # Why the call must run again.
    reason: str | None
    # Without a reason: what a worker must still find unchanged.
    remote_files: list[RemoteFile] = []


class _Process(NamedTuple):
    """The one that has made a stored result."""

    run: Run
    is_native: bool
    has_programs: bool
    is_here: bool
    # The members of `_DOCUMENTS` that the call has nothing to do with.
    documents: tuple[str, ...]


class _Submission(NamedTuple):
    is_native: bool
    vocabulary: Vocabulary
    # By `time.monotonic`. Every change before that moment counts.
    time: float
    # The name of the manifest of its declared files, and the directory to which their names are relative.
    inputs: str
    base: str


class Freshness:
    """The checks of one executor in the current directory. Only one thread may run them."""

    def __init__(self, directory: str, skipped: list[str], is_local: bool, is_sent: bool) -> None:
        """Takes the snapshot for this run.

        Args:
            skipped: Paths that are checked in another way.
            is_local: Whether the calls run in a private cluster.
            is_sent: Whether calls have a copy of the project, which its manifest then stands for.
        """
        cache = _wheels.cache().parent
        store = cache / "projects" / hash_of(directory)
        state = os.path.join(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "mutirao")
        skipped = [*skipped, str(cache), state]
        # The directories that the program works in and starts from.
        self._near = [directory] if directory else []
        if script := getattr(sys.modules["__main__"], "__file__", None):
            # What the calls use of the script is part of their identities.
            skipped.append(script := os.path.realpath(script))
            if not _sources.is_installed(script) and not is_within(script, os.path.realpath(sys.prefix)):
                self._near.append(os.path.dirname(script))
        if is_sent:
            self._near = []
        # For the summary: what no check has covered.
        self.unchecked = {"the network": None}
        if not is_local:
            self.unchecked["the workers' own software and variables"] = None
        self._own = Run(store / os.urandom(8).hex())
        roots = _outermost(list(map(root_of, self._near)))
        self.project = Project(roots, skipped, str(self._own.directory), "" if is_sent else directory)
        self._packages = _dependencies.installed()
        self._runs = {self._own.directory.name: self._own}
        self._products: dict[str, set[str]] = collections.defaultdict(set)
        self._memo: dict[object, Any] = {}
        self._memo_since = 0.0
        self._first_manifest: _inputs.Manifest = {}
        for run in cache.glob("projects/*/*"):
            with contextlib.suppress(OSError):
                if run.stat().st_mtime < time.time() - _KEPT_FOR:
                    shutil.rmtree(run)
                elif run.parent == store:
                    self._runs[run.name] = Run(run)
                    self._read_products(self._runs[run.name])
        with contextlib.suppress(OSError):
            self._own.directory.mkdir(mode=0o700, parents=True)
            os.makedirs(self.project.markers, exist_ok=True)
            files = self._scan()
            if files is None and self.project.roots != _outermost(self._near):
                self.unchecked[f"compiled code's use of {self.project.roots[0]!r}, which has too many files"] = None
                self.project = self.project._replace(roots=_outermost(self._near))
                files = self._scan()
            snapshot = json.dumps({"files": files, "packages": self._packages})
            (self._own.directory / "snapshot").write_bytes(gzip.compress(snapshot.encode(), 1))
        if not _writes:
            sys.addaudithook(_audit)
        _writes[directory] = self.project, set()

    def prepare(self, identity: Identity, files: Files | None) -> tuple[Project, Callable[[bytes], Verdict]]:
        """For a new submission: what its worker must know, and the check for the record of a stored result."""
        inputs = ""
        if files and (manifest := files.manifest()) is not None:
            inputs = f"inputs-{hash_of(files.digest())}"
            self._first_manifest = self._first_manifest or manifest
            if not (file := self._own.directory / inputs).exists():
                _inputs.store(file, manifest, self._first_manifest)
        base = getattr(files, "root", self.project.directory)
        vocabulary = Vocabulary(identity.texts)
        submission = _Submission(identity.is_native, vocabulary, time.monotonic(), inputs, base)
        project = self.project._replace(named=places_outside(self.project.contains, identity.places))
        return project._replace(inputs=inputs), functools.partial(self._judge, submission)

    def discard_snapshot(self) -> None:
        """Call it at the end if no call has run."""
        with contextlib.suppress(OSError):
            for file in [self._own.directory / "snapshot", *self._own.directory.glob("inputs*")]:
                file.unlink()

    def _scan(self) -> dict[str, dict[str, str]] | None:
        files = {}
        count = 0
        for directory, entries in self.project.walk(self.project.roots, bool):
            count += len(entries)
            if count > _MAX_ENTRIES:
                return None
            files[directory] = {entry.name: stamp_of(entry.path) for entry in entries}
        return files

    def _read_products(self, run: Run) -> None:
        for mark in run.read("products"):
            self._products[mark.path].add("this program" if mark.stamp == _THIS_PROGRAM else mark.kind)

    def _once(self, function: Any, *args: object) -> Any:
        """Calls that were submitted together share one look at the disk."""
        if (function, args) not in self._memo:
            self._memo[function, args] = function(*args)
        return self._memo[function, args]

    def _judge(self, submission: _Submission, report: bytes) -> Verdict:
        if submission.time >= self._memo_since:
            self._memo = {}
            self._memo_since = time.monotonic()
        try:
            record = json.loads(report)
            return self._check(record, submission) if record["format"] == FORMAT else Verdict(_INCOMPLETE)
        except Exception:
            # Whatever is wrong with a record or a journal, the call can simply run again.
            return Verdict(_INCOMPLETE)

    def _check(self, record: Fields, submission: _Submission) -> Verdict:
        run = self._runs[record["run"]]
        journal, count = record["journal"]
        if len(run.journals[journal]) < count:
            # The call has ended only now, so its files are newer than the last look.
            self._memo = {}
        self._once(run.read, "*.journal")
        self._once(self._read_products, run)
        self._once(self._read_products, self._own)
        if len(run.journals[journal]) < count:
            return Verdict(_INCOMPLETE)
        inline = [Access(*access) for access in record["accesses"]]
        run.add_contents(inline)
        facts = collections.defaultdict(set)
        found = [access for at, access in self._once(_facts_in, run, journal) if at < count]
        found += filter(_is_fact, inline)
        for access in found:
            facts[access.kind].add(access.path)
        is_native = submission.is_native or bool(facts["child"] or facts["helper"] or facts["native"])
        documents = () if facts["child"] else tuple(it for it in _DOCUMENTS if it not in submission.vocabulary.suffixes)
        process = _Process(run, is_native, bool(facts["child"]), bool(record["is_here"]), documents)
        if is_native and facts["lost"] and facts["folder"]:
            return Verdict(_INCOMPLETE)

        for package, modules in self._once(self._changed_packages, run):
            if modules is None or process.has_programs or not facts["import"].isdisjoint(modules):
                return Verdict(f"the package {package!r} was installed, changed or removed")
        # Up to release 0.7.0, records named the variables that a call looked up, with `=` for all of them.
        if any(name in os.environ or name.startswith("=") for name in facts["variable"]):
            return Verdict("an earlier release may have given it other environment variables")

        # A record of release 0.6.0 has no manifest, but its identity stands for all declared files.
        if record.get("inputs") and record["inputs"] != submission.inputs:
            changes = self._once(self._changed_inputs, run, record["inputs"], submission.inputs)
            first, name = self._once(_first_changed_input, changes, journal, process)
            if first >= count:
                name = _first_changed_input(changes, inline, process)[1]
            name = name or changes.link or self._unseen_input(changes, submission, process, facts["import"], inline)
            if name or (changes.has_in_place and is_native):
                return Verdict(f"{'a dataset' if name in (None, _inputs.IN_PLACE) else repr(name)} has changed")

        first, path = self._once(self._first_change, journal, process)
        if first >= count:
            path = next((access.path for access in inline if not self._holds(access, process)), None)
        if not path and any(self._is_shared_output(access.path, run) for access in inline):
            path = self._once(self._changed_shared_output, process)
        names: list[str] = []
        if not path and record["sees_project"]:
            if run.snapshot["files"] is None:
                return Verdict(f"the project has more than {_MAX_ENTRIES:,} files; pass large directories as dataset=")
            path, names = self._once(self._unobserved_changes, "" if facts["lost"] else journal, process)
        for kind, folder, _, since in found if is_native and not path else ():
            if kind == "folder" and not names_a_server(folder):
                names = names + self._once(self._new_names_in, folder, since)
        if names and not path:
            read = self._once(_files_read, run)
            path = next((name for name in names if submission.vocabulary.may_name(name, read)), None)
        if path:
            return Verdict(f"{some_of([path])} has changed")

        if is_native:
            self.unchecked["files that compiled code or commands use outside the project without naming them"] = None
            for pattern in sorted(facts["pattern"]):
                self.unchecked[f"compiled code's use of {pattern!r}, which has too many files"] = None
        accesses = [] if process.is_here else run.journals[journal][:count] + inline
        return Verdict(None, [_remote(access, run) for access in accesses if self._is_remote(access, process)])

    def _changed_inputs(self, run: Run, before: str, now: str) -> _inputs.Changes:
        files = run.directory / os.path.basename(before), self._own.directory / now
        return _inputs.Changes(*map(_inputs.stored, files))

    def _unseen_input(
        self, changes: _inputs.Changes, call: _Submission, process: _Process, modules: set[str], inline: list[Access]
    ) -> str | None:
        """A declared file that has appeared or gone, and for which the call may have looked without Python's files."""
        used = [*self._once(_inputs_read, process.run), *(use.path for use in inline if use.stamp == "content")]
        stems = set(map(_stem_of, used)) if process.is_native else set()
        for name in changes.appeared.values():
            path = os.path.join(call.base, name)
            if name.endswith((".py", ".so", ".pyd")) and not modules.isdisjoint(re.split(r"[./]", name)):
                return name
            may_be_listed = os.path.dirname(path) == os.getcwd() and call.vocabulary.has_text(os.curdir)
            is_doubtful = process.is_native and not name.endswith(process.documents)
            if is_doubtful and (process.has_programs or may_be_listed or _stem_of(name) in stems):
                return name
            if is_doubtful and call.vocabulary.may_name(path, used):
                return name
        return None

    def _changed_packages(self, run: Run) -> list[tuple[str, set[str] | None]]:
        return _dependencies.changed_packages(run.snapshot["packages"], self._packages)

    def _first_change(self, journal: str, process: _Process) -> tuple[int, str | None]:
        for at, access in enumerate(process.run.journals[journal]):
            if access.kind not in OUTPUTS and not self._holds(access, process):
                return at, access.path
        return sys.maxsize, None

    def _is_shared_output(self, path: str, run: Run) -> bool:
        return len(run.suspects.get(path, ())) > 1 and not run.has(path, "write", "append", "caller")

    def _changed_shared_output(self, process: _Process) -> str | None:
        """Calls whose outputs cannot be told apart rerun together. Otherwise each rerun would invalidate others."""
        for journal in [name for name in process.run.journals if name.endswith(".journal")]:
            kinds = {access.kind for _, access in self._once(_facts_in, process.run, journal)}
            other = process._replace(is_native=process.is_native or not kinds.isdisjoint(("child", "helper", "native")))
            changed = None
            if "child" in kinds:
                other = other._replace(has_programs=True, documents=())
                changed = self._once(self._unobserved_changes, journal, other)[0]
            if changed := changed or self._once(self._first_change, journal, other)[1]:
                return str(changed)
        shared = (path for path in process.run.suspects if self._is_shared_output(path, process.run))
        return next((path for path in shared if not self._holds(Access("os-write", path), process)), None)

    def _stamp(self, kind: str, path: str) -> str:
        if names_a_server(path):
            return MISSING
        if kind == "code":
            return stamp_of_code(path, self._once(_loaded_sources).get(path))
        return stamp_of_code(path) if kind == "os-read" and path.endswith(".py") else self.project.stamp(kind, path)

    def _is_unchanged(self, path: str, stamp: str, now: str, run: Run) -> bool:
        """The content decides if it is known and the stamps differ or prove nothing."""
        if " " not in now or " " not in stamp:
            return stamp in (now, existence_in(now))
        if now == stamp and (path, stamp) not in run.volatile:
            return True
        contents = run.contents.get((path, stamp)) if now.split()[0] == stamp.split()[0] else None
        return contents is not None and contents == {self._once(content_of, path)}

    def _holds(self, access: Access, process: _Process) -> bool:
        kind, path, stamp, _ = access
        run = process.run
        if _is_fact(access) or kind in (*CONTENTS, "watched", "made", "input") or self._is_unused(access, process):
            return True
        now: str = self._once(self._stamp, kind, path)
        if kind in ("write", "os-write"):
            stamp = run.last_stamp(access)
        if self._is_unchanged(path, stamp, now, run):
            return not (kind == "os-write" and run.has(path, "removed") and not run.has(path, "caller"))
        if kind == "append" and " " in now and " " in stamp and int(now.split()[0]) > int(stamp.split()[0]):
            return True
        if now == MISSING and kind not in OUTPUTS and run.is_temporary(path):
            return True
        if not process.is_here:
            # Another machine may have a copy of the file, or files that only a worker can check.
            is_copy = now.split()[:2] == stamp.split()[:2] and now.split()[2:3] != stamp.split()[2:3]
            if (is_copy and (path, stamp) not in run.contents) or self._is_only_on_workers(access):
                return True
        is_lookup = kind in ("test", "mention") or (kind, stamp) == ("read", MISSING)
        if kind in ("os-read", "name") or (process.is_native and is_lookup):
            # The file was seen while a call was making it, and is still as that call has left it.
            makers = run.accesses.get(("made", path), ())
            if any(made.stamp == now and made.time <= access.time for made in makers):
                return True
        return self._is_of_others(access, process)

    def _is_unused(self, access: Access, process: _Process) -> bool:
        """Whether it can only stand for a use by compiled code that this call has not made."""
        kind, path, *_ = access
        if kind in ("mention", "pattern") or (kind.startswith("os-") and not self.project.contains(path)):
            return not process.is_native
        if kind not in ("os-read", "os-write") or process.has_programs:
            return False
        database = _DATABASE.fullmatch(path)
        if process.run.has(database[1] if database else path, "name", "mention"):
            return False
        return self._is_document(path, process) or bool(database and self._once(_is_open_here, database[1]))

    def _is_document(self, path: str, process: _Process) -> bool:
        """A listing may have told the call its name."""
        return path.endswith(process.documents) and os.path.dirname(path) not in self._once(_listed, process.run)

    def _new_names_in(self, folder: str, since: float) -> list[str]:
        """The entries below a named folder that may have appeared since then, unless a run has made them."""
        entries = (entry for _, found in self.project.walk([folder], bool) for entry in found)
        paths = (entry.path for entry in itertools.islice(entries, 2 * MAX_NAMED_ENTRIES))
        return [path for path in paths if _changed_at(path) > since and not self._products.get(path)]

    def _is_only_on_workers(self, access: Access) -> bool:
        is_missing = self._once(self._stamp, access.kind, access.path) == MISSING
        return is_missing and not self.project.contains(access.path) and not _is_on_network(access.path)

    def _is_remote(self, access: Access, process: _Process) -> bool:
        is_listing = access.kind in ("list", "os-list", "match", "pattern") and access.stamp not in (MISSING, "")
        is_data = is_listing or (access.kind in ("read", "os-read", "test", "name", "mention") and " " in access.stamp)
        return is_data and not self._is_unused(access, process) and self._is_only_on_workers(access)

    def _is_of_others(self, access: Access, process: _Process) -> bool:
        """Whether something other than the call explains an access that Python has not made."""
        kind, path, *_ = access
        run = process.run
        if kind == "os-write":
            return run.has(path, "write", "append", "caller") or self._is_log(path)
        if kind in ("os-read", "name", "mention"):
            is_explained = run.has(path, "read") or not self._products[path] <= {"call"}
            return self._is_log(path) or (is_explained and not process.is_native)
        return kind == "os-list" and not (process.is_native and self._listing_counts(path, run))

    def _listing_counts(self, directory: str, run: Run) -> bool:
        """Any import lists the search path. There, a new product counts only if files of its type were read."""
        if directory not in {*self._near, *self.project.roots, *map(os.path.abspath, sys.path)}:
            return True
        read = [path for kind, path in run.accesses if kind == "os-read" and os.path.dirname(path) == directory]
        types = {Path(path).suffix for path in read if not run.has(path, "read", "name")}.difference(_DOCUMENTS)
        names = self._once(self._names, directory) - run.snapshot["files"].get(directory, {}).keys()
        new = (os.path.join(directory, name) for name in names)
        return any(Path(path).suffix in types and not run.has(path, "os-read", "made", "write") for path in new)

    def _is_log(self, path: str) -> bool:
        if names_a_server(path):
            return False
        is_own = path.endswith(".log") and not self._products[path].isdisjoint(("caller", "this program"))
        # Any reader of an SQLite database in WAL mode makes these files. Only a log with content holds data.
        is_idle = path.endswith("-shm") or (path.endswith("-wal") and stamp_of(path).split()[0] in (MISSING, "0"))
        return is_own or (is_idle and " " in stamp_of(path[:-4])) or _file_id(path) in self._once(_open_logs)

    def _names(self, directory: str) -> set[str]:
        return {entry.name for entry in self.project.entries(directory)}

    def _unobserved_changes(self, journal: str, process: _Process) -> tuple[str | None, list[str]]:
        """Compares the project with the snapshot, as far as the process of this journal could not observe it.

        Returns a change that counts, or else the new and deleted names that count if a call could have built them.
        """
        run = process.run
        watched = {access.path for access in run.journals[journal] if access.kind == "watched"}
        before = run.snapshot["files"]
        directories = [directory for directory in before if process.is_native or directory not in watched]
        doubtful = []
        for directory in directories:
            stamps = before.get(directory, {})
            names = self._once(self._names, directory)
            # After a listing, programs such as `du` and `find` ask for sizes and times, which causes no event.
            is_listed = run.has(directory, "os-list") and not run.has(directory, "list")
            is_surveyed = process.has_programs and is_listed and directory not in (*self._near, *self.project.roots)
            is_observed = directory in watched and not is_surveyed
            for name in sorted(names ^ stamps.keys() if is_observed else names | stamps.keys()):
                path = os.path.join(directory, name)
                now = self._once(stamp_of, path)
                if self._is_unchanged(path, stamps.get(name, ""), now, run) or self._is_log(path):
                    continue
                if self._is_document(path, process):
                    continue
                if not process.is_native:
                    is_harmless = bool(self._products[path])
                elif directory in watched:
                    is_harmless = bool(self._products[path] - {"this program"}) or name.endswith(".log")
                else:
                    is_harmless = now == run.last_stamp(Access("write", path))
                if not is_harmless:
                    if process.has_programs or directory not in watched or self._is_companion(path, run):
                        return path, []
                    doubtful.append(path)
                if path not in before and os.path.isdir(path) and not os.path.islink(path):
                    directories.append(path)
                    # New directories get a watch, unless another machine has made them.
                    may_be_remote = run.has(path, "call", "python", "caller") and _is_on_network(path)
                    if directory in watched and not may_be_remote:
                        watched.add(path)
        return None, doubtful

    def _is_companion(self, path: str, run: Run) -> bool:
        """Libraries look for an index or a header beside a file that they read, such as `a.bai` for `a.bam`."""
        return _stem_of(path) in self._once(_stems_read_natively, run)


def _outermost(directories: list[str]) -> list[str]:
    unique = list(dict.fromkeys(directories))
    return [one for one in unique if not any(one != other and is_within(one, other) for other in unique)]


def _is_fact(access: Access) -> bool:
    """A pattern without a stamp had too many matches."""
    return access.kind in FACTS or (access.kind, access.stamp) == ("pattern", "")


def _facts_in(run: Run, journal: str) -> list[tuple[int, Access]]:
    return [(at, access) for at, access in enumerate(run.journals[journal]) if _is_fact(access)]


def _first_changed_input(
    changes: _inputs.Changes, uses: str | list[Access], process: _Process
) -> tuple[int, str | None]:
    """`uses` may be the name of a journal."""
    for at, use in enumerate(process.run.journals[uses] if isinstance(uses, str) else uses):
        if use.kind == "input" and (name := changes.affecting(use, process.is_native)):
            return at, name
    return sys.maxsize, None


def _inputs_read(run: Run) -> list[str]:
    return [path for (kind, path), uses in run.accesses.items() if kind == "input" and uses[0].stamp == "content"]


def _files_read(run: Run) -> list[str]:
    return [path for kind, path in run.accesses if kind == "os-read"]


def _listed(run: Run) -> set[str]:
    matched = {os.path.dirname(path) for kind, path in run.accesses if kind == "match" and path.endswith("*")}
    return matched | {path for kind, path in run.accesses if kind == "list"}


def _changed_at(path: str) -> float:
    with contextlib.suppress(OSError):
        status = os.lstat(path)
        return status.st_ctime - _disks.clock_lead(path, status)
    return 0


def _stem_of(path: str) -> str:
    return os.path.join(os.path.dirname(path), os.path.basename(path).partition(".")[0])


def _stems_read_natively(run: Run) -> set[str]:
    return {_stem_of(path) for path in _files_read(run) if not run.has(path, "read") and not path.endswith(_DOCUMENTS)}


def _remote(access: Access, run: Run) -> RemoteFile:
    return RemoteFile(*access[:3], min(run.contents.get(access[1:3], [""])))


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


def _is_open_here(path: str) -> bool:
    return not names_a_server(path) and os.path.exists(path) and descriptor_of(os.stat(path)) is not None


def _open_logs() -> set[tuple[int, int]]:
    """The files behind this program's standard streams and logging handlers."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    handlers = [handler for logger in loggers for handler in getattr(logger, "handlers", ())]
    paths = [handler.baseFilename for handler in handlers if isinstance(handler, logging.FileHandler)]
    return {_file_id(1), _file_id(2), *map(_file_id, paths)} - {(0, 0)}
