"""The files that a worker needs before the first call: this package, the caller's own modules, and wheels.

```text
lib/        run.py and prepare.py, with mutirao, cloudpickle, and joblib if the calls use it
lib/setup   what the program has changed in its modules and in libraries; see `_setup`
modules/    the modules that the calls use, unless they are installed or part of Python
metadata/   what `importlib.metadata` knows of those, such as an editable package
wheels/     the packages, and pip.zip to install them
caller      its arguments and paths, and where each module comes from; `_imports` reads it
initializer
```
"""

from __future__ import annotations

import dis
import functools
import hashlib
import importlib.util
import json
import marshal
import os
import shutil
import sys
import weakref
from collections.abc import Collection, Iterator
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType

from .._console import note
from .._errors import ClusterError
from .._files import _disks
from .._files._missing import some_of
from .._software import _installed, _wheels
from . import _attributes, _context, _edits, _privacy, _reloads, _sources
from ._sources import LIBRARIES

_STARTERS = {"run.py": "_worker._runner", "prepare.py": "_software._install"}

# The caller's `PYTHONSAFEPATH` keeps Python from looking beside a starter.
_OWN_DIRECTORY = """import os, sys
if getattr(sys.flags, "safe_path", False):
    sys.path.insert(0, os.path.dirname(os.path.realpath(__file__)))
"""

# Other files than code travel with their package up to this size, in bytes.
_MAX_DATA = 1 << 20
_CODE = (".py", ".so", ".pyd")

# Code that has none of these names does not read the program's arguments itself.
READERS_OF_ARGUMENTS = {"argv", "parse_args", "parse_known_args", "from_cli", "docopt", "FLAGS"}

# Code with one of these names may use any module.
LOADERS = {"import_module", "__import__", "spec_from_file_location", "run_path", "run_module"}


