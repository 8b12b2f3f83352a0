"""The exceptions of `Executor` and `Client`."""

from __future__ import annotations

import builtins
import functools
from concurrent.futures import BrokenExecutor
from typing import Any


class ClusterError(BrokenExecutor):
    """The cluster cannot be reached, or refuses a request. The message says what has become of the jobs."""


class JobError(RuntimeError):
    """A call has neither returned nor raised: its process has died, its time was over, or somebody has stopped it."""


class NoWorkerError(JobError):
    """No worker has a Python that fits. The call has not started."""


class SetupError(JobError):
    """The packages cannot be collected, or no worker could prepare them. The call has not started."""


class UntrustedResultError(JobError):
    """The call has run on a neighbour's worker, and loading its result could run code here."""


class RemoteError(Exception):
    """An exception of which only the `name` and the `text` have travelled."""

    def __init__(self, name: str, text: str) -> None:
        Exception.__init__(self, name, text)
        self.name = name
        self.text = text

    def __str__(self) -> str:
        return f"{self.name}: {self.text}"

    def __reduce__(self) -> tuple[Any, ...]:
        return remote_error, (self.name, self.text)


class RemoteTraceback(Exception):
    """The cause of an exception from a worker. Its text is the traceback there."""


def remote_error(name: str, text: str) -> RemoteError:
    """If the name is that of a built-in exception, `except` catches this like one, wherever the call has run."""
    kind = vars(builtins).get(name)
    if isinstance(kind, type) and issubclass(kind, Exception) and name not in ("Exception", "ExceptionGroup"):
        return _like(name)(name, text)
    return RemoteError(name, text)


@functools.cache
def _like(name: str) -> type[RemoteError]:
    return type("RemoteError", (RemoteError, vars(builtins)[name]), {})
