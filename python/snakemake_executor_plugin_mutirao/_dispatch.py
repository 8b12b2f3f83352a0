"""Snakemake's local executor, which first tries each step on a worker.

An attempt that shows what the step lacks is repeated with that, and the rule remembers it. The user learns once per
rule why a step stays on this machine.
"""

from __future__ import annotations

import asyncio
import collections
import concurrent.futures
import contextlib
import dataclasses
import functools
import inspect
import os
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mutirao import ClusterError
from mutirao._cluster._bridge import Fields
from mutirao._cluster._variables import listing_of
from mutirao._code._privacy import HOW_TO_NAME
from mutirao._worker._observer import unescaped
from snakemake.benchmark import BenchmarkRecord, write_benchmark_records
from snakemake.exceptions import WorkflowError
from snakemake.executors import local
from snakemake.io import is_flagged
from snakemake_interface_executor_plugins.executors.base import SubmittedJobInfo
from snakemake_interface_executor_plugins.settings import SharedFSUsage

from . import INITIAL_VARIABLES, ExecutorSettings, _reads, _resources
from ._commands import survey_of
from ._lab import Lab, TooManyThreads
from ._privacy import Privacy
from ._repairs import Need, NeedsFiles, Repairs, is_specific
from ._returned import Returned
from ._software import RuleSoftware, UnusableSoftware, has_other_path
from ._step import Misplaced, Placement, RuleRunsHere, RunsHere, Step
from ._values import Values
from ._workspace import lay_out, write_settings

# A step that fails within so many seconds may lack software on its worker, and is cheap to try again here.
_QUICK_FAILURE = 60

# A rule stays here once this many of its steps have failed only on workers, unless one has succeeded there.
_MAX_FAILURES = 3

# How often a step is sent again with further files.
_MAX_REPAIRS = 12

# The master forgets a job whose `temp()` files have more bytes. Smaller ones are not worth the loss of its record.
_MAX_KEPT_BYTES = 64 << 10

# The exit code of the program `timeout`.
_TIMED_OUT = 124


class _FailedElsewhere(RunsHere):
    """Only a run on this machine shows whether the step or its worker is at fault."""


@dataclasses.dataclass
class _Rule:
    """What the run has shown about a rule."""

    repairs: Repairs
    software: RuleSoftware = RuleSoftware()
    placement: Placement = Placement()
    # Whether its steps are not sent any more, and whether one has failed on this machine too.
    is_pinned: bool = False
    is_faulty: bool = False
    has_succeeded_remotely: bool = False
    failures_of_workers: int = 0


