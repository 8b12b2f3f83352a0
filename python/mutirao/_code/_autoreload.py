"""Follows the patches of IPython 9, whose `%autoreload` puts edits into a module without loading it again.

Workers import the edited file. A patch can give another module than that: a dataclass keeps its old default, and
`DOUBLE = 2 * RATE` its old value. IPython then has to reload the whole module, as it does for edits it cannot patch.
"""

from __future__ import annotations

import ast
import collections
import contextlib
import functools
import importlib.util
from types import ModuleType
from typing import Any

from . import _attributes, _edits, _sources


def follow(extension: ModuleType) -> None:
    """Takes the module of the extension. Without a patcher, all its reloads are imports, which `_sources` sees."""
    if (patcher := getattr(extension, "DeduperReloader", None)) is None:
        return
    patch = patcher.maybe_reload_module

    @functools.wraps(patch)
    def patch_if_exact(self: Any, module: ModuleType) -> bool:
        name = module.__name__
        path, source = _sources.loaded().get(name, ("", None))
        if source is None or not self.enabled:
            return bool(patch(self, module))
        with contextlib.suppress(AttributeError, OSError, SyntaxError, ValueError):
            # This is what a patch starts from. If it is missing, IPython reads it again after the reload.
            basis = self.source_by_modname.pop(name, None)
            edited = _sources.Source(path)
            loaded = _edits.as_loaded(name, path, source)
            is_known = not loaded.code and basis == importlib.util.decode_source(loaded.text)
            if is_known and _fixed_part(source.text) == _fixed_part(edited.text):
                self.source_by_modname[name] = basis
                _attributes.scan()
                if patch(self, module) and _sources.Source(path).text == edited.text:
                    edited.code = _edits.compiled(edited.text, path)
                    edited.spec = source.spec
                    _sources.remember(name, path, edited)
                    _attributes.accept(name)
                    return True
                _attributes.accept(name)
        return False

    patcher.maybe_reload_module = patch_if_exact


def _fixed_part(text: bytes) -> str:
    """A module without what a patch replaces exactly: the constants and plain functions that its import never uses."""
    tree = ast.parse(text)
    used: set[str] = set()
    # Each constant, function and method, with the names through which it can be used.
    unused: dict[ast.stmt, set[str]] = {}
    owners: list[ast.Module | ast.ClassDef] = [tree, *(node for node in tree.body if isinstance(node, ast.ClassDef))]
    for owner in owners:
        for node in owner.body:
            if isinstance(node, ast.FunctionDef) and not node.decorator_list and _is_plain(owner, node):
                unused[node] = {node.name, getattr(owner, "name", "")}
            elif owner is tree and isinstance(node, ast.Assign) and not _names_in(node.value):
                unused[node] = _edits.assigned_by(node)
    parts = {node: _take_out(node) for node in unused}
    found = _names_in(tree)
    while not found <= used:
        used |= found
        for node in [node for node, names in unused.items() if names & used or "globals" in used]:
            del unused[node]
            found |= _names_in(parts[node])
    # Of several definitions, IPython applies the last one, even if another one is in effect.
    defined = collections.Counter(name for node in ast.walk(tree) for name in _edits.assigned_by(node))
    repeated = {node for node in tree.body if any(defined[name] > 1 for name in _edits.assigned_by(node))}
    fixed = (part for node, part in parts.items() if node not in unused or node in repeated)
    return "".join(map(ast.dump, (tree, *fixed)))


def _is_plain(owner: ast.AST, function: ast.FunctionDef) -> bool:
    """A method is compiled again outside its class, and decorators or metaclasses may have used it."""
    if not isinstance(owner, ast.ClassDef):
        return True
    is_private = any(name.startswith("__") and not name.endswith("__") for name in _names_in(function))
    return not (owner.decorator_list or owner.keywords or is_private)


def _take_out(node: Any) -> ast.AST:
    """Removes the body of a function or the value of an assignment, and returns it."""
    if isinstance(node, ast.Assign):
        value, node.value = node.value, ast.Constant(None)
        return value
    body, node.body = node.body, []
    return ast.Module(body, [])


def _names_in(tree: ast.AST) -> set[str]:
    """The names and attributes that it reads."""
    nodes = (node for node in ast.walk(tree) if isinstance(node, (ast.Name, ast.Attribute)))
    return {node.id if isinstance(node, ast.Name) else node.attr for node in nodes if isinstance(node.ctx, ast.Load)}
