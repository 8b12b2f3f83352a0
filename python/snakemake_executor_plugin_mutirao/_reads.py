"""Records the files that a Snakefile's own code opens, such as its configuration and its sample sheet.

It also records the variables that libraries set for themselves.
"""

from __future__ import annotations

import contextlib
import os
import sys
from types import FrameType
from typing import Any

from mutirao._code._sources import is_installed

# Absolute paths. They need not exist.
paths: set[str] = set()

# The variables that were last set by the import of an installed package, as polars does for its allocator.
library_variables: set[str] = set()

_is_watching = False


def watch() -> None:
    """Call it before the Snakefile is read. It lasts until the process ends."""
    global _is_watching
    if not _is_watching:
        _is_watching = True
        sys.addaudithook(_hear)


def _hear(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "sqlite3.connect" or event == "open" and not arguments[2] & os.O_WRONLY:
        # An exception would fail the Snakefile's call. A descriptor in place of a path causes one.
        with contextlib.suppress(OSError, TypeError, ValueError):
            if _is_for_snakefile(sys._getframe()):
                paths.add(os.path.abspath(os.fsdecode(arguments[0])))
    elif event == "os.putenv":
        record = library_variables.add if _is_for_import(sys._getframe(1)) else library_variables.discard
        record(os.fsdecode(arguments[0]))


def _is_for_import(frame: FrameType | None) -> bool:
    """Whether an installed module is being imported, and none of the user's code has run since."""
    while frame and (is_installed(name := frame.f_code.co_filename) or name.startswith("<frozen ")):
        if frame.f_code.co_name == "<module>":
            return frame.f_globals.get("__name__") != "__main__"
        frame = frame.f_back
    return False


def _is_for_snakefile(frame: FrameType | None) -> bool:
    """Whether a Snakefile's code is on the stack, apart from the body of a rule."""
    is_found = False
    while frame:
        if "workflow" in frame.f_globals and "checkpoints" in frame.f_globals:
            if frame.f_code.co_name.startswith("__rule_"):
                return False
            # A Snakefile has a copy of the globals of Snakemake's own module.
            is_found |= frame.f_code.co_filename != frame.f_globals.get("__file__")
        frame = frame.f_back
    return is_found
