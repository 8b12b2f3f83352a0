"""With `update=True`: records what the calls of a worker's process depend on. `_freshness` checks that in a later run.

A process can keep anything in memory, so whatever it has read counts for all its later calls. These accesses go to its
journal, and a call's record says how many of them apply. If the journal cannot be written, the record holds them.

A path in a private home begins with `~`.

| kind of access | meaning |
|---|---|
| read, list | the observer has seen this version of the path, or these names in it |
| modules | the directory was searched for an import, and had these modules |
| missed | a worker without the caller's directory has not found the path; the stamp has the nearest directory's mark |
| write, append | the call has left this version; it does not count for later calls |
| edit | the same for a path that the call has also used, which does |
| content, volatile | a version and the file's hash; with the second, an equal version proves nothing |
| code, import, package | an own module was loaded; a top-level one was loaded or looked for; the hash of its files |
| child | the process has started another, which may have used any "package", or also any own "module" |
| input, own input, own output | one of its declared files was used; see `_inputs` |
"""

from __future__ import annotations

import collections
import contextlib
import importlib.metadata
import json
import os
import re
import sys
import time
from importlib.machinery import PathFinder

from .._code import _sources
from .._files import _contents
from .._worker import _sandbox, _workdir
from .._worker._imports import Caller
from .._worker._observer import DIRECTORY, MISSING, Use
from .._worker._workdir import Place, is_within
from ._inputs import EVERYTHING, Uses
from ._journal import (
    UNSTABLE,
    Access,
    append,
    digest_of_names,
    modules_in,
    stamp_of_code,
    stamp_of_package,
    version_of,
)

if sys.platform != "win32":
    import resource

FORMAT = 3
OUTPUTS = ("write", "append", "edit")
CONTENTS = ("content", "volatile")

# These do not count for the later calls of a process.
OF_ONE_CALL = ("write", "append", "own input", "own output")

# The most accesses in a record. A call with more is not reused.
_MAX_INLINE = 2000

# A process hashes at most so many bytes, except those of volatile files. Other files count by their timestamps.
_HASH_BUDGET = 1 << 30

# The largest other file that is hashed, in bytes. Git hosts accept no larger ones.
_MAX_HASHED = 100 << 20

# These hold only what compilers have derived from the call's code, or what processes share while they run.
_DERIVED = re.compile(r"__pycache__|/(torchinductor_[^/]*|\.triton|pymp-[^/]*)(/|$)|^/dev/shm/(sem\.|psm_)")


