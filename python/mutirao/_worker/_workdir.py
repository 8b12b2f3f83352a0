"""The directory in which a call runs on its worker, and the report on what the call has missed or left there.

A worker does not know which files the caller has, so the caller's bridge judges the report. See `_missing`.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import json
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Collection, Iterator
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any, Optional

from .._code import _sources
from .._files import _disks
from . import _sandbox, _tracing
from ._observer import DIRECTORY, MISSING, Use, escaped

if TYPE_CHECKING:
    from .._files._copies import Copy, Look
    from .._files._root import View

# The mark of the caller's directory (`None` in a private cluster), whether the call has a directory of its own, and
# the path for which it must run at home. That is empty if it only needs the directory.
Terms = tuple[Optional[_disks.Mark], bool, Optional[str]]

# A process may cache what it has made without a file, so its looks count for its later calls. It ends after this many.
_MAX_REMEMBERED = 1000

_OF_THE_SYSTEM = re.compile(r"/(etc|proc|sys|dev(?!/shm/)|run(?!/media/)|usr|lib\w*|s?bin|System|Library)(/|$)|/tmp$")

# The id of a directory that is certainly not the caller's.
_PRIVATE = {"boot": 0, "device": 0, "inode": 0, "origin": 0, "mount": "local"}


class NotAtHome(OSError):
    """The call needs another worker."""


def is_within(path: str, directory: str) -> bool:
    return (path + os.sep).startswith(os.path.join(directory, ""))


def is_of_machine(path: str) -> bool:
    """Whether it belongs to the system or to the account's caches, of which each machine has its own."""
    return any(is_within(path, cache) for cache in _caches(os.path.expanduser("~"))) or bool(_OF_THE_SYSTEM.match(path))


@functools.cache
def _caches(home: str) -> set[str]:
    return {cache := os.path.join(home, ".cache"), cache if _sandbox.IS_CONFINED else os.path.realpath(cache)}


def is_temporary(path: str) -> bool:
    return is_within(path, os.path.realpath(tempfile.gettempdir())) or path.startswith("/dev/shm/")


def nearest_directory(path: str) -> tuple[str, _disks.Mark]:
    """The nearest one at or above a path that this machine has, with its mark."""
    while not os.path.isdir(path) and path != os.path.dirname(path):
        path = os.path.dirname(path)
    return path, _disks.mark_of(path)


def names_a_server(path: str) -> bool:
    """Windows would log in at any server that a path names, so the caller must not look at such a reported path."""
    return os.path.normpath(path).startswith("\\") and os.path.splitdrive(path)[0] != os.path.splitdrive(os.getcwd())[0]


class _Part:
    """What one call has missed or left, or what the earlier calls of its process have missed."""

    def __init__(self) -> None:
        # The members of an observer's report.
        self.inside: dict[str, Any] = {}
        self.outside: dict[str, Any] = {}
        self.directories: dict[str, Any] = {}
        # For an outside path that no observer has reported: the nearest directory, with its mark.
        self.marks: dict[str, tuple[str, _disks.Mark]] = {}
        # The modules that were not found, and what `_copies` reports.
        self.modules: set[str] = set()
        self.copies: set[Look] = set()

    def __len__(self) -> int:
        return len(self.inside) + len(self.outside) + len(self.modules) + len(self.copies)

    def fields(self, surroundings: dict[str, Any]) -> dict[str, Any]:
        surroundings = {**surroundings, "directories": self.directories}
        observed = {"inside": self.inside, "outside": self.outside, "surroundings": surroundings}
        others = {"marks": self.marks, "modules": sorted(self.modules), "copies": list(self.copies)}
        return {"observed": observed, **others} if self else {}


