"""The process on a worker that runs one call after the other. `docs/protocol/setup.md` describes its streams.

It starts in the directory of its setup, which `_kit` has filled and `_install` has completed.
"""

from __future__ import annotations

import binascii
import builtins
import faulthandler
import functools
import io
import json
import linecache
import mmap
import os
import pickle
import sys
import tempfile
import threading
import time
import traceback
from typing import IO, Any

from .._cluster import _shutdown
from .._cluster._keywords import with_keywords
from .._cluster._offers import Offer
from .._code import _setup
from .._errors import name_of
from .._files import _root
from .._pickling import _answers, _columns, _data, _memmaps
from .._software import _versions
from . import _imports, _initializer, _sandbox
from ._lifetime import Lifetime
from ._observer import Observer, Use
from ._time_limit import TimeLimit, leave_signals_to_main_thread
from ._workdir import NotAtHome, Place

if sys.platform != "win32":
    import fcntl

# The most bytes of output in one frame.
_PIECE = 8192

# The time between two looks at what libraries and child processes have printed, in seconds.
_LOOK_EVERY = 0.1

# The most files of a call that are mapped. Each keeps a descriptor open.
_MAX_MAPPED = 128

# These may be the fault of the machine, so the master may try another one.
_OF_THE_MACHINE = (ImportError, MemoryError, OSError)

_SEND = "To send it, pass project=True, packages= or software= to the executor"
_INSTALL = "Install it in your environment, or pass packages= to the executor"

_GROUP = getattr(builtins, "BaseExceptionGroup", ())

_parse = json.JSONDecoder().raw_decode


class _Channel:
    """The standard streams of the process belong to the worker. All that is printed goes there as frames."""

    def __init__(self) -> None:
        self.requests = os.fdopen(os.dup(0), "rb")
        self._frames = os.dup(1)
        self._lock = threading.RLock()
        self._process = os.getpid()
        self.last_words = os.dup(2)
        faulthandler.enable(self.last_words)
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), 0)
        # A pipe would block a library that prints much while it holds the interpreter's lock.
        self._files = {descriptor: self._redirect(descriptor) for descriptor in (1, 2)}
        self._read = dict.fromkeys(self._files, 0)
        sys.stdout = sys.__stdout__ = _text(_Printer(self, 1))  # type: ignore[misc]
        sys.stderr = sys.__stderr__ = _text(_Printer(self, 2))  # type: ignore[misc]
        self._streams = (sys.stdout, sys.stderr)
        self._flush_c_stdout = _shutdown.c_stdout_flusher()

    @staticmethod
    def _redirect(descriptor: int) -> IO[bytes]:
        file = tempfile.TemporaryFile("a+b", buffering=0)  # noqa: SIM115
        if sys.platform != "win32":
            # `TemporaryFile` ignores the "a", and child processes share the position with our reads.
            fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)
        os.dup2(file.fileno(), descriptor)
        return file

    def send(self, frames: bytes | memoryview) -> None:
        rest = memoryview(frames)
        with self._lock:
            while rest:
                rest = rest[os.write(self._frames, rest) :]

    def print(self, descriptor: int, data: bytes) -> None:
        if not self.is_owner():
            os.write(descriptor, data)
            return
        with self._lock:
            self._pass_on_files()
            self._send_output(descriptor, data)

    def ask_for_uses(self) -> bytes:
        """The observer's report since the last one."""
        self.send(_frame(b"U", b""))
        return self.requests.readline()

    def is_owner(self) -> bool:
        """False in a process that a call has forked."""
        return os.getpid() == self._process

    def release(self) -> None:
        """Lets all further output go to the descriptors, because the worker reads no frames between jobs."""
        self._process = 0

    def _send_output(self, descriptor: int, data: bytes) -> None:
        for start in range(0, len(data), _PIECE):
            self.send(_frame(b"O" if descriptor == 1 else b"E", data[start : start + _PIECE]))

    def _pass_on_files(self) -> None:
        for descriptor, file in self._files.items():
            while file.seek(0, os.SEEK_END) > self._read[descriptor]:
                file.seek(self._read[descriptor])
                data = file.read(_PIECE)
                self._read[descriptor] += len(data)
                self._send_output(descriptor, data)

    def watch(self) -> None:
        def look() -> None:
            leave_signals_to_main_thread()
            while True:
                time.sleep(_LOOK_EVERY)
                with self._lock:
                    self._pass_on_files()

        threading.Thread(target=look, name="output", daemon=True).start()

    def _flush_streams(self) -> None:
        self._flush_c_stdout()
        for stream in self._streams:
            try:
                stream.flush()
            except ValueError:
                # A call has closed or detached it.
                continue

    def flush(self) -> None:
        """Passes on all that was printed."""
        self._flush_streams()
        with self._lock:
            self._pass_on_files()

    def answer(self, frames: bytes, *pieces: bytes | memoryview) -> None:
        self._flush_streams()
        with self._lock:
            self._pass_on_files()
            for descriptor in [descriptor for descriptor, read in self._read.items() if read]:
                self._files[descriptor].truncate(0)
                self._files[descriptor].seek(0)
                self._read[descriptor] = 0
            length = sum(map(len, pieces))
            pieces = (frames + _head(b"A", length), *pieces)
            for piece in pieces if length > _PIECE else [b"".join(pieces)]:
                self.send(piece)


