"""What a reload leaves behind in the caller, and a fresh import on a worker would not have.

`importlib.reload` keeps the names that the edit has deleted. Calls that may use them get them too. Other modules keep
the values that they have taken from the reloaded one. Calls get the new values, and a note says what to reload.
"""

from __future__ import annotations

import ast
import contextlib
import dis
import functools
import importlib.util
import marshal
import re
from collections.abc import Callable, Collection, Iterator
from types import ModuleType
from typing import Any

from .._pickling import _pickler
from . import _edits, _sources
from ._sources import Source

# Code with one of these names may use any name of a module.
_BY_ANY_NAME = {"getattr", "hasattr", "dir", "vars", "globals", "__dict__", "getmembers"}

_RESTORE = "try: globals()[{!r}] = __import__('pickle').loads({!r})\nexcept Exception: pass\n"


def deleted_names() -> dict[str, set[str]]:
    """For each own module that has any, the names that only its earlier versions define."""
    found = {}
    for name, (_, source) in _sources.loaded().items():
        if source and source.earlier:
            present = _sources.globals_of(name)
            deleted = {key for _, text in source.earlier for key in _defined_by(text)} - _defined_by(source.text)
            # An import that was tidied away must not count whenever a call uses that library.
            unused = {key for key in deleted - words_in(source.text) if isinstance(present.get(key), ModuleType)}
            if kept := {key for key in (deleted - unused) & present.keys() if not key.endswith("__")}:
                found[name] = kept
    return found


@functools.cache
def _defined_by(text: bytes) -> set[str]:
    code = _edits.compiled(text, "")
    steps = dis.get_instructions(code) if code else ()
    return {step.argval for step in steps if step.opname in ("STORE_NAME", "STORE_GLOBAL")}


def words_in(text: bytes) -> set[str]:
    return set(re.findall(r"\w+", text.decode(errors="replace")))


def usable(names: set[str], words: set[str]) -> set[str]:
    """Those of the names that code with these words may use. Any other would only change the identity of a call."""
    return names if words & _BY_ANY_NAME else names & words


@contextlib.contextmanager
def taken_out(names: dict[str, Any], name: str) -> Iterator[object]:
    """For pickling a global by value. cloudpickle would only name a definition that it finds in its module."""
    value = names[name]
    names[name] = None if callable(value) else value
    try:
        yield value
    finally:
        names[name] = value


def code_for(module: str, names: Collection[str], notice: Callable[[object], None]) -> bytes:
    """Marshalled code that gives these names their values. One that cannot travel stays undefined."""

    class Pickler(_pickler.Pickler):
        def reducer_override(self, value: object) -> Any:
            notice(value)
            return super().reducer_override(value)

    present = _sources.globals_of(module)
    text = ""
    for name in sorted(present.keys() & names):
        with contextlib.suppress(Exception), taken_out(present, name) as value:
            text += _RESTORE.format(name, _pickler.dump(value, Pickler))
    return marshal.dumps(compile(text, "<deleted names>", "exec"))


def note_old_values(modules: Collection[str]) -> None:
    """Says which of these modules have taken a value from another one before that was edited and reloaded."""
    sources = {name: source for name, (_, source) in _sources.loaded().items() if source}
    edited = {name: source for name, source in sources.items() if any(source.text != it for _, it in source.earlier)}
    for name in sorted(sources.keys() & modules) if edited else ():
        with contextlib.suppress(SyntaxError, ValueError, ImportError):
            for old in sorted({*_old_imports(name, sources[name], edited), *_old_uses(name, sources[name], edited)}):
                _edits.note_once(f"{name} still has {old} from before a reload, unlike the calls; reload {name}")


def _old_imports(name: str, source: Source, edited: dict[str, Source]) -> Iterator[str]:
    """As after `from helpers import score`."""
    names = _sources.globals_of(name)
    for statement in (node for node in _run_by_import(ast.parse(source.text)) if isinstance(node, ast.ImportFrom)):
        home = importlib.util.resolve_name("." * statement.level + (statement.module or ""), names["__package__"])
        present = _sources.globals_of(home) if home in edited else {}
        aliases = {alias.name: alias.asname or alias.name for alias in statement.names}
        if "*" in aliases:
            aliases = {key: key for key in present if not key.startswith("_")}
        for key in aliases.keys() & present.keys():
            if _is_outdated(names.get(aliases[key], present[key]), present[key], home):
                yield f"{home}.{key}"


def _is_outdated(old: object, new: object, home: str) -> bool:
    if (before := _edits.code_of(old, home)) and (after := _edits.code_of(new, home)):
        return _edits.meaning(before) != _edits.meaning(after)
    return old is not new and not (type(old) is type(new) in (int, float, str) and old == new)


def _old_uses(name: str, source: Source, edited: dict[str, Source]) -> Iterator[str]:
    """As after `DOUBLE = 2 * settings.RATE`, or with `settings.RATE` as a default."""
    for node in (node for node in _run_by_import(ast.parse(source.text)) if isinstance(node, ast.Attribute)):
        first, *rest = ast.unparse(node.value).split(".")
        value = _sources.globals_of(name).get(first)
        home = ".".join([value.__name__, *rest]) if type(value) is ModuleType else ""
        if home in edited and edited[home].number > source.number:
            # The first load of a module may be part of the import of the one that uses it.
            versions = edited[home].earlier
            used = [versions[0][1], *(text for number, text in versions if number < source.number)][-1]
            if _assignments(used, node.attr) != _assignments(edited[home].text, node.attr):
                yield f"{home}.{node.attr}"


def _assignments(text: bytes, name: str) -> list[str]:
    statements = (node for node in ast.parse(text).body if isinstance(node, (ast.Assign, ast.AnnAssign, ast.AugAssign)))
    return [ast.dump(node) for node in statements if name in _edits.assigned_by(node)]


def _run_by_import(node: ast.AST) -> Iterator[ast.AST]:
    yield node
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)):
        children = [node.args, *getattr(node, "decorator_list", ())]
    elif isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
        children = []
    for child in children:
        yield from _run_by_import(child)
