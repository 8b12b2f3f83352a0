"""Keeps modules importable under the names that they had in release 0.6.0, because stored pickles refer to them."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

ALIASES = {
    "mutirao._columns": "mutirao._pickling._columns",
    "mutirao._data": "mutirao._pickling._data",
    "mutirao._memmaps": "mutirao._pickling._memmaps",
    "mutirao._nearby": "mutirao._cluster._offers",
    "mutirao._place": "mutirao._worker._workdir",
    "mutirao._shared": "mutirao._pickling._shared",
    "mutirao._strided": "mutirao._pickling._strided",
}


class Finder:
    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in ALIASES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(ALIASES[module.__name__])
