"""With `update=True`: records what the calls of a worker's process depend on. `_freshness` checks that in a later run.

A process can keep anything in memory, so whatever it has read counts for all its later calls. These accesses go to its
journal, and a call's record says how many of them apply. If the journal cannot be written, the record holds them.

| kind of access | meaning |
|---|---|
| read, test, list, write, append | Python's file functions have done this, anywhere |
| name | the call or one of its commands names the path |
| os-read, os-list, os-write | some process has done this in the project during a call |
| made | like os-write, with the time at which that call began |
| watched, lost | the directory is observed; events were dropped |
| code, import | an own module was loaded; a top-level module was loaded or looked for |
| child, native | the process has started another one, or loaded a library that looks for files without Python |
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import tempfile
import time
from collections.abc import Collection
from typing import TYPE_CHECKING

from . import _disks, _place, _sandbox, _sources, _spies
from ._imports import Caller
from ._project import GIT_HEAD, MISSING, UNSTABLE, Access, Project, append, stamp_of, stamp_of_code

if TYPE_CHECKING:
    from ._inotify import Watcher

FORMAT = 2
OUTPUTS = ("write", "append", "os-write")
_OF_FILES = ("os-read", "os-write")

# The most accesses in a record. A call with more is not reused.
_MAX_INLINE = 2000

_NO_DATA = re.compile(r"/(proc|sys|dev(?!/shm/)|run(?!/media/))(/|$)")

# pandas or a stored pickle may load these, although the code of the call does not refer to them.
_NATIVE_BACKENDS = ("pyarrow._fs", "tables", "h5py", "_sqlite3")


class Reads:
    """Watches the calls of a worker's process."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._private = [os.environ["SETUP_DIR"], os.environ["RESIDENT_DIR"], os.path.join(sys.prefix, "lib")]
        self._private += caller.conda
        self._inputs: list[str] = []
        self._project = Project([], [], "")
        self._run = self._journal = ""
        self._sees_project = False
        self._watchers: dict[str, Watcher] = {}
        self._modules = set(sys.modules)
        self._seen: dict[tuple[str, str], str] = {}
        self._known: dict[tuple[str, str, str], Access] = {}
        self._unwritten: list[Access] = []
        self._written = 0
        _spies.install(self._observe, with_all_reads=True)

    def begin(self, project: Project, named: Collection[str], inputs: str | None) -> None:
        """Call it in the directory of the call, with the files that the call names."""
        self._inputs = [inputs] if inputs else []
        if self._run != os.path.basename(project.run_directory):
            self._enter(project)
        for watcher in self._watchers.values():
            self._keep([access for access in watcher.report(begins_call=True) if not access.path.endswith(GIT_HEAD)])
        for path in named:
            self._observe("name", path, True)

    def _enter(self, project: Project) -> None:
        self._run = os.path.basename(project.run_directory)
        # A confined process would be blamed for a look at any other directory of the caller.
        self._sees_project = bool(project.roots) and bool(_disks.mark_of(project.roots[0]))
        journal = os.path.join(project.run_directory, f"{os.urandom(8).hex()}.journal")
        self._journal = journal if not _sandbox.IS_CONFINED and append(journal, []) else ""
        self._project = project if self._journal else project._replace(run_directory="")
        self._unwritten = list(self._known.values())
        self._written = 0
        if sys.platform == "linux" and self._journal and self._sees_project and self._run not in self._watchers:
            with contextlib.suppress(ImportError, OSError):
                from ._inotify import Watcher

                self._watchers[self._run] = Watcher(project)

    def _observe(self, action: _spies.Action, path: str, has_worked: bool) -> None:
        if action in ("import", "child"):
            self._seen[action, path.partition(".")[0]] = ""
            return
        # `abspath` alone would take `link/..` for the directory of the link.
        path = os.path.realpath(path) if ".." in path else os.path.abspath(path)
        if not self._counts(path) or (action == "name" and _sandbox.IS_CONFINED):
            return
        kind = "write" if action == "remove" else action
        if kind in OUTPUTS and has_worked:
            self._seen[kind, path] = ""
        elif kind in OUTPUTS:
            self._seen["test", os.path.dirname(path)] = stamp_of(os.path.dirname(path))
        # A file may be edited during the call, so its first stamp counts. A call may also wait for it to appear.
        elif self._seen.get((kind, path), MISSING) == MISSING and (kind == "list" or ("write", path) not in self._seen):
            self._seen[kind, path] = self._project.stamp_of_names(path) if kind == "list" else stamp_of(path)

    def _counts(self, path: str) -> bool:
        if any(_place.is_within(path, place) for place in self._private + self._inputs) or "__pycache__" in path:
            return False
        is_of_machine = _NO_DATA.match(path) if self._caller.is_here else _place.is_of_machine(path)
        return not _sources.is_installed(path) and (self._project.contains(path) or not is_of_machine)

    def _keep(self, accesses: list[Access]) -> None:
        for access in accesses:
            if access[:3] not in self._known:
                self._known[access[:3]] = access
                self._unwritten.append(access._replace(stamp=UNSTABLE) if _is_racy(access) else access)

    def _new_modules(self) -> list[Access]:
        names = sys.modules.copy().keys() - self._modules
        self._modules |= names
        found = [Access("native", name) for name in _NATIVE_BACKENDS if name in names]
        own = _sources.loaded() if names else {}
        for name in names:
            file = str(_sources.globals_of(name).get("__file__") or "")
            if source := own.get(name, ("", None))[1]:
                # A module that has travelled may run from a copy.
                path = self._caller._about["modules"].get(name, ("", os.path.abspath(file)))[1]
                if self._counts(path):
                    found.append(Access("code", path, stamp_of_code(path, source.text)))
            elif file and name.partition(".")[0] not in _sources.LIBRARIES:
                found.append(Access("import", name.partition(".")[0]))
                self._observe("read", file, True)
        return found

    def _of_python(self) -> list[Access]:
        for file in list(_spies.writers):
            # An earlier call may have opened it. Its name may be a descriptor.
            with contextlib.suppress(AttributeError, OSError, TypeError, ValueError):
                if not file.closed:
                    self._observe("append" if "a" in file.mode else "write", os.fsdecode(file.name), True)
        seen, self._seen = self._seen, {}
        found = []
        for (kind, path), stamp in list(seen.items()):
            now = "" if kind in ("import", "child") else stamp_of(path)
            is_outside = not self._project.contains(path)
            if is_outside and now == MISSING != stamp and (kind in OUTPUTS or _is_temporary(path)):
                continue
            is_output = ("write", path) in seen or ("append", path) in seen
            if kind in OUTPUTS:
                found.append(Access(kind, path, now, time.time()))
            elif kind == "name" and is_outside and stamp == MISSING != now:
                found.append(Access("write", path, now, time.time()))
            # Looking for an output is no dependency, but reading its former content is.
            elif not is_output or (kind == "read" and stamp != MISSING) or (kind == "list" and now != MISSING):
                found.append(Access(kind, path, stamp, time.time()))
        return found

    def end(self) -> bytes:
        """Returns the record for the answer of the call."""
        found = self._new_modules() + self._of_python()
        explained = {access.path for access in found if access.kind in ("code", "write", "append")}
        named = {access.path for access in found if access.kind == "name"} - explained
        for watcher in self._watchers.values():
            for access in watcher.report(begins_call=False):
                if access.path.endswith(GIT_HEAD):
                    # Without a child process, it was an editor or a shell prompt.
                    found += _state_of_git(access.path) if any(it.kind == "child" for it in found) else []
                elif access.kind == "os-write" and access.path in named:
                    found.append(access._replace(kind="write"))
                elif access.path not in explained or access.kind not in _OF_FILES or access.stamp == UNSTABLE:
                    found.append(access)
        outputs = [access for access in found if access.kind in OUTPUTS]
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
        record = {
            "format": FORMAT,
            "run": self._run,
            "journal": [os.path.basename(self._journal), self._written],
            "accesses": self._unwritten + outputs if len(self._unwritten) <= _MAX_INLINE else None,
            "is_here": self._caller.is_here,
            "sees_project": self._sees_project,
        }
        return _place.encode(record)


def _state_of_git(head: str) -> list[Access]:
    """A commit or a checkout changes one of these files."""
    return [Access("read", path, stamp_of(path)) for path in (head, os.path.join(os.path.dirname(head), "logs/HEAD"))]


def _is_racy(access: Access) -> bool:
    """Some file systems count whole seconds, so a second edit within that time would not change the stamp."""
    is_coarse = access.kind in ("read", "os-read") and " " in access.stamp and access.stamp.endswith("0" * 9)
    return is_coarse and int(access.stamp.split()[-1]) / 1e9 > access.time - 2


def _is_temporary(path: str) -> bool:
    return _place.is_within(path, tempfile.gettempdir()) or path.startswith("/dev/shm/")