class Kit:
    """Follows what is pickled, and collects the modules that it needs."""

    def __init__(
        self,
        wheels: list[Path],
        may_leave_lab: bool = False,
        lab_has_workers: bool = False,
        wants_neighbours: bool = False,
    ) -> None:
        # While this holds, the kit has no withheld file. It ends when the calls may need one.
        self.may_leave_lab = may_leave_lab
        # Only a user who has asked for neighbours needs to know why the calls do not go there.
        self._wants_neighbours = wants_neighbours
        self._lab_has_workers = lab_has_workers
        # The modules at the top that lack withheld files, and those that the pickled code itself imports.
        self._incomplete: set[str] = set()
        self._imported: set[str] = set()
        self.initializer: bytes | None = None
        self.setup = b""
        # The names and strings in all code that travels.
        self.words: set[str] = set()
        self._may_load_any = False
        # Whether `write` would give something new.
        self.has_changed = True
        self._wheels = {wheel.name: wheel for wheel in wheels}
        if wheels:
            self._wheels["pip.zip"] = _wheels.installer()
        self._seen: dict[int, weakref.ref[object]] = {}
        # For each module at the top, its files by their paths in the kit. It has none if workers have their own.
        self._modules: dict[str, dict[str, bytes]] = {}
        self._places: dict[str, list[Path]] = {}
        self._stamps: dict[str, list[tuple[Path, int, int]]] = {}
        # For each own module: its path in the kit, its real one, and the directory of its top.
        self._origins: dict[str, tuple[str, str, str]] = {}
        self._loaded: dict[str, _edits.Module] = {}
        # The `__spec__` of the modules whose reloads show only in that.
        self._specs: dict[str, object] = {}
        # The names that reloads have deleted and left in the caller, by module, and those of them that travel.
        self._deleted: dict[str, set[str]] = {}
        self._kept: dict[str, set[str]] = {}
        self._moment: object = None
        self._reloads = 0
        self.cell = _cell()
        self._settings: object = None
        # The arguments may hold a password, so they leave this machine only for code that reads them.
        self._sends_arguments = False
        self.follow_reloads()
        self._add("mutirao")
        self._add("cloudpickle")

    def notice(self, value: object) -> None:
        """Call it for each object that is pickled."""
        if self._deleted and isinstance(value, BuiltinFunctionType):
            self._keep({value.__name__})
        subject = value if isinstance(value, (FunctionType, type, ModuleType)) else type(value)
        mark = subject.__code__ if isinstance(subject, FunctionType) else subject
        if id(mark) in self._seen:
            return
        self._seen[id(mark)] = weakref.ref(mark, functools.partial(self._seen.pop, id(mark)))
        module = subject.__name__ if isinstance(subject, ModuleType) else getattr(subject, "__module__", None)
        self._add(str(module).partition(".")[0])
        if isinstance(mark, CodeType):
            if self.may_leave_lab:
                new = {name.partition(".")[0] for name in _imported(mark)} - self._imported
                self._imported |= new
                for name in new & self._incomplete:
                    self._read(name)
            self._follow(mark)
        if self._deleted:
            self._keep({subject.__name__})

    def _follow(self, code: CodeType) -> None:
        """Adds what this code needs."""
        if not self._sends_arguments and _reads_arguments(code):
            self._sends_arguments = self.has_changed = True
        for name in _imported(code):
            self._add(name.partition(".")[0])
        words = set(words_in(code))
        self.words |= words
        if not self._may_load_any and words & LOADERS:
            self._may_load_any = self.has_changed = True
        if self._deleted:
            self._keep(words)

    def own_tops(self) -> set[str]:
        """The program's top-level modules that travel. Any changed one does, if calls may compute its name."""
        if self._may_load_any:
            _attributes.scan(needed={name.partition(".")[0] for name in self._loaded})
            for top in {module.partition(".")[0] for module, _ in _attributes.changes if module in self._loaded}:
                self._add(top)
        return {name for name, files in self._modules.items() if files and name not in LIBRARIES}

    def _keep(self, words: set[str]) -> None:
        """Adds the deleted names that code with these words may use."""
        for module, names in self._deleted.items():
            if new := _reloads.usable(names, words) - self._kept.setdefault(module, set()):
                self._kept[module] |= new
                if (top := module.partition(".")[0]) in self._modules:
                    self._read(top)

    def follow_reloads(self) -> None:
        """Call it for each call, which may reach a reloaded module through others that are unchanged."""
        reloaded = {name: _spec_of(name) for name, spec in self._specs.items() if _spec_of(name) is not spec}
        if not reloaded and self._moment == (_sources.loads, _cell(), sys.argv, sys.path):
            return
        self._specs.update(reloaded)
        before = self._loaded
        self._loaded = _edits.own_modules()
        self._moment = (_sources.loads, _cell(), sys.argv[:], sys.path[:])
        # A reload also concerns a module that does not travel, because a call may have imported it by a computed name.
        own_path = {entry for entry in _context.search_path() if not _sources.is_installed(entry)}
        settings = (_sources.reloads, sys.argv[:], own_path)
        self.has_changed |= settings != self._settings
        self._settings = settings
        tops = {name.partition(".")[0] for name, module in self._loaded.items() if before.get(name) is not module}
        if self.cell != _cell():
            # A module that only calls import may have been edited, and the notebook could not reload it.
            self.cell = _cell()
            tops |= {name for name in self._modules.keys() - LIBRARIES if self._has_other_code(name)}
        if self._reloads != _sources.reloads:
            self._reloads = _sources.reloads
            tops |= {name.partition(".")[0] for name in self._kept}
            self._deleted, self._kept = _reloads.deleted_names(), {}
            if self._deleted:
                self._seen.clear()
                self._keep({word for module in self._loaded.values() for word in _reloads.words_in(module.text)})
        for top in tops & self._modules.keys():
            self._read(top)

    def _has_other_code(self, name: str) -> bool:
        """Whether the source files of a module at the top have changed since they were read."""
        return self._stamps[name] != _stamps_of(_places_of(name))

    def _add(self, name: str) -> None:
        if name not in self._modules:
            self._read(name)

    def _read(self, name: str) -> None:
        self._places[name] = _places_of(name)
        self._stamps[name] = [] if name in LIBRARIES else _stamps_of(self._places[name])
        top = "lib" if name in LIBRARIES else "modules"
        files: dict[str, bytes] = {}
        needed: list[object] = []
        self._origins = {module: origin for module, origin in self._origins.items() if module.partition(".")[0] != name}
        # Of the directories that make up a package, the first one takes precedence.
        for place in reversed(self._places[name]):
            contents = dict(_files_at(place))
            for module, loaded in self._loaded.items():
                if module.partition(".")[0] == name and Path(loaded.path).is_relative_to(place):
                    contents[Path(loaded.path)] = loaded.text
            if self.may_leave_lab and name not in LIBRARIES:
                self._screen(name, place, contents)
            for real, content in contents.items():
                single = f"{name}.py" if place.suffix == ".py" else place.name
                inside = Path(single) if real == place else name / real.relative_to(place)
                path = f"{top}/{inside.as_posix()}"
                files[path] = content
                if top == "modules" and _is_imported_from(real, contents):
                    module = ".".join(inside.with_suffix("").parts).removesuffix(".__init__")
                    self._origins[module] = (path, str(real), str(place.parent))
                    if module in self._loaded and self._loaded[module].code:
                        files[f"{path}.code"] = self._loaded[module].code
                    if kept := self._kept.get(module):
                        files[f"{path}.kept.py.code"] = _reloads.code_for(module, kept, needed.append)
        if files != self._modules.get(name):
            self._modules[name] = files
            self.has_changed |= bool(files)
            for path, content in files.items():
                if top == "modules" and (code := _code_in(path, content)):
                    self._follow(code)
            for value in needed:
                self.notice(value)
        while self._incomplete and not self.may_leave_lab:
            self._read(self._incomplete.pop())

    def _keep_in_lab(self, reason: str) -> None:
        self.may_leave_lab = False
        if self._wants_neighbours:
            note(f"the calls stay in this lab, because {reason}")

    def _screen(self, name: str, place: Path, contents: dict[Path, bytes]) -> None:
        """Removes the withheld files from `contents`, unless calls may need one. Then the kit stays in the lab."""
        try:
            withheld = _privacy.among_modules(place, contents)
        except ClusterError as error:
            return self._keep_in_lab(str(error))
        needed = {Path(module.path) for module in self._loaded.values()}
        if name in self._imported or name in sys.modules:
            needed |= {place, place / "__init__.py"}
        if self._lab_has_workers:
            # Any file of a package may affect a result, unless the user has said that jobs do not get it.
            needed |= {path for path, reasons in withheld.items() if "EXCLUDED" not in reasons}
        if module := min(needed.intersection(withheld), default=None):
            why = f"they may need {some_of([str(module)])}, and that {next(iter(withheld[module].values()))}"
            advice = f"to let neighbours get it, {_privacy.HOW_TO_NAME}, or NAME to leave it out"
            self._keep_in_lab(f"{why}; {advice}")
        elif withheld:
            self._incomplete.add(name)
            _privacy.tell_of_omitted(withheld)
            for path in withheld:
                del contents[path]

    def sources(self) -> list[bytes]:
        """The texts of the caller's own modules that travel."""
        return [self._modules[name.partition(".")[0]][path] for name, (path, *_) in self._origins.items()]

    def texts(self) -> Iterator[bytes]:
        """What the caller has written: the words of its code, its modules' files, the setup and the initializer."""
        yield " ".join(self.words).encode(errors="replace")
        for name in self._modules.keys() - LIBRARIES:
            yield from (content for content in self._modules[name].values() if b"\0" not in content)
        yield from (self.setup, self.initializer or b"")

    def _caller(self) -> bytes:
        path = _context.search_path()
        places = {str(place): name for name, own in self._places.items() if name not in LIBRARIES for place in own}
        about = {
            "machine": _disks.machine(),
            "user": os.getuid() if sys.platform != "win32" else None,
            "prefix": sys.prefix,
            "argv": list(map(str, sys.argv if self._sends_arguments else sys.argv[:1])),
            "path": path,
            "installed": list(filter(_sources.is_installed, path)),
            "places": places,
            "modules": self._origins,
            "marks": _context.marks_of(["", sys.prefix, *path, *map(os.path.dirname, places)]),
            "reloads": _sources.reloads,
        }
        return json.dumps(about, sort_keys=True).encode()

    def write(self, directory: Path) -> tuple[list[Path], str]:
        """Fills a new directory. Returns its entries, and a text that is the same for equal kits."""
        files = {path: content for module in self._modules.values() for path, content in module.items()}
        for name, module in _STARTERS.items():
            start = f"if __name__ == '__main__':\n    from mutirao.{module} import main\n\n    main()\n"
            files[f"lib/{name}"] = (_OWN_DIRECTORY + start).encode()
        own = [place for name, places in self._places.items() if name not in LIBRARIES for place in places]
        files.update({f"metadata/{path}": content for path, content in _installed.metadata_for(own).items()})
        files.update({"caller": self._caller(), "lib/setup": self.setup})
        for name in self._origins.keys() & self._loaded.keys():
            if not _sources.is_watched(name):
                self._specs[name] = _spec_of(name)
        if _sources.reloads:
            _reloads.note_old_values(self._origins)
        if self.initializer is not None:
            files["initializer"] = self.initializer
        digest = hashlib.sha256()
        for path, content in sorted(files.items()):
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            (directory / path).write_bytes(content)
            digest.update(f"{path} {len(content)} ".encode(errors="replace") + content)
        for name, wheel in self._wheels.items():
            target = directory / "wheels" / name
            target.parent.mkdir(exist_ok=True)
            try:
                os.link(wheel, target)
            except OSError:
                shutil.copy2(wheel, target)
        self.has_changed = False
        return sorted(directory.iterdir()), digest.hexdigest()[:32]


