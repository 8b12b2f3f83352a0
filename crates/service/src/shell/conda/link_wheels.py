"""Installs the wheels that its arguments name, and lets the environment share its bytecode with the store.

`install.sh` runs this with the environment's Python, in the directory of the installation, and describes `stored`. An
unpacked wheel has the directories in `PLACES`. A wheel with an empty RECORD was made from an installed package, and
already has its scripts.

A directory's `__pycache__` is a symbolic link into the store, so a module is compiled once for all environments.
"""

from __future__ import annotations

import contextlib
import csv
import io
import os
import re
import shlex
import shutil
import sys
import sysconfig
import tempfile
import zipfile
import zlib
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import PathDistribution
from pathlib import Path

SITE = sysconfig.get_path("platlib")
PLACES = {
    "site": SITE,
    "data": sys.prefix,
    "scripts": os.path.join(sys.prefix, "bin"),
    "headers": os.path.join(sys.prefix, "include", os.path.basename(sysconfig.get_path("include"))),
}

# Its files belong to no package, or replace those of one.
LOOSE = "mutirao_loose_files-0"

# The kernel cuts off a longer first line of a script.
MAX_INTERPRETER_BYTES = 125

SCRIPT = """#!python
import sys
from {module} import {top}
if __name__ == "__main__":
    sys.exit({function}())
"""


class Wheel:
    def __init__(self, path: str) -> None:
        self.archive = zipfile.ZipFile(path)
        entries = [entry for entry in self.archive.infolist() if not entry.is_dir()]
        records = [entry for entry in entries if re.fullmatch(r"[^/]+\.dist-info/RECORD", entry.filename)]
        if not records:
            sys.exit(f"{os.path.basename(path)} is not a valid wheel, because it has no RECORD")
        name = normalised(os.path.basename(path))
        record = next((entry for entry in records if normalised(entry.filename) == name), records[0])
        self.stem = record.filename.removesuffix(".dist-info/RECORD")
        # Python tells the bytecode of two versions of a file apart by their times.
        self.time = 1_000_000_000 + zlib.crc32(ascii([entry.CRC for entry in entries]).encode()) // 16
        link = os.path.join("stored", os.path.basename(path))
        self.is_stored = os.path.islink(link)
        self.root = os.readlink(link) if self.is_stored else f"{os.environ['HOME']}/unpacked/{os.path.basename(path)}"
        # Its files by their paths below the root, with those that an installer writes.
        self.files: dict[str, zipfile.ZipInfo | bytes] = {self.name_of(entry): entry for entry in entries}
        if self.stem == LOOSE:
            self.files = {
                name: it for name, it in self.files.items() if not name.startswith(f"site/{LOOSE}.dist-info/")
            }
        else:
            self.files.update(self.scripts() if record.file_size else {})
            self.files[f"site/{self.stem}.dist-info/INSTALLER"] = b"mutirao\n"
            self.files[f"site/{record.filename}"] = self.record()

    def name_of(self, entry: zipfile.ZipInfo) -> str:
        name = entry.filename
        if name.startswith("/") or ".." in name.split("/"):
            sys.exit(f"{self.stem} has a file outside its directories: {name}")
        found = re.fullmatch(r"(?s)[^/]+\.data/(purelib|platlib|data|scripts|headers)/(.+)", name)
        kind, rest = found.groups() if found else ("purelib", name)
        places = {"purelib": "site", "platlib": "site", "headers": f"headers/{self.stem.partition('-')[0]}"}
        return f"{places.get(kind, kind)}/{rest}"

    def scripts(self) -> dict[str, bytes]:
        scripts = {}
        for point in PathDistribution(zipfile.Path(self.archive, f"{self.stem}.dist-info/")).entry_points:
            if point.group in ("console_scripts", "gui_scripts") and "/" not in point.name and point.attr:
                text = SCRIPT.format(module=point.module, top=point.attr.partition(".")[0], function=point.attr)
                scripts[f"scripts/{point.name}"] = text.encode()
        return scripts

    def record(self) -> bytes:
        starts = {"site": "", "data": "../../../", "scripts": "../../../bin/"}
        parts = (name.split("/", 1) for name in self.files)
        record = io.StringIO()
        csv.writer(record).writerows([starts[kind] + rest, "", ""] for kind, rest in parts if kind in starts)
        return record.getvalue().encode()

    def unpack(self) -> None:
        """Makes sure that the root has the files."""
        if os.path.exists(self.root):
            return
        with tempfile.TemporaryDirectory(dir=os.path.dirname(self.root)) as work:
            for directory in {"site", *map(os.path.dirname, self.files)}:
                os.makedirs(f"{work}/new/{directory}", exist_ok=True)
            for name, file in self.files.items():
                source = io.BytesIO(file) if isinstance(file, bytes) else self.archive.open(file)
                with source, open(f"{work}/new/{name}", "wb", buffering=0) as target:
                    while block := memoryview(source.read(1 << 20)):
                        while block:
                            block = block[target.write(block) :]
                    is_program = isinstance(file, zipfile.ZipInfo) and file.external_attr >> 16 & 0o100
                    os.fchmod(target.fileno(), 0o755 if is_program or name.startswith("scripts/") else 0o644)
                    os.utime(target.fileno(), (self.time, self.time))
            # Another installation may have been quicker.
            with contextlib.suppress(OSError):
                os.rename(f"{work}/new", self.root)

    def install(self) -> None:
        place = os.link if self.is_stored else shutil.move
        directories = set(map(os.path.dirname, self.files))
        for directory in directories:
            os.makedirs(destination(directory), exist_ok=True)
        for name in self.files:
            target = destination(name)
            with contextlib.suppress(FileNotFoundError):
                os.remove(target)
            if not (name.startswith("scripts/") and write_script(f"{self.root}/{name}", target)):
                place(f"{self.root}/{name}", target)


