"""Reads the packages that the caller has installed, and makes wheels of them again.

A name and a version do not identify a package: a fork, a local build or an edited file has those of the original.
The program `mutirao` embeds this module for `--software`, so it imports only the standard library.
"""

from __future__ import annotations

import csv
import functools
import hashlib
import json
import os
import re
import shutil
import sys
import sysconfig
import zipfile
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from urllib.parse import unquote, urlsplit

# The start of a script that an installer has tied to its Python. The second form is for long paths.
_INTERPRETER = re.compile(rb"\A#!(.*python.*|/bin/sh\n'''exec' .*\n' ''')\n")

BY_ADDRESS = re.compile(r"(?m)^(Requires-Dist: ([\w.-]+)[^@;\n]*)@ *[^\s;]+")

# These describe one installation, not the package.
OF_THE_INSTALLER = re.compile(r"\.dist-info/(RECORD|INSTALLER|REQUESTED|direct_url\.json|uv_\w+\.json)$|__pycache__/")


class Package:
    """`info` is its `.dist-info` or `.egg-info`."""

    def __init__(self, info: Path) -> None:
        self.info = info
        self.name = plain(info.stem.partition("-")[0])

    def text(self, name: str) -> str:
        """The content of one of its metadata files, or nothing."""
        try:
            return (self.info / name).read_text("utf-8", "replace")
        except OSError:
            return ""

    @functools.cached_property
    def version(self) -> str:
        """It is empty if pip would not understand it."""
        pattern = r"(?m)^Version: ([\d!.]+((a|b|rc)\d+)?(\.post\d+)?(\.dev\d+)?(\+[\w.]+)?)$"
        found = re.search(pattern, self.text("METADATA") or self.text("PKG-INFO") or self.text(""))
        return found[1] if found else ""

    @functools.cached_property
    def project(self) -> Path | None:
        """The directory of its sources, if it is editable."""
        if self.info.suffix == ".egg-info" and "-" not in self.info.stem:
            return None if self.info.parent.name.endswith("-packages") else self.info.parent.resolve()
        try:
            origin = json.loads(self.text("direct_url.json"))
            path = unquote(urlsplit(origin["url"]).path).removeprefix("/" if os.name == "nt" else "")
            return Path(path).resolve() if origin["dir_info"]["editable"] else None
        except (KeyError, ValueError):
            return None

    def can_travel(self) -> bool:
        """The packages of conda and of the system rely on libraries that are not among their files."""
        is_managed = self.text("INSTALLER").strip() in ("conda", "debian", "dpkg", "rpm")
        is_managed |= str(self.info).startswith(("/usr/lib", "/nix/store"))
        return bool(self.project or (not is_managed and self.text("WHEEL") and self.text("RECORD")))

    def is_own(self) -> bool:
        """Whether it is known to come from no index."""
        return self.can_travel() and bool(self.project or self.text("direct_url.json"))

    def wheel_name(self, files: Iterable[str] = ()) -> str:
        """With its `files`, it also notices compiled modules that the tags deny."""
        tags = re.findall(r"(?m)^Tag: (\S+)-(\S+)-(\S+)$", self.text("WHEEL")) or [("py3", "none", "any")]
        python, abi, platform = (".".join(sorted(set(parts))) for parts in zip(*tags))
        if platform == "any" and self.project and any(name.endswith((".so", ".pyd")) for name in files):
            platform = re.sub(r"\W", "_", sysconfig.get_platform())
        return f"{self.stem()}-{'py3' if abi == 'none' else python}-{abi}-{platform}.whl"

    def usable_wheel_name(self, files: Iterable[str] = ()) -> str:
        """For a package of this very Python. Some work with it although their tags name another Python or processor."""
        stem, python, abi, platform = self.wheel_name(files).removesuffix(".whl").rsplit("-", 3)
        system, _, machine = sysconfig.get_platform().partition("-")
        if system == "linux" and not any(tag.endswith(("any", machine)) for tag in platform.split(".")):
            platform = f"linux_{machine}"
        is_own = abi == "none" or "abi3" in abi or f"p{sys.version_info[0]}{sys.version_info[1]}" in python
        return f"{stem}-{python}-{abi}-{platform}.whl" if is_own else f"{stem}-py3-none-{platform}.whl"

    def stem(self) -> str:
        return f"{self.name.replace('-', '_')}-{self.version}"

    def metadata(self) -> dict[str, bytes]:
        """The content of a wheel without its code."""
        texts = {name: self.text(name) for name in ("METADATA", "WHEEL", "entry_points.txt", "top_level.txt")}
        if not texts["METADATA"]:
            from importlib.metadata import PathDistribution

            needs = "".join(f"Requires-Dist: {need}\n" for need in PathDistribution(self.info).requires or [])
            texts["METADATA"] = needs + re.sub(r"(?m)^Requires-Dist: .*\n", "", self.text("PKG-INFO"))
        texts.update(WHEEL=texts["WHEEL"] or "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n", RECORD="")
        return {f"{self.stem()}.dist-info/{name}": text.encode() for name, text in texts.items()}

    def write_outline(self, directory: Path, present: Collection[str]) -> Path:
        """Makes a wheel of its metadata, with a local version that no index has, and no addresses of the `present`."""
        version = self.version if "+" in self.version else f"{self.version}+installed"
        path = directory / f"{self.name.replace('-', '_')}-{version}-0outline-py3-none-any.whl"
        files = self.metadata()
        name = f"{self.stem()}.dist-info/METADATA"
        text = re.sub(r"(?m)^Version: .*", f"Version: {version}", files[name].decode(), count=1)
        # It works here, whatever its limits are.
        text = re.sub(r"(?m)^Requires-Python: .*\n", "", text)
        text = BY_ADDRESS.sub(lambda need: need[1] if plain(need[2]) in present else need[0], text)
        write_wheel(path, {**files, name: text.encode()})
        return path

    def files(self) -> dict[str, Path | bytes]:
        """The content of its wheel. An editable package has only the files that point to its sources."""
        files: dict[str, Path | bytes] = {}
        for name in (row[0].replace("\\", "/") for row in csv.reader(self.text("RECORD").splitlines()) if row):
            if os.path.isabs(name) and self.project:
                # Poetry lists the files of its own project by their absolute paths.
                name = os.path.relpath(Path(name).parent.resolve() / Path(name).name, self.info.parent.resolve())
            path = self.info.parent / name
            inside = re.sub(r"^(\.\./)+", "", name)
            if inside != name and (self.info.parent / inside).is_file():
                # `pip install --target` moves such files after it has listed them.
                path = self.info.parent / inside
            if OF_THE_INSTALLER.search(name) or not path.is_file():
                continue
            if inside != name or os.path.isabs(name):
                is_script = path.parent.name in ("bin", "Scripts")
                place = f"scripts/{path.name}" if is_script else f"data/{inside.lstrip('/')}"
                files[f"{self.stem()}.data/{place}"] = _portable(path) if is_script else path
            else:
                files[name.replace(self.info.name, f"{self.stem()}.dist-info")] = path
        return {**self.metadata(), **files}


