"""Describes a step's directory to the script `rule`, judges its report, and moves the results into the project.

Everything that comes back may be from a neighbour, so it never replaces a file that the rule does not declare.
"""

from __future__ import annotations

import locale
import mmap
import os
import shlex
import shutil
import sys
import threading
from collections.abc import Callable
from pathlib import Path

from ._software import StartedProgram, private_programs
from ._step import RuleRunsHere, RunsHere, Step, is_hidden, is_within

_OF_THE_RULE = {
    "used": "it uses {}, which is not among its inputs",
    "listed": "it lists the directory {}, which is not among its inputs",
    "changed": "it changes {}, which is not among its outputs",
    "linked": "it creates links or special files",
}
_OF_THE_WORKER = {
    "lacks": "a worker does not have {}",
    "missed": "a worker does not have {}",
    "blind": "a worker cannot detect undeclared inputs; pass --mutirao-trust-inputs if there are none",
}

# Two steps may write the same undeclared file.
_installing = threading.Lock()


def write_settings(step: Step, repeats: int, has_tripwires: bool) -> None:
    directories = {str(parent) for path in step.inputs | step.outputs | step.logs for parent in Path(path).parents}
    directories |= {".", *(str(above) for path in step.import_path for above in (path, *Path(path).parents))}
    present = directories | step.inputs | {".snakemake"}
    absent = {}
    for directory in directories if has_tripwires else ():
        if os.path.isdir(directory) and not is_within(directory, step.inputs):
            prefix = "" if directory == "." else f"{directory}/"
            names = [name for name in os.listdir(directory) if prefix + name not in present and name != "__pycache__"]
            if names and directory != ".snakemake":
                absent[directory] = names
    # With the terminal's PATH, the worker itself compares the programs.
    stubs = () if "PATH" in step.private_variables else private_programs(os.environ.get("PATH", ""))
    provided = ("python", "python3") if step.uses_python else ()
    lists = {
        "stubs": [name for name in sorted(stubs) if name not in provided and not step.has_program(name)],
        "programs": [step.shell, *step.programs],
        "system_files": list(step.system_files),
        "directories": [f"./{directory}" for directory in directories if os.path.isdir(directory)],
        "tripwires": [f"./{directory}/{name}" for directory, names in absent.items() for name in names],
        "watched": [f"./{directory}" for directory in absent if step.skips_links or directory not in step.import_path],
    }
    # Python has already found out whether this machine has the user's locale.
    language = locale.setlocale(locale.LC_CTYPE)
    values = {
        "shell": step.shell,
        "python": f"python3.{sys.version_info.minor}" if step.uses_python else "",
        "locale": language if "_" in language else "",
        "skips_links": "yes" if step.skips_links else "",
        "seconds": str(step.seconds),
        "repeats": str(repeats),
    }
    lines = [f"{name}=({shlex.join(words)})" for name, words in lists.items()]
    lines += [f"{name}={shlex.quote(value)}" for name, value in values.items()]
    lines.append("lay_tripwires() { :")
    for directory, names in absent.items():
        for start in range(0, len(names), 500):
            targets = " ".join(f'"$target"/{shlex.quote(name)}' for name in names[start : start + 500])
            lines.append(f"ln -s {targets} {shlex.quote(f'./{directory}')} || return")
    (step.directory / "settings").write_bytes(os.fsencode("\n".join([*lines, "}\n"])))


class Returned:
    """What a step has written on a worker."""

    def __init__(self, step: Step, directory: Path) -> None:
        """Raises `RunsHere` if the report casts doubt on the result."""
        self._step = step
        self._directory = directory
        path = directory / step.directory / "report"
        text = os.fsdecode(path.read_bytes()) if path.exists() else ""
        entries = [entry.partition(" ")[::2] for entry in text.split("\0")]
        shutil.rmtree(path.parent, ignore_errors=True)
        for word, detail in entries:
            if word == "started" and detail in private_programs(os.environ.get("PATH", "")):
                raise StartedProgram(detail)
            if word in _OF_THE_RULE:
                raise RuleRunsHere(_OF_THE_RULE[word].format(os.path.normpath(detail)))
            if word in _OF_THE_WORKER and (word != "missed" or shutil.which(detail)):
                raise RunsHere(_OF_THE_WORKER[word].format(detail))
        self.has_succeeded = ("ended", "0") in entries
        # The elapsed, user and system seconds of each repetition.
        self.times = [
            list(map(float, detail.replace(",", ".").split()[-3:])) for word, detail in entries if word == "took"
        ]
        self._remote_directory = os.fsencode(dict(entries).get("directory", ""))
        self._paths = sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))

    def install(self, move_into_project: Callable[[Path], None]) -> None:
        """After a failure it takes only declared files. Raises `RuleRunsHere` before it changes anything."""
        declared = self._step.outputs | self._step.logs
        paths = [path for path in self._paths if self.has_succeeded or is_within(path, declared)]
        files = {path for path in paths if (self._directory / path).is_file()}
        for path in files if self.has_succeeded else ():
            if not is_within(path, self._step.logs) and _contains(self._directory / path, self._remote_directory):
                raise RuleRunsHere(f"it writes the path of its working directory into {path}")
        with _installing:
            for path in paths:
                is_known = is_within(path, declared) or path not in files and os.path.isdir(path)
                if not is_known and (os.path.lexists(path) or not self._is_by_product(path)):
                    raise RuleRunsHere(f"it writes {path}, which is not among its outputs")
            wanted = {str(above) for path in paths for above in (path, *Path(path).parents)}
            for path in reversed(self._paths):
                if path not in wanted:
                    (os.rmdir if (self._directory / path).is_dir() else os.unlink)(self._directory / path)
            if paths:
                move_into_project(self._directory)

    def _is_by_product(self, path: str) -> bool:
        """Whether it lies among the outputs or is named after a declared file, and would not be run as code."""
        if is_hidden(path) or path.endswith((".py", ".pyc", ".so", ".smk", "nakefile")):
            return False
        stems = tuple(os.path.splitext(named)[0] + "." for named in self._step.inputs | self._step.outputs)
        return path.startswith(stems) or is_within(path, set(map(os.path.dirname, self._step.outputs)))


def _contains(path: Path, text: bytes) -> bool:
    if path.stat().st_size == 0:
        return False
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(text) >= 0