def _spec_of(module: str) -> object:
    return _sources.globals_of(module).get("__spec__")


def _cell() -> object:
    """The number of the notebook's cell."""
    get_shell = getattr(sys.modules.get("IPython"), "get_ipython", None)
    return get_shell and getattr(get_shell(), "execution_count", None)


def _is_imported_from(path: Path, files: Collection[Path]) -> bool:
    """Whether it is the source of a module. Python prefers a package or a compiled module of the same name."""
    rivals = (path.parent / f"{path.stem}{end}" for end in ("/__init__.py", *EXTENSION_SUFFIXES))
    return path.suffix == ".py" and not any(rival in files for rival in rivals)


def _imported(code: CodeType) -> Iterator[str]:
    """The modules that a piece of code imports by their absolute names."""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for level, step in zip(steps, steps[2:]):
        if step.opname == "IMPORT_NAME" and level.argval == 0:
            yield step.argval
    loads = [step for step in steps if step.opname.startswith("LOAD_")]
    for function, name in zip(loads, loads[1:]):
        if function.argval in ("import_module", "__import__") and name.opname == "LOAD_CONST":
            yield str(name.argval)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _imported(constant)


def words_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from words_in(constant)
        elif isinstance(constant, str):
            yield constant


def _reads_arguments(code: CodeType) -> bool:
    inner = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return not READERS_OF_ARGUMENTS.isdisjoint(code.co_names) or any(map(_reads_arguments, inner))


