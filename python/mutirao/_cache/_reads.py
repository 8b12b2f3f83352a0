"""With `update=True`: records what the calls of a worker's process depend on. `_freshness` checks that in a later run.

A process can keep anything in memory, so whatever it has read counts for all its later calls. These accesses go to its
journal, and a call's record says how many of them apply. If the journal cannot be written, the record holds them.

| kind of access | meaning |
|---|---|
| read, test, list, link, write, append | Python's file functions have done this, anywhere |
| match | `glob` has listed a directory for this pattern |
| name, mention | the call or one of its commands names the path; its code or a library has built it |
| folder, pattern | it names a folder outside the project, which is watched; or one that cannot be, or a pattern |
| os-read, os-list, os-write | some process has done this in a watched directory during a call |
| made | like os-write, with the time at which that call began |
| content, volatile | a stamp and the file's hash; with the second, an equal stamp proves nothing |
| watched, lost | the directory of the project is observed; events were dropped |
| code, import, package | an own module was loaded; a top-level one was loaded or looked for; the hash of its files |
| input | one of its declared files was used; see `_inputs` |
| variable | an environment variable was looked up; only in records of releases up to 0.7.0 |
| child, helper | the process has started a program; it has forked, or run a query such as `uname` |
| native | it has loaded a library that looks for files without Python |
"""

from __future__ import annotations

import collections
import contextlib
import glob
import os
import re
import sys
import tempfile
import time
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from .._code import _sources
from .._files import _contents, _disks, _libraries
from .._files._guesses import is_pattern
from .._worker import _sandbox, _tracing, _workdir
from .._worker._imports import Caller
from ._inputs import Uses
from ._journal import (
    ANY_FILE,
    GIT_HEAD,
    MISSING,
    UNSTABLE,
    Access,
    Project,
    append,
    existence_in,
    git_head_of,
    is_too_general,
    read_journal,
    stamp_of,
    stamp_of_code,
    stamp_of_package,
)

if TYPE_CHECKING:
    from .._files._root import View
    from ._inotify import Watcher

FORMAT = 2
OUTPUTS = ("write", "append", "os-write")
CONTENTS = ("content", "volatile")
_OF_FILES = ("os-read", "os-write")

# The most accesses in a record. A call with more is not reused.
_MAX_INLINE = 2000

# These describe the process, not a file.
FACTS = ("import", "variable", "child", "helper", "native", "folder", "lost")

# After so many mentions of paths in one directory, that directory stands for further ones.
_MAX_MENTIONS = 200

# A process hashes at most so many bytes, except those of volatile files. Other files count by their timestamps.
_HASH_BUDGET = 1 << 30

# The largest other file that is hashed, in bytes. Git hosts accept no larger ones.
_MAX_HASHED = 100 << 20

_NO_DATA = re.compile(r"/(proc|sys|dev(?!/shm/)|run(?!/media/))(/|$)")

# These hold only what compilers have derived from the call's code.
_COMPILER_CACHES = re.compile(r"__pycache__|/(torchinductor_[^/]*|\.triton)(/|$)")


