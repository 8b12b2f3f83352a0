"""Reads commands and scripts for what they need beyond their declared inputs, and adds it to the step.

It raises `RunsHere` for what no worker can have. The worker notices the project files and the programs that it misses,
and whether the step uses the other paths that it mentions.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ._software import NeedsEnvironment, active_environment_of, is_in_project_path, is_same, project_path
from ._step import SYSTEM_DIRECTORIES, Misplaced, RunsHere, Step, indexes_of, is_hidden, is_inside, is_within

_ON_EVERY_MACHINE = re.compile(r"/tmp/?$|/dev/(?!shm/)|/proc/|/sys/")

# These act on this machine, or with its user's settings and keys.
_PERSONAL = {"git", "ssh", "scp", "sudo", "docker", "podman", "sbatch", "srun", "conda", "mamba", "pip", "snakemake"}

_ABSOLUTE = re.compile(r"""/(?:(?<![\w.}$)/*\]-]/)|(?<=\s-\w/)|(?<=:/{3}))\w[^\s'"`;|&<>(),:\\]*""")
_HOME = re.compile(r"""(?<![\w./])~\w*/[^\s'";]*|\bcd +~|expanduser|\.home\(\)""")
_PARENT = re.compile(
    r"""(?<![\w./])\.\./[^\s'";]*|\bcd +\.\.[./]*|["']\.\.["']|(?:\$\{?PWD\}?|\$\(pwd\)|`pwd`)"?/\.\.[^\s'";]*"""
)
_PROGRAM = re.compile(
    r"(?:^|[;|&(`\n]|\{ )\s*(?:(?:if|then|do|else|while|!|time|env|exec|nice|nohup|timeout|xargs|parallel|which|type"
    r"|command|-\S+|\d\w*|\w+=[^\s(`;]*) +)*([A-Za-z][\w.+-]*)(?![^\s;|&)`<>])"
)
_STRING = re.compile(r'''"""(.*?)"""|"([^"\n]*)"|'([^'\n]*)\'''', re.DOTALL)
_IMPORT = re.compile(r"""(?m)(?:^|[;:"'])\s*(?:from +([\w.]+) +import|import +([\w., ]+))""")

# Each machine has its own value, or Snakemake sets it.
_NOT_SENT = re.compile(r"_|TE?MP(DIR)?|HOSTNAME|PATH|CONDA_PREFIX|CUDA_VISIBLE_DEVICES|\w+_THREADS|LANG|LC_\w+|TZ")

# A larger input is taken for data, which names no further files.
_MAX_TEXT_BYTES = 256 << 10


class Survey:
    def __init__(self, step: Step, generated: set[str], may_send_environment: bool, source_cache: str) -> None:
        """A neighbour may have written the `generated` inputs, so the files that these name are never sent."""
        self._may_send_environment = may_send_environment
        self.step = step
        self._generated = generated
        self._project = os.getcwd()
        self._source_cache = source_cache
        self._in_project = re.compile(rf"""(?<![\w.+])({re.escape(self._project)})(?![\w.+-])([^\s'"`;|&<>(),:]*)""")
        # Whether the paths that are being read come from a shell command, in which a worker can replace them.
        self.is_in_command = False

    def commands(self, command: str) -> tuple[str, str]:
        """The command at the project's path, and that for other workers, in which `rule` puts its own directory."""
        sources = f"{self._project}/{self.step.directory}/sources"
        command = command.replace(self._source_cache, sources) if self.step.source_cache else command
        has_own_path = self.step.placement.has_own_path
        return command, self._in_project.sub(r"@MUTIRAO_WORK@\2", command) if has_own_path else command

    def moved(self, value: Any) -> Any:
        """Takes an input or a parameter of a script. A result of `workflow.source_path` becomes that of its copy."""
        if not isinstance(value, str) or not self._is_source(value):
            return value
        self._add_source(value)
        self.step.needs_own_path = True
        return value.replace(self._source_cache, f"{self._project}/{self.step.directory}/sources", 1)

    def _is_source(self, path: str) -> bool:
        """Whether the step can get a copy of this file from Snakemake's source cache."""
        is_quotable = not self.is_in_command or shlex.quote(self._project) == self._project
        is_usable = self.step.placement.has_own_path and is_quotable
        return is_usable and path.startswith(f"{self._source_cache}/") and os.path.isfile(path)

    def finish(self) -> None:
        step = self.step
        if step.placement.needs_own_path:
            self._need_own_path("it depends on the project's path, which no worker can provide")
        if step.placement.has_own_path and any(Path(path).is_relative_to(self._project) for path in step.in_place):
            # The step's own copy of the project would hide them.
            raise Misplaced("it uses programs or hidden files in the project", {"has_own_path": False})

    def _need_own_path(self, reason: str) -> None:
        if not self.step.placement.has_own_path:
            raise RunsHere(reason)
        self.step.needs_own_path = True

    def locate(self, path: str) -> str:
        """The path in the step's copy of the project if it leads there, and otherwise the absolute one."""
        if is_inside(path):
            return os.path.normpath(path)
        reason = f"it uses {path}, which is not below the working directory"
        absolute = os.path.abspath(path)
        if os.path.realpath(absolute) != os.path.realpath(path):
            raise RunsHere(f"it uses {path}, which leaves a link through `..`")
        if os.path.isabs(path) and not (self.step.placement.has_own_path and self._in_project.match(path)):
            return absolute
        spelled = path.removeprefix(self._project).lstrip("/") if os.path.isabs(path) else path
        if not is_inside(os.path.normpath(spelled)) or os.path.isabs(path) and not self.is_in_command:
            self._need_own_path(reason)
        for passed in re.finditer(r"/\.\.(?![^/])", spelled):
            directory = os.path.normpath(spelled[: passed.start()])
            if is_inside(directory):
                self.step.directories.add(directory)
        relative = os.path.relpath(absolute)
        return relative if is_inside(relative) else absolute

    def add_output(self, path: str, paths: set[str]) -> None:
        if os.path.lexists(path):
            raise RunsHere(f"it updates {path}")
        path = self.locate(path)
        if os.path.isabs(path):
            self.step.shared_outputs.add(path)
            self.step.shared_directories.add(os.path.dirname(path))
        else:
            paths.add(path)

    def set_tmpdir(self, path: str) -> None:
        self.step.tmpdir = os.path.abspath(path)
        if is_inside(relative := os.path.relpath(path)):
            self.step.relative_tmpdir = relative
            self.step.directories.add(relative)
        elif self.step.tmpdir != "/tmp":
            self.step.stays_in_lab = True

    def _add_source(self, path: str) -> None:
        """Takes a result of `workflow.source_path`."""
        self.step.source_cache = self._source_cache
        sources = self.step.directory / "sources"
        # A path such as `rules/../scripts/a.py` needs each directory that it passes.
        for passed in (os.path.relpath(directory, self._source_cache) for directory in Path(path).parents):
            if is_inside(passed):
                (sources / passed).mkdir(parents=True, exist_ok=True)
        copy = sources / os.path.relpath(path, self._source_cache)
        if not copy.exists():
            shutil.copy2(path, copy)
            if copy.stat().st_size <= _MAX_TEXT_BYTES:
                self._read_file(copy)

    def add_input(self, path: str, is_declared: bool = False) -> None:
        spelled = path
        path = self.locate(path)
        if path == ".":
            raise RunsHere("its input is the working directory itself")
        if self._is_source(path):
            return self._add_source(spelled)
        if is_declared and not os.path.isabs(path):
            self.step.declared_inputs.add(path)
        paths = self.step.in_place if os.path.isabs(path) else self.step.inputs
        if path in paths:
            return
        paths.add(path)
        self._add_indexes(path)
        if os.path.isdir(path):
            above = (directory / ".mutiraoignore" for directory in Path(path).parents)
            if any(map(Path.exists, above)) or any(Path(path).rglob(".mutiraoignore")):
                raise RunsHere(f".mutiraoignore may exclude files in {path}")
        elif os.path.isfile(path) and os.path.getsize(path) <= _MAX_TEXT_BYTES:
            self._read_file(Path(path))

    def _add_indexes(self, path: str) -> None:
        beside = filter(os.path.isfile, indexes_of(path))
        (self.step.in_place if os.path.isabs(path) else self.step.inputs).update(beside)

    def _read_file(self, path: Path) -> None:
        was_in_command = self.is_in_command
        self.is_in_command = False
        try:
            self._read_content(path, os.fsdecode(path.read_bytes()))
        finally:
            self.is_in_command = was_in_command

    def _read_content(self, path: Path, text: str) -> None:
        interpreter = re.match(r"#! *(?:/usr/bin/env +)?(\S+)", text)
        is_own = str(path) not in self._generated
        if is_own and interpreter:
            self.read_shell(interpreter[1])
            suffix = ".py" if "python" in interpreter[1] else ".sh" if interpreter[1].endswith("sh") else ""
            self.read_source(text, suffix, str(path.parent))
        elif is_own and path.suffix in (".py", ".sh", ".R", ".r", ".jl", ".pl", ".rb", ".awk"):
            self.read_source(text, path.suffix, str(path.parent))
        elif "\0" not in text:
            if is_own:
                self._name_variables(text)
            if self.step.placement.has_own_path and self._in_project.search(text):
                self.step.needs_own_path = True
                text = self._in_project.sub("", text)
            for named in filter(os.path.exists, set(_ABSOLUTE.findall(text) + re.findall(r"\.\./[\w./-]+", text))):
                if not named.startswith(SYSTEM_DIRECTORIES) and not _ON_EVERY_MACHINE.match(named):
                    if not os.path.isabs(named):
                        self._need_own_path(f"its input {path} names {named}")
                    self.step.watched.add(os.path.abspath(named))

    def read_values(self, value: object) -> None:
        """Takes parameters or a configuration."""
        if isinstance(value, (dict, list, tuple, set)):
            for item in value.values() if isinstance(value, dict) else value:
                self.read_values(item)
        elif isinstance(value, (str, os.PathLike)):
            self._read(f'"{value}"')
        else:
            # Its class is needed to unpickle it, and a table of pandas may hold paths.
            self.add_imports([type(value).__module__], [])
            if hasattr(value, "to_dict"):
                self.read_values(value.to_dict())

    def read_shell(self, text: str) -> None:
        self._read(text)
        self._add_programs(text)
        if "python" in text:
            self.add_imports([*_imports_in(text), *re.findall(r"python\S* +-m +(\w+)", text)], ["."])

    def read_source(self, text: str, suffix: str, directory: str | None) -> None:
        """`directory` has the script, unless it comes from the web."""
        text = re.sub(r"(?m)^\s*#.*", "", text)
        if suffix == ".sh":
            return self.read_shell(text)
        self._read(text, directory)
        if suffix == ".py":
            self.add_imports(_imports_in(text), [directory] if directory else [])
        if re.search(r"subprocess|\b(system2?|shell|popen|which)\(", text):
            for string in _STRING.findall(text):
                self._add_programs("".join(string))

    def _read(self, text: str, directory: str | None = None) -> None:
        if home := _HOME.search(text):
            raise RunsHere(f"it uses {home[0]}, which may point outside the working directory")
        if parents := _PARENT.findall(text):
            self._need_own_path(f"it uses {parents[0]}, which may point outside the working directory")
            levels = "".join(parents).count("..")
            self.step.watched.add(os.path.abspath("../" * levels).rstrip("/") + "/")
        if self.step.placement.has_own_path:
            for path in set(map("".join, self._in_project.findall(text))):
                self._add_of_project(path)
            text = self._in_project.sub("", text)
        for path in set(_ABSOLUTE.findall(text)):
            self._add_absolute(path)
        for word in {*re.findall(r"[\w.+@%/-]+", text), *map("".join, _STRING.findall(text))}:
            for path in {os.path.normpath(word), os.path.normpath(os.path.join(directory or "", word))}:
                if is_inside(path) and not is_hidden(path):
                    self._add_named(path)
        names = set(re.findall(r"""(?:\$\{?|ENV\{|["'])(\w+)""", text)).intersection(os.environ)
        if "PWD" in names:
            self._need_own_path("it uses $PWD, which is specific to this machine")
            # As in `$(dirname $PWD)`.
            self.step.watched.add(os.path.join(os.path.dirname(self._project), ""))
        self.step.used_variables.update(name for name in names - {"PWD"} if not _NOT_SENT.fullmatch(name))
        self._name_variables(text)

    def _name_variables(self, text: str) -> None:
        names = set(re.findall(r"\w+", text)).intersection(os.environ)
        self.step.named_variables.update(name for name in names - {"PWD"} if not _NOT_SENT.fullmatch(name))

    def _add_named(self, path: str) -> None:
        if os.path.isfile(path):
            self.add_input(path)
        elif os.path.isdir(path):
            self.step.directories.add(path)
        elif "/" in path:
            self._add_indexes(path)

    def _add_of_project(self, path: str) -> None:
        """Takes an absolute path that begins with the project's."""
        located = self.locate(path)
        if os.path.isabs(located):
            self._add_absolute(located)
        elif not is_hidden(located):
            self._add_named(located)
        elif os.path.isfile(located) and not is_within(located, {*self.step.inputs, str(self.step.directory)}):
            self.step.in_place.add(os.path.abspath(located))

    def _add_absolute(self, path: str) -> None:
        step = self.step
        # Patterns of sed and awk look like paths too.
        if not os.path.exists("/" + path.split("/")[1]) or _ON_EVERY_MACHINE.match(path):
            return
        if path.startswith(SYSTEM_DIRECTORIES) and os.path.exists(path):
            step.system_files.add(path)
        elif self._is_source(path) and not self.is_in_command:
            # Nothing can put the path of a copy in its place.
            step.in_place.add(path)
        elif os.path.isfile(path):
            self.add_input(path)
        elif path != step.tmpdir and not is_within(os.path.normpath(path), step.in_place | step.shared_directories):
            # A variable or a wildcard may complete it.
            step.watched.add(re.split(r"[$*?%{\[]", path)[0])

    def _add_programs(self, text: str) -> None:
        for name in set(_PROGRAM.findall(re.sub(r"(?<!sh -c )'[^']*'", "''", text).replace("sh -c '", ";"))):
            self.add_program(name)

    def add_program(self, name: str) -> None:
        path = shutil.which(name)
        if name == "module" and "MODULESHOME" in os.environ or f"BASH_FUNC_{name}%%" in os.environ:
            raise RunsHere(f"it calls the shell function {name}")
        if path and name in _PERSONAL:
            raise RunsHere(f"it calls {name}")
        if path is None or self.step.has_program(name):
            return
        if name in ("python", "python3") and os.path.dirname(path) == os.path.dirname(sys.executable):
            self.use_python()
        elif self._may_send_environment and not self.step.environment and (prefix := active_environment_of(path)):
            raise NeedsEnvironment(f"it calls {path}", prefix)
        elif path.startswith(SYSTEM_DIRECTORIES):
            self.step.programs.add(name)
        elif is_in_project_path(path, project_path(os.environ.get("PATH", ""))) and _is_in_project(path):
            self.add_input(os.path.join(os.path.relpath(os.path.realpath(os.path.dirname(path))), name))
        else:
            self.step.in_place.add(os.path.abspath(path))
            self.step.has_users_path = True

    def use_python(self) -> None:
        step = self.step
        step.uses_python = not step.has_program("python")
        if step.has_active_environment and not step.uses_python and not is_same(str(step.environment), sys.prefix):
            raise RunsHere("it needs both Snakemake's Python and the active environment, which has another Python")

    def add_imports(self, modules: Iterable[str], directories: list[str]) -> None:
        """Sends those that are in these directories as files of the project."""
        self.step.directories.update(it for it in directories if is_inside(it) and not is_hidden(it))
        for name in {module.partition(".")[0] for module in modules} - {""}:
            places = [Path(directory, name) for directory in directories]
            files = [file for place in places for file in (place.with_suffix(".py"), *place.rglob("*.py"))]
            files = list(filter(Path.is_file, files))
            for file in files:
                self.add_input(str(file))
            if not files and not self.step.has_program("python"):
                self.step.modules.add(name)


def _is_in_project(path: str) -> bool:
    """A link may lead to a program that needs the rest of its installation."""
    return is_inside(os.path.relpath(os.path.realpath(path)))


def _imports_in(text: str) -> list[str]:
    return [name for found in _IMPORT.findall(text) for part in "".join(found).split(",") for name in part.split()[:1]]
