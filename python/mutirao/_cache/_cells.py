"""Follows the cells of IPython and Jupyter, so that a cell that has failed can be resumed like a program."""

from __future__ import annotations

import linecache
import sys
import threading
import traceback
from typing import Any


class Cell:
    """One execution of a cell."""

    def __init__(self, name: str | None = None) -> None:
        # The id by which the notebook knows the cell. It survives edits. A terminal has none.
        self.name = name
        # Whether an interrupt or an exception has ended it.
        self.has_failed = False


_running: Cell | None = None


def running() -> Cell | None:
    """`None` outside IPython, and on other threads than the one that runs the cells."""
    global _running
    if "IPython" not in sys.modules or threading.current_thread() is not threading.main_thread():
        return None
    if _running is None and (shell := getattr(sys.modules["IPython"], "get_ipython", lambda: None)()):
        _running = Cell()
        shell.events.register("pre_run_cell", _begin)
        shell.events.register("post_run_cell", _end)
    return _running


def _begin(info: Any) -> None:
    global _running
    _running = Cell(getattr(info, "cell_id", None))


def _end(result: Any) -> None:
    global _running
    if _running and result is not None:
        # The first cell had begun before it could be followed.
        _running.name = getattr(result.info, "cell_id", None)
        _running.has_failed = not result.success
    _running = Cell()


def place() -> str:
    """Identifies the running cell across its executions: by its name, or else by the text of its present line.

    It is empty if there is no cell, or if neither is known.
    """
    cell = running()
    if cell is None or cell.name:
        return cell and cell.name or ""
    names = getattr(sys.modules["IPython"].get_ipython(), "user_global_ns", None)
    for frame, number in traceback.walk_stack(sys._getframe()):
        is_top = frame.f_code.co_name == "<module>" and frame.f_globals is names
        # The code that a magic such as `%%time` runs has no text, but the line that calls the magic has.
        if is_top and (text := linecache.getline(frame.f_code.co_filename, number).strip()):
            return text
    return ""
