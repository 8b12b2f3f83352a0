"""On a worker: records the environment variables that a call looks up and does not find. `_variables` judges them.

It sees lookups in `os.environ`, and `$NAME` in the commands that a call starts.
"""

from __future__ import annotations

import json
import os
import re
import sys
import zlib
from typing import Any

from . import _sources

# The caller sets this variable if its calls may lack some of its own.
SWITCH = "MUTIRAO_REPORT_LOOKUPS"

# These modules look variables up on behalf of their callers.
_HELPERS = {__name__, "os", "collections.abc", "_collections_abc", "posixpath", "ntpath", "subprocess"}

# The source files that have looked for each name.
_missed: dict[str, set[str]] = {}


def checksum(value: str | None) -> int | None:
    """It is too short to confirm a guess of the value."""
    return None if value is None else zlib.crc32(os.fsencode(value)) & 0xFFFF


def watch() -> None:
    """Starts to record, if the caller has asked for that."""
    if not os.environ.pop(SWITCH, ""):
        return
    kind: Any = type(os.environ)
    look_up = kind.__getitem__

    def get_item(self: object, name: str | bytes) -> object:
        try:
            return look_up(self, name)
        except KeyError:
            frame = sys._getframe()
            while frame.f_back and frame.f_globals.get("__name__") in _HELPERS:
                frame = frame.f_back
            _missed.setdefault(os.fsdecode(name), set()).add(frame.f_code.co_filename)
            raise

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "os.system" or event == "subprocess.Popen":
            given = arguments[3:] and arguments[3] or ()
            for name in set(re.findall(r"\$\{?(\w+)", repr(arguments[:2]))).difference(given):
                os.getenv(name)

    kind.__getitem__ = get_item
    sys.addaudithook(audit)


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
