"""On a worker: records the environment variables that a call looks up. `_variables` judges those that it does not find.

It sees lookups in `os.environ`, and `$NAME` in the commands that a call starts.
"""

from __future__ import annotations

import json
import os
import re
import sys
import zlib
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

from .._code import _sources

# The caller sets this variable if its calls may lack some of its own.
SWITCH = "MUTIRAO_REPORT_LOOKUPS"

# `watch` reports these in place of a name, if the call's code or a library has gone through all variables.
LISTED, LISTED_BY_LIBRARY = "=all", "=library"

# Libraries consult these about their installation and the terminal, which changes no result.
ROUTINE = re.compile(
    r"_?(PYTHON|PYTEST_|PYDEVD_|CONDA|VIRTUAL_ENV|XDG_|LC_|JPY_).*|.*(COLORS?|PAGER|LIBRARY_PATH)"
    r"|CLICOLOR_FORCE|LANG|LANGUAGE|SHELL|EDITOR|BROWSER|MPLBACKEND|CI"
)

# These modules look variables up on behalf of their callers.
_HELPERS = {__name__, "os", "collections.abc", "_collections_abc", "posixpath", "ntpath", "subprocess"}

# The source files that have looked for each name.
_missed: dict[str, set[str]] = {}


def checksum(value: str | None) -> int | None:
    """It is too short to confirm a guess of the value."""
    return None if value is None else zlib.crc32(os.fsencode(value)) & 0xFFFF


def _asker() -> FrameType:
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__") in _HELPERS:
        frame = frame.f_back
    return frame


def watch(observer: Callable[[str], None] | None) -> None:
    """Starts to record the missed variables, if the caller has asked for that.

    `observer` gets the name of each variable that is looked up and may affect a result, also if it is set.
    """
    records_missed = bool(os.environ.pop(SWITCH, ""))
    kind: Any = type(os.environ)
    look_up, iterate = kind.__getitem__, kind.__iter__
    # The instructions that copy all variables.
    copiers: set[tuple[CodeType, int]] = set()

    def get_item(self: object, name: str | bytes) -> object:
        if observer:
            asker, text = _asker(), os.fsdecode(name)
            is_routine = _is_library(asker) and (text == "PATH" or ROUTINE.fullmatch(text))
            if not is_routine and not _is_ours(asker) and (asker.f_code, asker.f_lasti) not in copiers:
                observer(text)
        try:
            return look_up(self, name)
        except KeyError:
            if records_missed:
                _missed.setdefault(os.fsdecode(name), set()).add(_asker().f_code.co_filename)
            raise

    def get_names(self: object) -> object:
        if observer and not _is_ours(asker := _asker()):
            copiers.add((asker.f_code, asker.f_lasti))
            observer(LISTED_BY_LIBRARY if _is_library(asker) else LISTED)
        return iterate(self)

    if observer or records_missed:
        kind.__getitem__, kind.__iter__ = get_item, get_names
    if records_missed:
        sys.addaudithook(_audit_commands)


def _audit_commands(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "os.system" or event == "subprocess.Popen":
        given = arguments[3:] and arguments[3] or ()
        for name in set(re.findall(r"\$\{?(\w+)", repr(arguments[:2]))).difference(given):
            os.getenv(name)


def _is_library(frame: FrameType) -> bool:
    return _sources.is_installed(frame.f_code.co_filename)


def _is_ours(frame: FrameType) -> bool:
    """The runner's `_call` asks on behalf of a submitted function such as `os.getenv`."""
    return str(frame.f_globals.get("__name__")).startswith("mutirao.") and frame.f_code.co_name != "_call"


def report(setup: str) -> list[tuple[str, bool, int | None]]:
    """Each name since the last report, whether the user's own code has asked, and the checksum of a value set since."""
    found = []
    for name, files in _missed.copy().items():
        libraries = (os.path.join(setup, "lib"), os.path.join(setup, "site"), "<frozen ")
        is_own = any(not file.startswith(libraries) and not _sources.is_installed(file) for file in list(files))
        found.append((name, is_own, checksum(os.getenv(name))))
    _missed.clear()
    return found


def encoded_report(setup: str) -> bytes:
    """The report for the envelope of an answer."""
    return json.dumps(report(setup)).encode() if _missed else b""
