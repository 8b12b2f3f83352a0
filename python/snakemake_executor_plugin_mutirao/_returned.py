"""Judges the report of a step's attempt, and moves its results into the project.

A neighbour may have written both. It may return only the step's declared files, and known kinds of indexes for these.
"""

from __future__ import annotations

import filecmp
import os
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mutirao._cluster._bridge import Fields
from mutirao._worker._observer import unescaped

from ._content import may_contain
from ._repairs import Need, NeedsFiles, is_specific
from ._software import StartedProgram, private_programs
from ._step import Misplaced, RuleRunsHere, RunsHere, Step, is_index, is_inside, is_within, stamp_of
from ._uses import Uses

_UNOBSERVED = "a worker cannot observe its files; pass --mutirao-trust-inputs if it declares them all"

_OF_THE_WORKER = {
    "lacks": "a worker does not have {}",
    "leftover": "an interrupted attempt has left {}",
    "blind": _UNOBSERVED,
}

# A worker returns in this directory what a job has written to `..`.
_PARENT = ".mutirao-parent"

# Two steps may write the same undeclared file.
_installing = threading.Lock()


def _is_empty(path: Path) -> bool:
    return not path.is_file() or path.stat().st_size == 0


class Returned:
    """What a step has written on a worker."""

    def __init__(self, job: Any, step: Step, directory: Path, gathered: Fields, is_trusted: bool) -> None:
        """`gathered` comes from `Lab.gather`. `is_trusted` says that a worker of this lab has run the step."""
        self._job = job
        self._step = step
        self._directory = directory
        self._is_trusted = is_trusted
        path = directory / step.directory / "report"
        text = os.fsdecode(path.read_bytes()) if path.exists() else ""
        shutil.rmtree(path.parent, ignore_errors=True)
        self._report: dict[str, list[str]] = {}
        for word, _, detail in (entry.partition(" ") for entry in text.split("\0")):
            self._report.setdefault(word, []).append(detail)
        self.has_ended = "ended" in self._report
        self.has_succeeded = self._report.get("ended") == ["0"]
        # The elapsed, user and system seconds of each repetition.
        self.times = [list(map(float, it.replace(",", ".").split()[-3:])) for it in self._report.get("took", ())]
        # The step's directory on the worker, unless that was the project's path.
        self._elsewhere = self._report.get("directory", [""])[0]
        self._stems = tuple(os.path.splitext(path)[0] + "." for path in step.outputs | step.declared_inputs)
        self.uses = Uses(step, gathered.get("OBSERVED"))
        self._needed_outside = list(map(unescaped, gathered.get("NEEDED", ())))
        # The files of this machine that it has appended to or edited, which a second attempt would do again.
        own = set(map(os.path.realpath, step.shared_outputs))
        self.edited = [path for path in map(unescaped, gathered.get("EDITED", ())) if not is_within(path, own)]
        # Only the report has the links that lead out of the job's directory.
        self._links = self.uses.links | {unescaped(at): unescaped(to) for at, to in gathered.get("LINKS", {}).items()}

    def has_all_files(self, left_behind: str | None) -> bool:
        """Takes the list of the outputs that a worker has not sent."""
        known = {f'"{path}"' for path in (*self._links, *self.uses.special)}
        return left_behind is None or known.issuperset(left_behind.split(", "))

    def check(self) -> None:
        """Raises `RunsHere` if the report casts doubt on the result."""
        for name in self._report.get("started", ()):
            if name in private_programs(os.environ.get("PATH", "")):
                raise StartedProgram(name)
        for word, details in self._report.items():
            if word == "homeless":
                raise Misplaced("no worker can provide the project's path", {"has_own_path": False})
            for detail in details if word in _OF_THE_WORKER else ():
                raise RunsHere(_OF_THE_WORKER[word].format(detail))
        if needs := self._needs():
            raise NeedsFiles(needs, self.uses.listed)
        self._check_outside()
        for name in filter(shutil.which, self._report.get("missed", ())):
            raise RunsHere(_OF_THE_WORKER["lacks"].format(name))
        if "lingered" in self._report:
            raise RuleRunsHere("it leaves processes running")
        if self.times and self._step.is_observed and not self.uses.is_complete:
            raise RuleRunsHere(_UNOBSERVED) if self._is_trusted else Misplaced(_UNOBSERVED, {"stays_in_lab": True})
        for path in (self._directory / _PARENT).glob("*"):
            raise RuleRunsHere(f"it writes ../{path.name}, which is not inside the working directory")

    def _needs(self) -> set[Need]:
        needs = set(self.uses.needs_inside())
        # A placeholder whose attributes have changed must not replace the real file.
        returned = (path for path in self._step.placeholders if (self._directory / path).is_file())
        emptied = (path for path in returned if _is_empty(self._directory / path) and not _is_empty(Path(path)))
        return needs | {Need("file", path) for path in emptied}

    def _check_outside(self) -> None:
        foreign = dict(self.uses.foreign_paths())
        if needs := [Need("file", it) for it, use in foreign.items() if not use.is_output and os.path.isfile(it)]:
            raise NeedsFiles(needs)
        for path in (*foreign, *self._needed_outside):
            text = f"it uses {path}, which is not inside the working directory"
            if not self._is_trusted:
                raise Misplaced(text, {"stays_in_lab": True})
            if self._elsewhere and Path(path).is_relative_to(Path.cwd()):
                raise Misplaced(f"it uses the absolute path {path}", {"needs_own_path": True})
            raise (RuleRunsHere if self.has_succeeded and not is_specific(path, self._job) else RunsHere)(text)

    def install(self, move_into_project: Callable[[Path], None]) -> set[str]:
        """Returns the side files. After a failure it takes none. Raises `RunsHere` before it changes anything."""
        declared = self._step.outputs | self._step.logs
        everything = sorted(str(path.relative_to(self._directory)) for path in self._directory.rglob("*"))
        paths = [path for path in everything if self.has_succeeded or is_within(path, declared)]
        paths = [path for path in paths if "__pycache__" not in path or is_within(path, declared)]
        files = {path for path in paths if (self._directory / path).is_file()}
        links = self._links if self.has_succeeded else {}
        links = {path: self._checked_target(path, target, files) for path, target in links.items()}
        if self.has_succeeded and (self._elsewhere or self._step.source_cache):
            self._check_for_workers_path(files)
        with _installing:
            undeclared = [path for path in (*paths, *links) if not is_within(path, declared)]
            unwanted = {path for path in undeclared if not self._takes(path, path in files, path in links)}
            wanted = {str(above) for path in set(paths) - unwanted for above in (path, *Path(path).parents)}
            for path in reversed(everything):
                if path not in wanted:
                    (os.rmdir if (self._directory / path).is_dir() else os.unlink)(self._directory / path)
            for path, target in links.items():
                (self._directory / path).parent.mkdir(parents=True, exist_ok=True)
                (self._directory / path).symlink_to(target)
            if wanted or links:
                move_into_project(self._directory)
        return files.intersection(undeclared)

    def _check_for_workers_path(self, files: set[str]) -> None:
        outputs = {path: self._directory / path for path in files if not is_within(path, self._step.logs)}
        for shared in map(Path, self._step.shared_outputs):
            outputs.update((str(file), file) for file in (shared, *shared.rglob("*")) if file.is_file())
        for name, file in outputs.items():
            if self._step.source_cache and may_contain(file, os.fsencode(self._step.directory / "sources")):
                raise RuleRunsHere(f"it writes the path of a source file into {name}")
            if self._elsewhere and may_contain(file, os.fsencode(self._elsewhere)):
                raise Misplaced(f"it writes the path of its working directory into {name}", {"needs_own_path": True})

    def _checked_target(self, path: str, target: str, files: set[str]) -> str:
        step = self._step
        if self._elsewhere and f"{target}/".startswith(f"{self._elsewhere}/"):
            target = os.getcwd() + target[len(self._elsewhere) :]
        directory = os.path.dirname(path)
        is_free = is_inside(path) and not os.path.lexists(path) and not os.path.lexists(self._directory / path)
        # Below a link, `..` leads elsewhere than on the worker.
        is_direct = os.path.realpath(directory) == os.path.abspath(directory) or ".." not in target
        is_lasting = target and str(step.directory) not in target
        if not is_free or not is_direct or not is_lasting or is_within(directory, {*self._links, *files}):
            raise RuleRunsHere(f"it creates the link {path}")
        reached = os.path.relpath(os.path.join(directory, target))
        is_plain = target == os.path.normpath(target) and is_within(reached, step.inputs | step.outputs | files)
        if not self._is_trusted and not is_plain:
            raise Misplaced(f"it creates the link {path}", {"stays_in_lab": True})
        return target

    def _takes(self, path: str, is_file: bool, is_link: bool) -> bool:
        """Whether to install this undeclared path. Raises `RunsHere` if the step must not have written it."""
        step = self._step
        if not is_file and not is_link and os.path.isdir(path):
            return False
        text = f"it writes {path}, which is not among its outputs"
        parts = path.lower().split("/")
        exists = os.path.lexists(path)
        if ".git" in parts or parts[0] == ".snakemake" or exists and not (is_file and os.path.isfile(path)):
            raise RuleRunsHere(text)
        is_safe = is_file and is_index(path, step.outputs | step.declared_inputs)
        is_named = path.startswith(self._stems)
        if exists and is_within(path, step.declared_inputs):
            raise RuleRunsHere(f"it changes its input {path}")
        if exists and path not in self.uses.replaced and path not in step.inputs:
            # Two steps have made the same index.
            if is_named and filecmp.cmp(path, self._directory / path, shallow=False):
                return False
            raise NeedsFiles([Need("file", path)])
        if exists:
            is_own = (is_named or is_specific(path, self._job)) and step.stamps.get(path) == stamp_of(path)
            # Other steps may be changing it too.
            if path not in self.uses.replaced and not is_own:
                raise RuleRunsHere(f"it changes {path}, which is not among its outputs")
            is_safe &= path in step.inputs and path.startswith(tuple(f"{output}." for output in step.outputs))
        if not is_safe and not self._is_trusted:
            raise Misplaced(text, {"stays_in_lab": True})
        return True
