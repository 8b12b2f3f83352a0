"""`checkpoint=` and `stop_within=` of one executor. Workers save and restore the files, as they do for commands."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection
from pathlib import PurePath

from .._console import note
from ._bridge import Bridge, Fields

# The directory of a call among the files of its job.
WORK = "work/"


def paths_of(checkpoint: list[str]) -> list[str]:
    """Normalises the paths of `checkpoint=`. Raises `ValueError`."""
    for text in checkpoint:
        path = PurePath(text)
        is_plain = len(os.fsencode(text)) <= 250 and text.isprintable() and "\\" not in path.as_posix()
        if not is_plain or path.anchor or not path.parts or ".." in path.parts:
            raise ValueError(
                f"checkpoint is {text!r}; expected a file or directory inside the call's own directory, such as "
                "'state.pt', of at most 250 bytes and without '..'"
            )
    return [PurePath(text).as_posix() for text in checkpoint]


def options_for(paths: list[str], stop_within: float | None) -> tuple[Fields, Fields]:
    """The further members of a SUBMIT and of its `PARAMS`."""
    first, *others = [WORK + path for path in paths] or [""]
    members = {"CHECKPOINT": first, "STOP_WITHIN_MS": stop_within and round(stop_within * 1000)}
    options = {name: value for name, value in members.items() if value}
    return options, {"checkpoints": others} if others else {}


def is_part(path: str, checkpoint: Collection[str]) -> bool:
    """Whether this file, relative to the directory of a call, belongs to its checkpoint."""
    return any(f"{path}/".startswith(f"{top}/") for top in checkpoint)


class Warnings:
    """Says once if a call never wrote its checkpoint."""

    def __init__(self) -> None:
        self._has_told = False

    def report(self, job: Fields) -> None:
        result = job.get("RESULT")
        if not isinstance(result, dict):
            return
        paths = result.get("CHECKPOINTS_NOT_SEEN")
        if job["STATUS"] != "NOK" and isinstance(paths, list) and paths and not self._has_told:
            self._has_told = True
            names = ", ".join(repr(re.sub(r"^work[/\\]", "", str(path))) for path in paths)
            note(f"job {job['JOB_ID']} never wrote its checkpoint {names}; check the path")


def pass_on(bridge: Bridge, job_id: str, has_new_limits: bool, job: Fields, then: Callable[[Fields], None]) -> None:
    """Stops the job `job_id`, which `job` replaces, and asks the master to copy its checkpoint.

    `then` gets the answer on the thread that reads: `SET`, the `FILES` with which `job` resumes, an `ERROR`, or neither
    if it must start afresh. A job that has failed with the same limits passes on nothing, because its checkpoint may be
    the cause.
    """

    def copy(earlier: Fields) -> None:
        status = earlier.get("STATUS")
        if status in ("BURIED", "CANCELLED") or status == "NOK" and has_new_limits:
            bridge.send({"TASK": "RESUME", "JOB_ID": job_id, "SET": job["FILES"]}, then)
        else:
            then({})

    bridge.send({"TASK": "CANCEL", "JOB_ID": job_id}, lambda _: bridge.send({"TASK": "RESULT", "JOB_ID": job_id}, copy))