def _code_in(path: str, content: bytes) -> CodeType | None:
    if path.endswith(".py.code"):
        code: CodeType = marshal.loads(content)
        return code
    return _edits.compiled(content, path) if path.endswith(".py") else None


def _places_of(name: str) -> list[Path]:
    """The file or the directories of a module, if it has to travel."""
    try:
        spec = None if name == "__main__" else importlib.util.find_spec(name)
    except ImportError:
        return []
    except ValueError:
        # The module has replaced itself with an object that has no `__spec__`.
        spec = PathFinder.find_spec(name)
    if spec is None:
        return []
    found = spec.submodule_search_locations or ([str(spec.origin)] if spec.has_location else [])
    places = map(os.path.abspath, found)
    return [Path(place) for place in places if name in LIBRARIES or not _sources.is_installed(place)]


def _stamps_of(places: list[Path]) -> list[tuple[Path, int, int]]:
    found = ((path, _disks.current_stat(path)) for place in places for path in _paths_at(place) if path.suffix == ".py")
    return sorted((path, status.st_size, status.st_mtime_ns) for path, status in found)


def _files_at(place: Path) -> Iterator[tuple[Path, bytes]]:
    return ((path, path.read_bytes()) for path in _paths_at(place))


def _paths_at(place: Path) -> Iterator[Path]:
    if place.is_file():
        yield place
    # A directory without this file may be anything, and only its code is of interest.
    has_data = (place / "__init__.py").exists()
    skipped = ("__pycache__", "test") if place.name in LIBRARIES else ("__pycache__",)
    for directory, below, names in os.walk(place, followlinks=True):
        below[:] = [
            name for name in below if name[0] != "." and name not in skipped and _belongs(Path(directory, name))
        ]
        for path in (Path(directory, name) for name in names if name[0] != "."):
            if path.is_file() and (path.suffix in _CODE or has_data and path.stat().st_size <= _MAX_DATA):
                yield path


def _belongs(directory: Path) -> bool:
    """A link is followed if it leads to code, and not in a circle. Others may lead to any amount of data."""
    if not directory.is_symlink():
        return True
    return any(directory.glob("*.py")) and not any(map(directory.samefile, directory.parents))
