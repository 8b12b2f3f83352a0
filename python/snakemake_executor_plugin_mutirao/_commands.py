"""Turns a job of Snakemake into a finished command, so that no worker reads the Snakefile. Raises `RunsHere`.

Snakemake formats the command and writes the script as usual, but its attempt to start the process is intercepted.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from snakemake.executors.local import run_wrapper

from . import _run_blocks
from ._resources import stated_tmpdir
from ._software import RuleSoftware, prefix_of, project_path
from ._step import Placement, RunsHere, Step, is_inside
from ._survey import Survey

_PREAMBLE_END = "######## snakemake preamble end #########\n"

_thread = threading.local()


def _start(*arguments: Any, **options: Any) -> Any:
    return getattr(_thread, "start", subprocess.Popen)(*arguments, **options)


vars(sys.modules["snakemake.shell"])["sp"] = SimpleNamespace(**{**vars(subprocess), "Popen": _start})


def survey_of(
    job: Any, arguments: dict[str, Any], directory: Path, software: RuleSoftware, placement: Placement
) -> Survey:
    """Returns the survey that has the step. `arguments` are those of Snakemake's `run_wrapper`."""
    for feature, is_used in {
        "a container": arguments["container_img"],
        "environment modules": arguments["env_modules"],
        "a notebook": job.is_notebook,
        "CWL": job.is_cwl,
        "a template": job.is_template_engine,
        "the debugger": arguments["debug"],
        "Windows": os.name == "nt",
    }.items():
        if is_used:
            raise RunsHere(f"it uses {feature}")
    own = arguments["conda_env"] and prefix_of(arguments["conda_env"])
    step = Step(directory, set(), set(), set(), own or software.environment, bool(software.environment and not own))
    step.placement = placement
    step.stays_in_lab = placement.stays_in_lab
    step.seconds = int(job.resources.get("runtime") or 0) * 60
    made = job.dag.dependencies[job]
    generated = {os.path.relpath(path) for paths in made.values() for path in paths}
    survey = Survey(step, generated, software.may_send, str(job.rule.workflow.sourcecache.cache_path))
    survey.is_in_command = job.is_shell
    for kind, paths in ("output", step.outputs), ("log", step.logs):
        for path in arguments[kind]:
            survey.add_output(path, paths)
    if stated_tmpdir(job) or "resources.tmpdir" in (job.rule.shellcmd or ""):
        survey.set_tmpdir(job.resources.tmpdir)
    for name in sorted(software.started):
        survey.add_program(name)
    for path in arguments["input"]:
        survey.add_input(path, is_declared=True)
    if not job.is_shell:
        moved = {it: type(arguments[it])(toclone=arguments[it], custom_map=survey.moved) for it in ("input", "params")}
        arguments = {**arguments, **(moved if step.source_cache else {})}
    command = (_run_blocks.command_for if job.is_run else _intercept)(job, arguments, survey)
    if programs := project_path(os.environ.get("PATH", "")).values():
        step.directories.update(programs)
        entries = "".join(f'"$PWD"/{shlex.quote(entry)}:' for entry in programs)
        command = f'export PATH={entries}"$PATH"; {command}'
    if step.environment:
        # Its editable packages are imported from there.
        command = f'export JOB_PROJECT="$PWD"; {command}'
    command, elsewhere = survey.commands(command)
    (directory / "command").write_bytes(os.fsencode(command))
    if elsewhere != command:
        (directory / "command-elsewhere").write_bytes(os.fsencode(elsewhere))
    return survey


def _intercept(job: Any, arguments: dict[str, Any], survey: Survey) -> str:
    started: list[tuple[str, dict[str, str]]] = []

    def start(command: str, env: dict[str, str], executable: str | None = None, **_: Any) -> Any:
        survey.step.shell = os.path.basename(executable or "sh")
        survey.step.variables.update({name: value for name, value in env.items() if name.endswith("_THREADS")})
        # Snakemake deletes a script when its command has ended.
        paths = [] if job.is_shell else [word for word in shlex.split(command) if ".snakemake/scripts/" in word]
        started.append((command, {path: Path(path).read_text() for path in paths if os.path.isfile(path)}))
        return SimpleNamespace(wait=lambda: 0)

    if not job.is_shell and not (job.rule.wrapper or str(job.rule.script).endswith((".py", ".R", ".jl", ".sh"))):
        raise RunsHere("only scripts in Python, R, Julia and Bash can be sent")
    _thread.start = start
    try:
        run_wrapper(**{**arguments, "conda_env": None, "benchmark": None})
    finally:
        del _thread.start
    [(command, scripts)] = started
    if "/.snakemake/shell_tmp." in command:
        raise RunsHere("its command is too long")
    if job.is_shell:
        survey.read_shell(command)
        return command
    [(path, script)] = scripts.items()
    moved = survey.step.directory / f"snakemake-script{Path(path).suffix}"
    command = command.replace(f"{sys.executable} ", "python ").replace(shlex.quote(path), "\0")
    survey.read_shell(command.replace("python \0", ""))
    survey.read_values(list(arguments["params"]))
    moved.write_text(_relocate(job, script, moved.suffix, survey))
    return command.replace("\0", str(moved))


def _relocate(job: Any, script: str, suffix: str, survey: Survey) -> str:
    """Replaces the paths of this machine in the preamble that Snakemake has put before the user's source."""
    if suffix == ".sh":
        source = re.sub(r"(?m)^declare -A snakemake.*", "", script)
        found = re.search(r"""\[scriptdir\]=["']?([^"')]*[^"') ])""", script)
    else:
        preamble, source = script.split(_PREAMBLE_END, 1)
        found = re.search(r"""__file__ = '([^']*)/|scriptdir = ["'](/[^"']*)|"([^"]*)", #scriptdir""", preamble)
    home = next(filter(None, found.groups())) if found else ""
    relative = os.path.relpath(home) if os.path.isdir(home) else None
    is_in_project = relative is not None and is_inside(relative)
    if not is_in_project and re.search(r"__file__|scriptdir|snakemake@source", source):
        raise RunsHere("it uses its script's directory, which is not below the working directory")
    if "bench_iteration" in source:
        raise RunsHere("its script uses bench_iteration, which is not available on workers")
    if "config" in source:
        survey.read_values(job.rule.workflow.config)
    if suffix == ".py":
        survey.use_python()
        survey.step.modules.add("snakemake")
    survey.read_source(source, suffix, relative)
    if suffix != ".py":
        if found and relative and is_in_project:
            return script.replace(found[0], found[0].replace(home, relative), 1)
        return script
    search = "[__import__('os').environ['MUTIRAO_LIBRARY']]"
    if is_in_project:
        there = f"__import__('os').path.abspath({relative!r})"
        search += f" + [{there}]"
        preamble = preamble.replace(f"__file__ = '{home}", f"snakemake.scriptdir = {there}; __file__ = {there} + '")
    preamble = re.sub(r"sys\.path\.extend\(\[.*?\]\);", lambda _: f"sys.path.extend({search});", preamble, count=1)
    return preamble + _PREAMBLE_END + source
