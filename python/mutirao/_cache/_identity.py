"""Digests of calls, which are equal in two runs only if all that decides the result is equal.

A digest is taken of a pickle that is never loaded. That leaves out what differs by chance, such as the order of sets,
memory addresses, the ids of classes, and the files and lines of code. If in doubt it differs, which only makes a call
run again.

Stored calls must keep matching. A rule that changes a digest which release 0.5.0 could have found again therefore
applies only if `Digest._revises`, and the digest without such rules is kept as `former`.
"""

from __future__ import annotations

import collections
import ctypes
import enum
import functools
import hashlib
import io
import marshal
import mmap
import operator
import os
import pickle
import re
import sys
import weakref
from pathlib import Path
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple, TypeVar

import cloudpickle

from .._code import _edits, _kit, _sources
from .._code._setup import Setup
from .._pickling import _pickler, _types
from .._pickling._shared import Shared

_OF_CODE = ("name", "code", "consts", "names", "varnames", "freevars", "cellvars", "exceptiontable")
_OF_SIGNATURE = ("argcount", "posonlyargcount", "kwonlyargcount")

# The flags of code that say how it is called. The others depend on where it was compiled.
_CALLING_FLAGS = 0x3AC

# These members of functions and classes depend on their place, or on what the program has done before.
_BY_CHANCE = {"_cloudpickle_submodules", "__firstlineno__", "__slotnames__", "__static_attributes__"}

# pydantic fills these members of a finished class on demand, or has needed them only to finish it.
_OF_PYDANTIC = ("__pydantic_setattr_handlers__", "__pydantic_parent_namespace__", "__signature__")

# An address in the name by which a schema of pydantic refers to a type, as in `__main__.Config:94811270413344`.
_ADDRESS = re.compile(r"(?:(?<=:)|(?<=:str-))\d{6,}")


class Identity(NamedTuple):
    digest: str
    # The other digests under which earlier releases have stored the call.
    former: tuple[str, ...] = ()
    # The classes and type variables that travel by value. Calls with equal digests have them in the same order.
    classes: tuple[object, ...] = ()
    # Stands for the contents of its declared files, if `digest` does not.
    inputs: str = ""


def digest_of(value: object) -> str:
    """32 hexadecimal digits. Modules count only by their names."""
    return Digest(value).text


def has_state(kind: type, state: tuple[dict[str, Any], ...], namesakes: list[object]) -> bool:
    """Whether a class has the members that release 0.5.0 has stored for a class, and no twin among its namesakes."""

    def digests(state: tuple[dict[str, Any], ...]) -> dict[str, str]:
        return {name: _MemberDigest(member, is_former=True).text for name, member in _members(kind, state).items()}

    if any(other is not kind and digest_of(other) == digest_of(kind) for other in namesakes):
        return False
    return digests(cloudpickle.Pickler(io.BytesIO()).reducer_override(kind)[2]) == digests(state)


def _members(owner: Any, state: tuple[dict[str, Any], ...]) -> dict[str, Any]:
    members = {name: member for part in state for name, member in part.items() if name not in _BY_CHANCE}
    if "__dataclass_fields__" in members and isinstance(owner, type) and _has_generated_doc(owner):
        # The text shows the defaults, and a set among them in any order.
        members["__doc__"] = None
    return members


def _has_generated_doc(kind: type) -> bool:
    return str(kind.__doc__).startswith(f"{kind.__name__}(")