class Reads:
    """It is also the last finder of modules, which hears of those that are missing."""

    def __init__(self, caller: Caller, place: Place) -> None:
        self._caller = caller
        self._place = place
        self._own = [os.path.realpath(os.environ[name]) for name in ("SETUP_DIR", "RESIDENT_DIR")]
        self._own += map(os.path.realpath, [os.path.join(sys.prefix, "lib"), *caller.conda])
        # A private home stands for the caller's.
        self._home = os.path.expanduser("~") if place.has_private_home else ""
        self._uses = Uses()
        self._run = self._journal = self._manifest = ""
        self._can_append = False
        self._modules = set(sys.modules)
        self._missing_modules: set[str] = set()
        # The time of each directory of the search path when it was last listed, and what is not yet recorded of that.
        self._searched: dict[str, int] = {}
        self._search_path: list[Access] = []
        self._known: dict[tuple[str, str, str], Access] = {}
        self._unwritten: list[Access] = []
        self._written = 0
        self._started_at = time.time()
        self._children = _work_of_children()
        # The files that were left open for writing, as a log is, and the versions of files whose hash is known.
        self._open: dict[str, str] = {}
        self._hashed: set[tuple[str, str]] = set()
        self._hashed_bytes = 0
        self._has_forked = False
        sys.meta_path.append(self)
        if sys.platform != "win32":
            os.register_at_fork(after_in_parent=lambda: setattr(self, "_has_forked", True))

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        self._missing_modules.add(name.partition(".")[0])

    def begin(self, run_directory: str, manifest: str) -> None:
        """`manifest` names that of the call's declared files, if it has any."""
        self._manifest = manifest
        if self._run != os.path.basename(run_directory):
            self._run = os.path.basename(run_directory)
            journal = os.path.join(run_directory, f"{os.urandom(8).hex()}.journal")
            self._can_append = not _sandbox.IS_CONFINED and not self._place.follows_loss and append(journal, [])
            self._journal = journal if self._can_append else ""
            self._unwritten = list(self._known.values())
            self._written = 0
        for entry in [entry for entry in sys.path if isinstance(entry, str) and not _sources.is_installed(entry)]:
            with contextlib.suppress(OSError):
                self._search(entry)

    def _search(self, entry: str) -> None:
        """Makes the importer list a directory now. Any listing during the call is then that of its own code."""
        directory = os.path.realpath(entry)
        changed = os.stat(directory).st_mtime_ns
        if self._searched.get(directory) == changed:
            return
        self._searched[directory] = changed
        if name := self._name_of(directory):
            self._search_path.append(Access("input", name[1:], "modules"))
        elif self._counts(directory, [*self._own, self._place.top]):
            self._search_path.append(Access("modules", directory, "/".join(modules_in(directory))))
        PathFinder.find_spec("-", [entry])
        list(importlib.metadata.distributions(name="-", path=[entry]))

    def _name_of(self, path: str) -> str:
        """That of a declared file, after a slash. It is empty for any other."""
        base = self._place.base
        return (path[len(base) :].replace(os.sep, "/") or "/") if base and is_within(path, base) else ""

    def end(self, uses: list[Use], is_observed: bool, arguments: list[str]) -> bytes:
        """Returns the record for the answer of the call. The directories of `arguments` have its pickles."""
        own = [*self._own, *map(os.path.realpath, filter(None, [*arguments, self._caller.directory]))]
        top, base = self._place.top, self._place.base
        uses = [use for use in uses if not _DERIVED.search(use.path)]
        found, loaded = self._new_modules()
        found += self._search_path
        self._search_path = []
        has_child = _work_of_children() != self._children or _has_child()
        found += [Access("child", "package")] if has_child else []
        if self._has_forked or (has_child and any(use.modules is not None for use in uses)):
            found.append(Access("child", "module"))
        inside = [use for use in uses if top and is_within(use.path, top)]
        if not is_observed:
            found.append(EVERYTHING)
        elif top:
            found += self._uses.of_call(inside, base, bool(self._journal))
        # Comments in a module do not count.
        explained = set() if has_child else {os.path.realpath(path) for path in loaded}
        outside = [use for use in uses if use.path not in explained and self._counts(use.path, [*own, top])]
        for access in self._of_files(outside) if is_observed else ():
            if not self._home or not is_within(access.path, self._home):
                found.append(access)
            elif access.kind == "read" and " " in access.stamp or access.kind in CONTENTS:
                # The settings files of the caller are the only ones that a private home starts with.
                found.append(access._replace(path="~" + access.path.removeprefix(self._home)))
        return self._record(found, is_observed or bool(top))

    def _counts(self, path: str, own: list[str]) -> bool:
        if any(place and is_within(path, place) for place in own) or _sources.is_installed(path):
            return False
        if is_within(path, self._place.of_worker) and not is_within(path, self._home or os.devnull):
            return False
        return self._caller.is_same_account or not _workdir.is_of_machine(path) or self._place.is_callers(path)

    def _of_files(self, uses: list[Use]) -> list[Access]:
        found = []
        changed = collections.defaultdict(list)
        for use in uses:
            if use.is_changed and MISSING in (use.before, use.after):
                changed[os.path.dirname(use.path)].append(os.path.basename(use.path))
        for use in uses:
            if use.names is not None and use.after != MISSING:
                found.append(Access("list", use.path, str(use.names ^ digest_of_names(changed[use.path]))))
            if use.modules is not None:
                modules = modules_in(use.path)
                now = digest_of_names(modules)
                is_same = use.modules in (now, now ^ digest_of_names(set(modules).intersection(changed[use.path])))
                found.append(Access("modules", use.path, "/".join(modules) if is_same else UNSTABLE))
            if use.is_changed or (use.is_appended and not use.is_read):
                found += self._of_output(use)
            elif use.is_input or use.is_written:
                found += self._of_input(use)
        return found + self._of_open_files(found)

    def _of_output(self, use: Use) -> list[Access]:
        is_scratch = _workdir.is_of_machine(use.path) or use.after == DIRECTORY and _workdir.is_temporary(use.path)
        if is_scratch and not self._place.is_callers(use.path):
            # Libraries make these again when they are gone, as after a reboot.
            return []
        kind = "append" if use.is_appended and not use.is_written else "write"
        has_read = use.is_read and use.before != MISSING
        return [Access("edit" if has_read else kind, use.path, use.after, time.time())]

    def _of_input(self, use: Use) -> list[Access]:
        if use.before in (MISSING, "denied") and not self._place.is_home:
            above = None if _sandbox.IS_CONFINED else _workdir.nearest_directory(use.path)
            return [Access("missed", use.path, json.dumps(above))] if above else []
        if " " not in use.before:
            return [Access("read", use.path, use.before)]
        # Some file systems count whole seconds, so a second edit within that time would not change the version.
        is_racy = use.before.endswith("0" * 9) and int(use.before.split()[-1]) / 1e9 > time.time() - 2
        read = Access("read", use.path, UNSTABLE if is_racy else use.before)
        return [read, *self._hash(use.path, use.before)] if use.is_read else [read]

    def _of_open_files(self, found: list[Access]) -> list[Access]:
        """The observer sees a file only when it is opened."""
        now = {access.path: access.kind for access in found if access.kind in OUTPUTS}
        earlier = [(path, kind) for path, kind in self._open.items() if path not in now]
        if now or earlier:
            paths = {os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd")}
            self._open = {path: kind for path, kind in (*earlier, *now.items()) if path in paths}
        return [Access(kind, path, version_of(path), time.time()) for path, kind in earlier]

    def _hash(self, path: str, version: str) -> list[Access]:
        """The content of a file that was read, if it still has this version."""
        if (path, version) in self._hashed or version_of(path) != version:
            return []
        size = int(version.split()[0])
        is_volatile = _contents.may_change_unseen(path)
        if not is_volatile or size > _contents.MAX_REHASHED:
            self._hashed.add((path, version))
        if is_volatile or (size <= _MAX_HASHED and self._hashed_bytes < _HASH_BUDGET):
            self._hashed_bytes += size
            if (content := _contents.content_of(path)) and version_of(path) == version:
                return [Access(CONTENTS[is_volatile], path, f"{version} {content}")]
        return []

    def _new_modules(self) -> tuple[list[Access], list[str]]:
        """The observer leaves out installed packages. It also returns the files of the own modules."""
        names = sys.modules.copy().keys() - self._modules
        self._modules |= names
        missing, self._missing_modules = self._missing_modules, set()
        found = [Access("import", name) for name in missing | {name.partition(".")[0] for name in names}]
        loaded = []
        own = _sources.loaded() if names else {}
        for name in names:
            file = str(_sources.globals_of(name).get("__file__") or "")
            if source := own.get(name, ("", None))[1]:
                # A module that has travelled may run from a copy.
                path = self._caller._about["modules"].get(name, ("", os.path.abspath(file)))[1]
                loaded.append(path)
                if declared := self._name_of(os.path.realpath(file)):
                    found.append(Access("input", declared[1:], "content "))
                elif self._counts(path, [*self._own, self._place.top]):
                    found.append(Access("code", path, stamp_of_code(path, source.text)))
            elif file and "." not in name and name not in _sources.LIBRARIES:
                place = os.path.dirname(file) if os.path.basename(file).startswith("__init__.") else file
                if os.path.dirname(place).endswith("-packages") and os.path.dirname(place) in self._caller.shared:
                    found.append(Access("package", place, stamp_of_package(place, self._started_at)))
        return found, loaded

    def _record(self, found: list[Access], can_be_checked: bool) -> bytes:
        of_call = [access for access in found if access.kind in OF_ONE_CALL]
        for access in found:
            if access.kind not in OF_ONE_CALL and access[:3] not in self._known:
                self._known[access[:3]] = access
                self._unwritten.append(access)
        new = self._unwritten + [access for access in of_call if access.kind in OUTPUTS]
        if self._can_append and new:
            # After a failure the journal may end in half a line, so nothing more is added.
            self._can_append = append(self._journal, new)
            if self._can_append:
                self._written += len(new)
                self._unwritten.clear()
        count = sum(access.kind not in (*CONTENTS, "import", "input") for access in self._unwritten)
        record = {
            "format": FORMAT,
            "run": self._run,
            "journal": [os.path.basename(self._journal), self._written],
            "accesses": self._unwritten + of_call if count <= _MAX_INLINE else None,
            "inputs": self._manifest,
            "is_here": self._caller.is_same_account and self._place.is_home,
            "can_be_checked": can_be_checked,
        }
        return _workdir.encode(record)


def _work_of_children() -> int:
    """It grows whenever a child process has ended."""
    return resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt if sys.platform != "win32" else 0


def _has_child() -> bool:
    with contextlib.suppress(ChildProcessError):
        if sys.platform == "linux":
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return True
    return False
