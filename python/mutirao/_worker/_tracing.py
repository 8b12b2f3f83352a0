"""Tells a listener what Python's own functions ask of the disk, and which modules the calls do not find.

The worker's observer sees more, but not who has asked, nor whether by a relative path. Some workers have no observer.

An audit hook would miss `stat` and would not tell the outcome, so it covers only what cannot be replaced.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import re
import subprocess  # noqa: F401 (it loads the function that starts processes)
import sys
import weakref
from collections.abc import Callable
from types import BuiltinFunctionType, FrameType, ModuleType
from typing import Any, Literal

from .._code import _sources
from . import _sandbox

# "name" is for a path that is passed to SQLite or to a command.
Action = Literal["test", "read", "list", "match", "write", "append", "remove", "name", "import"]

# It gets the action, the path or the name of the module, and whether that has worked.
Listener = Callable[[Action, str, bool], None]

_ACTIONS: dict[Any, Action] = {
    **dict.fromkeys([os.stat, os.lstat, os.access], "test"),
    # These are built in on Windows.
    **dict.fromkeys([os.path.exists, os.path.lexists, os.path.isfile, os.path.isdir], "test"),
    **dict.fromkeys([open, os.open, os.chdir, os.readlink], "read"),
    **dict.fromkeys([os.remove, os.unlink, os.rename, os.replace], "remove"),
    **dict.fromkeys([os.listdir, os.scandir], "list"),
    os.mkdir: "write",
}

# These modules act for whoever has called them.
_HELPERS = {"os", "genericpath", "posixpath", "ntpath", "pathlib", "tokenize", "shutil", "importlib", "pkgutil"}
_HELPERS |= {"zipfile", "zipp"}

# These modules and functions search for sources, programs or links, and do well without.
_SEARCHERS = {"linecache", "inspect", "zipimport", "site", "tempfile", "joblib.func_inspect"}
_SEARCHERS |= {"importlib.metadata", "importlib_metadata", "pkg_resources"}
_SEARCHES = ("which", "_path_stat", "_fill_cache")
_RESOLVERS = ("realpath", "resolve")

# The functions of this package that run the user's code, or load it.
_CALLERS = {("mutirao._worker._runner", "_call"), ("mutirao._worker._runner", "_load")}

# The files that were opened for writing.
writers: weakref.WeakSet[Any] = weakref.WeakSet()

# The paths that Python has not found, unless a call has only resolved them. `_workdir` empties it.
failed: set[str] = set()

_listeners: list[Listener] = []
_listeners_of_all_reads: list[Listener] = []


def install(listener: Listener, with_all_reads: bool = False, with_commands: bool = False) -> None:
    """Adds a listener. By default it hears only of those reads and tests that have failed.

    `with_commands` is for the first one, on a worker that cannot observe what commands do.
    """
    if not _listeners:
        _replace_functions(with_commands)
        sys.addaudithook(_audit)
        sys.meta_path.append(_LastFinder(listener))
    _listeners.append(listener)
    if with_all_reads:
        _listeners_of_all_reads.append(listener)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event in ("open", "sqlite3.connect"):
        # This is `io.FileIO` or SQLite, because the wrapper of `open` is no asker. The path may be a descriptor.
        with contextlib.suppress(TypeError, ValueError, OSError):
            if _asker(sys._getframe(1)) and (path := os.fsdecode(args[0])):
                if event == "open":
                    _announce(_action_of(args[2]), path)
                else:
                    _announce("name", re.sub(r"^file:(//)?([^?]*).*", r"\2", path))


def _announce(action: Action, path: str) -> None:
    """For an access that is yet to happen."""
    exists = os.path.lexists(path)
    for listener in _listeners_of_all_reads if exists else _listeners:
        listener(action, path, exists or action in ("write", "append"))


def _replace_functions(with_commands: bool) -> None:
    """Replaces them wherever a loaded module has them."""
    wrappers = {id(real): _Traced(real) for real in _ACTIONS if isinstance(real, BuiltinFunctionType)}
    starters = os.system, getattr(os, "posix_spawn", None), getattr(sys.modules.get("_posixsubprocess"), "fork_exec", 0)
    if with_commands:
        wrappers.update({id(it): _TracedCommand(it) for it in starters if isinstance(it, BuiltinFunctionType)})
    holders: list[Any] = [module for module in sys.modules.values() if type(module) is ModuleType]
    for module, name in (("pathlib", "_NormalAccessor"), ("glob", "_StringGlobber")):
        holders.append(getattr(sys.modules.get(module), name, object))
    for holder in holders:
        for name, value in list(vars(holder).items()):
            if wrapper := wrappers.get(id(value.__func__ if type(value) is staticmethod else value)):
                setattr(holder, name, wrapper)
    for able in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks, os.supports_effective_ids):
        able.update([wrappers[id(real)] for real in able if id(real) in wrappers])


class _Traced:
    """Wraps a built-in function. Like that, it does not become a method in a class."""

    def __init__(self, real: BuiltinFunctionType) -> None:
        functools.update_wrapper(self, real)
        self._real = real

    def __reduce__(self) -> str:
        return self._real.__name__

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        try:
            value = self._real(*args, **kwargs)
        except (FileNotFoundError, NotADirectoryError, PermissionError):
            self._tell(args, kwargs, has_worked=False)
            raise
        self._tell(args, kwargs, has_worked=value is not False)
        if isinstance(value, io.IOBase) and value.writable():
            writers.add(value)
        return value

    def _tell(self, args: tuple[Any, ...], kwargs: dict[str, Any], has_worked: bool) -> None:
        action = _ACTIONS[self._real]
        if self._real.__name__ == "open":
            action = _action_of(args[1] if len(args) > 1 else kwargs.get("flags", kwargs.get("mode", "r")))
        listeners = _listeners_of_all_reads if has_worked and action in ("test", "read", "remove") else _listeners
        if not listeners or kwargs.get("dir_fd") is not None:
            return
        # The path may be a descriptor, and the current directory may be gone.
        with contextlib.suppress(TypeError, ValueError, OSError):
            path = args[0] if args else kwargs.get("file", kwargs.get("path", kwargs.get("src")))
            asker = _asker(sys._getframe(2))
            # A path that is resolved may be on its way to compiled code, whose look the observer cannot tell from this.
            if not has_worked and (asker or not _asker(sys._getframe(2), _SEARCHES)):
                failed.add(os.path.abspath(os.fsdecode(path or ".")))
            if path != "" and asker:
                path = os.fsdecode("." if path is None else path)
                pattern = _pattern_of_glob(sys._getframe(2)) if has_worked and action == "list" else None
                for listener in listeners:
                    if pattern and listener in _listeners_of_all_reads:
                        listener("match", os.path.join(path, pattern), True)
                    else:
                        listener(action, path, has_worked)
                if has_worked and self._real.__name__ in ("rename", "replace"):
                    for listener in _listeners_of_all_reads:
                        listener("write", os.fsdecode(args[1] if len(args) > 1 else kwargs.get("dst", path)), True)


def _pattern_of_glob(frame: FrameType | None) -> str | None:
    """If `glob` or `pathlib` lists a directory: the pattern for the names of files, where this Python reveals it."""
    while frame and str(frame.f_globals.get("__name__")).partition(".")[0] in ("glob", "pathlib"):
        if frame.f_code.co_name in ("_glob1", "glob", "rglob"):
            pattern = frame.f_locals.get("pattern")
            return os.path.basename(pattern) if isinstance(pattern, str) and os.pardir not in pattern else None
        frame = frame.f_back
    return None


class _TracedCommand(_Traced):
    """Without an observer, each word of its command that looks like a path counts."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        name = self._real.__name__
        words = args[1:2] if name == "posix_spawn" else args[:1]
        with contextlib.suppress(TypeError, ValueError, OSError, IndexError):
            command = list(map(os.fsdecode, args if name == "system" else words[0]))
            directory = os.fsdecode(args[4] or "") if name == "fork_exec" else ""
            line = " ".join(command)
            quoted = [path for _, path in re.findall(r"""(["'])(/.*?)\1""", line)]
            for word in {*command, *quoted, *re.split(r"""[\s<>|;&()='"]+""", line)}:
                if re.fullmatch(r"(?!/).{1,200}[./]\w.{0,50}", word):
                    _announce("name", os.path.join(directory, word))
                elif re.fullmatch(r"/\w.{0,300}", word) and not _sandbox.IS_CONFINED and not os.path.lexists(word):
                    _announce("name", word)
                    if not os.path.lexists(os.path.dirname(word)):
                        # The word may be an output, which the caller does not have either.
                        _announce("name", os.path.dirname(word))
        return self._real(*args, **kwargs)


def _action_of(mode: str | int) -> Action:
    if isinstance(mode, int):
        return "append" if mode & os.O_APPEND else "write" if mode & os.O_CREAT else "read"
    return "append" if "a" in mode else "write" if "w" in mode or "x" in mode else "read"


def _asker(frame: FrameType | None, searches: tuple[str, ...] = _SEARCHES + _RESOLVERS) -> FrameType | None:
    """The code that wants to know. `None` if the answer has no bearing on the result."""
    while frame:
        module = str(frame.f_globals.get("__name__"))
        top = module.partition(".")[0]
        runs_calls = module == "mutirao._executor" or (module, frame.f_code.co_name) in _CALLERS
        if module in _SEARCHERS or top == "mutirao" and not runs_calls:
            break
        if top not in _HELPERS:
            return frame
        frame = None if frame.f_code.co_name in searches else frame.f_back
    return None


class _LastFinder:
    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._sent = os.path.join(os.environ["SETUP_DIR"], "site")

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        # Libraries try many optional modules.
        asker = _asker(sys._getframe(1))
        file = asker.f_code.co_filename if asker else self._sent
        is_library = _sources.is_installed(file) or file.startswith(self._sent)
        if not is_library:
            self._listener("import", name, False)
