"""Lays out a step's directory, and describes the step to the script `rule`."""

from __future__ import annotations

import locale
import os
import shlex
import sys
from pathlib import Path

from ._software import private_programs
from ._step import Step, is_within, stamp_of, unsent_entries


def lay_out(step: Step) -> None:
    """Completes the step's directories, and gives their other entries placeholders if its uses are checked."""
    named = step.inputs | step.outputs | step.logs | step.directories
    directories = {".", *step.directories, *(str(parent) for path in named for parent in Path(path).parents)}
    step.directories = set(filter(os.path.isdir, directories))
    step.stamps = {path: stamp_of(path) for path in step.inputs - step.declared_inputs}
    present = step.directories | step.inputs
    for directory in step.directories if step.is_checked else ():
        if not is_within(directory, {*step.inputs, ".snakemake"}):
            entries = unsent_entries(directory, present, directory in step.listed)
            if entries is not None:
                step.complete.add(directory)
                step.placeholders.update(entries)


def write_settings(step: Step, repeats: int) -> None:
    # With the terminal's PATH, the worker itself compares the programs.
    stubs = () if step.has_users_path else private_programs(os.environ.get("PATH", ""))
    provided = ("python", "python3") if step.uses_python else ()
    lists = {
        "stubs": [name for name in sorted(stubs) if name not in provided and not step.has_program(name)],
        "programs": [step.shell, *step.programs],
        "system_files": list(step.system_files),
        "shared_outputs": list(step.shared_outputs),
    }
    # Python has already found out whether this machine has the user's locale.
    language = locale.setlocale(locale.LC_CTYPE)
    values = {
        "project": os.getcwd(),
        "shell": step.shell,
        "python": f"python3.{sys.version_info.minor}" if step.uses_python else "",
        "locale": language if "_" in language else "",
        "seconds": step.seconds,
        "repeats": repeats,
        "tmpdir": step.tmpdir,
        "relative_tmpdir": step.relative_tmpdir,
        "shared_tmpdir": not step.relative_tmpdir and step.tmpdir,
        "is_observed": step.is_observed,
        "needs_own_path": step.needs_own_path,
    }
    lines = [f"{name}=({shlex.join(words)})" for name, words in lists.items()]
    for name, value in values.items():
        lines.append(f"{name}={'' if value is None or value is False else shlex.quote(str(value))}")
    (step.directory / "settings").write_bytes(os.fsencode("\n".join(lines)))
