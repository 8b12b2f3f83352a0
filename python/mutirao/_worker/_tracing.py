"""Tells an observer what the calls of this process ask of the disk, and which modules they do not find.

An audit hook would miss `stat` and would not tell the outcome, so it covers only what cannot be replaced.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import pathlib
import re
import subprocess  # noqa: F401 (it loads the function that starts processes)
import sys
import weakref
from collections.abc import Callable
from types import BuiltinFunctionType, FrameType, ModuleType
from typing import Any, Literal

from .._code import _sources
from . import _sandbox

# `_reads` explains them. "exists" is a "test" that has worked and has revealed nothing else about the file.
Action = Literal[
    "test", "exists", "read", "list", "match", "link", "write", "append", "remove", "name", "mention", "import",
    "child", "helper",
]  # fmt: skip

# It gets the action, the path or the name of the module, and whether that has worked.
Observer = Callable[[Action, str, bool], None]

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
_SEARCHES = {"realpath", "resolve", "which", "_path_stat", "_fill_cache"}

# The functions of this package that run the user's code, or load it.
_CALLERS = {("mutirao._worker._runner", "_call"), ("mutirao._worker._runner", "_load")}

# These functions return only whether something exists.
_EXISTENCE_TESTS = {"access", "exists", "lexists", "isfile", "isdir", "islink", "is_file", "is_dir", "is_symlink"}

# Libraries run these commands to describe the machine or the commit. They look for no file of the user.
_QUERIES = re.compile(
    r"(\S*/)?(uname|lscpu|sysctl|ldconfig|nvidia-smi|fc-list|git (-*version|rev-parse|config|cat-file))( [^;|&<>$`]*)?"
)

# The files that were opened for writing.
writers: weakref.WeakSet[Any] = weakref.WeakSet()

# In the sandbox: the paths that Python has not found, whoever has asked. `_lookups` empties it.
failed: list[tuple[Action, str]] = []

_observers: list[Observer] = []
_observers_of_all_reads: list[Observer] = []


def install(observer: Observer, with_all_reads: bool = False) -> None:
    """Adds an observer. By default it hears only of those reads and tests that have failed."""
    if not _observers:
        _replace_functions()
        sys.addaudithook(_audit)
    _observers.append(observer)
    if with_all_reads:
        _observers_of_all_reads.append(observer)
    sys.meta_path.append(_LastFinder(observer))


def watch_paths(observer: Observer) -> None:
    """Also reports the paths that the call or its libraries build.

    A path passes through these functions on its way to most compiled code, whose own lookups cannot be seen.
    """

    def traced(real: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(real)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            path = real(*args, **kwargs)
            frame = sys._getframe().f_back
            if frame and _is_code_of_call(frame.f_code.co_filename):
                with contextlib.suppress(OSError, ValueError):
                    observer("mention", os.fsdecode(path), True)
            return path

        return wrapper

    builders = (os, "fsencode"), (os.path, "join abspath expanduser"), (pathlib.PurePath, "__str__ __fspath__")
    for holder, names in builders:
        for name in names.split():
            setattr(holder, name, traced(getattr(holder, name)))


@functools.cache
def _is_code_of_call(file: str) -> bool:
    is_standard = file.startswith("<frozen ") or (_sources.is_installed(file) and "-packages" not in file)
    return not is_standard and not file.startswith(os.path.dirname(os.path.dirname(__file__)) + os.sep)


def _announce_child(command: object) -> None:
    words = command if isinstance(command, (list, tuple)) else [command]
    text = " ".join(os.fsdecode(word) if isinstance(word, bytes) else str(word) for word in words)
    is_query = _QUERIES.fullmatch(text.removeprefix("/bin/sh -c "))
    for observer in _observers_of_all_reads:
        observer("helper", "query", True) if is_query else observer("child", "", True)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event in ("os.fork", "os.forkpty"):
        for observer in _observers_of_all_reads:
            observer("helper", "fork", True)
    elif event in ("os.posix_spawn", "os.spawn", "os.exec", "subprocess.Popen"):
        _announce_child(args[1])
    elif event in ("open", "sqlite3.connect"):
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
    for observer in _observers_of_all_reads if exists else _observers:
        observer(action, path, exists or action in ("write", "append"))


def _replace_functions() -> None:
    """Replaces them wherever a loaded module has them."""
    wrappers = {id(real): _Traced(real) for real in _ACTIONS if isinstance(real, BuiltinFunctionType)}
    starters = os.system, getattr(os, "posix_spawn", None), getattr(sys.modules.get("_posixsubprocess"), "fork_exec", 0)
    wrappers.update({id(real): _TracedCommand(real) for real in starters if isinstance(real, BuiltinFunctionType)})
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
        observers = _observers_of_all_reads if has_worked and action in ("test", "read", "remove") else _observers
        if not observers or kwargs.get("dir_fd") is not None:
            return
        # The path may be a descriptor, and the current directory may be gone.
        with contextlib.suppress(TypeError, ValueError, OSError):
            path = args[0] if args else kwargs.get("file", kwargs.get("path", kwargs.get("src")))
            if not has_worked and _sandbox.IS_CONFINED:
                failed.append((action, os.path.abspath(os.fsdecode(path or "."))))
            if has_worked and self._real.__name__ == "readlink" and not _is_our_question(sys._getframe(2)):
                # This includes `realpath`, after which the call uses only the link's target.
                for observer in observers:
                    observer("link", os.fsdecode(path or ""), True)
            if path != "" and (asker := _asker(sys._getframe(2))):
                path = os.fsdecode("." if path is None else path)
                if has_worked and action == "test" and self._tests_only_existence(sys._getframe(2), asker):
                    action = "exists"
                pattern = _pattern_of_glob(sys._getframe(2)) if has_worked and action == "list" else None
                for observer in observers:
                    if pattern and observer in _observers_of_all_reads:
                        observer("match", os.path.join(path, pattern), True)
                    else:
                        observer(action, path, has_worked)
                for observer in _observers_of_all_reads if has_worked else ():
                    if self._real.__name__ in ("rename", "replace"):
                        observer("write", os.fsdecode(args[1] if len(args) > 1 else kwargs.get("dst", path)), True)
                    elif self._real.__name__ == "scandir" and asker is sys._getframe(2) and _may_stat(asker):
                        for name in os.listdir(path):
                            observer("test", os.path.join(path, name), True)

    def _tests_only_existence(self, frame: FrameType, asker: FrameType) -> bool:
        names = {self._real.__name__.removeprefix("_path_")}
        while frame is not asker and frame.f_back:
            names.add(frame.f_code.co_name)
            frame = frame.f_back
        return not names.isdisjoint(_EXISTENCE_TESTS)


def _pattern_of_glob(frame: FrameType | None) -> str | None:
    """If `glob` or `pathlib` lists a directory: the pattern for the names of files, where this Python reveals it."""
    while frame and str(frame.f_globals.get("__name__")).partition(".")[0] in ("glob", "pathlib"):
        if frame.f_code.co_name in ("_glob1", "glob", "rglob"):
            pattern = frame.f_locals.get("pattern")
            return os.path.basename(pattern) if isinstance(pattern, str) and os.pardir not in pattern else None
        frame = frame.f_back
    return None


def _is_our_question(frame: FrameType) -> bool:
    while frame.f_back and str(frame.f_globals.get("__name__")).partition(".")[0] in _HELPERS:
        frame = frame.f_back
    return frame.f_code.co_name != "_call" and str(frame.f_globals.get("__name__")).startswith("mutirao.")


def _may_stat(frame: FrameType) -> bool:
    """`DirEntry.stat` cannot be replaced, so any code but that of `glob` is taken to call it."""
    return frame.f_globals.get("__name__") != "glob"


class _TracedCommand(_Traced):
    """Not all that a child process does is observed, so each word of its command that looks like a path counts."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        name = self._real.__name__
        words = args[1:2] if name == "posix_spawn" else args[:1]
        _announce_child(words[0] if words else "")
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
                elif re.fullmatch(r"[\w/][\w/. -]*|(/|\.\./|~/).*", word):
                    for observer in _observers_of_all_reads:
                        observer("name", os.path.join(directory, word), True)
        return self._real(*args, **kwargs)


def _action_of(mode: str | int) -> Action:
    if isinstance(mode, int):
        return "append" if mode & os.O_APPEND else "write" if mode & os.O_CREAT else "read"
    return "append" if "a" in mode else "write" if "w" in mode or "x" in mode else "read"


def _asker(frame: FrameType | None) -> FrameType | None:
    """The code that wants to know. `None` if the answer has no bearing on the result."""
    while frame:
        module = str(frame.f_globals.get("__name__"))
        top = module.partition(".")[0]
        runs_calls = module == "mutirao._executor" or (module, frame.f_code.co_name) in _CALLERS
        if module in _SEARCHERS or top == "mutirao" and not runs_calls:
            break
        if top not in _HELPERS:
            return frame
        frame = None if frame.f_code.co_name in _SEARCHES else frame.f_back
    return None


class _LastFinder:
    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self._sent = os.path.join(os.environ["SETUP_DIR"], "site")

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        # Libraries try many optional modules.
        asker = _asker(sys._getframe(1))
        file = asker.f_code.co_filename if asker else self._sent
        is_library = _sources.is_installed(file) or file.startswith(self._sent)
        if not is_library or self._observer in _observers_of_all_reads:
            self._observer("import", name, False)
