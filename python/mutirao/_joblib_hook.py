"""Registers the backend when joblib is imported. Importing joblib here would slow down all other programs."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType


def install() -> None:
    if "joblib" in sys.modules:
        _register()
    else:
        sys.meta_path.insert(0, _Finder())


def _register() -> None:
    joblib = sys.modules["joblib"]
    try:
        from ._joblib import Backend
    except ImportError as error:
        # This runs inside `import joblib`, which must still work for the other backends.
        reason = f'the backend "mutirao" does not support joblib {joblib.__version__}; upgrade mutirao ({error})'

        def refuse(**_: object) -> None:
            raise ImportError(reason)

        joblib.register_parallel_backend("mutirao", refuse)
    else:
        joblib.register_parallel_backend("mutirao", Backend)


class _Finder:
    """Finds joblib with the other finders, and adds a step to its import."""

    _is_searching = False

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != "joblib" or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_register(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:
                    _register()

            spec.loader.exec_module = execute_and_register  # type: ignore[method-assign]
        return spec
