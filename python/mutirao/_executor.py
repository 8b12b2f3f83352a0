"""`Executor`: makes a job of each call.

    the caller's threads                 process `mutirao tool bridge`     thread "mutirao"
    --------------------                 -----------------------------     ----------------
    submit: pickles the call
      |  new code, large arguments --UPLOAD--> sends the files --SET-->    finishes the future in `Uploads._sets`
      v                                                                      |
    `Calls._unsent` <------------- once its files are at the master ---------+
      |  at most `max_workers` at a time
      v
    `Bridge._open` ----------------SUBMIT--> repeats it, and follows it
                                             to another master --answer--> prints the output, loads the result (a large
    `Call.result()` <----------------------------------------------------- one after a DOWNLOAD), sends the next call

`Calls._open` has every call that has not ended, and whoever takes one out ends its future. The thread "mutirao" must
never wait for an answer, because only it reads them, so it passes the user's callbacks to "mutirao-callbacks". The
thread "mutirao-watch" asks the master why no call ends, and a timer flushes requests that were gathered. With
`project=` and `max_workers=1`, a pickled call waits in `Turns` before its files are sent.

`Executor._lock` guards pickling and the sets. `Bridge.lock` guards the queues and the pipe, and is taken second.
"""

from __future__ import annotations

import base64
import concurrent.futures
import functools
import itertools
import math
import operator
import os
import pickle
import re
import secrets
import sys
import threading
import time
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from multiprocessing.context import BaseContext
from pathlib import Path
from types import FunctionType, TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, Union, cast

from . import _dask
from ._cache._identity import Digest, Identities, Identity, digest_of
from ._cache._resume import ResumedCalls
from ._cluster import _checkpoints, _results
from ._cluster._advice import wants_neighbours
from ._cluster._bridge import Fields
from ._cluster._calls import Call, Calls
from ._cluster._offers import Offer
from ._cluster._shutdown import Processes
from ._cluster._turns import Turns
from ._cluster._uploads import Uploads, WrittenKit
from ._code._context import Private
from ._code._kit import Kit
from ._code._setup import Setup
from ._console import note
from ._files import _disks
from ._files._declared import Files
from ._files._project import MergedFiles
from ._pickling import _classes
from ._pickling._arguments import Arguments
from ._pickling._pickler import with_remedies
from ._pickling._shared import File, Shared
from ._software import _environment, _install, _packages, _platforms
from ._worker import _sandbox

if TYPE_CHECKING:
    from ._worker._nested import Children

    Paths = Union[str, os.PathLike[str], Iterable[Union[str, os.PathLike[str]]]]

_T = TypeVar("_T")
_Init = TypeVar("_Init", bound=Callable[..., None])

_DAY_MS = 24 * 3600 * 1000

# The process of a call enforces its time limit. That of its job is longer by this much, for files and packages.
# A call with a checkpoint has the limit of its job, because only the worker can stop it between two writes.
_SETUP_MS = 3600 * 1000

# How long an initialized process on another machine waits for a call, in seconds. It cannot see its executor end.
_INITIALIZED_IDLE = 600

_NAME = re.compile(r"[\w-]{1,64}", re.ASCII)


class _Packed(NamedTuple):
    """A call as it was at `submit`, without the user's files."""

    title: str
    pickled: object
    files: list[File]
    kit: WrittenKit
    inherited: Future[Fields] | None
    private: object
    directory: str
    identity: Identity | None


def _with_standard_order(init: _Init) -> _Init:
    """`ProcessPoolExecutor` takes `mp_context` as its second argument, before the initializer."""

    @functools.wraps(init)
    def accept(self: object, *args: Any, **kwargs: Any) -> None:
        has_none = len(args) > 1 and args[1] is None and ("initializer" in kwargs or any(map(callable, args[2:3])))
        has_context = has_none or (len(args) > 1 and isinstance(args[1], BaseContext))
        init(self, *args[:1], *args[1 + has_context :], **kwargs)

    return cast(_Init, accept)


