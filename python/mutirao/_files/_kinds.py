"""Asks the program `mutirao` what a path is for, and so whether a call can do without it. Only it has that table.

As in `_privacy`, it runs a hidden command, because the thread that reads the bridge's answers cannot wait for one.
"""

from __future__ import annotations

import functools
import os
import subprocess

from .._cluster._program import APART, program

# Programs make these for themselves.
OF_PROGRAMS = ("Temporary", "History", "Font")

# The lack of these counts only if the call fails.
OPTIONAL = ("Cache", "Credential")

_TEMPORARY = ("/tmp", "/var/tmp", "/dev/shm", "/private/tmp", "/private/var/tmp")


@functools.lru_cache(10_000)
def kind_of(path: str) -> str:
    """The name of a `PathKind`. Whatever is not one of the above matters."""
    command = [program(), "tool", "privacy", "--kinds", "--", os.path.expanduser("~")]
    return os.fsdecode(subprocess.run(command, input=os.fsencode(path), capture_output=True, **APART).stdout).strip()


def temporary_entry(path: str) -> str:
    """The entry of a temporary directory that is this path or contains it, or an empty string."""
    while (above := os.path.dirname(path)) != path and above not in _TEMPORARY:
        path = above
    return path if above != path else ""