@dataclasses.dataclass
class _Attempts:
    """Those of one step."""

    # Those of Snakemake's `run_wrapper`.
    arguments: dict[str, Any]
    needs: set[Need] = dataclasses.field(default_factory=set)
    repairs: int = 0
    jobs: list[str] = dataclasses.field(default_factory=list)
    # How often its command has started.
    starts: int = 0
    has_written_in_place: bool = False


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
        self._rules: dict[str, _Rule] = {}
        self._privacy = Privacy(self.dag)
        self._values = Values(self.workflow, self._privacy)
        # The steps that ran "remotely" and "locally", and those that were "repeated".
        self._counts: collections.Counter[str] = collections.Counter()
        _resources.apply_global_limits(self.workflow)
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

    def job_args_and_prepare(self, job: Any, max_threads: int | None = None) -> Any:
        _resources.evaluate(job, max_threads)
        return super().job_args_and_prepare(job)

    def _arguments(self, job: Any, max_threads: int | None = None) -> dict[str, Any]:
        # A shadow directory is prepared by the process that runs in it.
        values = () if job.is_shadow else self.job_args_and_prepare(job, max_threads)
        return dict(zip(inspect.signature(local.run_wrapper).parameters, values))

    def _prepare_again(self, job: Any, attempts: _Attempts, max_threads: int) -> None:
        """Removes what earlier attempts have written in place, and limits the threads."""

        def prepare() -> dict[str, Any]:
            if attempts.has_written_in_place:
                # Early releases of Snakemake 9 have no event loop in the workflow.
                getattr(self.workflow, "async_run", asyncio.run)(job.remove_existing_output())
            return self._arguments(job, max_threads)

        if attempts.has_written_in_place or min(job.threads, max_threads) != job.threads:
            # With `--cache`, this thread already runs an event loop.
            attempts.arguments = self.pool.submit(prepare).result()
            attempts.has_written_in_place = False

    def _start(self, job: Any) -> concurrent.futures.Future[None]:
        attempts = _Attempts(self._arguments(job))
        if self.workflow.workflow_settings.cache is None:
            return self.pool.submit(self._run, job, attempts)
        return self.pool.submit(self.cached_or_run, job, self._run, job, attempts)

    def _run_group(self, group: Any) -> None:
        """Groups exist to save time in a queue, so their members can be separate jobs."""
        for level in group.toposorted:
            if any(job.is_pipe or job.is_service for job in level):
                for job in level:
                    self._tell(job, "runs on this machine, because its group has a pipe or a service")
                with self._taking_cores(sum(job.threads for job in level)):
                    self.run_group_job(level)
                with self._changed:
                    self._counts["locally"] += len(level)
            else:
                for future in concurrent.futures.wait(list(map(self._start, level))).done:
                    future.result()
            for job in level:
                self.dag.handle_touch(job)

    def _run(self, job: Any, attempts: _Attempts) -> None:
        rule = self._rules.setdefault(job.rule.name, _Rule(Repairs(self._privacy)))
        has_large_temp = _temp_bytes(job) > _MAX_KEPT_BYTES
        place = "remotely"
        try:
            reason = None
            try:
                if not rule.is_pinned:
                    self._run_with_repairs(job, rule, attempts)
                    rule.has_succeeded_remotely = True
            except RunsHere as raised:
                reason = raised
                self._tell(job, f"runs on this machine, because {reason}")
                rule.is_pinned |= isinstance(reason, RuleRunsHere)
            except ClusterError as error:
                raise KeyboardInterrupt if self._is_cancelled else WorkflowError(f"mutirao: {error}") from None
            if reason or not attempts.jobs:
                place = "locally"
                self._run_here(job, rule, attempts, isinstance(reason, _FailedElsewhere))
            if attempts.jobs and (has_large_temp or _temp_bytes(job) > _MAX_KEPT_BYTES):
                self._lab.forget(attempts.jobs)
        finally:
            with self._changed:
                self._counts.update({place: 1, "repeated": int(attempts.starts > 1)})

    def _run_here(self, job: Any, rule: _Rule, attempts: _Attempts, has_failed: bool) -> None:
        self._prepare_again(job, attempts, self._local_cores)
        attempts.starts += 1
        try:
            with self._taking_cores(job.threads):
                if job.is_shadow or job.is_run and not self.use_threads and not job.is_template_engine:
                    self.spawn_job(job)
                else:
                    local.run_wrapper(**attempts.arguments)
        except Exception:
            rule.is_faulty |= has_failed and job.attempt > job.restart_times
            raise
        with self._changed:
            rule.failures_of_workers += has_failed
            rule.is_pinned |= rule.failures_of_workers >= _MAX_FAILURES and not rule.has_succeeded_remotely

    def _run_with_repairs(self, job: Any, rule: _Rule, attempts: _Attempts) -> None:
        """Sends the step again for as long as its attempts show that it needs other files, software or workers."""
        while True:
            software, placement = rule.software, rule.placement
            self._prepare_again(job, attempts, self._lab.max_threads.get(job.threads, job.threads))
            try:
                with tempfile.TemporaryDirectory(dir=self._scratch) as directory:
                    step = self._prepare(job, rule, attempts, Path(os.path.relpath(directory)), software, placement)
                    return self._run_elsewhere(job, rule, attempts, step)
            except TooManyThreads:
                continue
            except NeedsFiles as reason:
                attempts.repairs += 1
                if attempts.repairs > _MAX_REPAIRS:
                    raise RuleRunsHere(str(reason)) from None
                rule.repairs.learn(job, reason, attempts.needs)
                self._tell(job, f"needs {reason.needs[0].path} without declaring it, so this lab's workers get it too")
            except Misplaced as reason:
                if dataclasses.replace(placement, **reason.changes) == placement:
                    raise
                with self._changed:
                    rule.placement = dataclasses.replace(rule.placement, **reason.changes)
            except RunsHere as reason:
                if software.revised(reason) == software:
                    raise
                with self._changed:
                    rule.software = rule.software.revised(reason)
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

    def _prepare(
        self, job: Any, rule: _Rule, attempts: _Attempts, directory: Path, software: RuleSoftware, placement: Placement
    ) -> Step:
        if job.is_shadow:
            raise RunsHere("it uses a shadow directory")
        try:
            survey = survey_of(job, attempts.arguments, directory, software, placement)
            step = survey.step
            if step.environment:
                step.inputs.update(map(os.path.relpath, self._lab.software_of(job, step)["SOURCES"]))
            step.is_checked = not self._settings.trust_inputs
            if step.is_observed:
                rule.repairs.apply(job, survey, attempts.needs)
            survey.finish()
            lay_out(step)
            write_settings(step, attempts.arguments["benchmark_repeats"])
            self._keep_private(job, step)
        except RunsHere:
            raise
        except Exception as error:
            # If the rule is at fault, Snakemake reports that in its usual way.
            raise RunsHere(f"it cannot be prepared for a worker: {error!r}") from error
        self._add_declared_variables(job, step)
        return step

    def _add_declared_variables(self, job: Any, step: Step) -> None:
        """Adds those of `envvars`, and those that the Snakefile has set, which may come from a private file."""
        changed = {name for name, value in os.environ.items() if INITIAL_VARIABLES.get(name) != value}
        changed -= _reads.library_variables
        if not has_other_path(INITIAL_VARIABLES.get("PATH", ""), os.environ.get("PATH", "")):
            changed.discard("PATH")
        declared = {*self.workflow.envvars, *self.workflow.remote_execution_settings.envvars}
        declared.update(changed.difference(self._lab.bridge.not_inherited))
        step.used_variables |= declared
        step.named_variables |= declared
        step.has_users_path |= "PATH" in declared
        if step.has_users_path and step.environment:
            raise UnusableSoftware("it uses programs of this machine in addition to its environment")
        step.stays_in_lab |= bool(declared) or step.has_users_path
        if declared and self._lab.uses_neighbours:
            self._tell(job, f"stays in this lab, because it gets the value of ${min(declared)}")

    def _keep_private(self, job: Any, step: Step) -> None:
        """Keeps the step in the lab if it has a withheld file, or may have values from one."""
        if step.stays_in_lab or not self._lab.uses_neighbours or self._lab.bridge.local:
            return
        if reason := self._privacy.why_kept_in_lab(step) or self._values.why_kept_in_lab(job):
            step.stays_in_lab = True
            self._tell(job, f"stays in this lab, because {reason}; to let neighbours get the file, {HOW_TO_NAME}")

    def _run_elsewhere(self, job: Any, rule: _Rule, attempts: _Attempts, step: Step) -> None:
        attempts.has_written_in_place = bool(step.shared_outputs)
        submitted = time.time_ns()
        answer = self._lab.run(job, step)
        attempts.jobs.append(answer["JOB_ID"])
        result = answer.get("RESULT") or {}
        reason = answer.get("REASON") or answer["STATUS"].lower()
        if answer.get("CAUSE") in ("NO_ENVIRONMENT", "SETUP_FAILED") or "SANDBOX_DOUBT" in result:
            raise UnusableSoftware(f"it does not work on the workers: {result.get('SANDBOX_DOUBT', reason)}")
        directory = step.directory / "returned"
        returned = Returned(job, step, directory, self._lab.gather(answer, step, directory), answer["IS_TRUSTED"])
        attempts.starts += bool(returned.times)
        for path in returned.edited if answer.get("ATTEMPT", 1) > 1 else ():
            if returned.uses.changed_since(path, submitted):
                text = f"mutirao: an attempt of job {answer['JOB_ID']} was interrupted, and may have changed {path} "
                raise WorkflowError(f"{text}before the last one did. Check that file", rule=job.rule)
        try:
            self._accept(job, rule, step, answer, returned)
        except RunsHere as doubt:
            if edited := returned.edited:
                text = f"mutirao: job {answer['JOB_ID']} does not count, because {doubt}. It has already changed "
                text += f"{edited[0]}, so it is not repeated; declare all its files, or list it in `localrules`"
                raise WorkflowError(text, rule=job.rule) from None
            raise
        if attempts.arguments["benchmark"]:
            self._write_benchmark(job, attempts.arguments, returned, answer)

    def _accept(self, job: Any, rule: _Rule, step: Step, answer: Fields, returned: Returned) -> None:
        """Installs the files of an attempt that counts. Raises `WorkflowError` if it has failed."""
        result = answer.get("RESULT") or {}
        reason = answer.get("REASON") or answer["STATUS"].lower()
        returned.check()
        if deleted := result.get("mutirao.files", {}).get("DELETED"):
            path = unescaped(deleted[0])
            is_leftover = is_specific(path, job) and path not in step.declared_inputs
            raise (RunsHere if is_leftover else RuleRunsHere)(f"it deletes {path}")
        has_lost_files = returned.times and not returned.has_all_files(result.get("FILES_LEFT_BEHIND"))
        if returned.has_succeeded != (answer["STATUS"] == "OK") or has_lost_files:
            raise RunsHere(f"its files did not return from job {answer['JOB_ID']}: {reason}")
        is_quick = returned.times and returned.times[-1][0] < _QUICK_FAILURE
        if step.seconds and result.get("EXIT") == _TIMED_OUT:
            reason = f"it exceeded its runtime of {step.seconds // 60} min"
        elif result.get("EXIT") and is_quick and not rule.is_faulty:
            raise _FailedElsewhere(f"it failed on a worker; `mutirao job show {answer['JOB_ID']}` has the details")
        self._privacy.returned |= returned.install(lambda files: self._lab.install(answer, files))
        self._lab.show_output(answer, step)
        if not returned.has_succeeded:
            if withheld := listing_of(answer["WITHHELD"]):
                self._tell(job, f"did not get the credentials {withheld}; if it needs one, declare it with `envvars:`")
            raise WorkflowError(f"mutirao: job {answer['JOB_ID']} failed: {reason}", rule=job.rule)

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
        if counts := self._counts:
            self._counts = collections.Counter()
            # Snakemake runs local rules itself.
            here = counts["locally"] + sum(job.is_local and not job.is_norun for job in self.dag.finished_jobs)
            remote, repeated = counts["remotely"], counts["repeated"]
            self.logger.info(f"mutirao: steps: {remote} remote, {here} local, {repeated} repeated")


def _temp_bytes(job: Any) -> int:
    """The size of the step's inputs and outputs that Snakemake will delete."""
    if job.dag.workflow.storage_settings.notemp:
        return 0
    made = job.dag.dependencies[job]
    outputs = [*job.output, *(path for other, used in made.items() for path in other.output if path in used)]
    tops = [Path(path) for path in outputs if is_flagged(path, "temp")]
    return sum(file.stat().st_size for top in tops for file in (top, *top.rglob("*")) if file.is_file())
