"""Gives calls the caller's logging levels, and hands their records to the caller's handlers.

Where the caller has handlers, the same logger in a call gets one that writes each record to standard error, as a marked
line of JSON. So records arrive while the call runs, in order with what it prints, and also from its child processes.
A logger to which the call gives a handler of its own keeps its records, as it does without this.
"""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import sys
import zlib
from types import ModuleType
from typing import Any

from . import _console
from ._code import _import_hooks

_MARK = "\x1elog "

# A longer line is shown as it is, because a neighbour could make it endless.
_MAX_LINE = 1 << 24

# The level of a logger, whether it propagates, and the lowest level of its handlers if it has any.
_Setting = tuple[int, bool, "int | None"]
_UNSET: _Setting = (logging.NOTSET, True, None)

# The entry for `logging.disable`. No logger has this name.
_DISABLED = ""

_USUAL: dict[str, _Setting] = {"root": (logging.WARNING, True, None), _DISABLED: _UNSET}


def settings() -> bytes:
    """Those of this program, for `apply`. They are empty if it has none. Call it for each call."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    found = [
        (it.name, it.level, it.propagate, *[handler.level for handler in it.handlers if _is_real(handler)])
        for it in loggers
        # A library must find the name of a logger of its own class unused.
        if (it is logging.root or type(it) is logging.Logger) and (it.level or it.handlers or not it.propagate)
    ]
    return _encode(logging.root.level, logging.root.manager.disable, *found)


@functools.lru_cache(1)
def _encode(of_root: int, disabled: int, *loggers: Any) -> bytes:
    table = {"root": (of_root, True, None), _DISABLED: (disabled, True, None)}
    table |= {name: (level, bool(goes_on), min(handlers, default=None)) for name, level, goes_on, *handlers in loggers}
    unusual = {name: setting for name, setting in table.items() if setting != _USUAL.get(name, _UNSET)}
    # Each job holds them, and a library such as PyTorch configures dozens of loggers.
    return zlib.compress(json.dumps(unusual).encode()) if unusual else b""


def _is_real(handler: logging.Handler) -> bool:
    return not isinstance(handler, logging.NullHandler)


# The settings that this process has got last.
applied = b""


def apply(encoded: bytes) -> None:
    """What a call or an initializer has set stays, until the caller changes that logger."""
    global applied
    if encoded == applied:
        return
    before, after = _decode(applied), _decode(encoded)
    applied = encoded
    for name in before.keys() | after.keys():
        if before.get(name) == after.get(name):
            continue
        level, propagates, of_handlers = after.get(name, _USUAL.get(name, _UNSET))
        if name == _DISABLED:
            logging.disable(level)
            continue
        logger = logging.getLogger(name)
        logger.setLevel(level)
        logger.propagate = propagates
        _stop_forwarding(logger)
        if of_handlers is not None:
            if logger is logging.root:
                # The first `logging.warning` of an earlier call has added such a handler.
                logger.handlers = [it for it in logger.handlers if getattr(it, "stream", None) is not sys.stderr]
            logger.addHandler(_Forwarder(logger, of_handlers))
            _yield_to_basic_config()
        for module in {name, name.partition(".")[0]} - sys.modules.keys() if level and name != "root" else ():
            _import_hooks.after_import(module, _restore_levels)


def _decode(encoded: bytes) -> dict[str, _Setting]:
    return json.loads(zlib.decompress(encoded)) if encoded else {}


def _restore_levels(module: ModuleType) -> None:
    """An import may set the levels of its loggers. In the caller, that came before the program's own choice."""
    for name, (level, *_) in _decode(applied).items():
        if level and f"{name}.".startswith(f"{module.__name__}."):
            logging.getLogger(name).setLevel(level)


def _stop_forwarding(logger: logging.Logger) -> None:
    for handler in [handler for handler in logger.handlers if isinstance(handler, _Forwarder)]:
        logger.removeHandler(handler)


@functools.cache
def _yield_to_basic_config() -> None:
    """`basicConfig` does nothing if the root logger has a handler, but a call may use it to get a log of its own."""
    configure = logging.basicConfig

    @functools.wraps(configure)
    def configure_instead(**options: Any) -> None:
        if options.keys() & {"filename", "stream", "handlers"}:
            _stop_forwarding(logging.root)
        elif options.get("level") is not None and all(isinstance(it, _Forwarder) for it in logging.root.handlers):
            logging.root.setLevel(options["level"])
        configure(**options)

    logging.basicConfig = configure_instead


class _Forwarder(logging.Handler):
    def __init__(self, logger: logging.Logger, level: int) -> None:
        super().__init__(level)
        self._logger = logger

    def emit(self, record: logging.LogRecord) -> None:
        # A module that adds a handler when it is imported has done so in the caller too.
        if any(handler is not self and _is_real(handler) for handler in self._logger.handlers):
            return
        try:
            fields = {name: _plain(value) for name, value in vars(record).items() if name not in ("args", "exc_info")}
            fields["msg"] = record.getMessage()
            if record.exc_info and not record.exc_text:
                fields["exc_text"] = logging.Formatter().formatException(record.exc_info)
            # The call may have redirected `sys.stderr` to a file.
            print(f"{_MARK}{json.dumps([self._logger.name, fields])}\n", end="", file=sys.__stderr__, flush=True)
        except Exception:
            self.handleError(record)


def _plain(value: object) -> object:
    try:
        json.dumps(value)
    except (TypeError, ValueError):
        return str(value)
    return value


def show(text: str) -> str:
    """Shows a piece of a call's standard error. Returns the start of an incomplete record, to put before the next."""
    start = 0
    while (mark := text.find(_MARK, start)) >= 0 and (end := text.find("\n", mark) + 1):
        _show_text(text[start:mark])
        if not _handle(text[mark + len(_MARK) : end]):
            _show_text(text[mark:end])
        start = end
    mark = text.rfind(_MARK[0], start)
    is_cut = mark >= 0 and _MARK.startswith(text[mark : mark + len(_MARK)]) and len(text) - mark < _MAX_LINE
    _show_text(text[start:mark] if is_cut else text[start:])
    return text[mark:] if is_cut else ""


def _show_text(text: str) -> None:
    if text:
        _console.show("stderr", text)


def _handle(line: str) -> bool:
    """Returns whether the line is a record. A neighbour can put anything into it."""
    with contextlib.suppress(Exception):
        name, fields = json.loads(line)
        record = logging.makeLogRecord({key: it for key, it in fields.items() if not hasattr(logging.LogRecord, key)})
        record.args = record.exc_info = None
        origin, logger = map(_existing, (record.name, name))
        if origin and (origin.disabled or not origin.filter(record)):
            return True
        # The program may have removed its handlers since it submitted the call.
        for handler in [*logger.handlers] if logger and logger.handlers else [logging.lastResort]:
            if handler and record.levelno >= handler.level:
                _console.context().run(handler.handle, record)
        return True
    return False


def _existing(name: str) -> logging.Logger | None:
    logger = logging.root if name == "root" else logging.root.manager.loggerDict.get(name)
    return logger if isinstance(logger, logging.Logger) else None
