"""`software=` and `conda=` of one executor. The program collects the bundle, which is sent beside the kit."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path

from .._cluster._bridge import Fields
from .._cluster._keywords import with_keywords
from .._cluster._program import program
from .._console import inform, note
from .._errors import SetupError
from . import _installed, _packages


class Environment:
    def __init__(self, file: str, solve_again: bool, is_conda_file: bool = True, root: str = "") -> None:
        """Collects the software for this version of Python, or takes the cached bundle. Raises `SetupError`.

        `root`: that of the project, if calls have it.
        """
        options = [f"--python={_packages.VERSION}", *([] if is_conda_file else [f"--interpreter={sys.executable}"])]
        options += [f"--project={root}"] if root else []
        solved = collect("conda" if is_conda_file else "software", file, solve_again, *options)
        self._file = file
        self.bundle = Path(solved["PATH"])
        self.id: str = solved["CONDA"]["id"]
        self.needs: list[str] = solved["NEEDS"]
        # The installed environment that it reproduces, if any.
        self.directory: str | None = solved.get("ENVIRONMENT")

    def own_variables(self) -> set[str]:
        """The names of those that the caller's must not replace."""
        path = self.bundle / "variables.json"
        return {"CONDA_PREFIX", "VIRTUAL_ENV", *(json.loads(path.read_bytes()) if path.exists() else ())}

    def lacks(self, wheels: list[Path], packages: list[str], requirements: Path | None) -> list[Path]:
        """Leaves out the wheels that are mere dependencies, and would hide a package of the environment."""
        lines = [*packages, *(requirements.read_text("utf-8-sig", "replace").splitlines() if requirements else [])]
        dependencies = {name for wheel in wheels for name in _required_by(wheel)} - set(map(_name_in, lines))
        present = self._python_packages()
        lacking = []
        for wheel in wheels:
            name, version = _release_of(wheel)
            if name not in dependencies or name not in present:
                lacking.append(wheel)
            elif present[name] != version:
                note(f"calls use {name} {present[name]} of {self._file}; to send {version}, name it in packages=")
        return lacking

    def _python_packages(self) -> dict[str, str]:
        """The versions, by the names that pip probably has for them."""
        versions = {}
        archives = self.bundle / "explicit.txt"
        for archive in archives.read_text().split() if archives.exists() else ():
            name, version, build = archive.rsplit("-", 2)
            # Others, such as tzdata, only share their name with a package of Python.
            if "py" in build:
                for alias in (name, re.sub("^python-|^py(?=torch$)|-(base|core|python)$", "", name)):
                    versions[_name_in(alias)] = version
        versions.update(map(_release_of, self.bundle.glob("wheels/*.whl")))
        return versions


def is_running(path: str | os.PathLike[str]) -> bool:
    """Whether it is the environment of this program."""
    return os.path.isdir(path) and os.path.samefile(path, sys.prefix)


def has_editable_in(root: str) -> bool:
    """Whether this program has an editable package with its sources in this project, if there is one."""
    projects = (package.project for package in _installed.packages().values())
    return bool(root) and any(project and project.is_relative_to(root) for project in projects)


def spellings_of(file: str | os.PathLike[str]) -> set[str]:
    """By these, an executor inside a call recognises the file, which its worker may lack."""
    whole = os.path.abspath(file)
    return {f"conda={path}" for path in (os.path.normpath(file), whole, whole.removeprefix(os.getcwd() + os.sep))}


def collect(tool: str, file: str, again: bool, *options: str, reword: Callable[[str], str] = with_keywords) -> Fields:
    """Makes the bundle with `mutirao tool conda` or `software`, and shows the progress. Raises `SetupError`."""
    command = [program(), "tool", tool, *options, *(["--solve-again"] if again else []), "--", file]
    error: list[str] = []
    answer = ""
    # A notebook shows only what passes through `sys.stderr`.
    with subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
    ) as solver:
        assert solver.stdout
        try:
            for line in solver.stdout:
                if error or line.startswith("error: "):
                    error.append(line)
                elif line.startswith('{"'):
                    answer = line
                elif line.strip():
                    tell = note if line.startswith("warning:") else inform
                    tell(reword(line.rstrip().removeprefix("note: ")))
        except BaseException:
            solver.terminate()
            raise
    if solver.returncode != 0:
        words = reword("".join(error).removeprefix("error: ").strip())
        raise SetupError(words or f"collecting {file} failed with exit code {solver.returncode}; nothing was submitted")
    return dict(json.loads(answer))


def _name_in(requirement: str) -> str:
    """For a path, it is that of the last part."""
    start = re.split(r"[^\w./\\-]", requirement.strip().removeprefix("-e "))[0]
    return re.sub(r"[-_.]+", "-", Path(start).name).lower()


def _release_of(wheel: Path) -> tuple[str, str]:
    name, version, _ = wheel.name.split("-", 2)
    return _name_in(name), version


def _required_by(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        paths = [path for path in archive.namelist() if re.fullmatch(r"[^/]+\.dist-info/METADATA", path)]
        metadata = b"".join(map(archive.read, paths)).decode(errors="replace")
    return set(map(_name_in, re.findall(r"(?m)^Requires-Dist: (.*)", metadata))) - {_release_of(wheel)[0]}