def normalised(name: str) -> str:
    """The name of the package with which that of a wheel or of its metadata begins."""
    return re.sub(r"[_.]+", "_", name.partition("-")[0]).lower()


def destination(name: str) -> str:
    kind, _, rest = name.partition("/")
    return f"{PLACES[kind]}/{rest}"


def write_script(source: str, target: str) -> bool:
    """Ties a Python script to this environment. Returns false for any other program."""
    with open(source, "rb") as file:
        if not file.readline(1000).startswith(b"#!python"):
            return False
        start = sys.executable
        if shlex.quote(start) != start or len(start) > MAX_INTERPRETER_BYTES:
            start = f"/bin/sh\n'''exec' {shlex.quote(start)} \"$0\" \"$@\"\n' '''"
        Path(target).write_bytes(os.fsencode(f"#!{start}\n") + file.read())
    os.chmod(target, 0o755)
    return True


def uninstall(stems: list[str]) -> None:
    """Removes the conda packages that the user has replaced with these, and their own earlier versions."""
    names = set(map(normalised, stems))
    for info in list(Path(SITE).glob("*-*.*-info")):
        if normalised(info.name) in names and info.is_dir():
            files = PathDistribution(info).files if info.suffix == ".dist-info" else None
            for file in files or ():
                with contextlib.suppress(OSError):
                    os.remove(info.parent / file)
                    os.removedirs((info.parent / file).parent)
            shutil.rmtree(info, ignore_errors=True)


def modules_in(directory: str) -> set[tuple[str, int]]:
    with os.scandir(directory) as entries:
        return {(entry.name, entry.inode()) for entry in entries if entry.name.endswith(".py")}


def share_bytecode(source: str, target: str) -> None:
    """Links the `__pycache__` of each directory below `target` that has exactly the modules of its `source`."""
    for directory, below, names in os.walk(source):
        own = target + directory.removeprefix(source)
        below[:] = (name for name in below if name != "__pycache__" and os.path.isdir(f"{own}/{name}"))
        if any(name.endswith(".py") for name in names) and own != SITE and modules_in(directory) == modules_in(own):
            os.makedirs(f"{directory}/__pycache__", exist_ok=True)
            shutil.rmtree(f"{own}/__pycache__", ignore_errors=True)
            with contextlib.suppress(FileExistsError):
                os.symlink(f"{directory}/__pycache__", f"{own}/__pycache__")


def main() -> None:
    wheels = [Wheel(path) for path in sorted(sys.argv[1:], key=os.path.getsize, reverse=True)]
    uninstall([wheel.stem for wheel in wheels])
    with ThreadPoolExecutor(min(os.cpu_count() or 1, 4)) as threads:
        list(threads.map(Wheel.unpack, wheels))
    for wheel in sorted(wheels, key=lambda wheel: (wheel.stem == LOOSE, wheel.stem)):
        wheel.install()
    for name in os.listdir("stored"):
        package = os.readlink(f"stored/{name}")
        top = os.path.abspath("python" if name == "python.tar" else "env")
        for source, target in ("site", SITE), ("files/site-packages", SITE), ("files/lib", f"{top}/lib"):
            if os.path.isdir(target):
                share_bytecode(f"{package}/{source}", target)


main()
