"""Reads commands and scripts for what they need beyond their declared inputs, and adds it to the step.

It raises `RunsHere` for what no worker can have. On the worker, tripwires catch the project files that it
misses, and stubs catch the programs.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path

from ._software import NeedsEnvironment, active_environment_of, is_same
from ._step import SYSTEM_DIRECTORIES, RunsHere, Step, is_hidden, is_inside

# Programs look for these beside a file or a prefix that they are given.
_INDEXES = [
    *"amb ann bwt pac sa alt 0123 bwt.2bit.64 fai gzi dict bai csi crai tbi idx".split(),  # noqa: SIM905
    *(f"{part}.{kind}" for part in (*"12345678", "rev.1", "rev.2") for kind in ("bt2", "ht2")),
]

_ON_EVERY_MACHINE = re.compile(r"/tmp/?$|/dev/(?!shm/)|/proc/|/sys/")

# These act on this machine, or with its user's settings and keys.
_PERSONAL = {"git", "ssh", "scp", "sudo", "docker", "podman", "sbatch", "srun", "conda", "mamba", "pip", "snakemake"}

_ABSOLUTE = re.compile(r"""/(?:(?<![\w.}$)/*\]-]/)|(?<=\s-\w/)|(?<=:/{3}))\w[^\s'"`;|&<>(),:\\]*""")
_OUTSIDE = re.compile(r"""(?<![\w./])(?:\.\./|~\w*/)[^\s'";]*|\bcd +(?:\.\.|~)|["']\.\.["']|expanduser|\.home\(\)""")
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
    def __init__(self, step: Step, generated: set[str], may_send_environment: bool) -> None:
        """A neighbour may have written the `generated` inputs, so the files that these name are never sent."""
        self._may_send_environment = may_send_environment
        self.step = step
        self._generated = generated

    def add_input(self, path: str) -> None:
        if not os.path.isabs(path) and (not is_inside(path) or os.path.normpath(path) == "."):
            raise RunsHere(f"its input {path} is not below the working directory")
        path = os.path.normpath(path)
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
        stem = os.path.splitext(path)[0]
        beside = [f"{stem}.dict", f"{stem}.bai", *(f"{path}.{ending}" for ending in _INDEXES)]
        (self.step.in_place if os.path.isabs(path) else self.step.inputs).update(filter(os.path.isfile, beside))

    def _read_file(self, path: Path) -> None:
        text = os.fsdecode(path.read_bytes())
        interpreter = re.match(r"#! *(?:/usr/bin/env +)?(\S+)", text)
        is_own = str(path) not in self._generated
        if is_own and interpreter:
            self.read_shell(interpreter[1])
            suffix = ".py" if "python" in interpreter[1] else ".sh" if interpreter[1].endswith("sh") else ""
            self.read_source(text, suffix, str(path.parent))
        elif is_own and path.suffix in (".py", ".sh", ".R", ".r", ".jl", ".pl", ".rb", ".awk"):
            self.read_source(text, path.suffix, str(path.parent))
        elif "\0" not in text:
            for named in filter(os.path.exists, set(_ABSOLUTE.findall(text) + re.findall(r"\.\./[\w./-]+", text))):
                if not named.startswith(SYSTEM_DIRECTORIES) and not _ON_EVERY_MACHINE.match(named):
                    raise RunsHere(f"its input {path} names {named}")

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
        if outside := _OUTSIDE.search(text):
            raise RunsHere(f"it uses {outside[0]}, which may point outside the working directory")
        for path in set(_ABSOLUTE.findall(text)):
            self._add_absolute(path)
        for word in {*re.findall(r"[\w.+@%/-]+", text), *map("".join, _STRING.findall(text))}:
            for path in {os.path.normpath(word), os.path.normpath(os.path.join(directory or "", word))}:
                if is_inside(path) and not is_hidden(path):
                    if os.path.isfile(path):
                        self.add_input(path)
                    elif "/" in path:
                        self._add_indexes(path)
        names = set(re.findall(r"""(?:\$\{?|ENV\{|["'])(\w+)""", text)).intersection(os.environ)
        self.step.private_variables.update(name for name in names if not _NOT_SENT.fullmatch(name))
        self.step.skips_links |= bool(re.search(r"(?<![\w.])(find|du|rsync|rg|grep +-\w*r\w*)\b", text))

    def _add_absolute(self, path: str) -> None:
        # Patterns of sed and awk look like paths too.
        if not os.path.exists("/" + path.split("/")[1]) or _ON_EVERY_MACHINE.match(path):
            return
        if path.startswith(SYSTEM_DIRECTORIES) and os.path.exists(path):
            self.step.system_files.add(path)
        elif os.path.isfile(path):
            self.add_input(path)
        elif os.path.normpath(path) not in self.step.in_place:
            raise RunsHere(f"it uses the absolute path {path}")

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
        else:
            self.step.in_place.add(os.path.abspath(path))
            self.step.private_variables.update({"PATH", "LD_LIBRARY_PATH"}.intersection(os.environ))

    def use_python(self) -> None:
        step = self.step
        step.uses_python = not step.has_program("python")
        if step.has_active_environment and not step.uses_python and not is_same(str(step.environment), sys.prefix):
            raise RunsHere("it needs both Snakemake's Python and the active environment, which has another Python")

    def add_imports(self, modules: Iterable[str], directories: list[str]) -> None:
        """Sends those that are in these directories as files of the project."""
        self.step.import_path.update(filter(is_inside, directories))
        for name in {module.partition(".")[0] for module in modules} - {""}:
            places = [Path(directory, name) for directory in directories]
            files = [file for place in places for file in (place.with_suffix(".py"), *place.rglob("*.py"))]
            files = list(filter(Path.is_file, files))
            for file in files:
                self.add_input(str(file))
            if not files and not self.step.has_program("python"):
                self.step.modules.add(name)


def _imports_in(text: str) -> list[str]:
    return [name for found in _IMPORT.findall(text) for part in "".join(found).split(",") for name in part.split()[:1]]
