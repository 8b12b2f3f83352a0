"""`Shared`, the handle that `Executor.share` returns, and the files that hold large arguments."""

from __future__ import annotations

import io
import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from . import _columns


class File:
    """It is deleted when nothing refers to it."""

    def __init__(self, path: Path, pieces: Iterable[bytes | memoryview]) -> None:
        self.path = path
        weakref.finalize(self, path.unlink, missing_ok=True).atexit = False
        with path.open("wb") as file:
            file.writelines(pieces)
            self.size = file.tell()

    def read(self) -> bytes:
        try:
            return self.path.read_bytes()
        except FileNotFoundError:
            raise RuntimeError("the executor of this shared value was shut down; share the value again") from None

    def __reduce__(self) -> tuple[Any, ...]:
        """An ordinary pickle, such as that of `initargs`, has the content itself."""
        return _columns.Loaded if self.path.suffix == _columns.SUFFIX else bytearray, (self.read(),)


class Shared:
    """Stands for a value that was pickled once. Loading a pickle of the handle gives a new copy of that value."""

    def __init__(self, body: bytes | File, buffers: list[File], code: list[object]) -> None:
        self._parts = (body, *buffers)
        # The functions, classes and modules in the value. Their files must reach the workers too.
        self._code = code
        # With `update=True`, the `Digest` of the value.
        self._identity: Any = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _load, self._parts

    def __copy__(self) -> Shared:
        return self

    def __deepcopy__(self, memo: object) -> Shared:
        return self


def _load(body: bytes, *buffers: object) -> Any:
    from .._worker._runner import _Loader

    return _Loader(io.BytesIO(body), buffers=buffers).load()