def plain(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def packages(without: Path | None = None) -> dict[str, Package]:
    """Those that this program would import, by their names, except those below `without`."""
    entries = [entry for entry in map(Path, reversed(sys.path)) if without not in entry.parents]
    found = [Package(info.absolute()) for entry in entries for info in sorted(entry.glob("*.*-info"))]
    # A build leaves an `.egg-info` among the sources, which says less than what was installed from it.
    found.sort(key=lambda package: not (package.info.suffix == ".egg-info" and package.project))
    return {package.name: package for package in found}


def metadata_for(modules: list[Path]) -> dict[str, bytes]:
    """That of the packages to which these modules belong, which travel without a wheel."""
    parents = {parent for module in modules for parent in (module.resolve(), *module.resolve().parents)}
    beside = {(module.parent, module.name) for module in modules}
    files = {}
    for package in packages().values() if modules else ():
        names = (name for directory, name in beside if directory == package.info.parent)
        if package.project in parents or any(f"\n{name}" in "\n" + package.text("RECORD") for name in names):
            files.update(package.metadata())
    return files


def _portable(program: Path) -> Path | bytes:
    """The content of a script without the path of its Python. Any other program stays as it is."""
    with program.open("rb") as file:
        text = b"#!" + file.read() if file.read(2) == b"#!" else b""
    return _INTERPRETER.sub(b"#!python\n", text) if _INTERPRETER.match(text) else program


def content_of(source: Path) -> tuple[bytes, bool]:
    """Stands for what `write_wheel` makes of a file."""
    digest = hashlib.sha256()
    with source.open("rb", buffering=0) as file:
        while block := file.read(1 << 18):
            digest.update(block)
        return digest.digest(), bool(os.fstat(file.fileno()).st_mode & 0o100)


def write_wheel(path: Path, files: Mapping[str, Path | bytes]) -> None:
    """Equal files give equal bytes, so that workers find the wheel in their caches."""
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as wheel:
        for name, source in sorted(files.items()):
            is_large = isinstance(source, Path) and source.stat().st_size > 1 << 30
            with wheel.open(name, "w", force_zip64=is_large) as entry:
                if isinstance(source, bytes):
                    entry.write(source)
                else:
                    with source.open("rb") as file:
                        shutil.copyfileobj(file, entry, 1 << 20)
            is_program = source.stat().st_mode & 0o100 if isinstance(source, Path) else ".data/scripts/" in name
            wheel.getinfo(name).external_attr = (0o100755 if is_program else 0o100644) << 16
