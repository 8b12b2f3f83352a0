"""Digests of calls, which are equal in two runs only if all that decides the result is equal.

A digest is taken of a pickle that is never loaded. That leaves out what differs by chance, such as the order of sets,
the ids of classes, and the files and lines of code. If in doubt it differs, which only makes a call run again.
"""

from __future__ import annotations

import enum
import functools
import hashlib
import marshal
import mmap
import os
import pickle
import re
import sys
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from pathlib import Path
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple, TypeVar

import cloudpickle

from . import _edits, _kit, _sources
from ._place import is_within
from ._project import stamp_of
from ._shared import Shared

_OF_CODE = ("name", "code", "consts", "names", "varnames", "freevars", "cellvars", "exceptiontable")
_OF_SIGNATURE = ("argcount", "posonlyargcount", "kwonlyargcount")

# The flags of code that say how it is called. The others depend on where it was compiled.
_CALLING_FLAGS = 0x3AC

# These members of functions and classes depend on their place, or on what the program has done before.
_BY_CHANCE = {"_cloudpickle_submodules", "__firstlineno__", "__slotnames__", "__static_attributes__"}

# Code with one of these names may use any module.
_LOADERS = {"import_module", "__import__", "spec_from_file_location", "run_path", "run_module"}

# The most file names in a request. With more, the stamps of those outside the project are part of the digest.
_MAX_NAMED = 100

# These libraries find files through Python. Any other may do so in compiled code, as may these standard modules.
_PLAIN_LIBRARIES = {"numpy", "scipy", "pandas", "sklearn", "numba", "matplotlib", "tqdm", "yaml", "__main__"}
_NATIVE_STANDARD = {"ctypes", "sqlite3", "_sqlite3", "dbm", "shelve"}


class Identity(NamedTuple):
    digest: str
    # The existing files that the call names.
    paths: list[str]
    # Whether its code may use files without Python.
    is_native: bool


def digest_of(value: object) -> str:
    """32 hexadecimal digits. Modules count only by their names."""
    return Digest(value).text


class Digest(cloudpickle.Pickler):  # type: ignore[misc]
    """`text` stands for a value, `modules` are those that it refers to, and `words` the names and texts in its code."""

    def __init__(self, value: object, depth: int = 0) -> None:
        digest = hashlib.sha256()

        def write(data: Any) -> None:
            digest.update(pickle.PickleBuffer(data).raw())

        super().__init__(SimpleNamespace(write=write), protocol=5)
        self.modules: set[str] = set()
        self.words: set[str] = set()
        self.paths: set[str] = set()
        self._depth = depth
        self._sets: dict[int, tuple[object, list[object]]] = {}
        self.dump(value)
        self.clear_memo()
        self._sets.clear()
        self.text = digest.hexdigest()[:32]

    @functools.cached_property
    def files(self) -> set[str]:
        """A shared value may hold millions of texts, so they are tried only once."""
        return set(filter(os.path.isfile, self.paths))

    def persistent_id(self, value: Any) -> object:
        kind = type(value)
        if kind is str:
            if value.isupper():
                # It may name a variable.
                self.words.add(value)
            if "$" in value or "%" in value:
                self.words.update(re.findall(r"[$%]\{?(\w+)", value))
            self._note_path(value)
            # A pickle would show which equal texts are the same object.
            return value.encode(errors="surrogatepass")
        if kind is not set and kind is not frozenset:
            return None
        if self._depth > 1:
            # This digest only puts the members of a set in order, and they may refer to that set.
            return len(value)
        if id(value) not in self._sets:
            self._sets[id(value)] = value, [kind.__name__, *sorted(value, key=self._rank)]
        return self._sets[id(value)][1]

    def _note_path(self, text: str) -> None:
        """Keeps a text that may name a file of data, because compiled code is not observed outside the project."""
        if len(text) < 4096 and ("." in text or "/" in text) and text[-3:] != ".py":
            self.paths.add(text)

    def _rank(self, member: object) -> str:
        return repr(member) if type(member) in (str, bytes, int, float) else Digest(member, self._depth + 1).text

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, ModuleType):
            self.modules.add(value.__name__)
        else:
            self.modules.add(str(getattr(value if callable(value) else type(value), "__module__", None)))
        if isinstance(value, Path):
            self._note_path(str(value))
        try:
            description = self._describe(value)
        except (AttributeError, LookupError, TypeError, ValueError):
            # A library has changed its private parts. With the ordinary pickle, the call at worst runs again.
            return super().reducer_override(value)
        # As the state of an object, a description may refer to the value itself.
        return NotImplemented if description is None else (object, (), description)

    def _describe(self, value: Any) -> object:
        """What stands for a value whose pickle differs between runs. `None` for any other."""
        if isinstance(value, CodeType):
            self.modules.update(_kit._imported(value))
            self.words.update(_words_in(value))
            parts = [_unshared(getattr(value, f"co_{name}", None)) for name in (*_OF_CODE, *_OF_SIGNATURE)]
            return "code", parts, value.co_flags & _CALLING_FLAGS
        if isinstance(value, (FunctionType, type)):
            reduced = super().reducer_override(value)
            if reduced is NotImplemented:
                return None
            if len(reduced) == 2:
                return "built-in type", value.__name__
            members = {name: member for part in reduced[2] for name, member in part.items() if name not in _BY_CHANCE}
            if isinstance(value, FunctionType):
                members["__globals__"] = sorted(members["__globals__"].items())
                return "function", value.__code__, members
            if "__dataclass_fields__" in members and str(value.__doc__).startswith(f"{value.__name__}("):
                # The generated text shows the defaults, and a set among them in any order.
                members["__doc__"] = None
            choices = dict(value.__members__) if issubclass(value, enum.Enum) else None
            return "class", value.__qualname__, type(value), value.__bases__, sorted(members.items()), choices
        if isinstance(value, Shared) and value._identity:
            self.modules |= value._identity.modules
            self.words |= value._identity.words
            self.paths |= value._identity.files
            return "shared", value._identity.text
        if isinstance(value, enum.Enum):
            return "choice", type(value), value.name, value.value
        if isinstance(value, TypeVar):
            return "type variable", value.__name__
        if type(value) is _CACHED and value.__module__ == "__main__":
            return "cached", vars(value)["__wrapped__"]
        return _describe_for_library(value)