class Place:
    def __init__(self, setup: str, modules: Collection[str], view: View | None) -> None:
        """`modules`: where the caller has those that have travelled. `view`: the copy of its project, if any."""
        self._view = view
        # Whether that copy has the whole project, so that what it lacks is missing for the caller too.
        self._is_whole = view is not None and view.declared_in is None
        # The last absolute path in the project that has not led to the copy. A process may keep what it found there.
        self._absolute = ""
        self._setup = setup
        self._modules = modules
        self._is_confined = _sandbox.IS_CONFINED
        self.of_worker = os.path.dirname(os.path.dirname(setup))
        # Whether the worker has made the home, which then stands for the caller's.
        scratch = os.path.dirname(os.environ["RESIDENT_DIR"])
        self.has_private_home = self._is_confined or is_within(os.path.expanduser("~"), scratch)
        # With the level between them, `..` is not the home of a confined process.
        self._substitute = os.path.join(os.path.realpath(os.environ["RESIDENT_DIR"]), "calls", "work")
        self._has_inputs = bool(os.environ.pop("MUTIRAO_HAS_INPUTS", ""))
        if self._has_inputs and not self._is_whole:
            # Modules may be among the inputs.
            sys.path.append("")
        self._checkpoint = os.environ.pop("MUTIRAO_CHECKPOINT", "").splitlines()
        # Whether this process serves only a call whose earlier attempt was lost.
        self.follows_loss = bool(os.environ.pop("RESIDENT_FOLLOWS_LOSS", ""))
        self._copy: Copy | None = None
        self._wanted: object = None
        self._callers = self._root = ""
        # Whether this worker shares the caller's directory, and whether calls may miss or leave files here.
        self.is_home = self.is_watching = False
        # If the call has a directory of its own: that, and the directory in it that has the declared files.
        self.top = self.base = ""
        self._is_away = self._is_own = self._is_tracing = self._may_have_copy = False
        self._seen: set[tuple[_tracing.Action, str, bool]] = set()
        self._failed: set[str] = set()
        self._left: set[str] = set()
        self._remembered = _Part()
        self._usual_report: bytes | None = None

    def enter(self, directory: str, terms: Terms, files: str) -> None:
        """Call it before each call, with the caller's directory. Raises `NotAtHome`."""
        mark, self._is_own, need = terms
        callers = directory
        if self._view:
            # The copy may cover the root, so only the directory above it shows whether this is the caller's disk.
            directory = os.path.dirname(self._view.root)
        if (directory, mark) != self._wanted:
            self._wanted = directory, mark
            self._choose(directory, mark)
        is_outside = need and not is_within(need, directory)
        self._is_away = need is not None and (not self.is_home or bool(is_outside) and not os.path.lexists(need))
        if self._is_away:
            raise NotAtHome(need or directory)
        if self._view:
            self._move_to(self._view.directory_for(callers))
            self._callers = self._view.root if self._is_whole else self._root
            self._root = self._view.path if self._is_whole else self._root
        elif self._is_own:
            self._move_to(os.path.join(files, "work"))
        if self._view:
            self.top = os.path.realpath(self._view.path)
            self.base = self.top if self._is_whole else os.getcwd()
        elif self._is_own:
            self.top = self.base = self._root

    def trace(self, is_observed: bool) -> None:
        """Call it right before the user's code runs."""
        if self.is_watching and not self._is_tracing:
            self._is_tracing = True
            _tracing.install(self._observe, with_commands=not is_observed)
            if self._is_whole and self._root != self._callers:
                _tracing.install(self._observe_root, with_all_reads=True)
        if self._may_have_copy and not self._copy:
            from .._files._copies import copy_at

            self._copy = copy_at(self._callers)
            self._may_have_copy = False
        _tracing.failed.clear()

    def is_callers(self, path: str) -> bool:
        """Whether it is in the caller's directory."""
        return is_within(path, self._callers)

    def _choose(self, directory: str, mark: _disks.Mark | None) -> None:
        # A confined process would be blamed for a look above its project.
        own = () if self._view and self._is_confined else _disks.mark_of(directory)
        self._callers = directory
        self._usual_report = None
        self.is_home = _disks.are_same(own, own if mark is None else mark)
        is_same_machine = self.is_home and (mark is None or own[0] == mark[0])
        self.is_watching = self._is_own or self._is_confined or not is_same_machine
        if self._view:
            return
        self._may_have_copy = not self.is_home
        if own:
            self._move_to(directory)
        else:
            os.makedirs(self._substitute, exist_ok=True)
            self._move_to(self._substitute)

    def _move_to(self, directory: str) -> None:
        os.chdir(directory)
        self._root = os.environ["PWD"] = os.getcwd()

    def _observe(self, action: _tracing.Action, path: str, has_worked: bool, is_fatal: bool = False) -> None:
        if self.is_watching and "__pycache__" not in path:
            whole = path if action == "import" else os.path.abspath(path)
            if self._is_whole and is_within(whole, self._root) and not is_fatal:
                return
            self._seen.add((action, whole, has_worked))

    def _observe_root(self, action: _tracing.Action, path: str, has_worked: bool) -> None:
        if is_within(path, self._callers) and not _sources.is_installed(path):
            self._absolute = path

    def notice(self, error: BaseException) -> None:
        """Compiled libraries open files unseen, but name them in their errors."""
        with contextlib.suppress(Exception):
            if isinstance(error, ModuleNotFoundError) and error.name:
                self._observe("import", error.name, False)
            elif isinstance(error, OSError) and self.is_watching and not self._is_away:
                in_text = re.findall(r"'([^']+)'", str(error)) or [str(error)]
                named = [error.filename, error.filename2] if error.filename else in_text
                for path in map(os.fsdecode, filter(None, named)):
                    if self._is_whole and self._root != self._callers:
                        self._observe_root("read", path, False)
                    if not os.path.lexists(path):
                        self._observe("read", path, False, is_fatal=True)
                    if error.errno == errno.EROFS or not os.path.isdir(os.path.dirname(path) or "."):
                        self._observe("write", path, False, is_fatal=True)

    def end_call(self) -> None:
        """Call it before this package looks at the files that the call has used."""
        self._failed = set(_tracing.failed)

    def flush_open_outputs(self) -> bool:
        """Returns whether there are any, such as a log. Later calls of this process would write to them in vain."""
        if not self._is_own:
            return False
        has_some = False
        for file in list(_tracing.writers):
            # It may be closed, or have a descriptor as its name.
            with contextlib.suppress(OSError, TypeError, ValueError):
                if is_within(os.path.abspath(os.fsdecode(file.name)), self._root):
                    file.flush()
                    has_some = True
        return has_some

    def remembers_too_much(self) -> bool:
        return len(self._remembered) > _MAX_REMEMBERED or bool(self._absolute)

    def leave(self, uses: list[Use], is_observed: bool, surroundings: dict[str, Any]) -> bytes:
        """Call it after each call, with what the observer has reported. Returns the report for its answer."""
        if self._is_away:
            return encode({"is_away": True})
        if not self.is_watching:
            return b""
        if self._is_own:
            # Windows would not let the worker remove the directory.
            os.chdir(self._setup)
        elif self._root == self._substitute and not is_observed:
            with contextlib.suppress(OSError):
                self._find_new_files()
        own = _Part()
        own.copies.update(self._copy.end_call(uses) if self._copy else ())
        own.modules.update(name for action, name, _ in list(self._seen) if action == "import")
        appended: list[str] = []
        for use in self._of_observer(uses):
            self._add(own, use, appended)
        for use in self._of_python(uses, is_observed):
            self._add(own, use, appended)
            is_workers = self._is_near(use.path) or is_within(use.path, os.path.dirname(os.environ["RESIDENT_DIR"]))
            # A confined process would be blamed for a look at that directory.
            if escaped(use.path) in own.outside and not self._is_confined and not is_workers:
                own.marks[escaped(use.path)] = nearest_directory(use.path)
        self._seen = set()
        if not own and not appended and not self._view and self._usual_report is not None:
            return self._usual_report
        if own.outside:
            own.directories = {**surroundings.get("directories", {}), **own.directories}
        places = {"root": self._root, "home": os.path.expanduser("~"), "temporary": tempfile.gettempdir()}
        known = {name: surroundings.get(name) or escaped(path) for name, path in places.items()}
        known.update(root=escaped(self._root), returned=surroundings.get("returned", []))
        report: dict[str, Any] = {"own": own.fields(known), "earlier": self._remembered.fields(known)}
        report.update(appended=appended, absolute=self._absolute, follows_loss=self.follows_loss)
        report["is_relocated"] = bool(self._view and not self._is_whole)
        encoded = encode({name: value for name, value in report.items() if value})
        self._remember(own)
        self._usual_report = encode({"earlier": self._remembered.fields(known)}) if self._remembered else b""
        return encoded

    def _remember(self, own: _Part) -> None:
        earlier = self._remembered
        # The next call may get a newer copy of the project.
        earlier.inside.update({} if self._is_whole else own.inside)
        earlier.outside.update((path, fields) for path, fields in own.outside.items() if "after" not in fields)
        above = {path for name in own.outside for path in (name, *map(str, PurePosixPath(name).parents))}
        earlier.directories.update((path, it) for path, it in own.directories.items() if path in above)
        earlier.marks.update((path, it) for path, it in own.marks.items() if path in earlier.outside)
        earlier.modules |= own.modules
        earlier.copies |= own.copies

    def _of_observer(self, uses: list[Use]) -> Iterator[Use]:
        """Those that belong to the call, and not to Python's own searches, which `_tracing` recognises."""
        if not uses:
            return
        failed = self._resolved(self._failed)
        searched = failed - self._resolved({path for _, path, has_worked in list(self._seen) if not has_worked})
        entries = (os.path.join(self._root, entry) for entry in sys.path if isinstance(entry, str))
        search_path = self._resolved(set(map(os.path.normpath, entries)))
        search_path -= {self._substitute, *(path for action, path, _ in list(self._seen) if action == "list")}
        for use in uses:
            if self._is_whole and self._root != self._callers and use.path not in failed and " " in use.before:
                self._observe_root("read", use.path, True)
            if use.is_changed or use.names is not None and use.path not in search_path:
                yield use
            elif use.before in (MISSING, "denied") and use.is_input and use.path not in searched:
                yield from () if _is_search_for_code(use.path) else [use]
            elif use.is_read and " " in use.before and self._may_be_other_version(use.path):
                yield use

    def _may_be_other_version(self, path: str) -> bool:
        """Whether only the bridge can tell if a file that was read is the caller's."""
        is_compared = self._copy is not None and self._copy.has(path)
        is_sent = any(top and is_within(path, top) for top in (self._root, self.top, self.of_worker))
        return not is_compared and not is_sent and not is_of_machine(path)

    def _resolved(self, paths: set[str]) -> set[str]:
        # A confined process would be blamed for a look at the directories above.
        return paths if self._is_confined else paths | set(map(os.path.realpath, paths))

    def _of_python(self, uses: list[Use], is_observed: bool) -> Iterator[Use]:
        """Those that `_tracing` has noticed, and the observer has not."""
        known = {use.path for use in uses}
        for action, path, has_worked in sorted(self._seen.copy(), key=lambda seen: seen[2]):
            is_write = action in ("write", "append")
            # The observer does not say in which directory a write was denied.
            is_known = (has_worked or not is_write) and not known.isdisjoint(self._resolved({path}))
            if action == "import" or has_worked and is_observed or is_known:
                continue
            if not has_worked:
                # The call may have made the path, or its parent, as `Path.mkdir(parents=True)` does.
                if not os.path.lexists(path) or not (is_write or is_observed or self._is_own):
                    missed = os.path.dirname(path) if is_write else path
                    found = "denied" if is_write and os.path.isdir(missed) else MISSING
                    yield Use(missed, found, found, is_tested=True, is_destination=is_write)
                continue
            from .._cache._journal import digest_of_names, names_in, version_of

            if action == "list":
                yield Use(path, DIRECTORY, DIRECTORY, names=digest_of_names(names_in(path)))
            elif is_write:
                yield Use(path, MISSING, version_of(path), is_appended=action == "append", is_written=action == "write")

    def _find_new_files(self) -> None:
        """What compiled code has made, such as an empty database, may stand in for something of the caller."""
        if os.stat(self._root).st_mtime_ns:
            # Any further change shows, however coarse the clock is.
            os.utime(self._root, (0, 0))
            for name in set(os.listdir(self._root)) - self._left:
                self._left.add(name)
                path = os.path.join(self._root, name)
                if ("write", path, True) not in self._seen or os.path.isdir(path):
                    self._seen |= {("write", path, True), ("test", path, False)}

    def _add(self, part: _Part, use: Use, appended: list[str]) -> None:
        """Adds a use under the path that the call may have meant."""
        path = use.path
        is_inside = is_within(path, self._root)
        # A shared directory is like a terminal.
        is_shared = self.is_home and not self._is_own and (is_inside or use.is_changed and not self.has_private_home)
        is_in_copy = use.names is not None and self._copy is not None and self._copy.has(path)
        # The caller's file of the same name is no state of this call.
        is_state = any(is_within(path, os.path.normpath(os.path.join(self._root, top))) for top in self._checkpoint)
        if is_shared or is_in_copy or is_state or "__pycache__" in path:
            return
        if is_inside:
            return self._add_inside(part, use, appended)
        if self.top and is_within(path, self.top):
            part.directories[escaped(self.top)] = _PRIVATE
            if use.before == MISSING and not use.is_changed:
                part.outside[escaped(path)] = use.fields()
            return
        is_near = self._is_near(path)
        is_in_home = self.has_private_home and is_within(path, os.path.expanduser("~"))
        if not is_near and not is_in_home:
            software = sys.prefix, os.path.join(self._setup, "lib"), os.path.join(self._setup, "site")
            is_system = _OF_THE_SYSTEM.match(path) and not self.is_callers(path)
            if is_system or _sources.is_installed(path) or any(is_within(path, top) for top in software):
                return
            if is_within(path, self.of_worker):
                for meant in self._beside_modules(use):
                    part.outside[escaped(meant)] = use.fields()
                    part.directories[escaped(meant)] = _PRIVATE
                if use.before != MISSING or use.is_changed:
                    return
        part.outside[escaped(path)] = (use._replace(names=0) if is_near and use.names else use).fields()
        appended += [path] if use.is_appended and use.is_changed else []

    def _is_near(self, path: str) -> bool:
        """Whether it stands for a path in the caller's directory, or for one that `..` leads to from there."""
        return is_within(path, self._root if self._root == self._callers else os.path.dirname(self._root))

    def _add_inside(self, part: _Part, use: Use, appended: list[str]) -> None:
        name = os.path.relpath(use.path, self._root).replace(os.sep, "/")
        is_appended = use.is_appended and use.is_changed and not self._is_whole
        appended += [name] if is_appended and self._is_own else []
        # What the call has made may stand in for a file of the caller, as an empty database does.
        was_missed = not self._seen.isdisjoint((action, use.path, False) for action in ("read", "name"))
        needs_old = is_appended or was_missed or use.is_input and not use.is_changed
        if use.before in (MISSING, "denied") and needs_old:
            part.inside[escaped(name)] = {"tested": True}
        # The caller has chosen the inputs, and gets what a call writes in a directory of its own.
        is_listed = use.names is not None and (not self._is_own or name == os.curdir and not self._has_inputs)
        if is_listed or use.is_changed and not self._is_own:
            meant = self._callers if name == os.curdir else f"{self._callers}/{name}"
            part.outside[escaped(meant)] = (use._replace(names=0) if use.names else use).fields()
            part.directories[escaped(self._callers)] = _PRIVATE

    def _beside_modules(self, use: Use) -> set[str]:
        """The caller's paths for which one near the copies of its modules stands."""
        copies = os.path.join(self._setup, "modules")
        if (use.is_changed or use.names is not None) and not is_within(use.path, copies):
            return set()
        places = {place: os.path.join(copies, re.split(r"[/\\]", place)[-1]) for place in self._modules}
        meant = [place for place in places if is_within(use.path, places[place])] or places
        return {os.path.normpath(_moved(use.path, places[place], place)) for place in meant}


def _is_search_for_code(path: str) -> bool:
    """Whether a child has looked for one of the caller's programs or modules, and has found the worker's stand-in."""
    # An entry of `PATH` may have a link into another such directory.
    if os.path.dirname(path) in os.get_exec_path() or os.path.dirname(path).endswith("/bin"):
        return shutil.which(os.path.basename(path)) is not None
    return any(is_within(entry, path) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep))


def _moved(path: str, here: str, there: str) -> str:
    return f"{there}/{os.path.relpath(path, here).replace(os.sep, '/')}"


def encode(report: dict[str, Any]) -> bytes:
    return json.dumps(report).encode()
