"""Decides which software a rule's steps get, from what they turn out to start.

A step first travels light: it gets only the Python packages that it imports, so that neighbours can run it too. If that
is not enough, it gets the whole active environment. If that cannot be sent, it needs a worker that sees the programs
where they are on this machine.
"""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
import sys
from typing import NamedTuple

from ._step import SYSTEM_DIRECTORIES, RuleRunsHere, RunsHere, is_hidden, is_inside


class StartedProgram(RunsHere):
    """A step has started a program of this machine that nothing in its text had shown."""

    def __init__(self, name: str) -> None:
        super().__init__(f"a worker does not have your version of {name}")
        self.name = name


class NeedsEnvironment(RuleRunsHere):
    """A step cannot run on a worker without the active environment at `prefix`."""

    def __init__(self, reason: str, prefix: str) -> None:
        super().__init__(reason)
        self.prefix = prefix


class UnusableSoftware(RuleRunsHere):
    """A step's software cannot be sent, or no worker can install or run it."""


class RuleSoftware(NamedTuple):
    """What is known about the software of one rule."""

    started: frozenset[str] = frozenset()
    # The active environment that its steps get.
    environment: str | None = None
    may_send: bool = True

    def revised(self, reason: RunsHere) -> RuleSoftware:
        """What to try next. It is unchanged if other software would not help."""
        if isinstance(reason, StartedProgram):
            return self._replace(started=self.started | {reason.name})
        if isinstance(reason, NeedsEnvironment) and self.may_send and not self.environment:
            return self._replace(environment=reason.prefix)
        if isinstance(reason, UnusableSoftware) and self.environment:
            return self._replace(environment=None, may_send=False)
        return self


def active_environment_of(program: str) -> str | None:
    """The active venv or conda environment in whose `bin` this program is."""
    prefix = os.path.dirname(os.path.dirname(program))
    active = filter(None, (os.environ.get("VIRTUAL_ENV"), os.environ.get("CONDA_PREFIX"), sys.prefix))
    return os.path.realpath(prefix) if _is_environment(prefix) and any(is_same(prefix, it) for it in active) else None


def _is_environment(prefix: str) -> bool:
    return any(os.path.exists(os.path.join(prefix, marker)) for marker in ("pyvenv.cfg", "conda-meta"))


@functools.cache
def project_path(search_path: str) -> dict[str, str]:
    """The entries that have the project's own programs, each with its relative path. Steps get these as files."""
    found = {}
    for entry in search_path.split(os.pathsep):
        relative = os.path.relpath(os.path.realpath(entry))
        is_ordinary = is_inside(relative) and not is_hidden(relative) and os.path.isdir(relative)
        if is_ordinary and not _is_environment(os.path.dirname(relative)):
            found[entry] = relative
    # On a worker they come first, which must not change what a name means.
    programs = (shutil.which(name, path=search_path) for it in found.values() for name in os.listdir(it))
    return found if all(is_in_project_path(program, found) for program in programs if program) else {}


def is_in_project_path(program: str, entries: dict[str, str]) -> bool:
    return any(is_same(os.path.dirname(program), entry) for entry in entries)


def has_other_path(before: str, now: str) -> bool:
    """Whether two values of `PATH` differ in more than the project's own entries."""
    own = project_path(now)
    first, second = ([entry for entry in path.split(os.pathsep) if entry not in own] for path in (before, now))
    return first != second


def in_words_of_snakemake(message: str) -> str:
    """Replaces the options that a message about an environment recommends."""
    message = message.replace("send them with --input", "declare them as inputs of the rule")
    return message.replace("with --env", "with `envvars:`")


def is_same(one: str, other: str) -> bool:
    return os.path.realpath(one) == os.path.realpath(other)


def without_python(reason: str) -> RunsHere:
    """The exception for a step that cannot use a worker's Python in place of Snakemake's."""
    prefix = active_environment_of(sys.executable)
    return NeedsEnvironment(reason, prefix) if prefix else RuleRunsHere(reason)


@functools.cache
def private_programs(search_path: str) -> frozenset[str]:
    """The names that a shell finds outside the system's directories. The shells themselves always come from workers."""
    places: dict[str, str] = {}
    for directory in reversed(search_path.split(os.pathsep)):
        if os.path.isabs(directory) and os.access(directory, os.R_OK | os.X_OK) and os.path.isdir(directory):
            paths = (os.path.join(directory, name) for name in os.listdir(directory))
            places.update((os.path.basename(path), path) for path in paths if os.access(path, os.X_OK))
    names = (name for name, path in places.items() if not path.startswith(SYSTEM_DIRECTORIES) and os.path.isfile(path))
    return frozenset(names) - {"bash", "sh"}


@functools.cache
def prefix_of(address: str) -> str:
    """The directory of a rule's conda environment, which the rule may have given by name. Raises `RuleRunsHere`."""
    if os.path.isdir(os.path.join(address, "conda-meta")):
        return os.path.abspath(address)
    command = [os.environ.get("CONDA_EXE", "conda"), "run", "--name", address, "printenv", "CONDA_PREFIX"]
    prefix = subprocess.run(command, capture_output=True, text=True).stdout.strip()
    if not os.path.isdir(prefix):
        raise RuleRunsHere(f"conda does not find its environment {address}")
    return prefix