_CACHED: type = type(functools.lru_cache(abs))


def _unshared(constant: object) -> object:
    """The compiler makes one object of equal constants, so their pickles depend on the rest of the file."""
    if isinstance(constant, tuple):
        return list(map(_unshared, constant))
    return bytearray(constant) if isinstance(constant, bytes) else constant


def _describe_for_library(value: Any) -> object:
    kind = str(type(value).__module__).partition(".")[0], type(value).__name__
    if kind == ("joblib", "BatchedCalls"):
        return kind, [(function, args, _without_progress(function, kwargs)) for function, args, kwargs in value.items]
    if kind == ("joblib", "MemorizedFunc"):
        return kind, value.func, value.ignore
    if kind[0] == "numba" and hasattr(type(value), "_reduce_states"):
        return kind, {name: state for name, state in value._reduce_states().items() if name != "uuid"}
    if kind == ("sklearn", "CallbackContext") and not getattr(value, "_callbacks", True):
        return kind
    if kind == ("sklearn", "_FuncWrapper"):
        # Many an import adds a filter.
        errors = [rule for rule in getattr(value, "warning_filters", ()) if rule[0] == "error"]
        return kind, value.function, getattr(value, "config", None), errors
    if kind in (("numpy", "memmap"), ("numpy", "ndarray")):
        whole = value
        while whole is not None and not isinstance(base := getattr(whole, "base", None), mmap.mmap):
            whole = base
        if getattr(whole, "mode", None) in ("r+", "w+") and os.path.isfile(whole.filename or ""):
            # A kept result would not repeat the call's writes in a file that was made again.
            place = str(whole.filename), whole.offset + value.ctypes.data - whole.ctypes.data, value.strides
            return kind, place, os.stat(whole.filename).st_mtime_ns, sys.modules["numpy"].array(value)
    return None


def _without_progress(function: object, kwargs: dict[str, Any]) -> dict[str, Any]:
    """scikit-learn tells each fit about the whole search, so a larger grid would change all of them."""
    if getattr(function, "__module__", None) != "sklearn.model_selection._validation":
        return kwargs
    return {name: value for name, value in kwargs.items() if name not in ("caller", "candidate_progress")}


def _words_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _words_in(constant)
        elif isinstance(constant, str):
            yield constant


