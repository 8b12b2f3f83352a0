"""The directory in which a call runs on its worker, and the report on what the call has missed or left there.

A worker does not know which files the caller has, so `_missing` judges the report.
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
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, NamedTuple, Optional

from .._code import _sources
from .._files import _disks
from . import _sandbox, _tracing
from ._observer import MISSING, Use

if TYPE_CHECKING:
    from .._files._copies import Copy
    from .._files._root import View

# The mark of the caller's directory (`None` in a private cluster), whether the call has a directory of its own, and
# the path for which it must run at home. That is empty if it only needs the directory.
Terms = tuple[Optional[_disks.Mark], bool, Optional[str]]

# A process may cache what it has made without a file, so its looks count for its later calls. It ends after this many.
_MAX_REMEMBERED = 1000

_OF_THE_SYSTEM = re.compile(r"/(etc|proc|sys|dev(?!/shm/)|run(?!/media/)|usr|lib\w*|s?bin|System|Library)(/|$)|/tmp$")

_SCRATCH_NAME = re.compile(r"/(\.|tmp|pymp-|joblib_|matplotlib-|torchinductor_)")


class Look(NamedTuple):
    # The path as the caller would have it, or the name of a module.
    path: str
    is_module: bool = False
    # Whether only `input=` can provide it.
    is_input: bool = False
    # For a directory that was listed: how many of the caller's entries it may have had.
    entries: int | None = None
    # The nearest directory that the worker has, with its mark.
    above: tuple[str, _disks.Mark] | None = None
    # Whether the call has only asked for this file, and has not listed it or passed it to a command.
    is_optional: bool = False
    # For what was read in the worker's copy of the project, or listed with this pattern: what `_copies` compares.
    fingerprint: str = ""
    pattern: str | None = None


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


def count_entries(directory: str) -> int:
    return sum(name[0] != "." and not name.endswith(("__pycache__", ".py.code")) for name in os.listdir(directory))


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
        self._copy: Copy | None = None
        self._wanted: object = None
        self._callers = self._root = ""
        # Whether this worker shares the caller's directory, and whether calls may miss or leave files here.
        self.is_home = self.is_watching = False
        # If the call has a directory of its own: that, and the directory in it that has the declared files.
        self.top = self.base = ""
        self._is_away = self._is_own = self._is_tracing = self._may_have_copy = self._has_failed = False
        self._seen: dict[tuple[_tracing.Action, str, bool], bool] = {}
        self._left: set[str] = set()
        self._remembered: dict[Look, None] = {}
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
            is_relative = not os.path.isabs(path) and is_within(os.getcwd(), self._root)
            self._seen[action, whole, has_worked] = is_relative
            if action == "append" and has_worked and not os.path.getsize(path):
                # The caller's file may have content.
                self._seen["read", whole, False] = is_relative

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

    def leave(self, uses: list[Use], is_observed: bool, has_failed: bool) -> bytes:
        """Call it after each call. Returns the report for its answer."""
        if self._is_away:
            return encode({"is_away": True})
        if not self.is_watching:
            return b""
        self._has_failed = has_failed
        self._add_uses(uses)
        if self._is_own:
            # Windows would not let the worker remove the directory.
            os.chdir(self._setup)
        elif self._root == self._substitute and not is_observed:
            with contextlib.suppress(OSError):
                self._find_new_files()
        in_copy = self._copy.end_call(uses) if self._copy else []
        if not self._seen and not in_copy and not self._view and self._usual_report is not None:
            return self._usual_report
        seen, self._seen = self._seen, {}
        report: dict[str, Any] = {"looks": in_copy, "left": [], "appended": [], "written": []}
        report["earlier"] = list(self._remembered)
        if self._view and not self._is_whole:
            report["is_relocated"] = True
        if self._absolute:
            report["absolute"] = self._absolute
        for (action, path, has_worked), is_relative in list(seen.items()):
            with contextlib.suppress(OSError, ValueError):
                self._add(report, action, path, has_worked, is_relative)
        # The next call may get a newer copy of the project.
        self._remembered.update({look: None for look in report["looks"] if not (self._is_whole and look.is_input)})
        report["written"] = list(set(report["written"]))
        report["left"] = list(set(report["left"]))
        self._usual_report = encode({"earlier": list(self._remembered)}) if self._remembered else b""
        return encode(report)

    def _add_uses(self, uses: list[Use]) -> None:
        """Adds what compiled code and commands have done. `_tracing` knows which looks of Python are harmless."""
        of_python = set(_tracing.failed) if uses else set()
        # A confined process would be blamed for a look at the directories above.
        of_python |= {os.path.realpath(path) for path in of_python if not self._is_confined}
        known = {path for action, path, _ in self._seen if action in ("write", "append")}
        for use in uses:
            if use.is_changed and use.after != MISSING and use.path not in known:
                self._seen.setdefault(("append" if use.is_appended else "write", use.path, True), False)
            if self._is_whole and self._root != self._callers and use.path not in of_python and " " in use.before:
                self._observe_root("read", use.path, True)
            if use.path in of_python or (self._is_whole and is_within(use.path, self._root)):
                continue
            if use.before in (MISSING, "denied") and use.is_input and not use.is_changed:
                # Resolving a path tests the directories on the way.
                if not is_within(self._callers, use.path) and not _is_search_for_code(use.path):
                    self._seen.setdefault(("read", use.path, False), False)
            elif use.names is not None and self._root == self._substitute == use.path:
                self._seen.setdefault(("list", use.path, True), False)

    def _find_new_files(self) -> None:
        """What compiled code has made, such as an empty database, may stand in for something of the caller."""
        if os.stat(self._root).st_mtime_ns:
            # Any further change shows, however coarse the clock is.
            os.utime(self._root, (0, 0))
            for name in set(os.listdir(self._root)) - self._left:
                self._left.add(name)
                path = os.path.join(self._root, name)
                if ("write", path, True) not in self._seen or os.path.isdir(path):
                    self._seen["write", path, True] = self._seen["test", path, False] = True

    def _add(
        self, report: dict[str, Any], action: _tracing.Action, path: str, has_worked: bool, is_relative: bool
    ) -> None:
        is_inside = is_within(path, self._root)
        if action == "import":
            report["looks"].append(Look(path, is_module=True))
            return
        if is_inside and self.is_home and not self._is_own:
            return
        if action in ("write", "append") and not has_worked:
            if os.path.lexists(path):
                # The call has made the missing parent and tried again, as `Path.mkdir(parents=True)` does.
                return
            path = os.path.dirname(path)
        # At the project's own path, a relative path that leaves it means what it says too.
        looks = self._looks_at(path, is_relative and not (self._is_whole and self._root == self._callers))
        if has_worked and action in ("write", "append"):
            if self._is_own and is_inside:
                if action == "append":
                    report["appended"].append(os.path.relpath(path, self._root).replace(os.sep, "/"))
            elif looks and os.path.isfile(path) and (is_inside or not self._is_scratch(path)):
                # Without `above`, it is certain that the caller does not get the file.
                left = looks[0]._replace(above=None) if is_inside else looks[-1]
                report["left"].append(left)
                report["appended"] += [left.path] if action == "append" and not self._is_own else []
            if self._is_own and not is_inside and not self.is_home:
                report["written"] += self._looks_at(os.path.dirname(path), False)
            return
        is_chosen = self._is_own and is_inside and (path != self._root or self._has_inputs)
        if is_chosen and action in ("test", "list", "name") and os.path.lexists(path):
            # The call has made it, or lists the inputs that the caller has chosen.
            return
        if action == "list" and has_worked:
            is_unrelated = is_within(path, os.path.dirname(self._root)) and self._root != self._callers
            looks = [look._replace(entries=0 if is_unrelated else count_entries(path)) for look in looks]
        report["looks"] += [look._replace(is_optional=action in ("test", "read")) for look in looks]

    def _is_scratch(self, path: str) -> bool:
        """Whether a file beside the call's directory is no lost result. A shared directory is like a terminal."""
        home = os.path.expanduser("~")
        if (self.is_home and not self._is_own) or is_of_machine(path) or (self.top and is_within(path, self.top)):
            return True
        is_beside = self._root != self._callers and is_within(path, os.path.dirname(self._root))
        if is_beside or self.is_callers(path) or is_within(path, os.path.join(self._setup, "modules")):
            return False
        name = path.removeprefix(home) if is_within(path, home) else path
        temporary = os.path.realpath(tempfile.gettempdir())
        if is_within(path, temporary) and temporary != "/tmp":
            # A sandbox has one directory for both.
            return temporary != home or bool(_SCRATCH_NAME.match(name))
        # Tools keep their state in hidden directories.
        return os.sep + "." in name or is_within(name, self.of_worker)

    def _looks_at(self, path: str, is_relative: bool) -> list[Look]:
        """What the call may have meant by a path of this machine."""
        if any(is_within(path, os.path.normpath(os.path.join(self._root, top))) for top in self._checkpoint):
            # The caller's file of that name is no state of this call.
            return []
        is_elsewhere = self._is_own or self._root == self._substitute
        # At the caller's own path, an absolute one means what it says.
        is_near = is_within(path, self._root if self._is_whole else os.path.dirname(self._root))
        if is_elsewhere and (is_relative or is_near and (self._is_whole or not self._view)):
            return [Look(_moved(path, self._root, self._callers), is_input=self._is_own)]
        if any(is_within(path, os.path.join(self._setup, name)) for name in ("lib", "site")):
            return []
        home = os.path.expanduser("~")
        # A downloaded model may explain a failure.
        is_cache = self._has_failed and is_within(path, os.path.join(home, ".cache"))
        if self.has_private_home and is_within(path, home):
            return [] if is_of_machine(path) and not is_cache else [Look(_moved(path, home, "~"))]
        if is_within(path, self.of_worker):
            if is_within(path, sys.prefix):
                # A conda environment is a setup too.
                return []
            copies = os.path.join(self._setup, "modules")
            places = {place: os.path.join(copies, re.split(r"[/\\]", place)[-1]) for place in self._modules}
            meant = [place for place in places if is_within(path, places[place])] or places
            return list({Look(_moved(path, places[place], place)) for place in meant})
        if _sources.is_installed(path) or is_of_machine(path) and not is_cache and not self.is_callers(path):
            return []
        # A confined process would be blamed for a look at that directory.
        look = Look(path, above=None if self._is_confined else nearest_directory(path))
        return [look, look._replace(path=_moved(path, home, "~"))] if is_within(path, home) else [look]


def _is_search_for_code(path: str) -> bool:
    """Loaders and shells try many places. A program that is in none of them is missed."""
    if os.path.dirname(path) in os.get_exec_path() or os.path.dirname(path).endswith("/bin"):
        return shutil.which(os.path.basename(path)) is not None
    if any(is_within(entry, path) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep)):
        return True
    return bool(re.search(r"\.so(\.\d+)*$|/(pyvenv\.cfg|glibc-hwcaps)", path))


def _moved(path: str, here: str, there: str) -> str:
    return f"{there}/{os.path.relpath(path, here).replace(os.sep, '/')}"


def encode(report: dict[str, Any]) -> bytes:
    return json.dumps(report).encode()