class _Printer(io.RawIOBase):
    def __init__(self, channel: _Channel, descriptor: int) -> None:
        self._channel = channel
        self._descriptor = descriptor

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def write(self, data: Any) -> int:
        self._channel.print(self._descriptor, bytes(data))
        return len(data)


def _text(printer: _Printer) -> io.TextIOWrapper:
    return io.TextIOWrapper(io.BufferedWriter(printer), "utf-8", "backslashreplace", line_buffering=True)


def _head(kind: bytes, length: int) -> bytes:
    return kind + length.to_bytes(8, "little")


def _frame(kind: bytes, data: bytes) -> bytes:
    return _head(kind, len(data)) + data


_loaded_columns: _columns.Recent[object] = _columns.Recent()


def _read(directory: str, body: bytes | str) -> bytes:
    if isinstance(body, bytes):
        return body
    with open(os.path.join(directory, body), "rb") as file:
        return file.read()


def _buffer(directory: str, name: str, may_map: bool) -> Any:
    with open(os.path.join(directory, name), "rb", buffering=0) as file:
        if name.endswith(_columns.SUFFIX):
            column = _loaded_columns.kept.get(name) or _columns.Loaded(file.read())
            return _loaded_columns.use(name, column, os.fstat(file.fileno()).st_size)
        # Windows would not let the worker move a file that is still mapped.
        if os.name == "nt" or not may_map:
            return bytearray(file.read())
        # The call may change its copy, and pays only for the pages that it touches.
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)


class _Loader(pickle.Unpickler):
    """Loads what `_arguments` has pickled."""

    def persistent_load(self, column: Any) -> Any:
        return column

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        is_hooked = _initializer.changed and found is _initializer.state_setter()
        return functools.partial(_initializer.restore, found) if is_hooked else found


def _initialize(setup: str) -> None:
    if not _setup.applied:
        _setup.apply(_read(setup, "lib/setup"))
    if os.path.exists(os.path.join(setup, "initializer")):
        with _setup.loading():
            initializer, arguments = pickle.loads(_read(setup, "initializer"))
        _initializer.run(initializer, arguments)


def _skip_script_lines(error: BaseException) -> None:
    """Keeps a traceback from opening the caller's script, whose lines the caller adds itself.

    The sandbox would deny that file, and a denial discards the call's checkpoint.
    """
    errors = [error]
    for each in errors:
        for frame, _ in traceback.walk_tb(each.__traceback__):
            if frame.f_globals.get("__spec__") is None:
                file = frame.f_code.co_filename
                linecache.cache.setdefault(file, (0, None, [], file))
        members = getattr(each, "exceptions", ()) if isinstance(each, _GROUP) else ()
        linked = (each.__cause__, each.__context__, *members)
        errors += [other for other in linked if other is not None and not any(other is known for known in errors)]


def _describe(error: BaseException) -> tuple[bytes, bytes]:
    """The frame that says that the call has failed, and its answer."""
    kind = type(error)
    name, *bases = map(name_of, kind.__mro__)
    try:
        text = str(error)
    except Exception:
        text = "the exception's message cannot be shown"
    frames = error.__traceback__
    while frames and frames.tb_frame.f_code.co_filename == __file__:
        frames = frames.tb_next
    if _sandbox.IS_CONFINED:
        _skip_script_lines(error)
    trace = "".join(traceback.format_exception(kind, error, frames))
    if isinstance(error, ModuleNotFoundError):
        trace += f"This module is missing on the worker. {_INSTALL if 'JOB_PROJECT' in os.environ else _SEND}\n"
    if isinstance(error, ValueError) and _memmaps.has_read_only and "read-only" in text:
        text = f"{text}. {_memmaps.ADVICE}"
        error.args = (text,)
    try:
        pickled = _data.dump(error)
    except Exception:
        pickled = None
    summary = f"{name}: {text}"[:1000].encode(errors="replace")
    frame = _frame(b"F" if isinstance(error, _OF_THE_MACHINE) else b"R", summary)
    if isinstance(error, NotAtHome) and "N" in os.environ.get("RESIDENT_FRAMES", ""):
        frame = _frame(b"N", text[:1000].encode(errors="replace"))
    return frame, _data.dump((name, text, trace, pickled, *bases))