class Identities:
    """Adds to the digest of a call what its pickle only refers to. Only one thread may use it at a time."""

    def __init__(self, kit: _kit.Kit, settings: object, has_variables: bool) -> None:
        """`settings` count for all calls. `has_variables`: calls see the variables of this program."""
        self._kit = kit
        self._has_variables = has_variables
        self._settings = Digest((settings, sys.version_info[:2]))
        self._modules: dict[str, Digest] = {}

    def of(self, call: object) -> Identity:
        """The kit must have noticed the call, and not be written yet."""
        if self._kit.has_changed:
            self._modules.clear()
        own = Digest(call)
        reached: dict[str, str] = {}
        words: set[str] = set()
        paths: set[str] = set()
        waiting = [own, self._settings]
        while waiting:
            part = waiting.pop()
            words |= part.words
            paths |= part.paths
            if part.words & _LOADERS and "*" not in reached:
                waiting.append(self._importable())
                reached["*"] = waiting[-1].text
            for name in {name.partition(".")[0] for name in part.modules}.difference(reached, _sources.LIBRARIES):
                waiting.append(self._module(name))
                reached[name] = waiting[-1].text
        variables = {name: os.environ[name] for name in sorted(words.intersection(os.environ)) if self._has_variables}
        arguments = sys.argv[1:] if words & _kit.READERS_OF_ARGUMENTS else None
        digest = digest_of(repr((own.text, self._settings.text, sorted(reached.items()), variables, arguments)))
        is_native = any(map(_is_native, reached)) or any(path.endswith(tuple(EXTENSION_SUFFIXES)) for path in paths)
        files = sorted(filter(os.path.isfile, paths))
        if len(files) > _MAX_NAMED:
            outside = (path for path in files if not is_within(os.path.abspath(path), os.getcwd()))
            return Identity(digest_of(repr((digest, list(map(stamp_of, outside))))), [], is_native)
        return Identity(digest, files, is_native)

    def _module(self, name: str) -> Digest:
        """The digest of a module at the top, with all below it. Comments do not count."""
        if name not in self._modules:
            contents = {path: _meaning_of(path, content) for path, content in self._files_of(name).items()}
            self._modules[name] = Digest(sorted(contents.items()))
        return self._modules[name]

    def _files_of(self, name: str) -> dict[str, bytes]:
        return self._kit._modules[name] if name in self._kit._modules else self._as_loaded(_kit._places_of(name))

    def _as_loaded(self, places: list[Path]) -> dict[str, bytes]:
        files = {str(path): text for place in places for path, text in _kit._files_at(place)}
        files.update({module.path: module.text for module in self._kit._loaded.values() if module.path in files})
        return files

    def _importable(self) -> Digest:
        """The own modules that a computed name could stand for, except the script. They may be too many to compile."""
        if "*" not in self._modules:
            places = [Path(os.path.abspath(entry)) for entry in sys.path if not _sources.is_installed(str(entry))]
            script = Path(getattr(sys.modules["__main__"], "__file__", "")).stem
            # Asking the finders could change their later answers, as with that of setuptools.
            found = {path for place in places for path in place.glob("*.py")}
            found |= {path.parent for place in places for path in place.glob("[!.]*/*.py")}
            own = [path for path in found if path.stem not in (script, *_sources.LIBRARIES)]
            files = sorted(self._as_loaded(own).items())
            digest = self._modules["*"] = Digest([(path, hashlib.sha256(text).hexdigest()) for path, text in files])
            for path, text in files:
                if path.endswith(".py"):
                    digest.words.update(re.findall(r"\w+", text.decode(errors="replace")))
        return self._modules["*"]


@functools.cache
def _is_native(name: str) -> bool:
    """Whether a top-level module may use files without Python. Own modules count through their imports."""
    if name in _PLAIN_LIBRARIES or name == "None" or name in _NATIVE_STANDARD:
        return name in _NATIVE_STANDARD
    if name in sys.builtin_module_names or name in getattr(sys, "stdlib_module_names", ()):
        return False
    spec = PathFinder.find_spec(name)
    return not spec or "-packages" in str(spec.origin or spec.submodule_search_locations)


def _meaning_of(path: str, content: bytes) -> object:
    if path.endswith(".py.code"):
        return marshal.loads(content)
    return (path.endswith(".py") and _edits.compiled(content, path)) or content