class Digest(_pickler.Pickler):
    """`text` stands for a value, `modules` are those that it refers to, and `words` the names and texts in its code."""

    def __init__(self, value: object, depth: int = 0, is_former: bool = False) -> None:
        digest = hashlib.sha256()

        def write(data: Any) -> None:
            digest.update(pickle.PickleBuffer(data).raw())

        super().__init__(SimpleNamespace(write=write), protocol=5)
        self.modules: set[str] = set()
        self.words: set[str] = set()
        self.classes: list[object] = []
        self._depth = depth
        self._is_former = is_former
        self._is_revised = False
        # Whether the pickle of the value has addresses, so that release 0.5.0 has never found it again.
        self._has_addresses = False
        # The texts in which pydantic has addresses, and a number for each address.
        self._references: set[str] = set()
        self._addresses: dict[str, str] = {}
        # The ranked members of the sets in which some have the same rank.
        self._tied: list[list[tuple[str, object]]] = []
        self._sets: dict[int, tuple[object, list[object]]] = {}
        self.dump(value)
        while self._tied:
            self.dump(self._untie())
        self.clear_memo()
        self._sets.clear()
        self.text = digest.hexdigest()[:32]
        has_former = self._is_revised and not self._has_addresses and depth == 0
        self.former: str = Digest(value, is_former=True).text if has_former else self.text

    def _revises(self) -> bool:
        """Whether a rule applies that release 0.5.0 lacked. Ask only if the rule would change the digest."""
        self._is_revised = not self._is_former
        return self._is_revised

    def persistent_id(self, value: Any) -> object:
        kind = type(value)
        if kind is str:
            if value in self._references:
                value = _ADDRESS.sub(self._number_of, value)
            if value.isupper():
                # It may name a variable.
                self.words.add(value)
            if "$" in value or "%" in value:
                self.words.update(re.findall(r"[$%]\{?(\w+)", value))
            # A pickle would show which equal texts are the same object.
            return value.encode(errors="surrogatepass")
        if kind is not set and kind is not frozenset:
            return None
        if self._depth > 1:
            # This digest only puts the members of a set in order, and they may refer to that set.
            return len(value)
        if id(value) not in self._sets:
            self._sets[id(value)] = value, [kind.__name__, *self._in_order(value)]
        return self._sets[id(value)][1]

    def _number_of(self, address: re.Match[str]) -> str:
        return self._addresses.setdefault(address[0], f"#{len(self._addresses)}")

    def _in_order(self, members: set[object] | frozenset[object]) -> list[object]:
        ranked = sorted(((self._rank(member), member) for member in members), key=operator.itemgetter(0))
        if self._depth == 0 and len(dict(ranked)) < len(ranked) and self._revises():
            self._tied.append(ranked)
            return [_TIED]
        return [member for _, member in ranked]

    def _untie(self) -> list[list[object]]:
        """Members that look alike differ only in where else they occur, which is known once the rest is pickled."""
        tied, self._tied = self._tied, []
        memo = self.memo.copy()
        sets_of = collections.defaultdict(list)
        for number, ranked in enumerate(tied):
            for _, member in ranked:
                sets_of[id(member)].append(number)

        def place(entry: tuple[str, object]) -> tuple[object, ...]:
            address = id(entry[1])
            return entry[0], memo.get(address, (-1,))[0], sets_of[address], address

        return [[member for _, member in sorted(ranked, key=place)] for ranked in tied]

    def _rank(self, member: object) -> str:
        if type(member) in (str, bytes, int, float):
            return repr(member)
        return Digest(member, self._depth + 1, self._is_former).text

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, ModuleType):
            self.modules.add(value.__name__)
        else:
            self.modules.add(str(getattr(value if callable(value) else type(value), "__module__", None)))
        try:
            description = self._describe(value)
        except (AttributeError, LookupError, TypeError, ValueError):
            # A library has changed its private parts. With the ordinary pickle, the call at worst runs again.
            return super().reducer_override(value)
        # As the state of an object, a description may refer to the value itself.
        return NotImplemented if description is None else (object, (), description)

    def _describe(self, value: Any) -> object:
        """What stands for a value whose pickle differs between runs. `None` for any other."""
        if found := _pickler.by_name(value):
            self.modules.add(found[1][0])
            return "named", found[1]
        if isinstance(value, CodeType):
            self.modules.update(_kit._imported(value))
            self.words.update(_kit.words_in(value))
            parts = [_unshared(getattr(value, f"co_{name}", None)) for name in (*_OF_CODE, *_OF_SIGNATURE)]
            if value.co_name == "__hash__" and value.co_filename.startswith("<attrs ") and self._revises():
                # attrs puts the hash of a text into this code, and each process hashes texts in its own way.
                parts[_OF_CODE.index("consts")] = [part for part in value.co_consts if type(part) is not int]
            return "code", parts, value.co_flags & _CALLING_FLAGS
        if isinstance(value, (FunctionType, type)):
            reduced = super().reducer_override(value)
            if reduced is NotImplemented:
                return None
            if len(reduced) == 2:
                return "built-in type", value.__name__
            members = _members(value, reduced[2])
            if isinstance(value, FunctionType):
                members["__globals__"] = sorted(members["__globals__"].items())
                return "function", value.__code__, members
            return self._describe_class(value, members)
        if isinstance(inner := value._identity if isinstance(value, Shared) else value, Digest):
            self.modules |= inner.modules
            self.words |= inner.words
            self.classes += inner.classes
            return "shared", inner.text if inner.text != inner.former and self._revises() else inner.former
        if isinstance(value, enum.Enum):
            return "choice", type(value), value.name, value.value
        if isinstance(value, TypeVar):
            self.classes.append(value)
            return "type variable", value.__name__
        if type(value) is _pickler.CACHED and not _pickler.is_importable(value):
            return "cached", vars(value)["__wrapped__"]
        if copy := _pickler.copy_of_wrapper(value):
            return "wrapper", copy[1:]
        if copy := _types.copy_of(value):
            return "typing", copy[1:3]
        if _is_unordered(value) and self._revises():
            state = None if type(value) is weakref.WeakSet else value.__reduce__()[2]
            return "set", type(value), set(value), state
        library = str(type(value).__module__).partition(".")[0]
        if library in ("pydantic", "pydantic_core"):
            self._note_references(_schema_of(value))
        if _is_vectorizer(value) and "_stop_words_id" in vars(value) and self._revises():
            # This address only keeps a warning from being repeated.
            make, arguments, state, *rest = value.__reduce_ex__(5)
            return "vectorizer", make, arguments, {**state, "_stop_words_id": None}, rest
        torch = sys.modules.get("torch")
        if hasattr(torch, "UntypedStorage") and (description := self._describe_for_torch(value, torch)):
            return description
        return _describe_for_library(value)

    def _describe_class(self, kind: type, members: dict[str, Any]) -> object:
        self.classes.append(kind)
        if len(members.get("_abc_impl", ())) > 1 and self._revises():
            members["_abc_impl"] = set(members["_abc_impl"])
        self._note_references(members.get("__pydantic_core_schema__"))
        if members.get("__pydantic_complete__") is True:
            members = {name: member for name, member in members.items() if name not in _OF_PYDANTIC}
        choices = dict(kind.__members__) if issubclass(kind, enum.Enum) else None
        return "class", kind.__qualname__, type(kind), kind.__bases__, sorted(members.items()), choices

    def _note_references(self, schema: object) -> None:
        """Finds the names of types in a schema of pydantic. The user's own values in it may look the same."""
        if type(schema) is dict:
            is_schema = isinstance(schema.get("type"), str)
            for key, part in schema.items():
                if is_schema and key in ("ref", "schema_ref") and isinstance(part, str):
                    self._references.add(part)
                    self._has_addresses = True
                elif not is_schema or key not in ("default", "expected", "members", "metadata", "custom_error_context"):
                    self._note_references(part)
        elif type(schema) is list or type(schema) is tuple:
            for part in schema:
                self._note_references(part)

    def _describe_for_torch(self, value: Any, torch: Any) -> object:
        """A tensor's pickle has its type, shape and strides, and its whole storage, which is named by its address."""
        if type(value) is torch.TypedStorage:
            return "typed storage", value.dtype, value._untyped_storage
        if type(value) is torch.UntypedStorage:
            self._has_addresses = True
            here = value.cpu()
            content = (ctypes.c_char * here.nbytes()).from_address(here.data_ptr()) if here.nbytes() else b""
            return "storage", str(value.device), hashlib.sha256(content).hexdigest()
        if issubclass(type(value), torch.nn.Module) and _hooks_in(vars(value)) and self._revises():
            # The keys of hooks count all hooks that the process has ever registered.
            make, arguments, state, *rest = value.__reduce_ex__(5)
            hooks = _hooks_in(state)
            keys = sorted({key for group in hooks.values() for key in group})
            renumbered = {name: [(keys.index(key), hook) for key, hook in hooks[name].items()] for name in hooks}
            return "hooked", make, arguments, {**state, **renumbered}, rest
        return None


