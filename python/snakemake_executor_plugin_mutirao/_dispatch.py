"""Snakemake's local executor, which first tries each step on a worker. The user learns once per rule why one stays."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import inspect
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mutirao import ClusterError
from mutirao._bridge import Fields
from snakemake.benchmark import BenchmarkRecord, write_benchmark_records
from snakemake.exceptions import WorkflowError
from snakemake.executors import local
from snakemake_interface_executor_plugins.executors.base import SubmittedJobInfo
from snakemake_interface_executor_plugins.settings import SharedFSUsage

from . import INITIAL_VARIABLES, ExecutorSettings
from ._commands import step_of
from ._lab import Lab
from ._software import RuleSoftware, UnusableSoftware
from ._step import RuleRunsHere, RunsHere, Step
from ._workspace import Returned, write_settings

# A step that fails within so many seconds may lack software on its worker, and is cheap to try again here.
_QUICK_FAILURE = 60

# The exit code of the program `timeout`.
_TIMED_OUT = 124


class _FailedElsewhere(RunsHere):
    """Only a run on this machine shows whether the step or its worker is at fault."""


class Dispatcher(local.Executor):  # type: ignore[misc]
    def __post_init__(self) -> None:
        super().__post_init__()
        if self.workflow.remote_execution_settings.immediate_submit:
            raise WorkflowError("--immediate-submit does not work with mutirao, because Snakemake collects the results")
        self.workflow.storage_settings.shared_fs_usage = SharedFSUsage.all()
        # `--jobs` limits the threads.
        self.pool = concurrent.futures.ThreadPoolExecutor(sys.maxsize)
        self._settings = self.executor_settings or ExecutorSettings()
        self._local_cores = self.workflow.resource_settings.local_cores or os.cpu_count() or 1
        self._used_cores = 0
        self._changed = threading.Condition()
        self._is_cancelled = False
        self._told: set[tuple[str, str]] = set()
        # The names of the rules that are not sent again, and of those that have failed on this machine too.
        self._pinned: set[str] = set()
        self._faulty: set[str] = set()
        self._software: dict[str, RuleSoftware] = {}
        os.makedirs(".snakemake", exist_ok=True)
        self._scratch = Path(os.path.relpath(tempfile.mkdtemp(prefix="mutirao-", dir=".snakemake")))
        self._connection: Lab | None = None

    @property
    def cores(self) -> int:
        return self.workflow.resource_settings.cores or self._local_cores

    @property
    def _lab(self) -> Lab:
        assert self._connection
        return self._connection

    def _connect(self) -> None:
        try:
            self._connection = Lab(self._settings, self._scratch, self._tell)
        except ClusterError as error:
            raise WorkflowError(f"mutirao: {error}") from None
        if not self._lab.bridge.local:
            self.logger.info(f"mutirao: the steps are the jobs of batch {self._lab.batch}")

    def _tell(self, job: Any, text: str) -> None:
        """Of the texts that begin with the same word, each rule gets one."""
        topic = (job.rule.name, text.split()[0])
        with self._changed:
            if topic not in self._told:
                self._told.add(topic)
                self.logger.warning(f"mutirao: rule {job.rule.name} {text if text.isprintable() else ascii(text)}")

    def run_job(self, job: Any) -> None:
        if self._connection is None:
            self._connect()
        submitted = SubmittedJobInfo(job=job)
        self.report_job_submission(submitted)
        future = self.pool.submit(self._run_group, job) if job.is_group() else self._start(job)
        future.add_done_callback(functools.partial(self._callback, submitted))

    def job_args_and_prepare(self, job: Any) -> Any:
        # Snakemake leaves `tmpdir` to the process that it expects on the worker.
        job._resources = job.rule.expand_resources(job.wildcards_dict, job.input, job.attempt, skip_evaluation=set())
        job._params = None
        return super().job_args_and_prepare(job)

    def _start(self, job: Any) -> concurrent.futures.Future[None]:
        # A shadow directory is prepared by the process that runs in it.
        values = () if job.is_shadow else self.job_args_and_prepare(job)
        arguments = dict(zip(inspect.signature(local.run_wrapper).parameters, values))
        if self.workflow.workflow_settings.cache is None:
            return self.pool.submit(self._run, job, arguments)
        return self.pool.submit(self.cached_or_run, job, self._run, job, arguments)

    def _run_group(self, group: Any) -> None:
        """Groups exist to save time in a queue, so their members can be separate jobs."""
        for level in group.toposorted:
            if any(job.is_pipe or job.is_service for job in level):
                for job in level:
                    self._tell(job, "runs on this machine, because its group has a pipe or a service")
                with self._taking_cores(sum(job.threads for job in level)):
                    self.run_group_job(level)
            else:
                for future in concurrent.futures.wait(list(map(self._start, level))).done:
                    future.result()
            for job in level:
                self.dag.handle_touch(job)

    def _run(self, job: Any, arguments: dict[str, Any]) -> None:
        has_failed = False
        try:
            if job.rule.name not in self._pinned:
                return self._run_with_software(job, arguments)
        except RunsHere as reason:
            self._tell(job, f"runs on this machine, because {reason}")
            has_failed = isinstance(reason, _FailedElsewhere)
            if isinstance(reason, RuleRunsHere):
                self._pinned.add(job.rule.name)
        except ClusterError as error:
            raise KeyboardInterrupt if self._is_cancelled else WorkflowError(f"mutirao: {error}") from None
        try:
            with self._taking_cores(job.threads):
                if job.is_shadow or job.is_run and not self.use_threads and not job.is_template_engine:
                    self.spawn_job(job)
                else:
                    local.run_wrapper(**arguments)
        except Exception:
            if has_failed and job.attempt > job.restart_times:
                self._faulty.add(job.rule.name)
            raise
        if has_failed:
            self._pinned.add(job.rule.name)

    def _run_with_software(self, job: Any, arguments: dict[str, Any]) -> None:
        """Sends the step again for as long as its attempts show that it needs other software."""
        while True:
            tried = self._software.setdefault(job.rule.name, RuleSoftware())
            try:
                with tempfile.TemporaryDirectory(dir=self._scratch) as directory:
                    return self._run_elsewhere(job, arguments, Path(os.path.relpath(directory)), tried)
            except RunsHere as reason:
                if tried.revised(reason) == tried:
                    raise
                with self._changed:
                    self._software[job.rule.name] = self._software[job.rule.name].revised(reason)
                if isinstance(reason, UnusableSoftware):
                    self._tell(job, f"does not get the active environment, because {reason}")

    @contextlib.contextmanager
    def _taking_cores(self, threads: int) -> Iterator[None]:
        cores = min(threads, self._local_cores)
        with self._changed:
            self._changed.wait_for(lambda: self._used_cores + cores <= self._local_cores)
            if self._is_cancelled:
                raise KeyboardInterrupt
            self._used_cores += cores
        try:
            yield
        finally:
            with self._changed:
                self._used_cores -= cores
                self._changed.notify_all()

    def _prepare(self, job: Any, arguments: dict[str, Any], directory: Path, software: RuleSoftware) -> Step:
        if job.is_shadow:
            raise RunsHere("it uses a shadow directory")
        try:
            step = step_of(job, arguments, directory, software)
            write_settings(step, arguments["benchmark_repeats"], not self._settings.trust_inputs)
        except RunsHere:
            raise
        except Exception as error:
            # If the rule is at fault, Snakemake reports that in its usual way.
            raise RunsHere(f"it cannot be prepared for a worker: {error!r}") from error
        # Any program may read these without naming them.
        changed = {name for name, value in os.environ.items() if INITIAL_VARIABLES.get(name) != value}
        step.private_variables.update(self.workflow.envvars, self.workflow.remote_execution_settings.envvars)
        step.private_variables.update(changed.difference(self._lab.bridge.not_inherited or ()))
        if "PATH" in step.private_variables and step.environment:
            raise UnusableSoftware("it uses programs of this machine in addition to its environment")
        if step.has_active_environment and not (self._settings.local or self._settings.share_environment):
            self._tell(job, f"gets {step.environment}, and so stays in this lab; see --mutirao-share-environment")
        if step.private_variables and not self._settings.local:
            self._tell(job, f"stays in this lab, because it gets the value of ${min(step.private_variables)}")
        return step

    def _run_elsewhere(self, job: Any, arguments: dict[str, Any], directory: Path, software: RuleSoftware) -> None:
        step = self._prepare(job, arguments, directory, software)
        answer = self._lab.run(job, step)
        result = answer.get("RESULT") or {}
        reason = answer.get("REASON") or answer["STATUS"].lower()
        if answer.get("CAUSE") == "NO_DATASET":
            raise RuleRunsHere(f"no worker sees {', '.join(sorted(step.in_place)[:3])}")
        if answer.get("CAUSE") in ("NO_ENVIRONMENT", "SETUP_FAILED") or "SANDBOX_DOUBT" in result:
            raise UnusableSoftware(f"it does not work on the workers: {result.get('SANDBOX_DOUBT', reason)}")
        self._lab.collect(answer, directory / "returned")
        returned = Returned(step, directory / "returned")
        if deleted := result.get("mutirao.files", {}).get("DELETED"):
            raise RuleRunsHere(f"it deletes {deleted[0].removeprefix('work/')}")
        if returned.has_succeeded != (answer["STATUS"] == "OK") or "FILES_LEFT_BEHIND" in result and returned.times:
            raise RunsHere(f"its files did not return from job {answer['JOB_ID']}: {reason}")
        is_quick = returned.times and returned.times[-1][0] < _QUICK_FAILURE
        if step.seconds and result.get("EXIT") == _TIMED_OUT:
            reason = f"it exceeded its runtime of {step.seconds // 60} min"
        elif result.get("EXIT") and is_quick and job.rule.name not in self._faulty:
            raise _FailedElsewhere(f"it failed on a worker; `mutirao job show {answer['JOB_ID']}` has the details")
        returned.install(lambda files: self._lab.install(answer, files))
        self._lab.show_output(answer, step)
        if not returned.has_succeeded:
            raise WorkflowError(f"mutirao: job {answer['JOB_ID']} failed: {reason}", rule=job.rule)
        if arguments["benchmark"]:
            self._write_benchmark(job, arguments, returned, answer)

    def _write_benchmark(self, job: Any, arguments: dict[str, Any], returned: Returned, answer: Fields) -> None:
        records = []
        peak = self._lab.peak_mebibytes(answer)
        for elapsed, user, system in returned.times:
            cpu = user + system
            record = BenchmarkRecord(running_time=max(elapsed, 0.001), max_rss=peak, cpu_time=cpu, cpu_usage=100 * cpu)
            for name in ("jobid", "wildcards", "params", "resources", "input", "threads"):
                setattr(record, name, arguments[name])
            record.rule_name = job.rule.name
            record.data_collected = True
            records.append(record)
        write_benchmark_records(records, arguments["benchmark"], arguments["benchmark_extended"])

    def cancel(self) -> None:
        self._is_cancelled = True
        self.shutdown()

    def shutdown(self) -> None:
        if self._connection:
            self._lab.bridge.end()
            self._lab.bridge.join()
        self.pool.shutdown()
        shutil.rmtree(self._scratch, ignore_errors=True)
