"""Sorts the files in an installed environment's site-packages into wheels, for `--software` and `software=`.

The program `mutirao` embeds this module and runs `main` with the environment's Python, so it imports only the standard
library and embedded modules. It reads `request.json`, and prints its answer as JSON.

An editable package keeps the *hooks* that make it importable: `.pth` files and import finders. Their paths are
rewritten to point below the environment's directory `projects`, to which workers copy the sources. If jobs
have a copy of the project, the hooks look there first.
"""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path
from typing import Any, Union

from .._errors import SetupError
from ._installed import BY_ADDRESS, OF_THE_INSTALLER, Package
from ._platforms import HERE

Files = dict[str, Union[Path, bytes]]

# The package for the files that belong to no other, such as a module that was copied there or edited by hand.
_LOOSE = "mutirao_loose_files-0"

_QUOTED_PATH = re.compile(r"""(['"])(/[^'"\n\\]+)\1""")
_PATH_LINE = re.compile(r"(?m)^/.*\S")

# Loose files that are not sent: those of every venv, the path of an old editable install, and hidden ones such as the
# `.git` and `.env` of a linked checkout. Hidden directories of shared libraries are needed.
_NOT_SENT = re.compile(r"_virtualenv\.(py|pth)|.*\.egg-link|(.*/)?\.(?!(dy)?libs/).*")

# Code for the existing paths of a source in the job's copy of the project. Without `project`, that is in `FILES`.
_IN_JOB = (
    "(lambda os: [path for root in list(filter(None, map(os.getenv, ['JOB_PROJECT', 'MUTIRAO_FILES', 'FILES'])))[:1] "
    "for path in [root + {0!a}] if os.path.exists(root + {1!a})])(__import__('os'))"
)

# A line of a `.pth` file for both copies. A path line would come before it, because Python 3.15 runs code lines last.
_IN_JOB_FIRST = "import sys; sys.path += {0} + [sys.prefix + {1!a}]"


class Snapshot:
    def __init__(self, has_python_2: bool, withheld: set[Path], job_root: Path | None) -> None:
        """The `withheld` files are sent only if a package has installed them. Jobs have a copy of `job_root`."""
        self._job_root = job_root
        # The names of the packages that hide those of later directories.
        self.hiding: set[str] = set()
        self._withheld = withheld
        self.left_out: set[str] = set()
        self._python_tag = "py2" if has_python_2 else "py3"
        self.wheels: dict[str, Files] = {}
        self.programs: set[str] = set()
        self.roots: list[dict[str, Any]] = []

    def add_site(self, site: Path, wanted: set[Path]) -> Files:
        """Adds each package that has some of the `wanted` files. Returns those that belong to no package."""
        start = os.path.join(site, "")
        loose = {path for path in wanted if str(path).startswith(start)}
        for package in map(Package, sorted(site.glob("*.dist-info"))):
            if package.info / "RECORD" in wanted and package.version and (package.text("WHEEL") or package.project):
                files = package.files()
                loose.difference_update(files.values())
                if package.name not in self.hiding:
                    self._add_package(package, files)
        named: Files = {path.relative_to(site).as_posix(): path for path in loose}
        named = {name: it for name, it in named.items() if not OF_THE_INSTALLER.search(name)}
        named = {name: it for name, it in named.items() if not _NOT_SENT.fullmatch(name)}
        self.left_out.update(name for name, it in named.items() if it in self._withheld)
        named = {name: it for name, it in named.items() if it not in self._withheld}
        for name in sorted(named):
            if name.endswith(".pth") and "/" not in name:
                self._relocate(named, [name], name.removesuffix(".pth"), None)
        return _without_urls(named)

    def _add_package(self, package: Package, files: Files) -> None:
        if any(name.endswith("_editable_loader.py") for name in files):
            raise SetupError(f"{package.name} rebuilds itself when it is imported; install it without -e")
        if package.project:
            hooks = [name for name in files if "/" not in name and name.endswith((".pth", ".py"))]
            self._relocate(files, hooks, package.name, package.project)
        scripts = f"{package.stem()}.data/scripts/"
        self.programs.update(name.removeprefix(scripts) for name in files if name.startswith(scripts))
        self.add_wheel(package.wheel_name(), _without_urls(files))

    def add_wheel(self, name: str, files: Files) -> None:
        self.wheels[name.replace("-py3-none-", f"-{self._python_tag}-none-")] = files

    def _relocate(self, files: Files, hooks: list[str], name: str, project: Path | None) -> None:
        """Rewrites the paths in these hooks, and records the sources that they point to."""
        texts = {hook: os.fsdecode(_content(files[hook])) for hook in hooks}
        named = {path for text in texts.values() for _, path in _QUOTED_PATH.findall(text)}
        search_path = {path for hook in hooks if hook.endswith(".pth") for path in _PATH_LINE.findall(texts[hook])}
        places = {path: found for path in named | search_path if (found := _sources_at(path))}
        if not places:
            return
        real = {path: Path(path).parent.resolve() / Path(path).name for path in places}
        top = os.path.commonpath([*real.values(), *([project] if project else [])])
        targets = {path: os.path.normpath(os.path.join(name, os.path.relpath(real[path], top))) for path in places}
        package = name.replace("-", "_")
        in_job = {path: code for path in places if (code := self._code_in_job(real[path], places[path][0].name))}
        for path, found in sorted(places.items()):
            for source in (real[path].with_name(file.name) for file in found):
                # setuptools links the files of a strict editable install below `build`, which is usually ignored.
                is_in_project = project in source.parents and not source.name.startswith("__editable__.")
                is_package = source.name.startswith("__editable__.") or source.name in (package, "src")
                is_package |= (source / "__init__.py").exists()
                has_only_code = source != project and (is_package or is_in_project and path in search_path)
                root = {"path": str(source), "project": str(project if is_in_project else source)}
                target = targets[path] + source.name.removeprefix(Path(path).name)
                top_package = None if has_only_code else package
                self.roots.append({**root, "target": target, "top_package": top_package, "is_in_job": path in in_job})

        def in_code(found: re.Match[str]) -> str:
            target = targets.get(found[2])
            code = f"(__import__('sys').prefix + {f'/projects/{target}'!a})" if target else found[0]
            return f"({in_job[found[2]]} + [{code}])[0]" if found[2] in in_job else code

        def in_list(found: re.Match[str]) -> str:
            if found[0] in in_job:
                return _IN_JOB_FIRST.format(in_job[found[0]], f"/projects/{targets[found[0]]}")
            return f"../../../projects/{targets[found[0]]}" if found[0] in targets else found[0]

        for hook, text in texts.items():
            text = _QUOTED_PATH.sub(in_code, text)
            files[hook] = os.fsencode(_PATH_LINE.sub(in_list, text) if hook.endswith(".pth") else text)

    def _code_in_job(self, path: Path, file_name: str) -> str | None:
        """`file_name` is the name of `path` with its extension, if the hook leaves that out."""
        if not self._job_root or not path.is_relative_to(self._job_root):
            return None
        return _IN_JOB.format(*(str(it).removeprefix(str(self._job_root)) for it in (path, path.with_name(file_name))))


