"""Shows the output of calls and logs our messages, from any thread. In a notebook, both appear in the latest cell."""

from __future__ import annotations

import contextlib
import contextvars
import logging
import sys

# ipykernel 6 gives the output of a thread to the cell that started the thread, unless the context names another cell.
_latest_cell: contextvars.Context | None = None


def show(stream: str, text: str) -> None:
    """`stream` is "stdout" or "stderr". Errors are ignored: a closed stream must not keep a result from the caller."""
    with contextlib.suppress(Exception):
        context().run(getattr(sys, stream).write, text)
        getattr(sys, stream).flush()


def note(text: str, level: int = logging.WARNING) -> None:
    """Logs a message. If the program has no handler for it, it goes to standard error."""
    logger = logging.getLogger("mutirao")
    # The default level of the root logger would hide progress, so only a level on our own logger does that.
    if not logger.isEnabledFor(level if logger.level else logging.WARNING):
        return
    # A failing handler must not end the thread that reads results.
    with contextlib.suppress(Exception):
        record = logger.makeRecord(logger.name, level, __file__, 0, text, (), None)
        if logger.hasHandlers():
            context().run(logger.handle, record)
        elif logger.filter(record):
            show("stderr", f"mutirao: {record.getMessage()}\n")


def inform(text: str) -> None:
    """Logs progress, which needs no action from the user."""
    note(text, logging.INFO)


def context() -> contextvars.Context:
    """That in which output belongs to the latest cell."""
    # Only one thread at a time can enter a context, so each takes a copy.
    return contextvars.copy_context() if _latest_cell is None else _latest_cell.copy()


def _begin_cell(_: object) -> None:
    global _latest_cell
    _latest_cell = contextvars.copy_context()


if _shell := getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)():
    _shell.events.register("pre_run_cell", _begin_cell)