class _MemberDigest(Digest):
    """A method that refers to its class would lead back to itself, but its copy would not."""

    def _describe_class(self, kind: type, members: dict[str, Any]) -> object:
        return "class", id(kind)


def _hooks_in(state: dict[str, Any]) -> dict[str, dict[int, object]]:
    return {name: state[name] for name in _hook_names() if name in state and state[name]}


@functools.cache
def _hook_names() -> list[str]:
    return [name for name in vars(sys.modules["torch"].nn.Module()) if "_hooks" in name]


def _is_vectorizer(value: object) -> bool:
    text = sys.modules.get("sklearn.feature_extraction.text")
    return issubclass(type(value), getattr(text, "_VectorizerMixin", ()))


def _schema_of(value: Any) -> object:
    """The schema in an object of pydantic, if it has one."""
    name = type(value).__name__
    if name in ("SchemaValidator", "SchemaSerializer"):
        return value.__reduce__()[1][0]
    if name == "Decorator":
        return {"type": name, "ref": value.cls_ref}
    return vars(value).get("core_schema") if name == "TypeAdapter" else None


def _is_unordered(value: object) -> bool:
    """Whether it is a kind of set that is pickled as a list, in the order of its hash table."""
    kind: Any = type(value)
    if not issubclass(kind, (set, frozenset)):
        return kind is weakref.WeakSet
    base = set if issubclass(kind, set) else frozenset
    return all(getattr(kind, name) is getattr(base, name) for name in ("__iter__", "__reduce__", "__reduce_ex__"))


