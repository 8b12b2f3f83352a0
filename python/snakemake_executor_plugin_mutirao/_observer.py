"""Runs a step's command on a Linux worker, and reports what it looks for among the files that were not sent.

`rule` starts it as `_observer.py shown|away PLAN TOP COMMAND...`, with any Python from 3.7 and the step's standard
error as descriptor 3. With `shown`, the worker's program has mounted the step's directory at the project's path.
Just before the command, this module creates `TOP/.observed`. If it ends without that, the worker lacks something, and
nothing has run.

A seccomp filter stops the command at each system call that takes a path, and ptrace reads that path. So the cost does
not depend on the files that the step leaves alone, and neither mount options nor the kind of program matter.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import struct
import sys
from collections.abc import Iterator, Sequence

# What a call does with a path.
_LOOK, _OPEN, _TRUNCATE, _CREATE, _MKDIR, _UNLINK, _RMDIR, _MOVE, _MOVE_ONTO, _LIST = range(10)

# The numbers of a call on x86-64 and ARM64, and for each of its paths: the use, the position of the directory
# descriptor, and that of the path. `_OPEN` has its flags after the path.
_CALLS: list[tuple[int, int | None, Sequence[tuple[int, int | None, int]]]] = [
    (2, None, [(_OPEN, None, 0)]),
    (257, 56, [(_OPEN, 0, 1)]),
    (85, None, [(_TRUNCATE, None, 0)]),
    # stat, lstat, access, readlink, chmod, chown, lchown, utime and utimes.
    *((number, None, [(_LOOK, None, 0)]) for number in (4, 6, 21, 89, 90, 92, 94, 132, 235)),
    # execve, truncate, chdir, statfs, and the forms of getxattr and listxattr.
    *((*pair, [(_LOOK, None, 0)]) for pair in ((59, 221), (76, 45), (80, 49), (137, 43))),
    *((*pair, [(_LOOK, None, 0)]) for pair in ((191, 8), (192, 9), (194, 11), (195, 12))),
    # fchownat, newfstatat, readlinkat, fchmodat, faccessat, utimensat, execveat, statx, faccessat2 and fchmodat2.
    *((*pair, [(_LOOK, 0, 1)]) for pair in ((260, 54), (262, 79), (267, 78), (268, 53), (269, 48), (280, 88))),
    *((*pair, [(_LOOK, 0, 1)]) for pair in ((322, 281), (332, 291), (439, 439), (452, 452))),
    # mknod, symlink and link, each with its newer form.
    (133, None, [(_CREATE, None, 0)]),
    (259, 33, [(_CREATE, 0, 1)]),
    (88, None, [(_CREATE, None, 1)]),
    (266, 36, [(_CREATE, 1, 2)]),
    (86, None, [(_OPEN, None, 0), (_CREATE, None, 1)]),
    (265, 37, [(_OPEN, 0, 1), (_CREATE, 2, 3)]),
    (83, None, [(_MKDIR, None, 0)]),
    (258, 34, [(_MKDIR, 0, 1)]),
    (84, None, [(_RMDIR, None, 0)]),
    (87, None, [(_UNLINK, None, 0)]),
    (263, 35, [(_UNLINK, 0, 1)]),
    (82, None, [(_MOVE, None, 0), (_MOVE_ONTO, None, 1)]),
    (264, 38, [(_MOVE, 0, 1), (_MOVE_ONTO, 2, 3)]),
    (316, 276, [(_MOVE, 0, 1), (_MOVE_ONTO, 2, 3)]),
    (78, None, [(_LIST, 0, 0)]),
    (217, 61, [(_LIST, 0, 0)]),
    # After ptrace, chroot or mount, paths would be misread.
    (101, 117, []),
    (161, 51, []),
    (165, 40, []),
]

# io_uring_setup and openat2 would bypass the filter. Programs fall back to older calls.
_UNSUPPORTED = (425, 437)

# For each machine: its column in `_CALLS`, its AUDIT_ARCH, and the numbers of newfstatat, renameat2 and seccomp.
_MACHINES = {"x86_64": (0, 0xC000003E, 262, 316, 317), "aarch64": (1, 0xC00000B7, 79, 276, 277)}

_CONT, _SEIZE, _LISTEN, _GET_SYSCALL_INFO = 7, 0x4206, 0x4208, 0x420E
# Follow fork, vfork, clone, exec and seccomp, and kill the command if this process dies.
_OPTIONS = 0x2 | 0x4 | 0x8 | 0x10 | 0x80 | 0x100000
_EVENT_SECCOMP, _EVENT_STOP, _WAIT_FOR_ALL = 7, 128, 0x40000000

_SYSTEM = ("/usr/", "/bin/", "/sbin/", "/lib/", "/lib64/", "/etc/", "/sys/", "/proc/", "/var/lib/", "/var/cache/")
_TEMPORARY = ("/tmp/", "/var/tmp/", "/dev/shm/")

# After its first undeclared file, a step has this many seconds to show which others it needs.
_GRACE = 1.0

# How many seconds processes that outlive the command may take to finish their files.
_MAX_LINGER = 30

_libc = ctypes.CDLL(None, use_errno=True)


def _call(name: str, *arguments: object) -> None:
    if getattr(_libc, name)(*(ctypes.c_long(it) if isinstance(it, int) else it for it in arguments)) == -1:
        raise OSError(ctypes.get_errno(), name)


def _write(path: str, text: str = "", flags: int = 0) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | flags, 0o644)
    try:
        os.write(descriptor, os.fsencode(text))
    finally:
        os.close(descriptor)


def _report(word: str, detail: str = "") -> None:
    _write(os.environ["MUTIRAO_REPORT"], f"{word} {detail}\0", os.O_APPEND)


def _is_within(path: str, directory: str) -> bool:
    return f"{path}/".startswith(directory.rstrip("/") + "/")


def _check_own_path(project: str, top: str) -> None:
    needed = [top, f"{top}/bin/.venv/bin/python", *filter(None, map(os.environ.get, ("CONDA_PREFIX", "TMPDIR")))]
    if os.path.realpath(project) != project or any(_is_within(os.path.realpath(it), project) for it in needed):
        raise OSError("the project's path has another meaning on this worker")


class _Finished(Exception):
    """The remaining processes of the command are to be killed."""


class _Project:
    """Judges the uses of paths. Those in its sets are absolute, and have no links."""

    def __init__(self, plan: dict[str, list[str]], top: str) -> None:
        self.root = os.getcwd()
        # The directories of the user's machine from which files were sent.
        self._origins = [*plan["project"], *plan.get("sources", ())]
        self.needs_repair = False
        self._is_checked = "trusted" not in plan
        # For the directories whose entries are known: those that were not sent, and whether each is a directory.
        self._absent: dict[str, dict[str, bool]] = {self._absolute(it): {} for it in plan.get("known", ())}
        for entry in plan.get("absent", ()):
            directory, name = os.path.split(self._absolute(entry.rstrip("/")))
            self._absent[directory][name] = entry.endswith("/")
        # The directories that the project has with unknown entries.
        self._partial = set(map(self._absolute, plan.get("crowded", ())))
        # Empty files and directories that stand for those of the project.
        self._placeholders: set[str] = set()
        self._made: list[str] = []
        self._opened: set[str] = set()
        self._reported: set[tuple[str, str]] = set()
        # The beginnings of paths outside the project that the step may not use, each with its spelling in the plan.
        self._watched = {os.path.realpath(it): it.rstrip("/") for it in plan.get("watched", ())}
        self._allowed = [os.path.realpath(it) for it in (top, *plan.get("allowed", ()))]
        self._tmpdir = tuple(f"{os.path.realpath(it)}/" for it in plan.get("tmpdir", ()))
        # Outside the step's directory: what the step has made, and what it has not found, with its spelling.
        self._scratch: set[str] = set()
        self._missed: dict[str, str] = {}
        software = (*_SYSTEM, f"{top}/bin/", f"{top}/library/", f"{os.environ.get('CONDA_PREFIX', '/usr')}/")
        self.ignored = tuple(it for it in software if not _is_within(self.root, it))

    def _absolute(self, relative: str) -> str:
        return self.root if relative == "." else f"{self.root}/{relative}"

    def _report(self, word: str, path: str) -> None:
        if (word, path) not in self._reported:
            self._reported.add((word, path))
            _report(word, path[len(self.root) + 1 :] or "." if _is_within(path, self.root) else path)

    def _repair(self, word: str, path: str) -> None:
        self._report(word, path)
        if not self.needs_repair:
            self.needs_repair = True
            signal.setitimer(signal.ITIMER_REAL, _GRACE, _GRACE)

    def _make_directory(self, path: str) -> None:
        os.mkdir(path)
        self._made.append(path)
        self._partial.add(path)

    def use(self, use: int, path: str, creates: bool) -> None:
        """Runs before the call, so that the call finds the directories and names that the project has."""
        if not _is_within(path, self.root):
            return self._use_outside(use, path, creates)
        if not self._is_checked:
            return
        missing = self._first_missing(path)
        directory, name = os.path.split(missing or path)
        if use in (_TRUNCATE, _MOVE_ONTO) and missing in (None, path):
            self._placeholders.discard(path)
            self._absent.get(directory, {}).pop(name, None)
            if path not in self._opened:
                self._report("replaced", path)
        elif path in self._placeholders:
            self._repair("used", path)
        elif missing is None:
            self._use_existing(use, path)
        elif name in self._absent.get(directory, ()):
            self._repair("used", missing)
        elif directory in self._absent:
            if use == _MKDIR and missing == path:
                self._absent[path] = {}
        elif use != _MKDIR or missing != path:
            self._report("sought", missing if creates else path)
        if use in (_OPEN, _MOVE) and (missing is None or creates):
            self._opened.add(path)

    def _first_missing(self, path: str) -> str | None:
        """The outermost part of the path that does not exist, after making those that the project has."""
        while not os.path.lexists(path):
            missing = path
            while not os.path.lexists(os.path.dirname(missing)):
                missing = os.path.dirname(missing)
            directory, name = os.path.split(missing)
            if not self._absent.get(directory, {}).get(name):
                return missing
            del self._absent[directory][name]
            self._make_directory(missing)
        return None

    def _use_existing(self, use: int, path: str) -> None:
        if use == _MOVE and (path in self._partial or self._absent.get(path)):
            self._repair("moved", path)
        elif use == _UNLINK and not os.path.isdir(path):
            if path not in self._opened:
                self._report("replaced", path)
        elif use in (_LIST, _RMDIR, _UNLINK):
            if path in self._partial:
                self._repair("used", path)
            elif path not in self._absent:
                self._report("listed", path)
            elif self._absent[path]:
                self._report("browsed", path)
                self._lay_placeholders(path)

    def _lay_placeholders(self, directory: str) -> None:
        for name, is_directory in self._absent[directory].items():
            path = f"{directory}/{name}"
            with contextlib.suppress(FileExistsError):
                if is_directory:
                    self._make_directory(path)
                else:
                    _write(path, flags=os.O_EXCL)
                    self._placeholders.add(path)
        self._absent[directory] = {}

    def _use_outside(self, use: int, path: str, creates: bool) -> None:
        start = next((it for it in self._watched if path.startswith(it)), None)
        settings = f"{os.environ.get('HOME', '/').rstrip('/')}/."
        if start is None and any(_is_within(path, it) for it in self._origins) and not os.path.lexists(path):
            self._missed[path] = path
        if start is None or not start.startswith(settings) and path.startswith(settings):
            return
        if any(_is_within(path, it) for it in (*self._allowed, *self._scratch, *self.ignored)):
            return
        temporary = (*_TEMPORARY, *self._tmpdir)
        if use != _LIST and any(_is_within(it, path) for it in (self.root, *self._allowed, *temporary)):
            return
        named = self._watched[start] + path[len(start.rstrip("/")) :]
        is_replaced = use == _TRUNCATE and path.startswith(self._tmpdir)
        if os.path.lexists(path) and not is_replaced or creates and not path.startswith(temporary):
            # The worker may share this path, so the call must not happen.
            self._report("outside", named)
            self.needs_repair = True
            raise _Finished
        self._missed[path] = named
        if creates:
            self._scratch.add(path)

    def clean_up(self) -> None:
        for path, named in self._missed.items():
            if not os.path.lexists(path):
                self._report("sought", named)
            elif path in self._scratch and not path.startswith(self._tmpdir):
                self._report("left", named)
        for path in self._placeholders:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
        for path in reversed(self._made):
            with contextlib.suppress(OSError):
                os.rmdir(path)


class _Tracer:
    def __init__(self, project: _Project) -> None:
        self._project = project
        column, self._architecture, self._fstatat, self._renameat2, self._seccomp = _MACHINES[os.uname().machine]
        numbered = (((on_x86, on_arm)[column], paths) for on_x86, on_arm, paths in _CALLS)
        self._calls = {number: paths for number, paths in numbered if number is not None}
        self._info = ctypes.create_string_buffer(88)
        self._processes: set[int] = set()
        self._status: int | None = None
        self._lingered = 0
        self.is_proven = False

    def install_filter(self) -> None:
        load, if_equal, if_above, if_any_bit, give = 0x20, 0x15, 0x25, 0x45, 0x06
        allow, trace, unsupported = 0x7FFF0000, 0x7FF00000, 0x50000 | 38
        program = [(load, 0, 0, 4), (if_equal, 1, 0, self._architecture), (give, 0, 0, trace), (load, 0, 0, 0)]
        program += [(if_above, 0, 1, 0x3FFFFFFF), (give, 0, 0, trace)]
        # With AT_EMPTY_PATH, newfstatat is the C library's fstat.
        program += [(if_equal, 0, 4, self._fstatat), (load, 0, 0, 40), (if_any_bit, 0, 1, 0x1000)]
        program += [(give, 0, 0, allow), (give, 0, 0, trace)]
        for numbers, action in ((self._calls, trace), (_UNSUPPORTED, unsupported)):
            program += [line for number in numbers for line in ((if_equal, 0, 1, number), (give, 0, 0, action))]
        program.append((give, 0, 0, allow))
        code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in program))
        # PR_SET_NO_NEW_PRIVS.
        _call("prctl", 38, 1, 0, 0, 0)
        # SET_MODE_FILTER with SPEC_ALLOW, without which Linux before 5.16 turns on slow Spectre mitigations.
        _call("syscall", self._seccomp, 1, 4, struct.pack("HP", len(program), ctypes.addressof(code)), 0, 0)

    def follow(self, first: int, marker: str) -> int:
        """Returns the exit code. The first call of `first` must name `marker`, which proves that calls are seen."""
        self._processes.add(first)
        signal.signal(signal.SIGALRM, self._on_timer)
        try:
            with contextlib.suppress(_Finished, ChildProcessError):
                while True:
                    self._continue(*os.waitpid(-1, _WAIT_FOR_ALL), first, marker)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            self._kill_all()
        return 0 if self._project.needs_repair else self._status or 0

    def _continue(self, process: int, status: int, first: int, marker: str) -> None:
        if not os.WIFSTOPPED(status):
            self._processes.discard(process)
            if process == first:
                self._status = os.WEXITSTATUS(status) if os.WIFEXITED(status) else 128 + os.WTERMSIG(status)
                signal.setitimer(signal.ITIMER_REAL, 1, 1)
            return
        self._processes.add(process)
        event, number = status >> 16, os.WSTOPSIG(status)
        # Another thread may end the process at any time.
        with contextlib.suppress(ProcessLookupError):
            if event == _EVENT_SECCOMP:
                for use, path, creates in self._uses(process):
                    self.is_proven |= path == marker
                    self._project.use(use, path, creates)
                if not self.is_proven:
                    raise _Finished
            is_suspended = event == _EVENT_STOP and number != signal.SIGTRAP
            _call("ptrace", _LISTEN if is_suspended else _CONT, process, 0, 0 if event else number)

    def _on_timer(self, *_: object) -> None:
        if self._project.needs_repair or not any(map(self._may_write, list(self._processes))):
            raise _Finished
        self._lingered += 1
        if self._lingered > _MAX_LINGER:
            _report("lingered")
            raise _Finished

    def _may_write(self, process: int) -> bool:
        """Whether it has a file of the project open, or reads a pipe as in `tee >(...)`. A daemon does neither."""
        try:
            if os.path.realpath(f"/proc/{process}/fd/0").rpartition("/")[2].startswith("pipe:"):
                return True
            paths = [os.path.realpath(entry) for entry in os.scandir(f"/proc/{process}/fd")]
        except OSError:
            return os.path.exists(f"/proc/{process}")
        return any(_is_within(path, self._project.root) for path in paths)

    def _kill_all(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while True:
                while self._processes:
                    process = self._processes.pop()
                    # A thread that calls exec loses its id without notice, and another process may have it by now.
                    with contextlib.suppress(ProcessLookupError, ChildProcessError):
                        os.waitpid(process, os.WNOHANG | _WAIT_FOR_ALL)
                        os.kill(process, signal.SIGKILL)
                process, status = os.waitpid(-1, _WAIT_FOR_ALL)
                if os.WIFSTOPPED(status):
                    self._processes.add(process)

    def _uses(self, process: int) -> Iterator[tuple[int, str, bool]]:
        """What the call of a stopped process does with which paths, and whether it may create them."""
        _call("ptrace", _GET_SYSCALL_INFO, process, len(self._info), self._info)
        architecture, number, *arguments = struct.unpack_from("4xI16x7Q", self._info)
        if architecture != self._architecture or not self._calls.get(number):
            raise OSError("this call cannot be followed")
        paths = self._calls[number]
        for use, descriptor_at, path_at in paths:
            creates = use in (_TRUNCATE, _CREATE, _MKDIR, _MOVE_ONTO)
            if use == _OPEN and len(paths) == 1:
                flags = arguments[path_at + 1]
                creates = bool(flags & os.O_CREAT)
                if flags & (os.O_CREAT | os.O_TRUNC | os.O_EXCL) == os.O_CREAT | os.O_TRUNC:
                    use = _TRUNCATE
            elif use == _MOVE_ONTO and number == self._renameat2 and arguments[4] & 3:
                use = _CREATE
            path = "." if use == _LIST else self._read_path(process, arguments[path_at])
            descriptor = -1 if descriptor_at is None else ctypes.c_int(arguments[descriptor_at]).value
            is_device = path.startswith("/dev/") and not path.startswith("/dev/shm/")
            if path.startswith("/proc/self/") and path.split("/", 3)[3].startswith(("cwd/", "fd/")):
                path = f"/proc/{process}/{path.split('/', 3)[3]}"
            elif not path or is_device or path.startswith(self._project.ignored) and ".." not in path:
                continue
            elif not path.startswith("/"):
                path = f"/proc/{process}/{'cwd' if descriptor < 0 else f'fd/{descriptor}'}/{path}"
            parts = path.split("/")
            for index in (index for index, part in enumerate(parts) if part == ".."):
                yield _LOOK, _resolve("/".join(parts[:index]) or "/"), False
            directory, name = os.path.split(path.rstrip("/"))
            follows = use in (_LOOK, _OPEN, _TRUNCATE, _LIST) or name in ("", ".", "..")
            yield use, _resolve(path) if follows else os.path.join(_resolve(directory), name), creates

    def _read_path(self, process: int, address: int) -> str:
        """It is empty if the address is invalid, in which case the call has no effect on any path."""
        try:
            memory = os.open(f"/proc/{process}/mem", os.O_RDONLY)
        except FileNotFoundError:
            raise ProcessLookupError from None
        try:
            return os.fsdecode(os.pread(memory, 4096, address).partition(b"\0")[0])
        except (OSError, OverflowError):
            return ""
        finally:
            os.close(memory)


def _resolve(path: str) -> str:
    try:
        descriptor = os.open(path, os.O_PATH)
    except OSError:
        directory, name = os.path.split(path)
        # This is several times as fast as `realpath`, and programs miss many paths.
        if name not in ("", ".", "..") and not os.path.islink(path):
            return os.path.join(_resolve(directory), name)
        return os.path.realpath(path)
    try:
        return os.readlink(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def _start(command: list[str], marker: str) -> None:
    # Python has changed its own locale variables and signals.
    with open("/proc/self/environ", "rb") as file:
        variables = dict(entry.partition(b"=")[::2] for entry in file.read().split(b"\0") if entry)
    variables[b"PWD"] = os.getcwdb()
    for number in signal.SIGPIPE, signal.SIGXFSZ:
        signal.signal(number, signal.SIG_DFL)
    _write(marker)
    os.execve(command[0], command, variables)


def main(where: str, plan_file: str, top: str, *command: str) -> int:
    os.dup2(3, 2)
    os.close(3)
    plan: dict[str, list[str]] = {}
    with open(plan_file, "rb") as file:
        for entry in os.fsdecode(file.read()).split("\0"):
            word, _, detail = entry.partition(" ")
            plan.setdefault(word, []).append(detail)
    marker = f"{top}/.observed"
    try:
        if where == "shown":
            _check_own_path(plan["project"][0], top)
        if "trusted" in plan and "watched" not in plan:
            _start(list(command), marker)
        project = _Project(plan, top)
        tracer = _Tracer(project)
    except (OSError, KeyError):
        return 1
    is_traced, set_traced = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.close(set_traced)
            if os.read(is_traced, 1):
                tracer.install_filter()
                os.access(marker, os.F_OK)
                _start(list(command), marker)
        finally:
            os._exit(127)
    # The worker signals all processes, and the command needs this one until its end.
    for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:
        signal.signal(number, signal.SIG_IGN)
    try:
        _call("ptrace", _SEIZE, child, 0, _OPTIONS)
        os.write(set_traced, b"1")
        return tracer.follow(child, marker)
    except OSError:
        if tracer.is_proven:
            _report("untraceable")
        return 0
    finally:
        project.clean_up()


if __name__ == "__main__":
    os._exit(main(*sys.argv[1:]))
