"""Decides which project files the lab's own workers may get although the step does not name them."""

from __future__ import annotations

import functools
import os
import re
from pathlib import Path
from typing import Any

from ._step import is_hidden, is_inside, is_within

# Programs read these by themselves. They may be sent although they are hidden or ignored.
_SETTINGS = {
    *(".Rprofile", "matplotlibrc", ".latexmkrc", ".editorconfig", ".python-version"),
    *(".here", ".gitignore", ".gitkeep", ".snakemake_timestamp"),
}

_CREDENTIAL_NAME = re.compile(
    r"(?i)(^|[^a-z])(secrets?|token|credentials?|passwords?|passwd|api.?key|netrc|Renviron|id_(rsa|dsa|ecdsa|ed25519))"
    r"($|[^a-z])|\.(env|pem|key|p12|pfx|ngc)$"
)
# A private key, a JSON web token such as the lab's, or the lab's secret.
_CREDENTIAL_TEXT = re.compile(rb"PRIVATE KEY-----|eyJ[\w-]+\.eyJ[\w-]+\.[\w-]+|\A[0-9a-f]{64}\s*\Z")
_MAX_CREDENTIAL_BYTES = 16 << 10


class Privacy:
    def __init__(self, dag: Any) -> None:
        self._dag = dag
        self._job_count = -1
        self._declared: set[str] = set()
        # The undeclared files that workers have written in this run.
        self.returned: set[str] = set()

    def is_declared(self, path: str) -> bool:
        """Whether any step of the workflow declares the path, or a directory above it."""
        # A checkpoint adds jobs.
        if self._job_count != len(self._dag.jobs):
            jobs = list(self._dag.jobs)
            paths = {os.path.normpath(path) for job in jobs for path in (*job.input, *job.output, *job.log)}
            project = f"{os.getcwd()}/"
            self._declared = {path.removeprefix(project) for path in paths} - {"."}
            self._job_count = len(jobs)
        return is_within(path, self._declared)

    def why_withheld(self, path: str) -> str | None:
        """For a file of the project. The text completes "it ..."."""
        if may_hold_credentials(path):
            return "may hold credentials"
        for name in _names_of(path):
            directory, last = os.path.split(re.sub(r"^(\.\./)+", "", name))
            is_setting = last in _SETTINGS
            if path in self.returned:
                continue
            if is_hidden(directory) or is_hidden(last) and not is_setting:
                return "is hidden"
            if is_inside(name) and not is_setting and not self.is_declared(name) and (file := _ignore_file_of(name)):
                return f"is listed in {file}"
        if not os.path.isfile(path):
            return "is not a regular file"
        return None if os.access(path, os.R_OK) else "cannot be read"


def may_hold_credentials(path: str) -> bool:
    if any(map(_CREDENTIAL_NAME.search, _names_of(path))):
        return True
    try:
        is_small = os.path.isfile(path) and os.path.getsize(path) <= _MAX_CREDENTIAL_BYTES
        return is_small and bool(_CREDENTIAL_TEXT.search(Path(path).read_bytes()))
    except OSError:
        return False


def _names_of(path: str) -> set[str]:
    return {path, os.path.relpath(os.path.realpath(path))}


def _ignore_file_of(path: str) -> str | None:
    """The file whose patterns exclude the path, if any."""
    project = Path.cwd()
    repository = next((it for it in (project, *project.parents) if (it / ".git").exists()), project)
    # Whether the project as a whole is ignored says nothing about its files.
    for part in reversed([project / path, *(project / path).parents][: len(Path(path).parts)]):
        directories = [it for it in part.parents if it.is_relative_to(repository)]
        of_git = [*((it, it / ".gitignore") for it in directories), (repository, repository / ".git/info/exclude")]
        for files in of_git, [(it, it / ".mutiraoignore") for it in directories]:
            matches = (
                None if is_negated else file
                for directory, file in files
                for is_negated, pattern in reversed(_patterns_in(file))
                if pattern.fullmatch(f"{part.relative_to(directory)}{'/' if part.is_dir() else ''}")
            )
            if file := next(matches, None):
                return os.path.relpath(file)
    return None


@functools.cache
def _patterns_in(file: Path) -> list[tuple[bool, re.Pattern[str]]]:
    """Those of a file in the format of `.gitignore`, for paths in which only a directory ends with a slash."""
    wildcards = {"**/": "(?:.*/)?", "/**": "/.+", "*": "[^/]*", "?": "[^/]"}

    def translate(token: str) -> str:
        if len(token) > 2 and token[0] == "[":
            return "[" + re.sub("^!", "^", token[1:-1]).replace("[", r"\[") + "]"
        return wildcards.get(token) or re.escape(token[-1])

    patterns = []
    for line in file.read_text("utf-8-sig", "surrogateescape").splitlines() if file.is_file() else ():
        text = re.sub(r"(?<!\\)\s+$", "", line).removeprefix("!")
        if text and not line.startswith("#"):
            name = text.removesuffix("/")
            tokens = re.findall(r"(?<![^/])\*\*/|/\*\*$|\[[^]]+\]|\\.|.", name.removeprefix("/"))
            expression = ("" if "/" in name else "(?:.*/)?") + "".join(map(translate, tokens))
            try:
                pattern = re.compile(f"{expression}(?<!/)/{'' if text.endswith('/') else '?'}", re.DOTALL)
            except re.error:
                # An invalid range matches nothing in Git either.
                continue
            patterns.append((line.startswith("!"), pattern))
    return patterns
