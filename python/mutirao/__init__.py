"""Runs Python functions and commands on the workers of a mutirao cluster, and writes services for it.

    import mutirao

    with mutirao.Executor(packages=["scikit-learn"]) as pool:
        scores = list(pool.map(fit, grid))

Importing this package also gives joblib the backend "mutirao".
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

from . import _aliases, _joblib_hook
from ._code import _attributes, _import_hooks, _sources
from ._errors import ClusterError, JobError, NoWorkerError, RemoteError, SetupError, UntrustedResultError
from ._service import Error, Request, call, method, request, serve

if TYPE_CHECKING:
    from ._client import Client
    from ._executor import Executor
    from ._pool import Pool

__all__ = [
    "Client",
    "ClusterError",
    "Error",
    "Executor",
    "JobError",
    "NoWorkerError",
    "Pool",
    "RemoteError",
    "Request",
    "SetupError",
    "UntrustedResultError",
    "call",
    "method",
    "request",
    "serve",
]


def _follow_autoreload(extension: Any) -> None:
    from ._code._autoreload import follow

    follow(extension)


sys.meta_path.append(_aliases.Finder())
_sources.install(_attributes.follow_import)
_attributes.install()
_import_hooks.after_import("IPython.extensions.autoreload", _follow_autoreload)
_import_hooks.after_import("joblib", _joblib_hook.register)


def __getattr__(name: str) -> Any:
    # Services and the processes on workers need none of these classes, and should start quickly.
    if name in ("Client", "Executor", "Pool"):
        return getattr(importlib.import_module(f"._{name.lower()}", __name__), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
