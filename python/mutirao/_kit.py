"""The files that a worker needs before the first call: this package, the caller's own modules, and wheels.

```text
lib/        run.py and prepare.py, with mutirao, cloudpickle, and joblib if the calls use it
modules/    the modules that the calls use, unless they are installed or part of Python
wheels/     the packages
initializer
```
"""

from __future__ import annotations

import dis
import functools
import hashlib
import importlib.util
import os
import shutil
import sys
import sysconfig
import warnings
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

# Pickles refer to the insides of these, so workers get the caller's version wherever it is installed.
_LIBRARIES = ("mutirao", "cloudpickle", "joblib")

_STARTERS = {"run.py": "_runner", "prepare.py": "_unpack"}
_STANDARD = Path(sysconfig.get_path("stdlib")).resolve()

# Other files than code travel with their package up to this size, in bytes.
_MAX_DATA = 1 << 20
_CODE = (".py", ".so", ".pyd")


class Kit:
    """Follows what is pickled, and collects the modules that it needs."""

    def __init__(self, wheels: list[Path]) -> None:
        self.initializer: bytes | None = None
        # Whether `write` would give something new.
        self.has_changed = True
        self._wheels = wheels
        self._seen: dict[int, weakref.ref[object]] = {}
        # For each module at the top, its files by their paths in the kit. It has none if workers have their own.
        self._modules: dict[str, dict[str, bytes]] = {}
        self._places: dict[str, list[Path]] = {}
        # The `__spec__` that each of the caller's own modules had when its file was read. A reload replaces that.
        self._specs: dict[str, object] = {}
        self._add("mutirao")
        self._add("cloudpickle")

    def notice(self, value: object) -> None:
        """Call it for each object that is pickled."""
        subject = value if isinstance(value, (FunctionType, type, ModuleType)) else type(value)
        mark = subject.__code__ if isinstance(subject, FunctionType) else subject
        if id(mark) in self._seen:
            return
        self._seen[id(mark)] = weakref.ref(mark, functools.partial(self._seen.pop, id(mark)))
        module = subject.__name__ if isinstance(subject, ModuleType) else getattr(subject, "__module__", None)
        # A function or class that is new may come from a module that was edited and reloaded.
        for name in [str(module), *(_imported(mark) if isinstance(mark, CodeType) else ())]:
            self._add(name.partition(".")[0])

    def follow_reloads(self) -> None:
        """Call it for each call, which may reach a reloaded module through others that are unchanged."""
        reloaded = {name: _spec_of(name) for name, spec in self._specs.items() if _spec_of(name) is not spec}
        self._specs.update(reloaded)
        for top in {name.partition(".")[0] for name in reloaded}:
            self._add(top)

    def _add(self, name: str) -> None:
        if name in self._modules and (name in _LIBRARIES or not self._modules[name]):
            return
        if name not in self._places:
            self._places[name] = _places_of(name)
        top = "lib" if name in _LIBRARIES else "modules"
        files = {f"{top}/{path}": content for place in self._places[name] for path, content in _files_at(place)}
        if files == self._modules.get(name):
            return
        self._modules[name] = files
        self.has_changed |= bool(files)
        for path, content in files.items():
            if top == "modules" and path.endswith(".py"):
                module = ".".join(Path(path).with_suffix("").parts[1:]).removesuffix(".__init__")
                self._specs[module] = _spec_of(module)
                for imported in _imported_by_source(content):
                    self._add(imported.partition(".")[0])

    def write(self, directory: Path) -> tuple[list[Path], str]:
        """Fills a new directory. Returns its entries, and a text that is the same for equal kits."""
        files = {path: content for module in self._modules.values() for path, content in module.items()}
        for name, module in _STARTERS.items():
            start = f"if __name__ == '__main__':\n    from mutirao.{module} import main\n\n    main()\n"
            files[f"lib/{name}"] = start.encode()
        if self.initializer is not None:
            files["initializer"] = self.initializer
        digest = hashlib.sha256()
        for path, content in sorted(files.items()):
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            (directory / path).write_bytes(content)
            digest.update(f"{path} {len(content)} ".encode(errors="replace") + content)
        for wheel in self._wheels:
            target = directory / "wheels" / wheel.name
            target.parent.mkdir(exist_ok=True)
            try:
                os.link(wheel, target)
            except OSError:
                shutil.copy2(wheel, target)
        self.has_changed = False
        return sorted(directory.iterdir()), digest.hexdigest()[:32]


def _spec_of(module: str) -> object:
    return getattr(sys.modules.get(module), "__spec__", None)


def _imported(code: CodeType) -> Iterator[str]:
    """The modules that a piece of code imports by their absolute names."""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for level, step in zip(steps, steps[2:]):
        if step.opname == "IMPORT_NAME" and level.argval == 0:
            yield step.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _imported(constant)


def _imported_by_source(source: bytes) -> list[str]:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return list(_imported(compile(source, "module", "exec", dont_inherit=True)))
    except (SyntaxError, ValueError):
        return []


def _places_of(name: str) -> list[Path]:
    """The file or the directories of a module, if it has to travel."""
    try:
        spec = None if name == "__main__" else importlib.util.find_spec(name)
    except (ImportError, ValueError):
        return []
    if spec is None:
        return []
    places = [Path(place) for place in spec.submodule_search_locations or [spec.origin or ""]]
    return [place for place in places if place.is_absolute() and (name in _LIBRARIES or not _is_installed(place))]


def _is_installed(place: Path) -> bool:
    is_standard = _STANDARD in place.resolve().parents or Path(sys.base_prefix, "DLLs") in place.parents
    return is_standard or "site-packages" in place.parts or "dist-packages" in place.parts


def _files_at(place: Path) -> Iterator[tuple[str, bytes]]:
    if place.is_file():
        yield place.name, place.read_bytes()
    # A directory without this file may be anything, and only its code is of interest.
    has_data = (place / "__init__.py").exists()
    for directory, below, names in os.walk(place, followlinks=False):
        is_library = place.name in _LIBRARIES
        below[:] = [it for it in below if it[0] != "." and it != "__pycache__" and not (is_library and it == "test")]
        for path in (Path(directory, name) for name in names if name[0] != "."):
            if path.is_file() and (path.suffix in _CODE or has_data and path.stat().st_size <= _MAX_DATA):
                yield path.relative_to(place.parent).as_posix(), path.read_bytes()
