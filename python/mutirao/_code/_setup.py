"""Gives calls what the program has set up: the changes that `_attributes` has found, and `_settings`.

The kit has them as *steps*. A worker's process takes these before its first call, in the order of the caller. They
include imports, because a module may derive values from a setting when it is imported, or change one.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import pickle
import sys
from collections.abc import Callable
from concurrent.futures import Executor
from typing import TYPE_CHECKING, Any, NamedTuple

from .._console import note
from .._pickling import _pickler
from . import _attributes, _edits, _import_hooks, _reloads, _settings, _sources

if TYPE_CHECKING:
    from ._kit import Kit


class Step(NamedTuple):
    loads: int
    # "import", "setting", "assign", "update" or "delete".
    action: str
    module: str
    name: str = ""
    pickled: bytes = b""


class _WithoutGenerators(_pickler.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if _pickler.is_generator(value):
            raise TypeError("it has a random generator, whose copies would all draw the same numbers")
        return super().reducer_override(value)


class Setup:
    """That of one executor, whose lock guards it."""

    def __init__(self, kit: Kit, dump: Callable[[object], bytes], digest: Callable[[object], Any] | None) -> None:
        """`dump` tells the kit what a value needs. With `update=True`, `digest` makes the entries of `digests`."""
        self._kit = kit
        self._dump = dump
        self._digest = digest or (lambda _: None)
        self._moment: object = None
        self._steps: dict[str, list[Step]] = {}
        self._filters: list[_settings.Filter] = []
        # For each top-level module with changes, and under "" for the settings, the digest of the values.
        self.digests: dict[str, Any] = {}
        # For each top-level module, those whose import has changed it.
        self.importers: dict[str, set[str]] = {}

    def renew(self) -> None:
        """Lets the next call take the values again, as after a reload or in a new cell."""
        self._moment = None

    def follow(self) -> None:
        """Call it when the kit has noticed a call."""
        is_due = self._moment != (moment := (_sources.reloads, self._kit.cell))
        if is_due:
            self._moment = moment
            self._steps, self.digests, self.importers = {}, {}, {}
            self._filters = _settings.filters()
        elif not self._kit.has_changed:
            return
        unsent: list[str] = []
        while tops := {"", *self._kit.own_tops()} - self._steps.keys():
            _attributes.scan(needed=tops)
            for top in sorted(tops):
                self._steps[top] = self._steps_for(top, unsent) if top else self._steps_for_settings()
        if unsent:
            how = "Set that up in an initializer=, or pass it to the calls"
            _edits.note_once(f"calls do not get this program's change of {', or of '.join(unsent)}. {how}")
        steps = [step for steps in self._steps.values() for step in steps]
        last = max((step.loads for step in steps if step.action != "import" and step.module != "sys"), default=0)
        for (module, _), source in list(_sources._known.items()):
            if source.number < last and module in sys.modules and module.partition(".")[0] in self._steps:
                steps.append(Step(source.number, "import", module))
        # A change with the same count as an import has come before that.
        steps.sort(key=lambda step: (step.loads, step.action == "import", step))
        encoded = pickle.dumps((self._filters, steps), 5)
        self._kit.has_changed |= encoded != self._kit.setup
        self._kit.setup = encoded

    def _steps_for_settings(self) -> list[Step]:
        values = []
        steps = []
        for key, value in sorted(_settings.changed().items()):
            try:
                pickled = self._dump(value)
            except Exception as error:
                # Only the calls that import the module need it.
                value = _settings.Unsendable(str(error))
                pickled = pickle.dumps(value)
            values.append((key, value))
            steps.append(Step(_attributes.changes[key].loads, "setting", *key, pickled))
        if (deciding := _settings.deciding(self._filters)) or values:
            self.digests[""] = self._digest((values, deciding))
        return steps

    def _steps_for(self, top: str, unsent: list[str]) -> list[Step]:
        steps = []
        sent = []
        for (module, name), change in sorted(_attributes.changes.items()):
            if module.partition(".")[0] != top or module not in sys.modules:
                continue
            if change.importer:
                self.importers.setdefault(top, set()).add(change.importer)
                self._kit.notice(sys.modules.get(change.importer))
                steps.append(Step(change.loads - 1, "import", change.importer))
                continue
            values = _attributes.values_in(module)
            names = _sources.globals_of(module)
            if isinstance(values.get(name), Executor) or type(values.get(name)).__module__ == "mutirao._pool":
                # It is how the program runs its calls, not what they use.
                continue
            try:
                with _reloads.taken_out(names if name in names else {name: values.get(name)}, name) as value:
                    _pickler.with_remedies(functools.partial(_pickler.dump, value, _WithoutGenerators), value)
                    action = "delete" if name not in values else "update" if change.is_in_place else "assign"
                    steps.append(Step(change.loads, action, module, name, self._dump(value)))
                    sent.append((module, name, action == "delete", self._digest(value)))
            except Exception as error:
                unsent.append(f"{module}.{name} ({str(error).partition(': calls cannot get')[0]})")
        if sent:
            self.digests[top] = self._digest(sent)
        return steps


# What this process has got, for its children.
applied = b""


def apply(encoded: bytes) -> None:
    """On a worker. If a module cannot be imported, a call that needs it gets that error from its own import.

    Raises `SetupError` for a setting that all calls need, and that cannot be made.
    """
    global applied, loading
    filters, steps = pickle.loads(encoded)
    for step in steps:
        if step.action == "setting":
            if step.module == "locale":
                # It also applies to code that does not import it, such as `time.strftime`.
                importlib.import_module(step.module)
            _import_hooks.after_import(step.module, functools.partial(_settings.assign, step.name, step.pickled))
            continue
        with contextlib.suppress(Exception):
            module = importlib.import_module(step.module)
            try:
                if step.action != "import":
                    _change(module, step)
            except Exception as error:
                note(f"a worker cannot repeat this program's change of {step.module}.{step.name}: {error!r}")
    applied = encoded
    _settings.set_filters(filters)
    if _settings.deciding(filters):
        loading = _settings.without_errors


# The context in which a process loads a call.
loading: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext


def _change(module: object, step: Step) -> None:
    *classes, name = step.name.split(".")
    owner = functools.reduce(getattr, classes, module)
    old: Any = vars(owner).get(name)
    new = pickle.loads(step.pickled)
    # Other modules and the defaults of functions may refer to the same object.
    is_in_place = step.action == "update" and type(old) is type(new)
    if step.action == "delete":
        with contextlib.suppress(AttributeError):
            delattr(owner, name)
    elif is_in_place and type(old) in (dict, set, list):
        old.clear()
        old.extend(new) if type(old) is list else old.update(new)
    elif is_in_place and hasattr(old, "__dict__") and type(old).__basicsize__ <= _Instance.__basicsize__:
        vars(old).clear()
        vars(old).update(vars(new))
    else:
        setattr(owner, name, new)


class _Instance:
    """An object that is no larger has all its state in its `__dict__`."""