def _with_default_neighbours(init: _Init) -> _Init:
    """`NODE_NEIGHBOURS` gives way to an explicit `neighbours=False`, and to `local=True`."""

    @functools.wraps(init)
    def accept(self: object, *args: Any, **kwargs: Any) -> None:
        kwargs.setdefault("neighbours", wants_neighbours() and not kwargs.get("local"))
        init(self, *args, **kwargs)

    return cast(_Init, accept)


class Executor(concurrent.futures.Executor):
    """Runs functions on the workers of a cluster, and if asked on those that its neighbours lend.

    It finds the cluster and the credentials as the commands do. If none is configured or running, it starts one on this
    machine, which ends with the program.

    Args:
        max_workers: The most calls that run at a time. By default, as many as the workers take. With 1 and
            `project`, a call sees the changes of the one before it.
        initializer: Is called with `initargs` in each process, before its first call.
        max_tasks_per_child: After so many calls a process is replaced.
        idle_worker_timeout: After so many seconds without a call a process ends.
        mp_context: Has no effect, because the workers start the processes. Nor has `context`, which is loky's name.
        project: Whether calls run in a copy of this program's project, with its environment, as with `--project`. Their
            changes are merged back before their futures are done. A path names the root.
        neighbours: Whether neighbouring labs may run the calls too, and so get their code, values and files. By default
            they may only if `NODE_NEIGHBOURS` is 1.
        packages: What the functions need, as pip takes it, such as `"numpy"` or `"./mylib"`.
        requirements: A file that lists more of that.
        conda: The file of a conda environment in which the calls run. It gets this program's version of Python.
        software: A uv or pixi project, a requirements file, a script or an installed environment, as for `--software`.
        solve_again: Whether the versions of `conda` or `software` are chosen again, although its file has not changed.
        input: Files and directories of which each call finds a copy, in a directory of its own.
        dataset: Those that calls only read. A relative path travels once to each worker; an absolute one stays.
        output_dir: Gets the files that a call writes in its directory, before its future is done. With `project`,
            it names directories outside the project. Calls find those, and such inputs, at their own paths.
        trust: The neighbours whose results may hold any object, and so may run code in this program.
            A member of a circle is `"rui@physics"`, and `"@physics"` stands for all of them.
        to: The master, as `HOST:PORT`.
        batch: The name of the batch. By default it is made of the name of the script.
        update: Whether calls outlive this program, and unchanged ones take over those of earlier runs of `batch`.
        slots: How many slots of one worker each call takes, and so how many threads its libraries start.
        memory: What each call may use, in bytes or as in `"2G"`.
        needs: What its worker must have, such as `"gpu=1"` for a whole GPU.
        gpu_memory: What each call takes of a GPU that it may share with others, in bytes or as in `"10G"`.
        preemptible: Whether a call may be stopped for a colleague's job, or a more urgent one. It then runs again
            later, from its `checkpoint` if it has one, and loses no attempt.
        timeout: The time limit of one attempt, in seconds. By default there is none.
        attempts: How often a call is begun at most, if its worker is lost or may be at fault.
        checkpoint: Files and directories in which a call saves its state, and which its next attempt finds again, on
            any worker. Each call then has its own directory and process, and is also retried after `timeout`.
        stop_within: The seconds from SIGTERM to SIGKILL when a call is stopped: by default 2, or 10 with `checkpoint`.
        local: Whether the calls stay on the master's own workers.
        env: Variables for the processes.
        inherit_env: By default, calls get this program's variables, except credentials that they do not name. `True`
            adds those and implies `local`, and `False` passes none.
        plain: Whether calls run without the observer, as with `--plain`, so that they can start debuggers or `sudo`.

    Raises:
        ClusterError: The master cannot be reached, or refuses the credentials.
        SetupError: The packages or the environment cannot be collected.
    """

    @_with_standard_order
    @_with_default_neighbours
    def __init__(
        self,
        max_workers: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        *,
        max_tasks_per_child: int | None = None,
        idle_worker_timeout: float | None = None,
        mp_context: object = None,
        context: object = None,
        project: bool | str | os.PathLike[str] | None = False,
        neighbours: bool = False,
        packages: Iterable[str] = (),
        requirements: str | os.PathLike[str] | None = None,
        conda: str | os.PathLike[str] | None = None,
        software: str | os.PathLike[str] | None = None,
        solve_again: bool = False,
        input: Paths = (),
        dataset: Paths = (),
        output_dir: Paths | None = None,
        trust: Iterable[str] = (),
        to: str | None = None,
        batch: str | None = None,
        update: bool = False,
        slots: int | None = None,
        memory: int | str | None = None,
        needs: Iterable[str] = (),
        gpu_memory: int | str | None = None,
        preemptible: bool = False,
        timeout: float | None = None,
        attempts: int | None = None,
        checkpoint: Paths = (),
        stop_within: float | None = None,
        local: bool = False,
        env: Mapping[str, str] | None = None,
        inherit_env: bool | None = None,
        plain: bool = False,
    ) -> None:
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        if max_tasks_per_child is not None and operator.index(max_tasks_per_child) <= 0:
            raise ValueError("max_tasks_per_child must be >= 1")
        if idle_worker_timeout is not None and not idle_worker_timeout >= 0:
            raise ValueError(f"idle_worker_timeout is {idle_worker_timeout}; expected 0 or more seconds")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if timeout is not None and not 0 < timeout <= 365 * _DAY_MS / 1000:
            raise ValueError(f"timeout is {timeout}; expected a number of seconds above 0, up to 365 days")
        if stop_within is not None and not 0.1 <= stop_within <= 3600:
            raise ValueError(f"stop_within is {stop_within}; expected 0.1 to 3600 seconds")
        gpu_bytes = _bytes_of("gpu_memory", gpu_memory)
        if gpu_bytes is not None and gpu_bytes < 1 << 20:
            raise ValueError(f"gpu_memory is {gpu_memory!r}; expected at least 1M, as in '512M' or '10G'")
        checkpoint = _checkpoints.paths_of(listed(() if checkpoint is None else checkpoint))
        if batch is not None and not _NAME.fullmatch(batch):
            raise ValueError(f"batch is {batch!r}; expected 1 to 64 letters, digits, _ and -")
        if update and batch is None:
            raise ValueError("update=True needs batch=, so that the next run can find the calls")
        if conda is not None and software is not None:
            raise ValueError("pass either conda= or software=, not both")
        environment = software if conda is None else conda
        if neighbours and local:
            raise ValueError("pass either neighbours=True or local=True, not both")
        outputs = [] if output_dir is None else _expanded(output_dir)
        if len(outputs) > 1 and not project:
            raise ValueError("without project=, output_dir= takes one directory")
        if solve_again and environment is None and not project:
            raise ValueError("solve_again=True needs conda= or software=")
        self._identities: Identities | None = None
        self.batch = batch or new_batch()
        limit_ms = math.inf if timeout is None else round(timeout * 1000) + (0 if checkpoint else _SETUP_MS)
        self._job: Fields = {
            "TASK": "SUBMIT",
            "SERVICE": "shell",
            "BATCH": self.batch,
            "WAIT_MS": _DAY_MS,
            "OUTPUT": True,
            "BASE64": True,
            "SLOTS": 1 if slots is None else slots,
            "TIMEOUT_MS": min(365 * _DAY_MS, limit_ms),
        }
        optional = {
            "MEMORY": _bytes_of("memory", memory),
            "GPU_MEMORY": gpu_bytes,
            "PREEMPTIBLE": bool(preemptible) or None,
            "ATTEMPTS": attempts,
            "LOCAL": local or None,
            "LAB_ONLY": not neighbours or None,
        }
        self._job.update({name: value for name, value in optional.items() if value is not None})
        self._variables = dict(env or {})
        # No worker starts the processes of an executor inside a call, so nothing would override it there.
        self._variables.pop(_sandbox.VARIABLE, None)
        if checkpoint:
            self._variables["MUTIRAO_CHECKPOINT"] = "\n".join(checkpoint)
        elif timeout is not None:
            self._variables["MUTIRAO_TIME_LIMIT"] = str(timeout)
            if stop_within is not None:
                self._variables["MUTIRAO_STOP_WITHIN"] = str(stop_within)
        if max_tasks_per_child is not None:
            self._variables["MUTIRAO_MAX_CALLS"] = f"{max_tasks_per_child:d}"
        self._lock = threading.RLock()
        self._limit = max_workers
        self._is_plain = plain
        packages = listed(packages)
        needs = listed(needs)
        first_call = None if initializer is None else (initializer, initargs := tuple(initargs))
        paths = _expanded(input), _expanded(dataset), os.path.realpath(outputs[0]) if outputs else None
        spellings = set() if environment is None else _environment.spellings_of(environment)
        self._children = self._nest(needs, packages, requirements, spellings, first_call)
        if self._children:
            if any(paths) or checkpoint:
                raise ValueError(
                    "an executor inside a call takes no input=, dataset= or output_dir=; it has that call's files"
                    if any(paths)
                    else "an executor inside a call takes no checkpoint=; pass it to the outer executor"
                )
            self._calls = cast(Calls, self._children)
            self._calls.set_limit(max_workers)
            weakref.finalize(self, self._calls.close)
            return
        self._environment = None
        # Errors come before the connection. Whether the program's own environment must be sent depends on the cluster.
        if environment is not None and not project and not _environment.is_running(environment):
            self._environment = _environment.Environment(os.fspath(environment), solve_again, conda is not None)
        self._mark_of = functools.cache(_disks.mark_of)
        self._has_directory = False
        self._calls = (ResumedCalls if update else Calls)(to, self.batch, listed(trust))
        self._calls.advisor.suggests_neighbours = not neighbours
        self._withholds_files = not (local or inherit_env or self._calls.is_local or project and not neighbours)
        weakref.finalize(self, self._calls.close).atexit = False
        try:
            self._calls.set_limit(max_workers)
            merged = None
            may_leave_lab = bool(neighbours) and not inherit_env and not self._calls.is_local
            if project:
                root = None if project is True else _expanded(project)[0]
                merged = MergedFiles(self._calls.bridge, root, *paths[:2], outputs, checkpoint, update, may_leave_lab)
                self._calls.home.root = merged.root
                environment = environment or merged.software
            if environment is not None and self._workers_have(environment):
                environment = None
            if environment is not None and not self._environment:
                file, root = os.fspath(environment), self._calls.home.root
                self._environment = _environment.Environment(file, solve_again, conda is not None, root)
            self._python = "python" if self._environment else sys.executable
            self._lifetime = self._choose_lifetime(idle_worker_timeout, initializer is not None)
            wheels = self._choose_wheels(listed(packages), None if requirements is None else Path(requirements))
            self._job["NEEDS"] = [*listed(needs), *self._calls.python_needs]
            options, self._more_params = _checkpoints.options_for(checkpoint, stop_within)
            self._job.update(options)
            self._calls.timeout = timeout
            if merged:
                self._use(merged)
                self._calls.turns = Turns()
                merged.start(self._environment, self._calls.has_own_path)
            elif any(paths) or checkpoint:
                self._use(Files(self._calls.bridge, *paths, checkpoint, update, may_leave_lab))
            if self._environment:
                self._variables["MUTIRAO_IN_CONDA"] = "1"
            given = {*self._variables, *(self._environment.own_variables() if self._environment else ())}
            self._private = Private(self._calls.lasting_directory, self._calls.bridge.local, given)
            self._variables.update(self._private.variables_for_start())
            self._calls.processes = Processes(self._calls.lasting_directory)
            # The workers of a private cluster have this program's variables in any case.
            if inherit_env or inherit_env is None or self._calls.is_local:
                has_all, has_conda = bool(inherit_env), environment is not None
                self._calls.variables.pass_on(has_all, given, has_conda, may_leave_lab, batch if update else None)
            lab_has_workers = not neighbours or self._withholds_files and bool(self._calls.workers())
            self._kit = Kit(wheels, self._withholds_files, lab_has_workers, neighbours)
            setup = {"command": [self._python, "lib/prepare.py"], "name": _install.digest_of(wheels)}
            bundles = [self._environment.bundle] if self._environment else []
            self._uploads = Uploads(self._calls, self._kit, setup, bundles)
            self._arguments = Arguments(self._kit, self._calls.directory, self._calls.is_local, self._calls.home.root)
            self._setup = Setup(self._kit, self._arguments.whole, Digest if update else None)
            if initializer is not None:
                self._kit.initializer = with_remedies(lambda: self._arguments.whole(first_call), first_call)
            if self._calls.shares_directory:
                self._variables["MUTIRAO_ANSWERS"] = str(self._calls.directory)
            if update:
                self._variables["MUTIRAO_UPDATE"] = "1"
                versions = _install.digest_of(wheels or self._calls.wheels)
                if self._environment:
                    versions += self._environment.id
                settings = (first_call, sorted((env or {}).items()), versions)
                self._identities = Identities(self._kit, self._setup, settings, self._calls.is_local)
        except BaseException:
            self.shutdown()
            raise

    def _workers_have(self, environment: str | os.PathLike[str]) -> bool:
        """Whether calls can use this environment where it is, as in a temporary cluster if it is the program's."""
        if not self._calls.is_local or not _environment.is_running(environment):
            return False
        self._calls.workers()
        # An editable package names the project by its own path.
        return bool(self._calls.has_own_path) or not _environment.has_editable_in(self._calls.home.root)

    def _use(self, files: Files) -> None:
        # Finds out whether a worker can show calls their files at the absolute paths.
        self._calls.workers()
        self._calls.files = files
        self._has_directory = files.has_directory
        if files.has_inputs:
            self._variables["MUTIRAO_HAS_INPUTS"] = "1"

    def _nest(
        self,
        needs: list[str],
        packages: list[str],
        requirements: str | os.PathLike[str] | None,
        conda: set[str],
        initializer: object,
    ) -> Children | None:
        """Inside a call, returns what runs the calls in place of the cluster."""
        software = {*packages, *([] if requirements is None else [os.fspath(requirements)])}
        outer = os.environ.get("MUTIRAO_CALL_HAS")
        present = set((outer or "").splitlines())
        lacks_gpu = "GPU_MEMORY" in self._job and "NEEDS_GPU" not in os.environ
        is_nested = outer is not None and present.issuperset(needs) and not lacks_gpu
        if provided := {*needs, *software, *conda, *(present if is_nested else ())}:
            self._variables["MUTIRAO_CALL_HAS"] = "\n".join(sorted(provided))
        if not is_nested:
            if outer is not None:
                note("a nested executor needs resources beyond the outer call's, so its calls wait for more slots")
            return None
        if conda and present.isdisjoint(conda):
            raise ValueError(
                "an executor inside a call has that call's environment; pass conda= or software= to the outer executor"
            )
        from ._worker._nested import Children

        paths = []
        if not present.issuperset(software):
            wheels, _ = _packages.wheels_for(packages, Path(requirements) if requirements else None, [_platforms.HERE])
            paths.append(str(_packages.installed_here(wheels)))
        return Children(self._variables, paths, initializer)

    def _choose_lifetime(self, idle: float | None, has_initializer: bool) -> Fields:
        """The members of `resident` that say how long a process stays. A new one would repeat the initializer."""
        lifetime: Fields = {} if self._job.get("ATTEMPTS") == 1 else {"may_repeat": True}
        if idle is not None:
            lifetime["idle_ms"] = round(min(idle * 1000, 365 * _DAY_MS))
        elif has_initializer:
            lifetime.update(idle_ms=_INITIALIZED_IDLE * 1000, while_exists=str(self._calls.lasting_directory))
        return lifetime

    @property
    def _max_workers(self) -> int:
        """Dask submits so many chunks at a time."""
        return self._limit or max(self._calls.own_slots(), 1) + (0 if self._calls.is_local else _dask.FOR_NEIGHBOURS)

    def _choose_wheels(self, packages: list[str], requirements: Path | None) -> list[Path]:
        """Returns those that have to travel, and notes what they need of a worker."""
        build = "t" if "free-threading" in sys.version else ""
        self._version = _packages.VERSION + build
        self._calls.python_needs = self._environment.needs if self._environment else [_packages.PYTHON + build]
        if not packages and requirements is None:
            return []
        workers = [worker.get("HAS", {}).get("NAMED", []) for worker in self._calls.workers()]
        wanted = _platforms.PLATFORM if self._environment else _packages.PYTHON + build
        targets = _platforms.targets_for([names for names in workers if wanted in names])
        wheels, target = _packages.wheels_for(packages, requirements, targets, self._withholds_files)
        is_portable = all(wheel.name.endswith("-any.whl") for wheel in wheels)
        if is_portable or target.platform == _platforms.PLATFORM:
            self._calls.wheels = wheels
        if self._environment:
            return self._environment.lacks(wheels, packages, requirements)
        if wheels and self._calls.is_local:
            self._variables["MUTIRAO_SITE"] = str(_packages.installed_here(wheels))
            return []
        if not is_portable:
            self._calls.python_needs.append(target.platform)
        return wheels

    def submit(self, fn: Callable[..., _T], /, *args: Any, **kwargs: Any) -> Future[_T]:
        """Schedules `fn(*args, **kwargs)`, with the values that the arguments have now.

        Cancelling the future also stops a call that runs.
        """
        if _dask.runs_chunk(fn):
            return _dask.submit(self, *args)
        return self._submit(fn, args, kwargs, (fn, *args, *kwargs.values()))

    def share(self, value: object) -> Shared:
        """Pickles a value that many calls read, as it is now. Returns a handle, which works until `shutdown`.

        A call finds its own copy of the value wherever its function or its arguments have the handle.

        Raises:
            RuntimeError: The executor was shut down.
        """
        with self._lock:
            if self._calls._is_closed:
                raise RuntimeError("cannot share a value after shutdown")
            handle = with_remedies(lambda: (self._children or self._arguments).share(value), value)
            if self._identities:
                handle._identity = Digest(value)
            return handle

    def _submit(self, fn: object, args: tuple[Any, ...], kwargs: dict[str, Any], parts: Iterable[object]) -> Call:
        """`parts`: the objects that other calls may have too, and that then travel only once.

        It waits for the bridge only with a time limit, because the caller may hold a lock that a callback needs.
        """
        if self._children:
            return cast(Call, self._children.submit((fn, args, kwargs)))
        call = self._calls.begin()
        try:
            with self._lock:
                turns = self._calls.turns if self._calls.limit == 1 else None
                call.awaits_turn = turns is not None and self._calls.has_others()
                packed = self._pack(call, (fn, args, kwargs), parts)
                if turns and call.awaits_turn:
                    turns.add(call, functools.partial(self._send_in_turn, call, packed))
                    return call
                if turns:
                    turns.add(call)
                self._send(call, packed)
        except Exception as error:
            self._calls.fail(call, error)
        except BaseException:
            self._calls.give_up([call])
            raise
        return call

    def _pack(self, call: Call, whole: tuple[object, ...], parts: Iterable[object]) -> _Packed:
        self._kit.follow_reloads()
        project = self._calls.files
        if project and project.refresh(self._calls._open):
            self._uploads.begin_with(project.uploaded)
        pickled, files = with_remedies(lambda: self._arguments.call(whole, parts), whole)
        mentions = self._arguments.mentions
        call.names_root = bool(mentions and mentions.is_in_call)
        self._setup.follow()
        if project and mentions:
            for text in self._kit.sources() if self._kit.has_changed else ():
                mentions.see_shared(text)
            call.names_root |= mentions.is_in_shared
        inherited = self._calls.variables.refresh(pickled[0], self._kit, project)
        directory = _directory()
        identity = None
        if self._identities and isinstance(self._calls, ResumedCalls):
            identity = self._identify(self._identities, self._calls, (*whole, directory), call.awaits_turn)
            self._calls.number(call, identity)
        call.kind = _kind_of(next(iter(parts), whole[0]))
        title = _title(whole[0], parts)
        kit = self._uploads.follow_kit()
        return _Packed(title, pickled, files, kit, inherited, self._private.present(), directory, identity)

    def _send_in_turn(self, call: Call, packed: _Packed) -> None:
        """Sends a call with the project as the calls before it have left it."""
        project = cast(MergedFiles, self._calls.files)
        try:
            project.await_merges()
            with self._lock:
                if project.renew(self._calls._open):
                    self._uploads.begin_with(project.uploaded)
            while call.awaits_turn and not call.done():
                # `submit` must not wait for the lock meanwhile, and may begin another upload.
                if "ERROR" in (answer := project.uploaded.result()):
                    raise _results.failure_of(answer)
                with self._lock:
                    if project.uploaded.done():
                        call.awaits_turn = False
                        self._send(call, packed)
        except Exception as error:
            self._calls.fail(call, error)

    def _send(self, call: Call, packed: _Packed) -> None:
        """Makes the job of a call, with the user's files of the latest upload."""
        title, pickled, files, kit, inherited, private, directory, identity = packed
        project = self._calls.files
        if isinstance(project, MergedFiles):
            call.snapshot = project.uploaded
        self._keep_private()
        named: object = None
        if identity and isinstance(self._calls, ResumedCalls):
            if project and identity.inputs:
                identity = identity._replace(inputs=digest_of(project.digest())[:6])
            claimed = self._calls.claim(call, identity, self._job, directory)
            named = claimed, _classes.report(identity.classes)
        place = None
        if files and self._calls.shares_directory:
            # The workers of this program read its files where they are.
            place = str(self._calls.directory)
            call.files = files
            files = []
        elif files and not project and self._calls.offers.takes(files):
            place = Offer(self._calls.directory)
            call.is_offered = True
            call.files = files
            files = []
        uploaded = self._uploads.set_with(files, kit)
        home = os.path.dirname(self._calls.home.root) or directory
        terms = None if self._calls.is_local else self._mark_of(home), self._has_directory, None
        request = base64.b64encode(pickle.dumps((directory, place, (pickled, private, named, terms)), 5)).decode()
        params: Fields = {
            "command": [self._python, "lib/run.py", title],
            "env": self._variables,
            "setup": kit.setup,
            "resident": {
                "key": self._calls.home.process_key,
                "request": request,
                "caller_dir": os.fsencode(directory).decode(errors="replace"),
                "has_inputs": bool(files),
                **self._lifetime,
            },
            "terminal": {"umask": self._calls.bridge.umask},
            **self._more_params,
        }
        if self._environment:
            params.update(conda={"id": self._environment.id}, datasets=[self._environment.bundle.name])
        else:
            params["python"] = self._version
        if self._has_directory:
            params["resident"].update(has_inputs=True, has_outputs=True)
        if self._is_plain:
            params["plain"] = True
        elif self._has_directory or self._identities:
            params["terminal"]["observes"] = True
        elif not self._calls.is_local:
            params["resident"]["caller_id"] = self._calls.bridge.directory
        self._uploads.submit_after(uploaded, call, {**self._job, "PARAMS": params}, inherited)

    def _identify(
        self, identities: Identities, calls: ResumedCalls, call: tuple[object, ...], awaits_turn: bool
    ) -> Identity:
        """The contents of declared files do not count if they have a manifest. In release 0.6.0 they did.

        A call that awaits its turn has a manifest by then.
        """
        files = calls.files
        inputs = files and files.digest()
        if not files or files.manifest() is None and not awaits_turn:
            identity = identities.of((*call, inputs))
        else:
            identity = identities.of((*call, files.has_directory))._replace(former=(), inputs=digest_of(inputs)[:6])
            if calls.has_jobs_without_manifest and not awaits_turn:
                earlier = identities.of((*call, inputs))
                identity = identity._replace(former=(earlier.digest, *earlier.former))
        digest, *former = calls.variables.identities([identity.digest, *identity.former])
        return identity._replace(digest=digest, former=tuple(former))

    def _keep_private(self) -> None:
        """Keeps all further calls in the lab once the kit has a withheld file, or the inputs have a private one."""
        if "LAB_ONLY" not in self._job:
            files = self._calls.files
            if self._withholds_files and not self._kit.may_leave_lab or files and files.has_private_file():
                self._job["LAB_ONLY"] = True

    def map(
        self,
        fn: Callable[..., _T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[_T]:
        """Like the built-in `map`. If the iterator is left early, as by an exception or Ctrl-C, the rest is cancelled.

        Args:
            timeout: How long all results may take together, in seconds.
            chunksize: How many calls make one job. It is ignored with `checkpoint`, of which a job has only one.
            buffersize: How many jobs are submitted ahead of the results that were taken. By default, all.
        """
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        if "CHECKPOINT" in self._job:
            chunksize = 1
        until = None if timeout is None else time.monotonic() + timeout
        items = zip(*iterables)
        each = (self._submit(fn, args, {}, (fn, *args)) for args in items)
        unsent = each if chunksize == 1 else self._submit_chunks(fn, items, chunksize)
        calls: dict[int, Call] = {}
        try:
            calls.update(enumerate(itertools.islice(unsent, buffersize)))
        except BaseException:
            self._calls.give_up(list(calls.values()))
            raise
        results = _in_order(self._calls, calls, unsent if buffersize else iter(()), until)
        return results if chunksize == 1 else _flattened(results)

    def _submit_chunks(self, fn: Callable[..., object], items: Iterator[tuple[Any, ...]], size: int) -> Iterator[Call]:
        """Submits a call for each step of the iteration. Its result is a list."""
        while chunk := list(itertools.islice(items, size)):
            yield self._submit(_call_each, (fn, chunk), {}, (fn, *itertools.chain(*chunk)))

    def _take_settings(self) -> None:
        """Reads the settings now, as the first `submit` would."""
        if not self._children:
            with self._lock:
                self._setup.follow()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Takes no more calls. `cancel_futures` cancels those that have not started.

        `wait` waits for the calls, and then until their processes on this machine have exited.
        """
        if cancel_futures:
            self._calls.cancel_waiting()
        self._calls.close()
        if wait:
            self._calls.join()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, KeyboardInterrupt):
            self._calls.give_up(self._calls.open_calls())
        self.shutdown()


def _in_order(owner: Calls, calls: dict[int, Call], unsent: Iterator[Call], until: float | None) -> Iterator[Any]:
    try:
        for place in itertools.count():
            if place not in calls:
                return
            calls[place].exception(None if until is None else until - time.monotonic())
            calls.update(enumerate(itertools.islice(unsent, 1), place + len(calls)))
            if isinstance(owner, Calls):
                owner.wait_until_released(calls[place])
            yield calls.pop(place).result()
    finally:
        owner.give_up(list(calls.values()))


def _flattened(chunks: Iterator[list[_T]]) -> Iterator[_T]:
    for chunk in chunks:
        chunk.reverse()
        while chunk:
            yield chunk.pop()


def _call_each(fn: Callable[..., _T], chunk: list[tuple[Any, ...]]) -> list[_T]:
    return [fn(*args) for args in chunk]


def _title(fn: object, parts: Iterable[object]) -> str:
    """What lists of jobs show of a call."""
    first = next(iter(parts), fn)
    return str(getattr(first, "__qualname__", type(first).__name__))[:100]


def _kind_of(function: object) -> Hashable:
    """What calls of the same function have in common. Their results are probably of the same types."""
    if isinstance(function, functools.partial):
        return _kind_of(function.func)
    return function.__code__ if isinstance(function, FunctionType) else _title(function, ())


def _directory() -> str:
    try:
        return os.getcwd()
    except OSError:
        return ""


def listed(values: Paths) -> list[str]:
    """One string alone is not taken for a list of letters."""
    return [os.fspath(values)] if isinstance(values, (str, os.PathLike)) else [os.fspath(value) for value in values]


def _expanded(paths: Paths) -> list[str]:
    """Expands `~` as a shell would, unless a file has that very name."""
    return [path if os.path.exists(path) else os.path.expanduser(path) for path in listed(paths)]


def new_batch() -> str:
    script = Path(getattr(sys.modules["__main__"], "__file__", "python")).stem
    return f"{re.sub('[^A-Za-z0-9]+', '-', script).strip('-')[:16] or 'python'}-{secrets.token_hex(4)}"


def _bytes_of(option: str, size: int | str | None) -> int | None:
    if size is None or isinstance(size, int):
        return size
    found = re.fullmatch(r"(\d+(?:\.\d+)?) ?([KMGT])(?:I?B)?", str(size).upper())
    if not found:
        raise ValueError(f"{option} is {size!r}; expected bytes, or a size such as '512M' or '2G'")
    return int(float(found[1]) * 1024 ** ("KMGT".index(found[2]) + 1))