class Reads:
    """Watches the calls of a worker's process."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._private = [os.environ["SETUP_DIR"], os.environ["RESIDENT_DIR"], os.path.join(sys.prefix, "lib")]
        self._private += caller.conda
        self._inputs: list[str] = []
        self._uses: Uses | None = None
        self._manifest = ""
        self._project = Project([], [], "")
        self._run = self._journal = ""
        self._sees_project = False
        self._watchers: dict[str, Watcher] = {}
        self._modules = set(sys.modules)
        self._seen: dict[tuple[str, str], str] = {}
        self._known: dict[tuple[str, str, str], Access] = {}
        self._unwritten: list[Access] = []
        self._written = 0
        self._started_at = time.time()
        # The folders and patterns that are taken care of, and the versions of files whose hash is known.
        self._places: set[str] = set()
        self._mentions: collections.Counter[str] = collections.Counter()
        self._hashed: set[tuple[str, str]] = set()
        self._hashed_bytes = 0
        self._contents: list[Access] = []
        # Forked processes, such as data loaders, report through this journal.
        self._journal_of_forks = os.path.join(os.environ["RESIDENT_DIR"], "forks.journal")
        self._read_from_forks = 0
        self._is_fork = False
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(before=self._hear_forks, after_in_child=self._become_fork)
        _tracing.install(self._observe, with_all_reads=True)
        _tracing.watch_paths(self._observe)

    def begin(self, project: Project, named: Collection[str], inputs: str | None, view: View | None) -> None:
        """Call it in the directory of the call, with the files that the call names."""
        self._inputs = [inputs] if inputs else []
        self._manifest = project.inputs
        if project.inputs:
            top = view.path if view else os.getcwd()
            self._uses = self._uses or Uses()
            self._uses.begin(os.getcwd() if view and view.declared_in else top, top, project.inputs)
        if self._run != os.path.basename(project.run_directory):
            self._enter(project)
        for watcher in self._watchers.values():
            self._keep([access for access in watcher.report(begins_call=True) if not access.path.endswith(GIT_HEAD)])
        for path in named:
            self._observe("name", path, True)
        for path in project.named:
            if self._counts(path) and not _sandbox.IS_CONFINED:
                # It may be the start of a name.
                self._cover(path if is_pattern(path) or os.path.exists(path) else os.path.dirname(path))
                self._observe("mention", path, True)

    def _enter(self, project: Project) -> None:
        self._run = os.path.basename(project.run_directory)
        # A confined process would be blamed for a look at any other directory of the caller.
        self._sees_project = bool(_disks.mark_of(project.directory))
        journal = os.path.join(project.run_directory, f"{os.urandom(8).hex()}.journal")
        self._journal = journal if not _sandbox.IS_CONFINED and append(journal, []) else ""
        self._project = project if self._journal else project._replace(run_directory="")
        self._unwritten = list(self._known.values())
        self._written = 0
        if self._journal and self._sees_project:
            self._watcher(project)

    def _watcher(self, project: Project) -> Watcher | None:
        """That of this run. If there is none yet, it is made for this project."""
        if sys.platform == "linux" and self._run not in self._watchers and not self._is_fork:
            with contextlib.suppress(ImportError, OSError):
                from ._inotify import Watcher

                self._watchers[self._run] = Watcher(project)
        return self._watchers.get(self._run)

    def _become_fork(self) -> None:
        if not self._is_fork:
            sys.addaudithook(self._audit_fork)
        self._is_fork = True

    def _audit_fork(self, event: str, args: tuple[Any, ...]) -> None:
        """The parent never sees the modules that a fork loads."""
        if event == "import":
            self._observe("import", args[0], True)
        elif event == "exec" and os.path.isabs(file := getattr(args[0], "co_filename", "")):
            self._observe("read", file, True)

    def _hear_forks(self) -> None:
        if not self._is_fork:
            accesses, self._read_from_forks = read_journal(self._journal_of_forks, self._read_from_forks)
            for kind, path, stamp, _ in accesses:
                if self._lacks_stamp(kind, path):
                    self._seen[kind, path] = stamp

    def _lacks_stamp(self, kind: str, path: str) -> bool:
        """A file may be edited during the call, so its first stamp counts. A call may also wait for it to appear."""
        return self._seen.get((kind, path), MISSING) in (MISSING, ANY_FILE)

    def _see(self, kind: str, path: str, stamp: str = "") -> None:
        if self._is_fork and self._seen.get((kind, path)) != stamp:
            append(self._journal_of_forks, [Access(kind, path, stamp)])
        self._seen[kind, path] = stamp

    def _observe(self, action: _tracing.Action, path: str, has_worked: bool) -> None:
        if action in FACTS:
            return self._see(action, path.partition(".")[0] if action == "import" else path)
        if self._uses:
            self._uses.observe(action, _absolute(path), has_worked)
        if action == "mention":
            directory = path.rpartition(os.sep)[0]
            self._mentions[directory] += 1
            if self._mentions[directory] > _MAX_MENTIONS:
                return
            path = directory if self._mentions[directory] == _MAX_MENTIONS else path
        path = _absolute(path)
        if not self._counts(path) or (action in ("name", "mention") and _sandbox.IS_CONFINED):
            return
        kind = {"remove": "write", "exists": "test"}.get(action, action)
        if kind in OUTPUTS and has_worked:
            self._see(kind, path)
        elif kind in OUTPUTS:
            self._see("test", os.path.dirname(path), stamp_of(os.path.dirname(path)))
        elif kind == "mention" and not self._project.contains(path) and _is_of_tools(path):
            return
        elif self._lacks_stamp(kind, path) and (kind == "list" or ("write", path) not in self._seen):
            stamp = self._project.stamp(kind, path)
            if kind in ("name", "mention"):
                self._cover(path)
            # A watcher sees whether a mentioned file is really read.
            is_shallow = action == "exists" or (kind == "mention" and self._is_watched(os.path.dirname(path)))
            self._see(kind, path, existence_in(stamp) if is_shallow else stamp)
            is_unhashed = kind == "read" and " " in stamp and (path, stamp) not in self._hashed
            if is_unhashed and not self._is_fork and _contents.may_change_unseen(path):
                self._hash(path, stamp)

    def _is_watched(self, directory: str) -> bool:
        return any(watcher.covers(directory) for watcher in self._watchers.values())

    def _cover(self, place: str) -> None:
        """Makes what compiled code may read in a folder or through a pattern count, if that is outside the project."""
        if place in self._places or self._project.contains(place) or _workdir.is_of_machine(place):
            return
        if os.path.isdir(place):
            self._places.add(place)
            # Programs name the folders above them in order to reach something else, and other programs work there.
            is_above = any(_workdir.is_within(below, place) for below in (self._project.directory, sys.prefix))
            if is_above or is_too_general(place) or self._is_watched(place):
                return
            watcher = None if self._is_fork else self._watcher(self._project._replace(roots=[]))
            if watcher and watcher.add(place):
                return self._see("folder", place)
            place = os.path.join(glob.escape(place), "**")
        elif not is_pattern(place) or is_pattern(place.split(os.sep)[1]):
            return
        self._places.add(place)
        self._see("pattern", place, self._project.stamp("pattern", place))

    def _hash(self, path: str, stamp: str) -> None:
        """Notes the content of a file that was read, if it is still the version with this stamp."""
        if (path, stamp) in self._hashed or stamp_of(path) != stamp or _sources.is_installed(path):
            return
        size = int(stamp.split()[0])
        is_volatile = _contents.may_change_unseen(path)
        if not is_volatile or size > _contents.MAX_REHASHED:
            self._hashed.add((path, stamp))
        if is_volatile or (size <= _MAX_HASHED and self._hashed_bytes < _HASH_BUDGET):
            self._hashed_bytes += size
            if (content := _contents.content_of(path)) and stamp_of(path) == stamp:
                self._contents.append(Access(CONTENTS[is_volatile], path, f"{stamp} {content}"))

    def _counts(self, path: str) -> bool:
        if any(_workdir.is_within(path, place) for place in self._private + self._inputs):
            return False
        if _COMPILER_CACHES.search(path):
            return False
        is_of_machine = _NO_DATA.match(path) if self._caller.is_here else _workdir.is_of_machine(path)
        if not self._caller.is_same_account and _workdir.is_within(path, os.path.expanduser("~/.cache")):
            is_of_machine = True
        return not _sources.is_installed(path) and (self._project.contains(path) or not is_of_machine)

    def _keep(self, accesses: list[Access]) -> None:
        for access in accesses:
            if access[:3] not in self._known:
                self._known[access[:3]] = access
                self._unwritten.append(access._replace(stamp=UNSTABLE) if _is_racy(access) else access)

    def _new_modules(self) -> list[Access]:
        names = sys.modules.copy().keys() - self._modules
        self._modules |= names
        found = [Access("native", name) for name in _libraries.backends_among(names, with_audited=True)]
        own = _sources.loaded() if names else {}
        for name in names:
            file = str(_sources.globals_of(name).get("__file__") or "")
            if source := own.get(name, ("", None))[1]:
                # A module that has travelled may run from a copy.
                path = self._caller._about["modules"].get(name, ("", os.path.abspath(file)))[1]
                if self._uses:
                    self._uses.observe("read", os.path.abspath(file), True)
                if self._counts(path):
                    found.append(Access("code", path, stamp_of_code(path, source.text)))
            elif file and name.partition(".")[0] not in _sources.LIBRARIES:
                found.append(Access("import", name.partition(".")[0]))
                self._observe("read", file, True)
                place = os.path.dirname(file) if os.path.basename(file).startswith("__init__.") else file
                if "." not in name and self._is_callers_package(place):
                    found.append(Access("package", place, stamp_of_package(place, self._started_at)))
        return found

    def _is_callers_package(self, place: str) -> bool:
        return os.path.dirname(place).endswith("-packages") and os.path.dirname(place) in self._caller.shared

    def _of_python(self) -> list[Access]:
        for file in list(_tracing.writers):
            # An earlier call may have opened it. Its name may be a descriptor.
            with contextlib.suppress(AttributeError, OSError, TypeError, ValueError):
                if not file.closed:
                    self._observe("append" if "a" in file.mode else "write", os.fsdecode(file.name), True)
        self._hear_forks()
        seen, self._seen = self._seen, {}
        found = []
        for (kind, path), stamp in list(seen.items()):
            if kind in FACTS:
                found.append(Access(kind, path, "", self._started_at if kind == "folder" else 0))
                continue
            now = self._project.stamp(kind, path) if kind in ("match", "pattern", "link") else stamp_of(path)
            if kind == "mention" and (("read", path) in seen or (MISSING in (stamp, now) and stamp != now)):
                # Python has opened it, or the call has made or removed it.
                continue
            is_outside = not self._project.contains(path)
            if is_outside and now == MISSING != stamp and (kind in OUTPUTS or _is_temporary(path)):
                continue
            is_scratch = kind != "list" and _is_temporary(path) and os.path.isdir(path)
            if is_outside and (is_scratch or (kind in OUTPUTS and _workdir.is_of_machine(path))):
                # Libraries make their caches again when these are gone, as after a reboot.
                continue
            is_output = ("write", path) in seen or ("append", path) in seen
            if kind in OUTPUTS:
                found.append(Access(kind, path, now, time.time()))
            elif kind == "name" and is_outside and stamp == MISSING != now:
                found.append(Access("write", path, now, time.time()))
            # A path that the call also writes is a dependency only if the call has read content that was there before,
            # or has listed it and it still exists. Merely testing whether its own output exists does not count.
            elif not is_output or (kind == "read" and stamp != MISSING) or (kind == "list" and now != MISSING):
                found.append(Access(kind, path, stamp, time.time()))
        return found

    def _shallow(self, access: Access) -> Access:
        is_watched = self._is_watched(os.path.dirname(access.path))
        return access._replace(stamp=existence_in(access.stamp)) if is_watched else access

    def _is_irrelevant(self, access: Access) -> bool:
        """Other programs write to the folders outside the project too, and calls remove their temporary ones."""
        if not access.path or self._project.contains(access.path):
            return False
        return access.kind == "os-write" or (_is_temporary(access.path) and not os.path.lexists(access.path))

    def end(self) -> bytes:
        """Returns the record for the answer of the call."""
        found = self._new_modules() + self._of_python()
        explained = {access.path for access in found if access.kind in ("code", "write", "append")}
        named = {access.path for access in found if access.kind == "name"} - explained
        has_programs = any(access.kind == "child" or access[:2] == ("helper", "query") for access in found)
        # A listing needs no other explanation, unless compiled code or a command may have got that directory.
        globbed = {os.path.dirname(access.path) for access in found if access.kind == "match" and not has_programs}
        globbed -= {access.path for access in found if access.kind == "mention"}
        for watcher in self._watchers.values():
            for access in watcher.report(begins_call=False):
                if access.path.endswith(GIT_HEAD):
                    # Without a child process, it was an editor or a shell prompt.
                    found += _state_of_git(access.path) if has_programs else []
                elif self._is_irrelevant(access) or (access.kind == "os-list" and access.path in globbed):
                    continue
                elif access.kind == "os-write" and access.path in named:
                    found.append(access._replace(kind="write"))
                elif access.path not in explained or access.kind not in _OF_FILES or access.stamp == UNSTABLE:
                    found.append(access)
        if self._uses:
            found += self._uses.end(any(access.kind == "child" for access in found), bool(self._journal))
        hashed = {access.path for access in self._contents}
        for path, stamp in {access[1:3] for access in found if access.kind in ("read", "os-read")}:
            if " " in stamp and path not in hashed:
                self._hash(path, stamp)
        found += self._contents
        self._contents = []
        outputs = [access for access in found if access.kind in OUTPUTS]
        if not has_programs:
            # As with a mention, a watcher has seen whether the file was read.
            found = [self._shallow(access) if access.kind == "name" else access for access in found]
        self._keep([access for access in found if access.kind not in OUTPUTS])
        if self._journal and self._project.run_directory and (self._unwritten or outputs):
            if append(self._journal, self._unwritten + outputs):
                self._written += len(self._unwritten) + len(outputs)
                self._unwritten.clear()
                products = (Access("python", access.path) for access in outputs if access.kind != "os-write")
                append(os.path.join(self._project.run_directory, "products"), products)
            else:
                # The journal may end in half a line, so nothing more is added.
                self._project = self._project._replace(run_directory="")
        count = sum(access.kind not in (*CONTENTS, "mention", "input") for access in self._unwritten)
        record = {
            "format": FORMAT,
            "run": self._run,
            "journal": [os.path.basename(self._journal), self._written],
            "accesses": self._unwritten + outputs if count <= _MAX_INLINE else None,
            "inputs": self._manifest,
            "is_here": self._caller.is_same_account,
            "sees_project": self._sees_project,
        }
        return _workdir.encode(record)


def _absolute(path: str) -> str:
    """Links stay in it, because they may be moved. `abspath` alone would take `link/..` for the link's directory."""
    plain = os.path.abspath(path)
    if os.pardir in path and os.path.realpath(path) != os.path.realpath(plain):
        return os.path.join(os.getcwd(), path)
    return plain


def _is_of_tools(path: str) -> bool:
    """Libraries build many such paths, for their settings and caches."""
    return _workdir.is_of_machine(path) or os.sep + "." in path or _workdir.is_within(path, sys.base_prefix)


def _state_of_git(head: str) -> list[Access]:
    """A commit or a checkout changes one of these files."""
    head = os.path.normpath(git_head_of(head.removesuffix(GIT_HEAD)))
    return [Access("read", path, stamp_of(path)) for path in (head, os.path.join(os.path.dirname(head), "logs/HEAD"))]


def _is_racy(access: Access) -> bool:
    """Some file systems count whole seconds, so a second edit within that time would not change the stamp."""
    is_coarse = access.kind in ("read", "os-read") and " " in access.stamp and access.stamp.endswith("0" * 9)
    return is_coarse and int(access.stamp.split()[-1]) / 1e9 > access.time - 2


def _is_temporary(path: str) -> bool:
    return _workdir.is_within(path, tempfile.gettempdir()) or path.startswith("/dev/shm/")
