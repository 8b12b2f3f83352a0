"""Adapts other modules once the program imports them. Importing them here would slow down all other programs."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType


def after_import(name: str, adapt: Callable[[ModuleType], None]) -> None:
    """Calls `adapt` with the module: now if it is loaded, and otherwise as the last step of its import."""
    if name in sys.modules:
        return adapt(sys.modules[name])
    _finder.steps.setdefault(name, {})[adapt] = None
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


class _Finder:
    """Finds a module with the other finders, and adds steps to its import."""

    def __init__(self) -> None:
        self.steps: dict[str, dict[Callable[[ModuleType], None], None]] = {}

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        # Without its steps, the search below passes this finder by.
        if (steps := self.steps.pop(name, None)) is None:
            return None
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self.steps[name] = steps
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_adapt(module: ModuleType) -> None:
                execute(module)
                for adapt in list(steps) if module.__name__ == name else ():
                    adapt(module)

            spec.loader.exec_module = execute_and_adapt  # type: ignore[method-assign]
        return spec


_finder = _Finder()
