"""Gives resources the meaning that they have under `--cores`.

For a remote executor, Snakemake guesses the memory and disk space of each job, and applies `--resources mem_mb=` to
each job by itself. Under `--cores` there is no guess, and the limit applies to all running jobs together.
"""

from __future__ import annotations

import copy
import os
import tempfile
import weakref
from typing import Any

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
