"""Writes to the streams of the user's program, from any thread. In a notebook, the text appears in the latest cell."""

from __future__ import annotations

import contextlib
import contextvars
import sys

# ipykernel 6 gives the output of a thread to the cell that started the thread, unless the context names another cell.
_latest_cell: contextvars.Context | None = None


def show(stream: str, text: str) -> None:
    """`stream` is "stdout" or "stderr". Errors are ignored: a closed stream must not keep a result from the caller."""
    # Only one thread at a time can enter a context, so each takes a copy.
    context = contextvars.copy_context() if _latest_cell is None else _latest_cell.copy()
    with contextlib.suppress(Exception):
        context.run(getattr(sys, stream).write, text)
        getattr(sys, stream).flush()


def note(text: str) -> None:
    show("stderr", f"mutirao: {text}\n")


def _begin_cell(_: object) -> None:
    global _latest_cell
    _latest_cell = contextvars.copy_context()


if _shell := getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)():
    _shell.events.register("pre_run_cell", _begin_cell)
