"""Finds the attributes of the program's own modules, and of their classes, that have changed since their import.

It takes a fingerprint of each one before and after every import that the program itself starts. For a module whose
import it has not seen, it compares the values with the source code.
"""

from __future__ import annotations

import argparse
import ast
import collections
import contextlib
import gc
import linecache
import pickle
import re
import sys
import traceback
import weakref
import zlib
from collections.abc import Collection, Iterator
from types import CodeType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from . import _settings, _sources

# Larger values, in bytes, are compared only when calls need their module.
_LARGE = 1 << 20

# Of an object from a library, the other private members are taken for caches.
_STATE_OF_LIBRARIES = ("_sections", "_defaults", "_mgr")


class Change(NamedTuple):
    # How many own modules had been loaded before it.
    loads: int
    # The module whose import has made it, if the program has not.
    importer: str = ""
    # Whether the attribute is still the object that its module has made.
    is_in_place: bool = False


# By module and by `NAME`, `CLASS.NAME` or an expression of `_settings`.
changes: dict[tuple[str, str], Change] = {}

_fingerprints: dict[str, dict[str, Fingerprint]] = {}
_last_settings: dict[tuple[str, str], object] = {}

# The modules that the current import has loaded.
_loading: set[str] = set()

# The modules that had been imported earlier than their first fingerprints, with the value of `loads` at those.
_unseen: dict[str, int] = {}


class Fingerprint(pickle.Pickler):
    """Stands for the state of a value. It runs no code of the user, and keeps no large object alive."""

    def __init__(self, value: object) -> None:
        super().__init__(SimpleNamespace(write=self._add), 5)
        self.address = id(value)
        self.checksum = self.size = 0
        # The objects that count by their address. Another one may get that once they are freed.
        self.opaque: list[object] = []
        with contextlib.suppress(Exception):
            self.dump(value)
        self.clear_memo()

    def _add(self, data: Any) -> None:
        self.checksum = zlib.crc32(raw := pickle.PickleBuffer(data).raw(), self.checksum)
        self.size += len(raw)

    def reducer_override(self, value: Any) -> Any:
        return NotImplemented if value is object else (object, (), [id(type(value)), self._state_of(value)])

    def _state_of(self, value: Any) -> object:
        kind = type(value)
        library = str(kind.__module__).partition(".")[0]
        if library == "numpy" and kind.__name__ == "ndarray" and type(value.base).__name__ not in ("mmap", "memmap"):
            items = value.ravel("K")
            return value.shape, items.tolist() if items.dtype.hasobject else pickle.PickleBuffer(items.view("u1"))
        if library == "pandas" and kind.__name__.endswith("BlockManager"):
            return [block.values for block in value.blocks], list(map(id, value.axes))
        if library == "pandas" and kind.__name__.endswith(("Array", "Categorical")):
            return [getattr(value, name, None) for name in ("_ndarray", "_pa_array", "_data", "_mask")]
        file = _sources.globals_of(kind.__module__).get("__file__")
        is_own = library == "__main__" or bool(file and not _sources.is_installed(file))
        is_standard = not file or _sources.is_standard(file)
        is_open = library in ("collections", "configparser") or kind in (SimpleNamespace, argparse.Namespace)
        if not issubclass(kind, (type, ModuleType)) and (is_own or is_open or not (is_standard or callable(value))):
            members = object.__getattribute__(value, "__dict__") if kind.__dictoffset__ else {}
            names = {key: it for key, it in members.items() if is_own or key[0] != "_" or key in _STATE_OF_LIBRARIES}
            if is_own or is_open:
                # These are its slots and its items.
                return names, [it for it in gc.get_referents(value) if it is not members]
            if names:
                return names
        try:
            self.opaque.append(weakref.ref(value))
        except TypeError:
            self.opaque.append(value)
        return id(value)

    def matches(self, later: Fingerprint) -> bool:
        is_freed = any(type(it) is weakref.ref and it() is None for it in self.opaque)
        return (self.checksum, self.size) == (later.checksum, later.size) and not is_freed


def values_in(module: str) -> dict[str, object]:
    """The attributes of a module and of the classes that it defines, without those that Python maintains."""
    names = _sources.globals_of(module) or getattr(sys.modules.get(module), "__dict__", {})
    values = {name: it for name, it in list(names.items()) if it is not sys.modules.get(f"{module}.{name}", values_in)}
    for owner, kind in list(values.items()):
        if issubclass(type(kind), type) and (vars(kind).get("__module__"), kind.__qualname__) == (module, owner):
            values.update({f"{owner}.{name}": value for name, value in list(vars(kind).items())})
    return {name: value for name, value in values.items() if not re.search(r"(^|\.)_\w*_$", str(name))}


