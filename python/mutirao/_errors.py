"""The exceptions of `Executor` and `Client`."""

from __future__ import annotations

import contextlib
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
        return remote_error, (self.name, self.text, *map(name_of, type(self).__bases__))


class RemoteTraceback(Exception):
    """The cause of an exception from a worker. Its text is the traceback there."""


def name_of(kind: type) -> str:
    """The name of a class of exceptions, as a traceback shows it."""
    module = kind.__module__
    return kind.__qualname__ if module in ("builtins", "__main__") else f"{module}.{kind.__qualname__}"


def remote_error(name: str, text: str, *bases: str) -> RemoteError:
    """`except` catches it like the class with this name, or else like the first of its `bases` that this program has.

    The names may come from anybody, so nothing is imported, and no constructor of that class runs.
    """
    known = _loaded_exceptions()
    for kind in (known[wanted] for wanted in (name, *bases) if wanted in known):
        # Some classes allow no subclass, or no instance without their own arguments.
        with contextlib.suppress(Exception):
            like = _like(kind)
            built_in: Any = like
            while built_in.__module__ != "builtins":
                built_in = built_in.__base__
            error: RemoteError = built_in.__new__(like)
            RemoteError.__init__(error, name, text)
            return error
    return RemoteError(name, text)


def _loaded_exceptions() -> dict[str, type]:
    """The subclasses of `Exception` by their names. Of a class that was defined again, the newest counts."""
    kinds: list[type] = [*Exception.__subclasses__()]
    for kind in kinds:
        kinds.extend(type.__subclasses__(kind))
    kinds = [kind for kind in kinds if not issubclass(kind, (RemoteError, SystemExit, KeyboardInterrupt))]
    # A nested class that travels by value loses the names of what is around it.
    known = {name_of(kind).removesuffix(kind.__qualname__) + kind.__name__: kind for kind in kinds}
    return known | {name_of(kind): kind for kind in kinds}


@functools.cache
def _like(kind: type) -> type[RemoteError]:
    # The class's own versions of these may need what its constructor would have set.
    plain = {
        "__getattr__": Exception.__getattribute__,
        "__setattr__": Exception.__setattr__,
        "__repr__": Exception.__repr__,
        "__del__": lambda _: None,
        "name": None,
        "text": None,
    }
    return type("RemoteError", (RemoteError, kind), {"__module__": __name__, **plain})
