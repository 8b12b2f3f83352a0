"""A step is one job of Snakemake, as a command with everything that it needs on a worker."""

from __future__ import annotations

import itertools
import os
import re
from dataclasses import dataclass, field
from pathlib import Path

from mutirao._files._disks import current_stat

# Workers are expected to have their own versions of what is in these.
SYSTEM_DIRECTORIES = ("/usr/", "/bin/", "/sbin/", "/lib/", "/lib64/")

# Programs look for these beside a file or a prefix that they are given.
_INDEXES = [
    *"amb ann bwt pac sa alt 0123 bwt.2bit.64 fai gzi dict bai csi crai tbi idx".split(),  # noqa: SIM905
    *(f"{part}.{kind}" for part in (*"12345678", "rev.1", "rev.2") for kind in ("bt2", "ht2")),
]

# These names get no placeholders.
_OF_TOOLS = re.compile(r"__pycache__|\.snakemake|\.mutirao-.*")

# Where a step finds the script `rule` and its Python packages.
KIT = ".snakemake/mutirao"

# The names in a directory with more entries are sent only to a step that turns out to need them.
_MAX_NAMES = 500


class RunsHere(Exception):
    """The step must run on this machine, and the project is unchanged. The text completes "because ..."."""


class RuleRunsHere(RunsHere):
    """The same, found by trying, so the rule's further steps do not try again."""


class Misplaced(RuleRunsHere):
    """The rule's steps may succeed with these `changes` to their `Placement`."""

    def __init__(self, reason: str, changes: dict[str, bool]) -> None:
        super().__init__(reason)
        self.changes = changes


@dataclass(frozen=True)
class Placement:
    """What attempts have shown about where and how a rule's steps can run."""

    stays_in_lab: bool = False
    # Whether the steps must run at the project's own path, and whether they can.
    needs_own_path: bool = False
    has_own_path: bool = True


@dataclass
class Step:
    """Relative paths start at the working directory, here and on the worker."""

    # Has the command and its settings, and is sent like an input.
    directory: Path
    inputs: set[str]
    outputs: set[str]
    logs: set[str]
    # The directory of the environment that is sent with it: the rule's conda environment, or else the active one.
    environment: str | None = None
    has_active_environment: bool = False
    placement: Placement = Placement()
    stays_in_lab: bool = False
    needs_own_path: bool = False
    # The inputs that its rule declares, and the versions of the others.
    declared_inputs: set[str] = field(default_factory=set)
    stamps: dict[str, tuple[int, ...] | None] = field(default_factory=dict)
    # The directories that exist on the worker besides those above its files, and those that it is known to list.
    directories: set[str] = field(default_factory=set)
    listed: set[str] = field(default_factory=set)
    # Whether it must not succeed without an undeclared file.
    is_checked: bool = True
    # The empty files and directories that stand for those that are not sent. A directory ends with a slash.
    placeholders: set[str] = field(default_factory=set)
    # The directories in which every name is sent or has a placeholder.
    complete: set[str] = field(default_factory=set)
    # Absolute: the outputs outside the project, which the worker writes in place, and the directories that have them.
    shared_outputs: set[str] = field(default_factory=set)
    shared_directories: set[str] = field(default_factory=set)
    # The beginnings of absolute paths that its text mentions. The worker must report any use of them.
    watched: set[str] = field(default_factory=set)
    # The absolute path of Snakemake's source cache, if `directory` has copies from there in `sources`.
    source_cache: str | None = None
    # The stated `tmpdir`, and its place in the project if it has one.
    tmpdir: str | None = None
    relative_tmpdir: str | None = None
    shell: str = "bash"
    # The stated run time, or 0.
    seconds: int = 0
    # Absolute paths at which the worker must see the same files, or just any file.
    in_place: set[str] = field(default_factory=set)
    system_files: set[str] = field(default_factory=set)
    programs: set[str] = field(default_factory=set)
    # The variables that Snakemake sets for it.
    variables: dict[str, str] = field(default_factory=dict)
    # The user's variables whose names are among its words, and those of them that it expands or looks up.
    named_variables: set[str] = field(default_factory=set)
    used_variables: set[str] = field(default_factory=set)
    # Whether it gets the user's `PATH`, for programs that are not sent.
    has_users_path: bool = False
    # Whether it uses the Python that runs Snakemake, and which installed modules it imports.
    uses_python: bool = False
    modules: set[str] = field(default_factory=set)

    @property
    def is_observed(self) -> bool:
        return self.is_checked or bool(self.watched)

    @property
    def has_own_tmpdir(self) -> bool:
        """Whether it states a `tmpdir` that neither is in the project nor contains it."""
        return bool(self.tmpdir and not self.relative_tmpdir and not Path.cwd().is_relative_to(self.tmpdir))

    def has_program(self, name: str) -> bool:
        """Whether its environment has this program."""
        return self.environment is not None and os.path.exists(f"{self.environment}/bin/{name}")


def is_inside(path: str) -> bool:
    return not os.path.isabs(path) and ".." not in Path(path).parts


def is_hidden(path: str) -> bool:
    return any(part.startswith(".") for part in Path(path).parts)


def is_within(path: str, roots: set[str]) -> bool:
    return path in roots or not roots.isdisjoint(map(str, Path(path).parents))


def indexes_of(path: str) -> list[str]:
    """The paths that the known kinds of index files have for this file or prefix."""
    stem = os.path.splitext(path)[0]
    return [f"{stem}.dict", f"{stem}.bai", *(f"{path}.{ending}" for ending in _INDEXES)]


def is_index(path: str, files: set[str]) -> bool:
    """Whether it is a known kind of index for one of these files."""
    return any(path in indexes_of(file) for file in files if path.startswith(os.path.splitext(file)[0]))


def stamp_of(path: str) -> tuple[int, ...] | None:
    """It changes with the file."""
    try:
        found = current_stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def unsent_entries(directory: str, sent: set[str], is_unlimited: bool = False) -> list[str] | None:
    """The paths of the other entries, in which a directory ends with a slash. `None` if there are too many."""
    prefix = "" if directory == "." else f"{directory}/"
    with os.scandir(directory) as entries:
        unsent = (it for it in entries if prefix + it.name not in sent and not _OF_TOOLS.fullmatch(it.name))
        found = list(itertools.islice(unsent, None if is_unlimited else _MAX_NAMES + 1))
    if len(found) > _MAX_NAMES and not is_unlimited:
        return None
    return [f"{prefix}{entry.name}{'/' if entry.is_dir() else ''}" for entry in found]
