"""Applies the program's rule for the files that nobody has named to a workflow.

A withheld file never reaches a neighbour. A step that mentions one, or may have got values from one, stays in the lab.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from mutirao._code._privacy import Reasons, reasons_for

from ._step import Step, is_hidden, is_index, is_within, stamp_of

# Programs read these by themselves. The lab's workers may get them although they are hidden or ignored.
_SETTINGS = {
    *(".Rprofile", "matplotlibrc", ".latexmkrc", ".editorconfig", ".python-version"),
    *(".here", ".gitignore", ".gitkeep", ".snakemake_timestamp"),
}

_IGNORED = {"GIT_IGNORED", "EXCLUDED"}


class Privacy:
    """Paths start at the working directory, or are absolute. Methods raise `ClusterError` if the program fails."""

    def __init__(self, dag: Any) -> None:
        self._dag = dag
        self._job_count = -1
        self._declared: set[str] = set()
        self._outputs: set[str] = set()
        self._known: dict[tuple[str, object], Reasons] = {}
        # The undeclared files that workers have written in this run.
        self.returned: set[str] = set()

    def _follow_jobs(self) -> None:
        # A checkpoint adds jobs.
        if self._job_count != len(self._dag.jobs):
            jobs = list(self._dag.jobs)
            self._outputs = _in_project(path for job in jobs for path in (*job.output, *job.log))
            self._declared = self._outputs | _in_project(path for job in jobs for path in job.input)
            self._job_count = len(jobs)

    def is_declared(self, path: str) -> bool:
        """Whether any step of the workflow declares the path, or a directory above it."""
        self._follow_jobs()
        return is_within(path, self._declared)

    def is_result(self, path: str) -> bool:
        """Whether a step of the workflow writes the path."""
        self._follow_jobs()
        return path in self.returned or is_within(path, self._outputs)

    def reasons(self, paths: Iterable[str]) -> dict[str, Reasons]:
        """For each path, why it must stay in the lab. A file outside the project is judged within its own directory."""
        keys = {path: (path, stamp_of(path)) for path in paths}
        by_base: dict[Path, dict[Path, str]] = {}
        for path in (path for path, key in keys.items() if key not in self._known):
            base = Path(path).parent if os.path.isabs(path) else Path.cwd()
            by_base.setdefault(base, {})[Path(path)] = path
        for base, asked in by_base.items():
            found = reasons_for(base, asked)
            self._known.update((keys[path], found.get(name, {})) for name, path in asked.items())
        return {path: self._known[key] for path, key in keys.items()}

    def why_kept_in_lab(self, step: Step) -> str | None:
        """The first of the step's undeclared files that no neighbour may get. The text completes "because ..."."""
        undeclared = sorted(path for path in step.inputs if not is_within(path, step.declared_inputs))
        for path, reasons in self.reasons(undeclared).items():
            # The workflow has made it from a file that the step names.
            is_own_index = is_index(path, step.declared_inputs) and self.is_result(path)
            if reasons and not (is_own_index and list(reasons) == ["GIT_IGNORED"]):
                return f"it gets {path} without declaring it, and that {next(iter(reasons.values()))}"
        return None

    def unsendable(self, paths: Iterable[str]) -> dict[str, str]:
        """The files that not even the lab's workers get unless a step mentions them. The texts complete "it ..."."""
        found = {path: self._why_unsendable(path, reasons) for path, reasons in self.reasons(paths).items()}
        return {path: why for path, why in found.items() if why}

    def _why_unsendable(self, path: str, reasons: Reasons) -> str | None:
        tolerated = {"RESTRICTED", "OUTSIDE"}
        if path in self.returned or os.path.basename(path) in _SETTINGS and not is_hidden(os.path.dirname(path)):
            tolerated |= {"HIDDEN", *_IGNORED}
        elif self.is_declared(path):
            tolerated |= _IGNORED
        for name, text in reasons.items():
            if name not in tolerated:
                return text
        if not os.path.isfile(path):
            return "is not a regular file"
        return None if os.access(path, os.R_OK) else "cannot be read"


def _in_project(paths: Iterable[str]) -> set[str]:
    project = f"{os.getcwd()}/"
    return {os.path.normpath(path).removeprefix(project) for path in paths} - {"."}