def _running() -> Iterator[tuple[str, CodeType]]:
    """The own modules whose import is in progress on this thread."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        name = frame.f_globals.get("__name__", "")
        if frame.f_code.co_name == "<module>" and (name, frame.f_globals.get("__file__")) in _sources._known:
            yield name, frame.f_code


def install() -> None:
    scan()
    for name, code in _running():
        follow_import(name, code)


def follow_import(module: str, code: CodeType) -> CodeType:
    """Takes code that is about to run, and that nothing else refers to. It is freed when the import ends."""
    if not any(_running()):
        scan()
    _loading.add(module)
    weakref.finalize(code, _end_import, module).atexit = False
    return code


def _end_import(module: str) -> None:
    # A traceback may have kept the code alive until a later moment, which says nothing about the import.
    if "importlib" in sys._getframe(2).f_code.co_filename and not any(_running()):
        scan(importer=module)


def accept(module: str) -> None:
    """Takes the present state of a module for that of a fresh import, as after a patch from its file."""
    _loading.add(module)
    scan(importer=module)


def scan(importer: str = "", needed: Collection[str] = ()) -> None:
    """Updates `changes`. The modules below the `needed` ones are compared completely."""
    settings = _settings.changed()
    for key, value in settings.items():
        if key not in _last_settings or _settings.differ(value, _last_settings[key]):
            changes[key] = Change(_sources.loads)
    _last_settings.clear()
    _last_settings.update(settings)
    running = {name for name, _ in _running()}
    for module in {name for name, _ in list(_sources._known) if name in sys.modules} - running:
        is_needed = module.partition(".")[0] in needed
        before = _fingerprints.get(module)
        values = values_in(module)
        now = _fingerprints[module] = {}
        for name, value in values.items():
            old = (before or {}).get(name)
            is_skipped = old and old.size > _LARGE and old.address == id(value) and not is_needed
            now[name] = old if old and is_skipped else Fingerprint(value)
        is_fresh = importer and module in _loading
        if before is None and not is_fresh:
            _unseen[module] = _sources.loads
        for name in before.keys() | now.keys() if before is not None else ():
            old, new, known = (before or {}).get(name), now.get(name), changes.get((module, name))
            if is_fresh and not (old and new and old.matches(new)):
                changes.pop((module, name), None)
            elif not (old and new and old.matches(new)):
                is_in_place = bool(old and new and old.address == new.address and (not known or known.is_in_place))
                cause = importer if not known or known.importer else ""
                changes[module, name] = Change(_sources.loads, cause, is_in_place)
        for key in [key for key in changes if key[0] == module and key[1] not in now] if is_fresh else ():
            del changes[key]
        if is_needed and module in _unseen:
            change = Change(_unseen.pop(module))
            changes.update({(module, name): change for name in _unlike_source(module, values)})
    _loading.intersection_update(running)


def _unlike_source(module: str, values: dict[str, object]) -> Iterator[str]:
    """The attributes that the program may have changed before this package could see that."""
    text = next(source.text for (name, _), source in list(_sources._known.items()) if name == module)
    main = _sources.globals_of("__main__")
    program = "\n".join([*linecache.getlines(main.get("__file__") or ""), *main.get("_ih", ())])
    is_changed = r"(?:(?:\[.*\]|\.\w+)*\s*[-+*/|]?=(?!=)|\.(?:update|append|extend|add|pop|clear|remove)\()"
    assigned = set(re.findall(rf"(?<!self)\.(\w+)(?={is_changed})", program))
    assigned.update(re.findall(rf"\b(\w+)(?=[.[])(?={is_changed})", program))
    replaced = {*re.findall(r"setattr\(.*?['\"](\w+)", program), *re.findall(r"(?<!self)\.(\w+)\s*=(?!=)", program)}
    assigned.update(replaced)
    with contextlib.suppress(SyntaxError, ValueError):
        tree = ast.parse(text)
        # How often the import mentions each name, and which names functions may assign.
        statements = [node for node in tree.body if not isinstance(node, (ast.FunctionDef, ast.ClassDef))]
        counts = collections.Counter(getattr(node, "id", "") for top in statements for node in ast.walk(top))
        declared = {name for node in ast.walk(tree) if isinstance(node, ast.Global) for name in node.names}
        literals = {}
        for node in (node for node in statements if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value):
            with contextlib.suppress(TypeError, ValueError):
                target = ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)
                literals.update({target: ast.literal_eval(node.value or "")} if counts[target] == 1 else {})
        for name, value in values.items():
            # A line such as `sys.path.append(...)` names a module that is still what the import statement has bound.
            if issubclass(type(value), ModuleType) and name not in replaced:
                continue
            if name in literals:
                is_plain = name in assigned or not _fingerprints[module][name].opaque
                if is_plain and (type(value) is not type(literals[name]) or _settings.differ(value, literals[name])):
                    yield name
            elif name in declared and not _fingerprints[module][name].opaque or name.rpartition(".")[2] in assigned:
                yield name