# Stands for the members of a set until `Digest._untie` has ordered them.
_TIED = bytearray(b"tied")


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
    if kind == ("xarray", "CachingFileManager"):
        # It also has a random id, and so does each lock.
        return kind, value._opener, value._args, str(value._mode), value._kwargs
    if kind in (("xarray", "SerializableLock"), ("xarray", "CombinedLock"), ("dask", "SerializableLock")):
        return kind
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


class Identities:
    """Adds to the digest of a call what its pickle only refers to. Only one thread may use it at a time."""

    def __init__(self, kit: _kit.Kit, setup: Setup, settings: object, has_variables: bool) -> None:
        """`settings` count for all calls. `has_variables`: calls see the variables of this program."""
        self._kit = kit
        self._setup = setup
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
        waiting = [own, self._settings]

        def add_setup(name: str) -> None:
            # Without changes, the digest stays that of release 0.6.0.
            if changes := self._setup.digests.get(name):
                waiting.append(changes)
                of_setup[name] = changes
            waiting.extend(Digest(sys.modules.get(module)) for module in sorted(self._setup.importers.get(name, ())))

        of_setup: dict[str, Digest] = {}
        add_setup("")
        while waiting:
            part = waiting.pop()
            words |= part.words
            if part.words & _kit.LOADERS and "*" not in reached:
                waiting.append(self._importable())
                reached["*"] = waiting[-1].text
                for name in sorted(self._setup.digests):
                    add_setup(name)
            for name in {name.partition(".")[0] for name in part.modules}.difference(reached, _sources.LIBRARIES):
                waiting.append(self._module(name))
                reached[name] = waiting[-1].text
                add_setup(name)
        variables = {name: os.environ[name] for name in sorted(words.intersection(os.environ)) if self._has_variables}
        arguments = sys.argv[1:] if words & _kit.READERS_OF_ARGUMENTS else None
        pairs = dict.fromkeys([(own.text, self._settings.text), (own.former, self._settings.former)])
        parts = sorted([*reached.items(), *((f"{name}=", changes.text) for name, changes in of_setup.items())])
        digests = [digest_of(repr((*pair, parts, variables, arguments))) for pair in pairs]
        pickled = [own, self._settings, *(of_setup[name] for name in sorted(of_setup))]
        classes = tuple(kind for part in pickled for kind in part.classes)
        return Identity(digests[0], tuple(digests[1:]), classes)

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


def _meaning_of(path: str, content: bytes) -> object:
    if path.endswith(".py.code"):
        return marshal.loads(content)
    return (path.endswith(".py") and _edits.compiled(content, path)) or content
