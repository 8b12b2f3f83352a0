"""Registers the backend when joblib is imported."""

from __future__ import annotations

from types import ModuleType


def register(joblib: ModuleType) -> None:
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
