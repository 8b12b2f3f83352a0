"""Remembers the program's own modules as it has loaded them, because their files may be edited afterwards.

From `install` on, each import is seen as it happens. For an earlier one, `_edits` finds out what was loaded.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

# Pickles refer to the insides of these, so workers get the caller's version wherever it is installed.
LIBRARIES = ("mutirao", "cloudpickle", "joblib")

_STANDARD = tuple(os.path.join(place, "") for place in (os.path.dirname(os.__file__), f"{sys.base_prefix}{os.sep}DLLs"))


class Source:
    """The file of a module, as it was when this object was made. Raises `OSError`."""

    def __init__(self, path: str, code: CodeType | None = None) -> None:
        with open(path, "rb") as file:
            self.text = file.read()
            self.status = os.fstat(file.fileno())
        # What the module has run, if that is known. It need not be what `text` says.
        self.code = code
        # The `__spec__` of a module whose import was not seen. A reload replaces that.
        self.spec: object = None
        # The value of `loads` before this load.
        self.number = 0
        # The numbers and texts of the module's earlier loads, oldest first.
        self.earlier: list[tuple[int, bytes]] = []


# By the name of the module and its `__file__`.
_known: dict[tuple[str, str], Source] = {}

# How often an own module was loaded, and how often that was not its first time. Even with the same code, a module may
# have read other files or imported other values.
loads = 0
reloads = 0

# Whether IPython may have patched modules before `install`.
has_missed_patches = "IPython.extensions.deduperreload.deduperreload" in sys.modules


def install(follow: Callable[[str, CodeType], CodeType]) -> None:
    """`follow` gets the name of each own module that is imported, and a copy of its code, which it returns."""
    get_code = SourceFileLoader.get_code

    def get_and_remember(loader: SourceFileLoader, fullname: str) -> CodeType | None:
        code = get_code(loader, fullname)
        if code and _is_own(fullname, loader.path):
            copy = follow(fullname, code.replace())
            with contextlib.suppress(OSError):
                # A subclass may have rewritten the code, for a tool that the workers lack.
                remember(fullname, loader.path, Source(loader.path, code if type(loader) is SourceFileLoader else None))
            return copy
        return code

    SourceFileLoader.get_code = get_and_remember  # type: ignore[method-assign, assignment]
    loaded()


def remember(name: str, path: str, source: Source) -> None:
    global loads, reloads
    source.number = loads
    if before := _known.get((name, path)):
        source.earlier = [*before.earlier, (before.number, before.text)]
        reloads += 1
    _known[name, path] = source
    loads += 1


def loaded() -> dict[str, tuple[str, Source | None]]:
    """The own modules in `sys.modules`, each with its `__file__`. The source is `None` if that file was never seen."""
    found = {}
    for name in list(sys.modules):
        names = globals_of(name)
        path = names.get("__file__")
        spec = names.get("__spec__")
        if not _is_own(name, path) or getattr(spec, "name", None) != name:
            continue
        source = _known.get((name, str(path)))
        if source is None or (not is_watched(name) and source.spec is not spec):
            with contextlib.suppress(OSError):
                source = Source(str(path))
                source.spec = spec
                remember(name, str(path), source)
        found[name] = str(path), source
    return found


def is_watched(name: str) -> bool:
    """Whether `loads` counts the reloads of this module. Tools such as pytest bring loaders of their own."""
    return isinstance(globals_of(name).get("__loader__"), SourceFileLoader)


def globals_of(name: str) -> dict[str, Any]:
    """Those of a module, or nothing. Unlike `vars`, this does not make a lazy module load."""
    module = sys.modules.get(name)
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}


def is_installed(path: str) -> bool:
    """Whether it belongs to Python or to an installed package."""
    return (path + os.sep).startswith(_STANDARD) or _is_of_package(path)


def is_standard(path: str) -> bool:
    """Whether it belongs to this Python's standard library."""
    return (path + os.sep).startswith(_STANDARD) and not _is_of_package(path)


def _is_of_package(path: str) -> bool:
    return not {"site-packages", "dist-packages"}.isdisjoint(path.split(os.sep))


def _is_own(name: object, path: object) -> bool:
    is_source = isinstance(path, str) and path.endswith(".py") and not is_installed(path)
    return is_source and str(name).partition(".")[0] not in ("__main__", *LIBRARIES)
