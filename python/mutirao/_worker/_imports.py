"""Gives the process on a worker the caller's modules, arguments, paths and variables, from `_context`.

A module always runs the code that the caller has. Its `__file__` is the real one if this process shares that directory
with the caller, and otherwise the copy in the kit.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import marshal
import os
import site
import sys
import time
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

from .. import _logs
from .._code import _setup, _sources
from .._files import _disks, _root
from . import _main_module, _sandbox
from ._workdir import is_within


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, text: bytes, code: bytes) -> None:
        super().__init__(name, path)
        self._text = text
        self._code = code

    def get_code(self, fullname: str) -> CodeType:
        code: CodeType = marshal.loads(self._code) if self._code else self.source_to_code(self._text, self.path)
        # An executor inside a call passes the same code on.
        with contextlib.suppress(OSError):
            source = _sources.Source(self.path, code)
            source.text = self._text
            _sources.remember(self.name, self.path, source)
        return code


class _KeepingLoader(_Loader):
    """Adds the names that a reload has deleted, and left in the caller. See `_reloads`."""

    kept = b""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        exec(marshal.loads(self.kept), vars(module))


class Caller:
    """It is also the finder of the caller's modules."""

    def __init__(self, setup: str) -> None:
        self._setup = setup
        self._copies = os.path.join(setup, "modules")
        self._library = os.path.abspath(sys.path[0])
        self._about = json.loads(_read(os.path.join(setup, "caller")))
        sys.argv[:] = self._about["argv"]
        # Where the caller has the modules that have travelled.
        self.places: list[str] = list(self._about["places"])
        self._is_confined = _sandbox.IS_CONFINED
        self.is_here = not self._is_confined and self._about["machine"] == _disks.machine()
        self.is_same_account = self.is_here and (sys.platform == "win32" or self._about["user"] == os.getuid())
        self._programs = ""
        # The directories of the environment from `conda=` or `software=`, and of its Python.
        prefixes = [os.environ.get("CONDA_PREFIX", sys.prefix), sys.prefix]
        self.conda = prefixes if os.environ.pop("MUTIRAO_IN_CONDA", "") else []
        self._activated = list(filter(self._is_of_conda, os.get_exec_path()))
        self._private: str | None = None
        # The caller's private directory, if this process can use it.
        self.directory = ""
        self._unsent: dict[str, tuple[str, bytes, bytes]] = {}
        self._inherited: dict[str, str | None] = {}
        self._adopted: dict[str, str | None] = {}
        # The caller's directories that this process has too.
        self.shared: set[str] = set()
        # The directories whose modules come from the caller.
        self.provided: set[str] = set()
        # The root of the caller's project if calls have a copy of it, and the directories for modules in that copy.
        self._root = ""
        self._in_copy: set[str] = set()
        _main_module.install(Heritage)

    def use_copy(self, root: str, copy: str) -> None:
        """Call it before `follow`. The modules of the project then have their `__file__` in the call's copy."""
        if self._root:
            return
        self._root = root
        about = self._about
        moved = {}
        for entry, (real, _) in list(about["marks"].items()):
            whole = os.path.normpath(entry) if is_within(os.path.normpath(entry), root) else real
            if is_within(whole, root):
                del about["marks"][entry]
                there = copy + whole.removeprefix(root)
                if not _sources.is_installed(whole) and entry != about["prefix"] and os.path.isdir(there):
                    moved[entry] = there if os.path.isabs(entry) else entry
        self._in_copy = set(moved.values())
        about["path"] = [moved.get(entry, entry) for entry in about["path"]]
        places = ((*os.path.split(place), name) for place, name in about["places"].items())
        about["places"] = {os.path.join(moved.get(top, top), last): name for top, last, name in places}
        for name, (inside, real, top) in about["modules"].items():
            if top in moved:
                about["modules"][name] = inside, moved[top] + real.removeprefix(top), moved[top]

    def _is_of_conda(self, path: str) -> bool:
        return any(is_within(path, prefix) for prefix in self.conda)

    def _without_other_pythons(self, entries: list[str]) -> list[str]:
        # The standard library of a venv is outside its directory.
        kept = {entry for entry in entries if self._is_of_conda(entry) or _sources.is_standard(entry)}
        return [entry for entry in entries if entry in kept or not _sources.is_installed(entry)]

    def follow(self, present: tuple[str, bytes]) -> None:
        """Call it before each call, in the call's directory, with what `Private.present` has returned."""
        private, logging = present
        _logs.apply(logging)
        if private == self._private:
            return
        if self.is_here:
            self._adopt(private)
        if self._private is None:
            self._find_shared()
            self.shared |= self._in_copy
            self._set_paths()
            sys.meta_path.insert(sys.meta_path.index(PathFinder), self)
        path = os.environ.get("PATH", os.defpath)
        if self._programs and self._programs not in path.split(os.pathsep):
            os.environ["PATH"] = self._programs + os.pathsep + path
        self._private = private

    def _adopt(self, private: str) -> None:
        try:
            # Once the caller has ended, another user could make a directory of that name.
            if os.name == "posix" and os.lstat(os.path.dirname(private)).st_uid != os.getuid():
                return
            variables, sys.argv[:], key, path = marshal.loads(_read(private))
            modules, marks = marshal.loads(_read(path))
        except OSError:
            return
        self.directory = os.path.dirname(private)
        shared = {path for path in _shared_among(marks) if not self._root or _root.name_in(self._root, path) is None}
        self._unsent = {name: module for name, module in modules.items() if os.path.dirname(module[0]) in shared}
        if key:
            importlib.import_module("multiprocessing").current_process().authkey = key
        if self._activated and "PATH" in variables:
            variables["PATH"] = os.pathsep.join([*self._activated, variables["PATH"] or os.defpath])
        before = self._adopted
        self._adopted = {**self._inherited, **variables}
        # What an initializer has set stays, until the caller changes that variable.
        for name, value in self._adopted.items() - before.items():
            self._inherited.setdefault(name, os.environ.get(name))
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
            if name == "TZ" and sys.platform != "win32":
                time.tzset()

    def _find_shared(self) -> None:
        marks = self._about["marks"]
        if self._is_confined:
            # A look at a directory that it is denied would send the call home, so it looks only below the current one.
            directory, mark = marks.get("", ("", ()))
            if not _disks.are_same(tuple(mark), _disks.mark_of(".")):
                return
            inside = os.path.join(directory, "")
            marks = {name: entry for name, entry in marks.items() if (entry[0] + os.sep).startswith(inside)}
        self.shared = _shared_among(marks)

    def _set_paths(self) -> None:
        # The caller's modules may change between two runs, within the precision of the times in compiled files.
        sys.dont_write_bytecode = True
        workers = sys.path[1:]
        is_same_python = sys.prefix == self._about["prefix"]
        callers = [
            entry
            for entry in self._about["path"]
            if (entry in self.shared and (is_same_python or entry not in self._about["installed"]))
            or (is_same_python and (entry in workers or (self.is_here and not os.path.isdir(entry or "."))))
        ]
        needs_copies = any(os.path.dirname(place) not in self.shared for place in self._about["places"])
        first = [self._copies] if needs_copies else []
        if not is_same_python or sys.prefix not in self.shared:
            first.append(self._library)
        if first and os.path.isdir(metadata := os.path.join(self._setup, "metadata")):
            first.append(metadata)
        entries = [*first, *callers, *(entry for entry in workers if entry not in callers)]
        if self.conda:
            # An inherited `PYTHONPATH` may name packages of another Python.
            entries = self._without_other_pythons(entries)
            inherited = os.environ.get("PYTHONPATH", "").split(os.pathsep)
            os.environ["PYTHONPATH"] = os.pathsep.join(self._without_other_pythons(inherited))
        # The packages that were sent come before the installed ones.
        installed = next((at for at, entry in enumerate(entries) if entry.endswith("-packages")), len(entries))
        sys.path[:] = entries[:installed]
        packages = os.environ.pop("MUTIRAO_SITE", "") or os.path.join(self._setup, "site")
        if any(name[0] != "." for name in os.listdir(packages)):
            site.addsitedir(packages)
        if os.path.isdir(programs := os.path.join(packages, "bin")):
            self._programs = programs
        sys.path.extend(entries[installed:])
        self.provided = {*self.shared, self._copies, packages, *filter(self._is_of_conda, entries)}
        # Child processes, such as those of a nested joblib, need the same modules.
        added = [entry for entry in sys.path if entry not in workers]
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*added, os.environ.get("PYTHONPATH")]))

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name in _sources.LIBRARIES:
            return PathFinder.find_spec(name, [self._library])
        if name in self._about["modules"]:
            inside, real, root = self._about["modules"][name]
            copy = os.path.join(self._setup, *inside.split("/"))
            code = _read(f"{copy}.code") if os.path.exists(f"{copy}.code") else b""
            kind = _KeepingLoader if os.path.exists(kept := f"{copy}.kept.py.code") else _Loader
            loader = kind(name, real if root in self.shared else copy, _read(copy), code)
            if isinstance(loader, _KeepingLoader):
                loader.kept = _read(kept)
        elif name in self._unsent:
            loader = _Loader(name, *self._unsent[name])
        elif name in self._about["places"].values():
            # A compiled module, or a directory without `__init__.py`, which need not be on the caller's path any more.
            return PathFinder.find_spec(name) or PathFinder.find_spec(name, [self._copies])
        else:
            return None
        return importlib.util.spec_from_file_location(name, loader.path, loader=loader)


class Heritage:
    """A new Python process that loads the pickle of this gets the modules and the settings of the present one."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _inherit, ([it for it in sys.meta_path if isinstance(it, Caller)], _logs.applied, _setup.applied)


def _inherit(finders: list[Caller], logging: bytes, setup: bytes) -> None:
    at = sys.meta_path.index(PathFinder)
    sys.meta_path[at:at] = finders
    _logs.apply(logging)
    _main_module.install(Heritage)
    if setup:
        _setup.apply(setup)


def _shared_among(marks: dict[str, Any]) -> set[str]:
    paths = {name: name if os.path.isabs(name) else real for name, (real, _) in marks.items()}
    return {name for name, (_, mark) in marks.items() if _disks.are_same(tuple(mark), _disks.mark_of(paths[name]))}


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()
