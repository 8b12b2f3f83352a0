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

from .._code import _sources
from .._files import _libraries
from .._files._guesses import paths_in
from . import _sandbox, _tracing

# Each read returns the failed lookups since the previous one. See `docs/protocol/setup.md`.
_LIST = "/proc/mutirao/missing"
_OVERFLOW = "*"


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
        # `_tracing` reports those of Python, and knows which of them are harmless.
        of_python = Counter(path for action, path in _tracing.failed if self._is_complete or action != "test")
        paths = set(self._read() - of_python)
        _tracing.failed.clear()
        if _OVERFLOW in paths:
            return None
        if pickles and not self._is_complete and _libraries.backends_among(sys.modules, with_audited=False):
            for body in pickles:
                with contextlib.suppress(ValueError):
                    steps = pickletools.genops(body) if isinstance(body, bytes) else ()
                    paths |= _guess(text for _, value, _ in steps for text in _texts_in(value))
            for source in list(_sources._known.values()):
                paths |= _guess_for_module(source)
        return [path for path in paths if not _is_code(path) and not os.path.lexists(path)]


def _texts_in(value: object) -> list[str]:
    # `_arguments` marshals code. That begins with its type and its number of arguments.
    if isinstance(value, bytes) and value[:1] in (b"c", b"\xe3") and value[2:5] == bytes(3):
        with contextlib.suppress(Exception):
            value = marshal.loads(value)
    if isinstance(value, CodeType):
        value = value.co_consts
    if isinstance(value, tuple):
        return [text for part in value for text in _texts_in(part)]
    return [value] if isinstance(value, str) else []


@functools.cache
def _guess_for_module(source: _sources.Source) -> set[str]:
    return _guess(re.findall(r"""["']([^"'\n]+)""", source.text.decode(errors="replace")))


def _guess(texts: Iterable[str]) -> set[str]:
    """A computed name or a pattern counts with its directory."""
    paths = {re.split(r"[*?[]", path)[0] for text in texts for path in paths_in(text) if not path.endswith(".py")}
    return {path.rstrip("/") for path in (*paths, *map(os.path.dirname, paths))} - {""}


def _is_code(path: str) -> bool:
    """Loaders and shells try many places for these."""
    return bool(re.search(r"\.(py|so(\.\d+)*)$", path)) or os.path.dirname(path) in os.get_exec_path()
