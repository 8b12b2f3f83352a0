"""Reads the resources of a Snakemake job, and gives them the meaning that they have in a local run with `--cores`.

A resource is *stated* if the rule or the command line sets it. For a remote executor such as this one, Snakemake also
*guesses* `mem_mb` and `disk_mb` from the size of a job's inputs. A local run has no guesses, so they are ignored here.

A limit such as `--resources mem_mb=8000` is *global* if it applies to all running jobs together, as in a local run. For
a remote executor, Snakemake would apply it to each job by itself. Importing this module patches Snakemake's scheduler,
so that `apply_global_limits` can change that for one workflow.
"""

from __future__ import annotations

import copy
import os
import re
import tempfile
from typing import Any

from humanfriendly import InvalidSize, parse_size
from snakemake.exceptions import WorkflowError
from snakemake.jobs import AbstractJob

# The resources that Snakemake guesses, and whose limits it applies to each remote job by itself.
_SIZES = ("mem_mb", "disk_mb")

_original_scheduler_resources = AbstractJob._get_scheduler_resources


def apply_global_limits(workflow: Any) -> None:
    """Makes the workflow's limits on memory and disk space global. Other workflows in this process are unaffected."""
    workflow._mutirao_has_global_limits = True


def _scheduler_resources(job: Any) -> dict[str, Any]:
    """The amounts that count against the global limits while a job, or a group of jobs, is running.

    Snakemake caches the result, so its scheduler frees the same amounts that it has taken.
    """
    amounts: dict[str, Any] = _original_scheduler_resources(job)
    workflow = job.dag.workflow
    if not hasattr(workflow, "_mutirao_has_global_limits"):
        return amounts
    members = job.jobs if job.is_group() else [job]
    for name in _SIZES:
        if all(_is_guessed(member.rule, name) for member in members):
            amounts.pop(name, None)
        elif name not in amounts and isinstance(stated := job.resources.get(name), int):
            # With `--set-resource-scopes mem_mb=local` or `mem=local`, the user asks for a limit on each job.
            scopes = workflow.resource_settings.overwrite_resource_scopes
            if "local" not in (scopes.get(name), scopes.get(name.removesuffix("_mb"))):
                amounts[name] = stated
    return amounts


AbstractJob._get_scheduler_resources = _scheduler_resources


def _is_guessed(rule: Any, name: str) -> bool:
    """Whether the rule's resource is one of Snakemake's built-in default expressions."""
    resource = rule.resources.get(name)
    # Early releases of Snakemake 9 keep no text of a default resource, but only a function.
    if not hasattr(resource, "raw"):
        return getattr(resource, "__module__", None) == "snakemake.resources"
    return resource.raw in rule.resources.DEFAULTS["full"].values()


def stated_memory(job: Any) -> int:
    """The job's memory in bytes, or 0 if none is stated."""
    megabytes = job.resources.get("mem_mb")
    return megabytes * 10**6 if isinstance(megabytes, int) and not _is_guessed(job.rule, "mem_mb") else 0


def stated_gpus(job: Any) -> int | str | None:
    """The number of GPUs, if one is stated. As with Slurm's plugin, `gres="gpu:2"` and `"gpu:MODEL:2"` count too."""
    gres = re.search(r"(?:^|,)gpu(?::[^:,]+)?:([1-9]\d*)(?:,|$)", str(job.resources.get("gres")))
    counts = [*map(job.resources.get, ("gpu", "gpus", "nvidia_gpu")), gres and gres[1]]
    return next(filter(None, counts), None)


def stated_gpu_memory(job: Any) -> int:
    """The job's GPU memory in bytes, or 0 if none is stated. Raises `WorkflowError` if it is not a size.

    A plain number in `gpu_mem_mb` or `gpu_mem` means megabytes. Text such as "10GB" has its own unit.
    """
    name = "gpu_mem_mb" if job.resources.get("gpu_mem_mb") else "gpu_mem"
    stated = str(job.resources.get(name) or 0).strip("'\"")
    try:
        return int(stated) * 10**6 if stated.isdecimal() else int(parse_size(stated))
    except InvalidSize:
        expected = 'expected gpu_mem_mb=10000 or gpu_mem="10GB"'
        raise WorkflowError(f"mutirao: {name} is {stated!r}; {expected}", rule=job.rule) from None


def is_preemptible(job: Any) -> bool:
    """Whether the job has the resource `preemptible`, or `--preemptible-rules` names its rule."""
    stated = str(job.resources.get("preemptible")).lower() in ("1", "true", "yes")
    return stated or job.dag.workflow.remote_execution_settings.preemptible_rules.is_preemptible(job.rule.name)


def stated_tmpdir(job: Any) -> str | None:
    """The job's `tmpdir`, unless it is just Snakemake's default: the temporary directory of this machine."""
    directory = job.resources.get("tmpdir")
    return directory if directory and os.path.abspath(directory) != tempfile.gettempdir() else None


def evaluate(job: Any, max_threads: int | None) -> None:
    """Computes all of the job's resources now, for at most `max_threads` threads.

    Snakemake postpones some, such as `tmpdir`, until it runs again on the remote machine. Our workers do not run it.
    """

    def expand(rule: Any) -> Any:
        return rule.expand_resources(job.wildcards_dict, job.input, job.attempt, skip_evaluation=set())

    job._resources = expand(job.rule)
    if max_threads and job.threads > max_threads:
        # Resources may depend on the number of threads, `_cores`. Change a copy, because other jobs share the rule.
        smaller = copy.copy(job.rule)
        smaller.resources = job.rule.resources.copy()
        smaller.resources["_cores"] = max_threads
        job._resources = expand(smaller)
    # Parameters may depend on resources, so discard the cached ones.
    job._params = None
