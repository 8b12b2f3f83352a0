"""A step is one job of Snakemake, as a command with everything that it needs on a worker."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path

# Workers are expected to have their own versions of what is in these.
SYSTEM_DIRECTORIES = ("/usr/", "/bin/", "/sbin/", "/lib/", "/lib64/")


class RunsHere(Exception):
    """The step must run on this machine, and the project is unchanged. The text completes "because ..."."""


class RuleRunsHere(RunsHere):
    """The same, found by trying, so the rule's further steps do not try again."""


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
    shell: str = "bash"
    # The stated run time, or 0.
    seconds: int = 0
    # Absolute paths at which the worker must see the same files, or just any file.
    in_place: set[str] = field(default_factory=set)
    system_files: set[str] = field(default_factory=set)
    programs: set[str] = field(default_factory=set)
    # Those that anybody may see, and the names of those that stay in the lab.
    variables: dict[str, str] = field(default_factory=dict)
    private_variables: set[str] = field(default_factory=set)
    # Whether it uses the Python that runs Snakemake, and which installed modules it imports.
    uses_python: bool = False
    modules: set[str] = field(default_factory=set)
    # Python lists these directories for its imports.
    import_path: set[str] = field(default_factory=set)
    # Whether it may use a program that passes over symbolic links without following them.
    skips_links: bool = False

    def has_program(self, name: str) -> bool:
        """Whether its environment has this program."""
        return self.environment is not None and os.path.exists(f"{self.environment}/bin/{name}")


def is_inside(path: str) -> bool:
    return not os.path.isabs(path) and ".." not in Path(path).parts


def is_hidden(path: str) -> bool:
    return any(part.startswith(".") for part in Path(path).parts)


def is_within(path: str, roots: set[str]) -> bool:
    return path in roots or not roots.isdisjoint(map(str, Path(path).parents))
