"""Remembers the undeclared files that a rule's steps have needed, and sends their counterparts with its other steps.

Such files go only to the lab's own workers, and `_privacy` decides which may go at all.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import itertools
import os
import re
import threading
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from ._privacy import Privacy
from ._software import NeedsEnvironment
from ._step import RuleRunsHere, RunsHere, is_hidden, is_within, unsent_entries
from ._survey import Survey

# What a step may well need next is sent too, up to this many files and bytes.
_MAX_GUESSED_FILES = 2000
_MAX_GUESSED_BYTES = 64 << 20

# A file of one step that has fewer bytes goes with all steps of the rule, in case its name is a coincidence.
_MAX_TRIFLE_BYTES = 1 << 20

# Where a wildcard's value may begin and end: `1` is a part of `1.bed` and of `chr1.bed`, but `a` is none of `data`.
_EDGES = ("(?:(?<![A-Za-z0-9])|(?![A-Za-z0-9]))", "(?:(?<![A-Za-z])|(?![A-Za-z]))(?:(?<![0-9])|(?![0-9]))")


class Need(NamedTuple):
    # "file", "directory" for the names in it, "siblings" for the files in it, or "tree" for all that is below it.
    kind: str
    path: str


class NeedsFiles(RunsHere):
    """An attempt has looked for files of this machine that were not sent."""

    def __init__(self, needs: Iterable[Need], listed: Iterable[str] = ()) -> None:
        """The attempt has `listed` these directories, so it may want their other files too."""
        self.needs = sorted(needs)
        self.listed = set(listed)
        super().__init__(f"it uses {self.needs[0].path}, which is not among its inputs")


def _values_of(job: Any) -> dict[str, str]:
    """The texts that distinguish a step from the others of its rule, by names that these share."""
    values = {f"wildcard {name}": str(value) for name, value in job.wildcards_dict.items()}
    for number, path in enumerate(map(os.path.normpath, job.input[:8] if values else ())):
        values[f"input {number}"] = path
        values[f"stem {number}"] = os.path.splitext(path)[0]
    return {name: value for name, value in values.items() if value}


def _patterns(path: str, values: dict[str, str]) -> set[str]:
    """The path with NUL-delimited names in place of the values in it, in each way that may hold for other steps."""
    wildcards = {value: name for name, value in values.items() if name.startswith("wildcard")}
    choices = "|".join(map(re.escape, sorted(wildcards, key=len, reverse=True))) or "(?!)"
    patterns = set()
    for edge in _EDGES:
        patterns.add(re.sub(f"{edge}(?:{choices}){edge}", lambda it: f"\0{wildcards[it[0]]}\0", path))
    for name, value in values.items():
        if not name.startswith("wildcard") and path.startswith(f"{value}."):
            patterns.add(f"\0{name}\0{path[len(value) :]}")
    return patterns - {path}


def is_specific(path: str, job: Any) -> bool:
    """Whether the path has the value of one of the step's wildcards, so that the rule's other steps have their own."""
    return bool(_patterns(path, {name: it for name, it in _values_of(job).items() if name.startswith("wildcard")}))


class Repairs:
    """Those of one rule. Its steps call from their own threads."""

    def __init__(self, privacy: Privacy) -> None:
        self._privacy = privacy
        self._lock = threading.Lock()
        # Their paths may be patterns.
        self._needs: set[Need] = set()
        self._times_needed: collections.Counter[str] = collections.Counter()

    def learn(self, job: Any, reason: NeedsFiles, own: set[Need]) -> None:
        """Adds to the step's `own` needs, and to those of the rule. Raises `RunsHere` if that would not help."""
        needs = set(reason.needs)
        if needs <= own:
            raise RuleRunsHere(str(reason))
        for path, why in self._privacy.unsendable(_project_files(reason.needs)).items():
            text = f"it uses {path}, which is not among its inputs, and is not sent because it {why}"
            raise (RunsHere if is_specific(path, job) else RuleRunsHere)(text)
        earlier = {os.path.dirname(need.path) for need in own if need.kind == "file"} | reason.listed
        for directory in earlier & {os.path.dirname(need.path) for need in needs - own if need.kind == "file"}:
            if directory and not os.path.isabs(directory):
                needs.add(Need("siblings", directory))
        own |= needs
        values = _values_of(job)
        with self._lock:
            for need in needs:
                patterns = _patterns(need.path, values)
                self._needs.update(Need(need.kind, pattern) for pattern in patterns)
                self._times_needed[need.path] += 1
                is_trifle = need.kind == "file" and _size([need.path]) < _MAX_TRIFLE_BYTES
                if is_trifle or self._times_needed[need.path] > 1 or not is_specific(need.path, job):
                    self._needs.add(need)

    def apply(self, job: Any, survey: Survey, own: set[Need]) -> None:
        """Adds what the step will probably need to it. Raises `RunsHere`."""
        step = survey.step
        values = _values_of(job)
        with self._lock:
            learned = list(self._needs)
        needs = {Need(kind, re.sub("\0(.*?)\0", lambda it: values.get(it[1], ""), path)) for kind, path in learned}
        named = set(step.inputs)
        before = (len(named), len(step.directories), len(step.listed))
        guessed = self._earlier_side_files(job, survey)
        unsendable = self._privacy.unsendable(filter(os.path.isfile, _project_files(needs | own)))
        for kind, path in sorted(needs | own):
            if kind == "file":
                if os.path.isfile(path) and path not in unsendable:
                    survey.add_input(path)
            elif os.path.isdir(path):
                step.directories.add(path)
                if kind != "directory":
                    step.listed.add(path)
                    guessed += self._guess(path, kind == "tree", survey)
        for path in guessed:
            _add_guess(path, survey)
        # The added scripts have brought the files that they name.
        step.inputs -= self._privacy.unsendable(step.inputs - named).keys()
        step.stays_in_lab |= before != (len(step.inputs), len(step.directories), len(step.listed))

    def _sendable(self, files: list[str]) -> list[str]:
        unsendable = self._privacy.unsendable(files)
        return [path for path in files if path not in unsendable]

    def _earlier_side_files(self, job: Any, survey: Survey) -> list[str]:
        """The undeclared files named after the step's outputs. Many programs look for a file before they replace it."""
        step = survey.step
        stems = [stem for path in step.outputs if is_specific(stem := os.path.splitext(path)[0], job)]
        starts = (*(f"{path}." for path in step.outputs), *(stem + mark for stem in stems for mark in "._"))
        directories = {os.path.dirname(path) or "." for path in step.outputs}
        found = (path for directory in directories for path in unsent_entries(directory, step.inputs) or ())
        files = [path for path in found if path.startswith(starts) and not self._privacy.is_declared(path)]
        files = self._sendable(list(filter(os.path.isfile, files)))
        return files if _size(files) <= _MAX_GUESSED_BYTES else []

    def _guess(self, top: str, is_recursive: bool, survey: Survey) -> list[str]:
        paths = list(itertools.islice(_walk(top, is_recursive), _MAX_GUESSED_FILES + 1))
        if top == "." or len(paths) > _MAX_GUESSED_FILES:
            return []
        survey.step.directories.update(filter(os.path.isdir, paths))
        files = [path for path in filter(os.path.isfile, paths) if not is_within(path, survey.step.inputs)]
        files = self._sendable(files)
        # A directory of which the workflow declares nothing is usually one index or database, even if it is large.
        is_one_thing = not is_recursive and not any(map(self._privacy.is_declared, paths))
        return files if is_one_thing or _size(files) <= _MAX_GUESSED_BYTES else []


def _project_files(needs: Iterable[Need]) -> list[str]:
    return [path for kind, path in needs if kind == "file" and not os.path.isabs(path)]


def _add_guess(path: str, survey: Survey) -> None:
    """Leaves out a script that needs more than project files. If the step does use it, that is found again."""
    step = survey.step
    before = {name: copy.copy(value) for name, value in vars(step).items()}
    try:
        survey.add_input(path)
        if all(vars(step)[name] == before[name] for name in ("named_variables", "in_place")):
            return
    except NeedsEnvironment:
        raise
    except RunsHere:
        pass
    vars(step).update(before)


def _walk(directory: str, is_recursive: bool) -> Iterator[str]:
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            path = os.path.normpath(entry.path)
            if not entry.is_dir():
                yield path
            elif is_recursive and entry.name != "__pycache__":
                yield path
                if not entry.is_symlink() and not is_hidden(entry.name):
                    yield from _walk(path, True)


def _size(files: Iterable[str]) -> int:
    size = 0
    for path in files:
        with contextlib.suppress(OSError):
            size += os.path.getsize(path)
    return size
