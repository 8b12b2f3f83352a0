"""Asks the program `mutirao` which files must stay in the lab unless the user names them. Only it has that rule.

It runs the hidden command `tool privacy` instead of using the bridge. Modules are collected while a call is pickled,
perhaps on the one thread that reads the bridge's answers.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Collection
from pathlib import Path

from .._cluster._program import APART, program
from .._console import note
from .._errors import ClusterError
from .._files._missing import some_of
from .._files._root import is_too_general, root_of

# By their names, such as `CREDENTIAL` or `GIT_IGNORED`, and the gravest first: texts that complete "it ...".
Reasons = dict[str, str]

HOW_TO_NAME = "add the line !NAME to .mutiraoignore"

_told: set[Path] = set()


def reasons_for(base: Path, paths: Collection[Path], is_package: bool = False) -> dict[Path, Reasons]:
    """For those of these files below `base` that are withheld. Raises `ClusterError` if the program cannot tell."""
    if not paths:
        return {}
    command = [program(), "tool", "privacy", *(["--package"] if is_package else []), "--", str(base)]
    names = b"".join(os.fsencode((base / path).relative_to(base).as_posix()) + b"\0" for path in paths)
    ended = subprocess.run(command, input=names, capture_output=True, **APART)
    lines = ended.stdout.splitlines()
    if len(lines) != len(paths):
        said = ended.stderr.decode(errors="replace").strip().partition("\n")[0]
        raise ClusterError(f"{command[0]} cannot tell which files are private ({said})")
    return {path: reasons for path, line in zip(paths, lines) if (reasons := dict(json.loads(line)))}


def among_modules(place: Path, paths: Collection[Path]) -> dict[Path, Reasons]:
    """For the files of the module or package at `place`. The current directory may be ignored as a whole."""
    try:
        here = Path.cwd()
    except OSError:
        here = place.parent
    is_here = here in place.parents and not is_too_general(str(here))
    return reasons_for(here if is_here else Path(root_of(str(place.parent))), paths, is_package=True)


def tell_of_omitted(paths: Collection[Path]) -> None:
    """Names each file once."""
    if new := set(paths) - _told:
        _told.update(new)
        what = f"calls do not get these private or ignored files of your modules: {some_of(list(map(str, new)))}"
        note(f"{what}. To send them, pass local=True, or {HOW_TO_NAME}")