def _sources_at(text: str) -> list[Path]:
    """The directory or files for a path in a hook. setuptools names a single module without its extension."""
    path = Path(text)
    if len(path.parts) < 2 or text.startswith(("/usr/lib", "/usr/local/lib")):
        return []
    if path.exists():
        return [path]
    modules = (file for file in path.parent.glob(f"{path.name}.*") if file.suffix in (".py", ".so"))
    return sorted(modules) if path.name.isidentifier() else []


def _content(file: Path | bytes) -> bytes:
    return file.read_bytes() if isinstance(file, Path) else file


def _entry(file: Path | bytes) -> dict[str, object]:
    return {"file": str(file)} if isinstance(file, Path) else {"bytes": list(file)}


def _without_urls(files: Files) -> Files:
    """Removes the URLs of dependencies from the metadata, because they may have a token."""
    for name, file in files.items():
        if name.endswith((".dist-info/METADATA", ".egg-info/PKG-INFO")):
            text = os.fsdecode(_content(file))
            if BY_ADDRESS.search(text):
                files[name] = os.fsencode(BY_ADDRESS.sub(r"\1", text))
        elif name.endswith((".egg-info/requires.txt", ".egg-info/dependency_links.txt")):
            files[name] = re.sub(rb"(@ *)?[\w+]+://\S+", b"", _content(file))
    return files


def _answer(request: dict[str, Any]) -> dict[str, Any]:
    has_python_2 = any(Path(site).parent.name.startswith("python2") for site in request["sites"])
    job_root = request["project"] and Path(request["project"])
    snapshot = Snapshot(has_python_2, set(map(Path, request["withheld"])), job_root)
    wanted = set(map(Path, request["files"]))
    loose: Files = {}
    for site in request["sites"]:
        if site in request["overlays"]:
            snapshot.add_site(Path(site), {path for path in wanted if path.name == "RECORD"})
            snapshot.hiding.update(Package(info).name for info in Path(site).glob("*.dist-info"))
        else:
            loose.update(snapshot.add_site(Path(site), wanted))
    if loose:
        files: Files = {f"{_LOOSE}.data/purelib/{name}": file for name, file in loose.items()}
        files[f"{_LOOSE}.dist-info/METADATA"] = b"Metadata-Version: 2.1\nName: mutirao-loose-files\nVersion: 0\n"
        files[f"{_LOOSE}.dist-info/WHEEL"] = b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\n"
        files[f"{_LOOSE}.dist-info/RECORD"] = b""
        snapshot.add_wheel(f"{_LOOSE}-py3-none-any.whl", files)
    return {
        "wheels": {name: {path: _entry(it) for path, it in files.items()} for name, files in snapshot.wheels.items()},
        "programs": sorted(snapshot.programs),
        "roots": snapshot.roots,
        "withheld": sorted(snapshot.left_out),
        "glibc": HERE.glibc or None,
    }


def main() -> None:
    try:
        print(json.dumps(_answer(json.loads(Path("request.json").read_bytes()))))
    except SetupError as error:
        sys.exit(str(error))
