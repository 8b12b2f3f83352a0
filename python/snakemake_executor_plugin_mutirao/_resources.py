"""Gives resources the meaning that they have under `--cores`.

For a remote executor, Snakemake guesses the memory and disk space of each job, and applies `--resources mem_mb=` to
each job by itself. Under `--cores` there is no guess, and the limit applies to all running jobs together.
"""

from __future__ import annotations

import copy
import os
import re
import tempfile
import weakref
from typing import Any

from humanfriendly import InvalidSize, parse_size
from snakemake.exceptions import WorkflowError
from snakemake.jobs import AbstractJob

_SIZES = ("mem_mb", "disk_mb")

# The workflows that run with this executor.
_workflows: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

_counted_by_snakemake = AbstractJob._get_scheduler_resources


def _counted(job: Any) -> dict[str, Any]:
    # The result is cached, so the scheduler takes and frees the same amounts.
    counted: dict[str, Any] = _counted_by_snakemake(job)
    workflow = job.dag.workflow
    if id(workflow) in _workflows:
        members = job.jobs if job.is_group() else [job]
        for name in _SIZES:
            if all(_is_guessed(member.rule, name) for member in members):
                counted.pop(name, None)
            elif name not in counted and isinstance(amount := job.resources.get(name), int):
                chosen = workflow.resource_settings.overwrite_resource_scopes
                if "local" not in (chosen.get(name), chosen.get(name.removesuffix("_mb"))):
                    counted[name] = amount
    return counted


AbstractJob._get_scheduler_resources = _counted


def apply_global_limits(workflow: Any) -> None:
    _workflows[id(workflow)] = workflow


def _is_guessed(rule: Any, name: str) -> bool:
    resource = rule.resources.get(name)
    # Early releases of Snakemake 9 keep no text of a default resource, but only a function.
    if not hasattr(resource, "raw"):
        return getattr(resource, "__module__", None) == "snakemake.resources"
    return resource.raw in rule.resources.DEFAULTS["full"].values()


def stated_memory(job: Any) -> int:
    """In bytes, or 0."""
    megabytes = job.resources.get("mem_mb")
    return megabytes * 10**6 if isinstance(megabytes, int) and not _is_guessed(job.rule, "mem_mb") else 0


def stated_gpus(job: Any) -> int | str | None:
    """The number of GPUs. Slurm's plugin also takes it from `gres="gpu:2"` or `gres="gpu:MODEL:2"`."""
    gres = re.search(r"(?:^|,)gpu(?::[^:,]+)?:([1-9]\d*)(?:,|$)", str(job.resources.get("gres")))
    counts = [*map(job.resources.get, ("gpu", "gpus", "nvidia_gpu")), gres and gres[1]]
    return next(filter(None, counts), None)


def stated_gpu_memory(job: Any) -> int:
    """In bytes, or 0. `gpu_mem_mb` and `gpu_mem` have the units of `mem_mb` and `mem`. Raises `WorkflowError`."""
    name = "gpu_mem_mb" if job.resources.get("gpu_mem_mb") else "gpu_mem"
    stated = str(job.resources.get(name) or 0).strip("'\"")
    try:
        return int(stated) * 10**6 if stated.isdecimal() else int(parse_size(stated))
    except InvalidSize:
        expected = 'expected gpu_mem_mb=10000 or gpu_mem="10GB"'
        raise WorkflowError(f"mutirao: {name} is {stated!r}; {expected}", rule=job.rule) from None


def is_preemptible(job: Any) -> bool:
    """Whether the step has the resource `preemptible`, or `--preemptible-rules` names its rule."""
    stated = str(job.resources.get("preemptible")).lower() in ("1", "true", "yes")
    return stated or job.dag.workflow.remote_execution_settings.preemptible_rules.is_preemptible(job.rule.name)


def stated_tmpdir(job: Any) -> str | None:
    directory = job.resources.get("tmpdir")
    return directory if directory and os.path.abspath(directory) != tempfile.gettempdir() else None


def evaluate(job: Any, max_threads: int | None) -> None:
    """Sets the job's resources, including `tmpdir`, which Snakemake leaves to its own process on a worker."""

    def expand(rule: Any) -> Any:
        return rule.expand_resources(job.wildcards_dict, job.input, job.attempt, skip_evaluation=set())

    job._resources = expand(job.rule)
    if max_threads and job.threads > max_threads:
        smaller = copy.copy(job.rule)
        smaller.resources = job.rule.resources.copy()
        smaller.resources["_cores"] = max_threads
        job._resources = expand(smaller)
    job._params = None
