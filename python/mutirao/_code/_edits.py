"""Decides which code stands for a loaded module, where `_sources` has not seen all that happened to it.

That is so if the module was imported before this package.
"""

from __future__ import annotations

import ast
import collections
import contextlib
import dis
import functools
import importlib.util
import inspect
import marshal
import math
import os
import struct
import sys
import time
import warnings
from collections.abc import Mapping
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from .._console import note
from .._files import _disks
from . import _sources
from ._sources import Source

note_once = functools.cache(note)

_CONSTANT_LOADS = ("LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT")


class Module(NamedTuple):
    path: str
    text: bytes
    # What runs in the place of `text`, marshalled. Usually it is empty.
    code: bytes


def own_modules() -> dict[str, Module]:
    """Those that this program has loaded. One whose code is lost raises an error when a call imports it."""
    return {name: as_loaded(name, path, source) for name, (path, source) in _sources.loaded().items() if source}


@functools.cache
def as_loaded(name: str, path: str, source: Source) -> Module:
    if source.status.st_ctime - _disks.clock_lead(path, source.status) < _start_of_program():
        return Module(os.path.abspath(path), source.text, b"")
    written = compiled(source.text, path)
    if source.code is None:
        is_plain = type(_sources.globals_of(name).get("__loader__")) is SourceFileLoader
        source.code = _recover(name, path, source, written) if is_plain else written
    return Module(os.path.abspath(path), source.text, b"" if source.code == written else marshal.dumps(source.code))


def compiled(text: bytes, path: str) -> CodeType | None:
    with contextlib.suppress(SyntaxError, ValueError), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return compile(text, path, "exec", dont_inherit=True)
    return None


def _recover(name: str, path: str, source: Source, written: CodeType | None) -> CodeType | None:
    """The code of a module whose file was first read some time after its import."""
    names = _sources.globals_of(name)
    cached, is_current = _cached(path, source)
    # An import leaves its code in the cache, if it may. Another program may have replaced that since.
    has_cache = cached is not None and not sys.dont_write_bytecode and os.access(os.path.dirname(path), os.W_OK)
    # A patch leaves the cache as it was.
    has_cache &= is_current or not _sources.has_missed_patches
    for code in (cached, written) if has_cache else (written, cached):
        if code is None or not _has_functions(names, code, name):
            continue
        # The program may have assigned other values itself, so constants count only if there is reason for doubt.
        if _start_of_program() == -math.inf or (has_cache and code is cached and not is_current):
            return code
        if _has_constants(names, code):
            if not has_cache and (code is written or _sources.has_missed_patches):
                note_once(f"{path} has changed since this program started; reload {name} if that was after its import")
            return code
    reason = (
        f"{path} has changed since this program started, and differs from the module that it has loaded. "
        f"Call importlib.reload({name}), or import mutirao before {name}"
    )
    return compiled(f"raise RuntimeError({reason!r})".encode(), path)


def _cached(path: str, source: Source) -> tuple[CodeType | None, bool]:
    """The code in `__pycache__`, and whether it was made from this source."""
    with contextlib.suppress(OSError, ValueError, EOFError):
        content = Path(importlib.util.cache_from_source(path)).read_bytes()
        if content.startswith(importlib.util.MAGIC_NUMBER):
            stamp = struct.pack("<II", int(source.status.st_mtime) % 2**32, source.status.st_size % 2**32)
            return marshal.loads(content[16:]), content[8:16] == stamp
    return None, False


@functools.cache
def _start_of_program() -> float:
    """In seconds since 1970, rounded up to a tick. It is minus infinity where the system does not tell."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19]) + 1
            return -time.clock_gettime(time.CLOCK_BOOTTIME) + time.time() + ticks / os.sysconf("SC_CLK_TCK")
    return -math.inf


def _has_functions(names: Mapping[str, Any], body: CodeType, module: str) -> bool:
    """Whether the functions of a module or class are those that this body defines."""
    definitions = collections.defaultdict(list)
    for constant in body.co_consts:
        if isinstance(constant, CodeType):
            definitions[constant.co_name].append(constant)
    for name, codes in definitions.items():
        value = names.get(name)
        if isinstance(value, type) and value.__module__ == module:
            if not any(_has_functions(vars(value), code, module) for code in codes):
                return False
        elif (code := code_of(value, module)) and code.co_name == name and meaning(code) not in map(meaning, codes):
            return False
    return True


def code_of(value: Any, module: str) -> CodeType | None:
    """That of a function of this module, below its decorators."""
    with contextlib.suppress(Exception):
        function = inspect.unwrap(getattr(value, "fget" if isinstance(value, property) else "__func__", value))
        if isinstance(function, FunctionType) and function.__globals__ is _sources.globals_of(module):
            return function.__code__
    return None


def meaning(code: CodeType) -> object:
    """It stays the same if the code only moves to other lines."""
    constants = [meaning(value) if isinstance(value, CodeType) else (type(value), value) for value in code.co_consts]
    return code.co_code, code.co_names, constants


def _has_constants(names: Mapping[str, Any], body: CodeType) -> bool:
    """Whether the names that a module assigns only once, as in `RATE = 0.5`, have these values."""
    steps = [step for step in dis.get_instructions(body) if step.opname != "EXTENDED_ARG"]
    stores = collections.Counter(step.argval for step in steps if step.opname == "STORE_NAME")
    for load, store in zip(steps, steps[1:]):
        is_constant = load.opname in _CONSTANT_LOADS and not store.is_jump_target
        if is_constant and store.opname == "STORE_NAME" and stores[store.argval] == 1:
            value = names.get(store.argval, load.argval)
            if type(value) is not type(load.argval) or value != load.argval:
                return False
    return True


def assigned_by(node: ast.AST) -> set[str]:
    """The names that a simple statement or a definition binds."""
    if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
        return {node.name}
    targets = node.targets if isinstance(node, ast.Assign) else [getattr(node, "target", None)]
    return {target.id for target in targets if isinstance(target, ast.Name)}