def main() -> None:
    channel = _Channel()
    channel.watch()
    view = _root.View(root) if (root := os.environ.pop(_root.ROOT, "")) else None
    if view:
        os.environ["SETUP_DIR"] = os.path.join(os.environ["SETUP_DIR"], _root.KIT)
    setup = os.environ["SETUP_DIR"]
    caller = _imports.Caller(setup)
    used = _versions.Used()
    is_initialized = False
    has_checkpoint = "RESIDENT_DEADLINE_MS" in os.environ
    time_limit = TimeLimit(channel.last_words, channel.flush)
    answers = os.environ.pop("MUTIRAO_ANSWERS", "")
    place = Place(setup, caller.places, view)
    lifetime = Lifetime()
    is_guest = os.environ.get("RESIDENT_GUEST") == "1"
    observer = Observer(channel.ask_for_uses)
    reads = None
    if os.environ.pop("MUTIRAO_UPDATE", ""):
        from .._cache._reads import Reads

        reads = Reads(caller, place)
    # Executors see from this that they are inside a call.
    os.environ.setdefault("MUTIRAO_CALL_HAS", "")
    requests = _shutdown.Requests(channel.requests)
    failure = b""
    for line in requests:
        observer.resume()
        request, _ = _parse(line.decode())
        os.environ["JOB_ID"] = request["JOB_ID"]
        os.environ["ATTEMPT"] = str(request["ATTEMPT"])
        time_limit.begin_call()
        named = files = None
        is_observing = False
        try:
            wanted, files, (pickled, private, named, terms) = pickle.loads(binascii.a2b_base64(request["REQUEST"]))
            if isinstance(files, Offer) and not (files := files.resolve(request["FILES"], pickled)):
                time_limit.end_call()
                channel.answer(b"", b"")
                continue
            place.enter(wanted, terms, request["FILES"])
            if view and view.declared_in is None:
                caller.use_copy(view.root, view.path)
            caller.follow(private)
            # The worker would take an append to the caller's records for one that the call repeats.
            requests.register("" if place.follows_loss else caller.directory)
            if reads:
                reads.begin(*named[0])
            if is_observing := bool(reads) or place.is_watching:
                place.trace(observer.works())
                observer.begin()
            lifetime.begin_call()
            if not is_initialized:
                _initialize(setup)
                is_initialized = True
            result, is_described = _call(pickled, files or (view.kit if view else request["FILES"]), is_guest)
            failure = b""
        except BaseException as error:
            place.notice(error)
            failure, result = _describe(error)
            is_described = False
        if not channel.is_owner():
            os._exit(0)
        time_limit.end_call()
        place.end_call()
        has_open_outputs = place.flush_open_outputs()
        uses: list[Use] = observer.end(is_exact=bool(reads or place.top)) if is_observing else []
        if is_observing and observer.obstacle and not failure:
            failure, result = _describe(RuntimeError(with_keywords(observer.obstacle)))
            is_described = False
        arguments = [files, request["FILES"], view.kit if view else None]
        record = reads.end(uses, observer.sees_all, [it for it in arguments if isinstance(it, str)]) if reads else b""
        report = place.leave(uses, observer.sees_all, observer.surroundings)
        if has_open_outputs or place.remembers_too_much() or lifetime.is_over(result):
            channel.send(_frame(b"L", b""))
        answer = _answers.Answer(
            result,
            is_described,
            versions=used.report(caller.provided, has_failed=bool(failure)),
            place=report,
            reads=record,
            classes=named[1] if named else b"",
        )
        channel.answer(failure, *_answers.hand_over(answer, answers, request["JOB_ID"]))
        del result, answer
    channel.release()
    if has_checkpoint and failure:
        # The worker judges by the exit status whether the checkpoint may be half written.
        sys.exit(1)


def _load(pickled: tuple[list[bytes | str], list[str]], files: str | None) -> Any:
    bodies, buffers = pickled
    if not files and not _initializer.changed and isinstance(bodies[0], bytes):
        return pickle.loads(bodies[0])
    directory = files or ""
    contents = [_buffer(directory, name, nth < _MAX_MAPPED) for nth, name in enumerate(buffers)]
    _loaded_columns.end_call()
    loader = _Loader(io.BytesIO(b"".join(_read(directory, body) for body in bodies)), buffers=contents)
    return [loader.load() for _ in bodies][-1]


def _call(pickled: tuple[list[bytes | str], list[str]], files: str | None, is_guest: bool) -> tuple[bytes, bool]:
    with _setup.loading():
        function, args, kwargs = _load(pickled, files)
    value = function(*args, **kwargs)
    return _data.dump_as_guest(value) if is_guest else (_data.dump(value), False)
