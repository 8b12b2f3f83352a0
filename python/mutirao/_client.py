"""`Client`: submits commands and reads batches, with the same program and the same rules as the command line."""

from __future__ import annotations

import csv
import io
import json
import os
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ._cluster._bridge import Bridge
from ._cluster._keywords import with_keywords
from ._cluster._program import program
from ._console import note
from ._errors import ClusterError, SetupError
from ._executor import new_batch
from ._software import _environment

# The exit code of a command whose time to wait is over.
_TIMED_OUT = 6


class Client:
    """Finds the cluster as `Executor` does. Its jobs go on when this program ends, unless that has started the cluster.

    Further keywords are the options of `mutirao submit` and `mutirao each`: `input=["data"]` is `--input data`,
    `job_timeout=60` is `--job-timeout 60`, `neighbours=True` is `--neighbours`, and `env={"A": "b"}` is `--env A=b`.

    All methods raise `ClusterError` with the message of the command.
    """

    def __init__(self, to: str | None = None) -> None:
        bridge = Bridge(to)
        bridge.end()
        bridge.join()
        self._variables = bridge.local.variables if bridge.local else None
        self._to = [f"--to={to}"] if to else []

    def submit(self, command: str | Sequence[str], *, batch: str | None = None, **options: Any) -> str:
        """Submits a line for the shell, or a program with its arguments. Returns the name of its batch."""
        batch = batch or new_batch()
        words = ["--as-line", "--", command] if isinstance(command, str) else ["--", *map(os.fspath, command)]
        _solve_first(options)
        arguments = ["submit", *_options(batch=batch, **options), *self._to, *words]
        self._run(arguments, neighbours=options.get("neighbours"))
        return batch

    def each(self, command: str, inputs: Iterable[Any], *, batch: str | None = None, **options: Any) -> str:
        """Submits a line for the shell once for each input. Returns the name of the batch.

        `{}` in the line stands for the input. If the inputs are dictionaries, `{NAME}` stands for one of their values.
        """
        batch = batch or new_batch()
        rows = list(inputs)
        if not rows:
            raise ValueError("there are no inputs")
        if all(isinstance(row, Mapping) for row in rows):
            table = io.StringIO()
            writer = csv.DictWriter(table, list({name: None for row in rows for name in row}), quoting=csv.QUOTE_ALL)
            writer.writeheader()
            writer.writerows(rows)
            source, text = "--csv=-", table.getvalue()
        else:
            source, text = "--null", "".join(f"{row}\0" for row in rows)
        _solve_first(options)
        arguments = ["each", "--detach", source, *_options(batch=batch, **options), *self._to, "--", command]
        self._run(arguments, text, neighbours=options.get("neighbours"))
        return batch

    def rows(self, batch: str, *, timeout: float | None = None) -> list[dict[str, Any]]:
        """Waits for a batch, and returns a row for each job in the order of the inputs, for `pandas.DataFrame`.

        A row has the inputs, `status`, `exit`, `duration`, `worker`, and the fields of the JSON object that the job has
        printed, or else its `output`. Jobs that have failed have their rows too.

        Raises:
            TimeoutError: The batch has not ended within `timeout` seconds.
        """
        wait = "--wait" if timeout is None else f"--wait={timeout}"
        ran = self._run(["batch", "results", "--table", wait, *self._to, "--", batch], check=False)
        if ran.returncode == _TIMED_OUT:
            raise TimeoutError(f"the batch {batch} did not finish within {timeout} s; its jobs keep running")
        rows = list(csv.DictReader(io.StringIO(ran.stdout)))
        # The command also says which jobs have failed. Anything else means that the table is incomplete.
        is_incomplete = any(line.startswith(("error:", "note:")) for line in ran.stderr.splitlines())
        if ran.returncode != 0 and (is_incomplete or all(row["status"] == "OK" for row in rows)):
            raise ClusterError(ran.stderr.strip())
        columns = {name: _typed([row[name] for row in rows]) for name in (rows[0] if rows else ())}
        return [dict(zip(columns, values)) for values in zip(*columns.values())]

    def _run(
        self, words: list[str], text: str = "", check: bool = True, neighbours: bool | None = None
    ) -> subprocess.CompletedProcess[str]:
        command = [program(), *words]
        # Jobs get the present variables, not those with which a private cluster has started.
        variables = self._variables and {
            **{name: value for name, value in os.environ.items() if not name.startswith("NODE_")},
            **{name: value for name, value in self._variables.items() if name.startswith("NODE_")},
        }
        if neighbours is False:
            variables = {**(variables or os.environ), "NODE_NEIGHBOURS": "0"}
        # An empty pipe that is not closed yet would count as input that the jobs do not get.
        source: dict[str, Any] = {"input": text} if text else {"stdin": subprocess.DEVNULL}
        ran = subprocess.run(
            command, **source, capture_output=True, encoding="utf-8", errors="surrogateescape", env=variables
        )
        if check and ran.returncode != 0:
            raise ClusterError(ran.stderr.strip())
        for line in ran.stderr.splitlines():
            if line.startswith(("warning:", "note:") if check else "warning:"):
                note(with_keywords(line, is_for_client=True))
        return ran


def _solve_first(options: dict[str, Any]) -> None:
    """What a command prints is read only at its end, so this long step is done apart to show its progress."""
    for tool in filter(options.get, ("conda", "software")):
        try:
            _environment.collect(tool, os.fspath(options[tool]), options.pop("solve_again", False))
        except SetupError as error:
            raise ClusterError(str(error)) from None


def _options(**options: Any) -> list[str]:
    words = []
    for name, value in options.items():
        option = "--" + name.replace("_", "-")
        if value is True:
            words.append(option)
        elif value is False and name == "inherit_env":
            words.append(f"{option}=false")
        elif isinstance(value, Mapping):
            words += [f"{option}={key}={item}" for key, item in value.items()]
        elif isinstance(value, (list, tuple)):
            words += [f"{option}={item}" for item in value]
        elif value is not None and value is not False:
            words.append(f"{option}={value}")
    return words


def _typed(cells: list[str]) -> list[Any]:
    """The values of a column: numbers, lists and so on if all its cells are JSON, and otherwise texts."""
    # The table has an apostrophe before what a spreadsheet would take for a formula.
    cells = [cell[1:] if cell[:1] == "'" and cell[1:].lstrip()[:1] in tuple("=+-@") else cell for cell in cells]
    try:
        return [json.loads(cell) if cell else None for cell in cells]
    except ValueError:
        return cells
