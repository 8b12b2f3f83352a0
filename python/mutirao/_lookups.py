"""The paths that compiled code and child processes have not found, on a worker that may lack the caller's files.

The sandbox lists them. Where it does not, the paths in a call's code and arguments are taken for its lookups, if the
call has loaded a library that opens files itself.
"""

from __future__ import annotations

import contextlib
import functools
import marshal
import os
import pickletools
import re
import sys
from collections import Counter
from collections.abc import Iterable
from types import CodeType

from . import _sandbox, _sources, _spies

# Each read returns the failed lookups since the previous one. See `docs/protocol/setup.md`.
_LIST = "/proc/mutirao/missing"
_OVERFLOW = "*"

_FILE_LIBRARIES = ("h5py", "tables", "netCDF4", "pyarrow._fs", "pyarrow._csv", "duckdb", "polars", "cv2", "rasterio")


class Lookups:
    def __init__(self) -> None:
        self._has_list = _sandbox.IS_CONFINED
        self._read()
        # Without namespaces, the sandbox sees `open` but not `stat`.
        os.path.exists("mutirao-probe")
        self._is_complete = bool(self._read())

    def _read(self) -> Counter[str]:
        if self._has_list:
            with contextlib.suppress(OSError), open(_LIST, "rb", buffering=0) as file:
                return Counter(os.path.normpath(path) for path in os.fsdecode(file.read()).split("\0") if path)
        self._has_list = False
        return Counter()

    def take(self, pickles: Iterable[bytes | str] | None) -> list[str] | None:
        """Those since the last call, or `None` if there were too many. Without `pickles` it guesses nothing."""
        # The spies report those of Python, and know which of them are harmless.
        of_python = Counter(path for action, path in _spies.failed if self._is_complete or action != "test")
        paths = set(self._read() - of_python)
        _spies.failed.clear()
        if _OVERFLOW in paths:
            return None
        if pickles and not self._is_complete and any(name in sys.modules for name in _FILE_LIBRARIES):
            for body in pickles:
                with contextlib.suppress(ValueError):
                    steps = pickletools.genops(body) if isinstance(body, bytes) else ()
                    paths |= _paths_in(" ".join(_text_in(value) for _, value, _ in steps))
            for source in list(_sources._known.values()):
                paths |= _paths_in_module(source)
        return [path for path in paths if not _is_code(path) and not os.path.lexists(path)]


def _text_in(value: object) -> str:
    # `_arguments` marshals code. That begins with its type and its number of arguments.
    if isinstance(value, bytes) and value[:1] in (b"c", b"\xe3") and value[2:5] == bytes(3):
        with contextlib.suppress(Exception):
            value = marshal.loads(value)
    if isinstance(value, CodeType):
        value = value.co_consts
    if isinstance(value, tuple):
        return " ".join(map(_text_in, value))
    return value if isinstance(value, str) else ""


@functools.cache
def _paths_in_module(source: _sources.Source) -> set[str]:
    return _paths_in(" ".join(re.findall(r"""["']([^"'\n]+)""", source.text.decode(errors="replace"))))


def _paths_in(text: str) -> set[str]:
    """A computed name or a pattern counts with its directory."""
    words = [word for word in re.findall(r"[\w./-]+", text) if not word.endswith(".py")]
    return {word for word in words if re.search(r"\w\.\w|/\w", word)} | set(map(os.path.dirname, words)) - {""}


def _is_code(path: str) -> bool:
    """Loaders and shells try many places for these."""
    return bool(re.search(r"\.(py|so(\.\d+)*)$", path)) or os.path.dirname(path) in os.get_exec_path()
