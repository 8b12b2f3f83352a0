"""Turns the job of a call into one whose directory is a copy of a project. See `_root` for the worker's side."""

from __future__ import annotations

import os
import posixpath

from .._cluster import _checkpoints
from .._cluster._bridge import Fields
from .._errors import NoWorkerError
from . import _root


def in_project(job: Fields, base: str, needs_own_path: bool) -> Fields:
    """`job` already has the member `project`. Its checkpoint is relative to the caller's directory `base`."""
    params = job["PARAMS"]
    project = params["project"]
    directory = _root.name_in(project["root"].removeprefix("\\\\?\\"), base) or ""

    def in_kit(command: list[str]) -> list[str]:
        return [command[0], f"{_root.KIT}/{command[1]}", *command[2:]]

    def moved(checkpoint: str) -> str:
        return posixpath.join(directory, checkpoint.removeprefix(_checkpoints.WORK))

    setup = params["setup"]
    inputs = [f"{_root.KIT}/{name}" for name in setup["inputs"]]
    variables = {**params["env"], _root.ROOT: project["root"].removeprefix("\\\\?\\")}
    if "outputs" not in params:
        variables[_root.DECLARED_IN] = directory or os.curdir
    params = {**params, "command": in_kit(params["command"]), "env": variables}
    params["setup"] = {**setup, "command": in_kit(setup["command"]), "inputs": inputs}
    if "checkpoints" in params:
        params["checkpoints"] = list(map(moved, params["checkpoints"]))
    job = {**job, "PARAMS": params}
    if "CHECKPOINT" in job:
        job["CHECKPOINT"] = moved(job["CHECKPOINT"])
    return at_own_path(job) if needs_own_path or project.get("needs_own_path") else job


def at_own_path(job: Fields) -> Fields:
    """The same job of a project, for a worker of the lab that shows it at its own path."""
    params = {**job["PARAMS"], "project": {**job["PARAMS"]["project"], "needs_own_path": True}}
    return {**job, "PARAMS": params, "LOCAL": True}


def is_at_own_path(job: Fields) -> bool:
    return bool(job["PARAMS"].get("project", {}).get("needs_own_path"))


def relocated(job: Fields, answer: Fields, base: str) -> Fields:
    """The job of a call with declared files, which it finds by their absolute paths. `answer`: that of `RELOCATE`."""
    others = [name for name in job["PARAMS"].get("datasets", ()) if not name.startswith(_checkpoints.WORK)]
    params = {**job["PARAMS"], **answer["PARAMS"], "datasets": others + answer["PARAMS"].get("datasets", [])}
    return in_project({**job, "FILES": answer["SET"], "PARAMS": params}, base, True)


def refusal(subject: str, root: str) -> NoWorkerError:
    return NoWorkerError(
        f"{subject} the absolute path of the project, {root!r}, and no worker can show it there. Use relative paths, "
        "or build paths from __file__ inside your function. `mutirao doctor` on a worker says what it lacks"
    )
