"""Describes a step's directory to the script `rule` and to `_observer`."""

from __future__ import annotations

import locale
import os
import shlex
import sys
from pathlib import Path

from ._software import private_programs
from ._step import Step, is_within, stamp_of, unsent_entries


def write_settings(step: Step, repeats: int, is_checked: bool) -> None:
    """`is_checked` says whether the worker must notice undeclared files."""
    named = step.inputs | step.outputs | step.logs | step.directories
    directories = {".", *step.directories, *(str(parent) for path in named for parent in Path(path).parents)}
    directories = set(filter(os.path.isdir, directories))
    present = directories | step.inputs
    # `None` stands for too many entries. The observer does without them, so the step's cost does not depend on them.
    absent = {
        directory: unsent_entries(directory, present, step.placement.lists_everything or directory in step.listed)
        for directory in (directories if is_checked else ())
        if not is_within(directory, step.inputs) and directory != ".snakemake"
    }
    step.directories = directories
    step.stamps = {path: stamp_of(path) for path in step.inputs - step.declared_inputs}
    _write_plan(step, absent, is_checked)
    _write_tripwires(step, absent)
    # With the terminal's PATH, the worker itself compares the programs.
    stubs = () if step.has_users_path else private_programs(os.environ.get("PATH", ""))
    provided = ("python", "python3") if step.uses_python else ()
    lists = {
        "stubs": [name for name in sorted(stubs) if name not in provided and not step.has_program(name)],
        "programs": [step.shell, *step.programs],
        "system_files": list(step.system_files),
        "directories": [f"./{directory}" for directory in directories],
        "outputs": [f"./{path}" for path in step.outputs],
        "shared_outputs": list(step.shared_outputs),
    }
    # Python has already found out whether this machine has the user's locale.
    language = locale.setlocale(locale.LC_CTYPE)
    values = {
        "project": os.getcwd(),
        "source_cache": step.source_cache,
        "shell": step.shell,
        "python": f"python3.{sys.version_info.minor}" if step.uses_python else "",
        "locale": language if "_" in language else "",
        "seconds": step.seconds,
        "repeats": repeats,
        "tmpdir": step.tmpdir,
        "relative_tmpdir": step.relative_tmpdir,
        "shared_tmpdir": not step.relative_tmpdir and step.tmpdir,
        "may_trace": step.placement.may_trace,
        "needs_observer": bool(step.watched),
        "has_own_path": step.placement.has_own_path,
        "needs_own_path": step.needs_own_path,
    }
    lines = [f"{name}=({shlex.join(words)})" for name, words in lists.items()]
    for name, value in values.items():
        lines.append(f"{name}={'' if value is None or value is False else shlex.quote(str(value))}")
    (step.directory / "settings").write_bytes(os.fsencode("\n".join(lines)))


def _write_plan(step: Step, absent: dict[str, list[str] | None], is_checked: bool) -> None:
    entries = {
        "project": [os.getcwd()],
        "sources": [step.source_cache] if step.source_cache else [],
        "trusted": [] if is_checked else [""],
        "known": [directory for directory, paths in absent.items() if paths is not None],
        "crowded": [directory for directory, paths in absent.items() if paths is None],
        "absent": [path for paths in absent.values() for path in paths or ()],
        "watched": list(step.watched),
        "allowed": [*step.in_place, *step.shared_directories, *filter(None, [step.source_cache])],
        "tmpdir": [step.tmpdir] if step.tmpdir else [],
    }
    text = "".join(f"{word} {detail}\0" for word, details in entries.items() for detail in details)
    (step.directory / "plan").write_bytes(os.fsencode(text))


def _write_tripwires(step: Step, absent: dict[str, list[str] | None]) -> None:
    names = {it: [os.path.basename(path.rstrip("/")) for path in paths] for it, paths in absent.items() if paths}
    lines = [
        f"tripwires=({shlex.join(f'./{directory}/{name}' for directory in names for name in names[directory])})",
        f"watched=({shlex.join(f'./{directory}' for directory in names)})",
        f"is_abridged={'yes' if None in absent.values() else ''}",
        "lay_tripwires() { :",
    ]
    for directory in names:
        for start in range(0, len(names[directory]), 500):
            targets = " ".join(f'"$target"/{shlex.quote(name)}' for name in names[directory][start : start + 500])
            lines.append(f"ln -s {targets} {shlex.quote(f'./{directory}')} || return")
    (step.directory / "tripwires").write_bytes(os.fsencode("\n".join([*lines, "}\n"])))
