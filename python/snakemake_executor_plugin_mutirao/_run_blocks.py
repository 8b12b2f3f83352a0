"""Pickles a `run:` block with the values that the Snakefile has computed on this machine. Raises `RunsHere`."""

from __future__ import annotations

import dis
import functools
import inspect
import io
import os
import pickletools
import random
import re
import sys
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import cloudpickle
from snakemake.shell import shell

from ._resources import stated_tmpdir
from ._step import RunsHere, is_inside
from ._survey import Survey

_RUNNER = """\
import os, pickle, sys
sys.path[:0] = map(os.path.abspath, {path!r})
from snakemake.shell import shell
with open(sys.argv[1], "rb") as file:
    function, arguments, names, shell._process_prefix, shell._process_suffix = pickle.load(file)
shell.executable({shell!r})
function.__globals__.update(names)
function(**arguments)
"""


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: io.BytesIO, snakefiles: set[str]) -> None:
        super().__init__(file)
        self._snakefiles = snakefiles
        self.modules = {"snakemake", "cloudpickle"}
        # The paths that serve only for tracebacks.
        self.sources = set(snakefiles)

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if isinstance(value, str):
            # The names of files refer to their rules.
            return (str, ("".join(value),)) if kind.__module__.startswith("snakemake") else NotImplemented
        is_workflow = kind.__module__.startswith("snakemake.") and not kind.__module__.startswith("snakemake.io")
        if is_workflow or isinstance(value, random.Random):
            raise RunsHere(f"its run block uses a {kind.__name__} object")
        if isinstance(value, CodeType):
            self.sources.add(value.co_filename)
            self.modules.update(line.argval for line in dis.get_instructions(value) if line.opname == "IMPORT_NAME")
        elif isinstance(value, ModuleType):
            self.modules.add(value.__name__)
        elif isinstance(value, FunctionType) and value.__code__.co_filename in self._snakefiles:
            # It claims to belong to a module of Snakemake.
            self.sources.add(value.__globals__.get("__file__", ""))
            return self._dynamic_function_reduce(value)
        elif callable(value):
            self.modules.add(getattr(value, "__module__", None) or "builtins")
        return super().reducer_override(value)


def command_for(job: Any, arguments: dict[str, Any], survey: Survey) -> str:
    if survey.step.environment and not survey.step.has_active_environment:
        raise RunsHere("its run block has a conda environment")
    function = job.rule.run_func
    snakefiles = set(map(str, arguments["linemaps"]))
    for name in (name for path in snakefiles for name in _statements_in(path)):
        if _may_configure(function.__globals__.get(name), snakefiles):
            raise RunsHere(f"the Snakefile may change settings of `{name}`, which would not apply on a worker")
    passed = dict.fromkeys(name for name in inspect.signature(function).parameters if not name.startswith("__"))
    passed.update({name: arguments[name] for name in ("input", "output", "params", "wildcards", "threads", "log")})
    resources = type(job.resources)(fromdict={**job.resources, "tmpdir": stated_tmpdir(job) or "/tmp"})
    passed.update(rule=job.rule.name, resources=resources)
    # `shell("{NAME}")` reads globals that the code does not refer to.
    fields = set(re.findall(r"\{(\w+)", repr(function.__code__.co_consts))).difference(passed)
    names = {name: function.__globals__[name] for name in fields.intersection(function.__globals__)}
    pickled = io.BytesIO()
    pickler = _Pickler(pickled, snakefiles)
    pickler.dump((function, passed, names, shell._process_prefix, shell._process_suffix))

    survey.use_python()
    path = [entry for entry in map(os.path.relpath, filter(os.path.isdir, sys.path)) if is_inside(entry)]
    path = [entry for entry in path if "lib/python" not in entry and not os.path.exists(f"{entry}/python")]
    survey.add_imports(pickler.modules, path)
    texts = {text for _, text, _ in pickletools.genops(pickled.getvalue()) if isinstance(text, str)} - pickler.sources
    survey.read_values(sorted(texts))
    for text in texts:
        if " " in text and not texts.isdisjoint({"shell", "subprocess", "system"}):
            survey.read_shell(text)
    directory = survey.step.directory
    (directory / "block.pickle").write_bytes(pickled.getvalue())
    (directory / "run-block.py").write_text(_RUNNER.format(path=path, shell=os.path.basename(shell.get_executable())))
    return f"python {directory}/run-block.py {directory}/block.pickle"


@functools.cache
def _statements_in(snakefile: str) -> set[str]:
    """The first names of statements outside of rules and functions, such as `random.seed(1)`."""
    text = Path(snakefile).read_text() if os.path.isfile(snakefile) else ""
    text = re.sub(r"(?m)^( *)(rule|checkpoint|def|class|use|on[a-z]+)\b.*\n(\1[ \t].*\n|\s*\n)*", "", text + "\n")
    return set(re.findall(r"(?m)(?:^|;)\s*(\w+)[.(\[]", text))


def _may_configure(value: object, snakefiles: set[str]) -> bool:
    if isinstance(value, FunctionType) and value.__code__.co_filename in snakefiles:
        return any(_may_configure(value.__globals__.get(name), set()) for name in value.__code__.co_names)
    module = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", None)
    return module is not None and not re.match(r"(snakemake|os|sys|pathlib|glob|re|warnings)\b", module)
