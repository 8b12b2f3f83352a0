"""Installs the wheels that were made from installed packages, and prints the paths of the others, which need pip.

Such a wheel has an empty RECORD, and already has its scripts. `install.sh` runs this with the environment's Python, in
the directory of the installation.

If PACKAGES names the worker's package store, each wheel is unpacked there once, and the environment gets hard links:

    KEY/site, KEY/data, KEY/scripts   the files, all with a modification time that follows from KEY
    KEY/users                         each installation has a hard link to this file, in its directory `packages`

A job can write through such a link, so a package is checked before it is used. A directory's `__pycache__` is a
symbolic link into the store. So the first job that imports a module compiles it for all environments.
"""

from __future__ import annotations

import contextlib
import csv
import hashlib
import io
import os
import re
import shlex
import shutil
import sys
import sysconfig
import tempfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import PathDistribution
from pathlib import Path

SITE = sysconfig.get_path("platlib")
PLACES = {"site": SITE, "data": sys.prefix, "scripts": os.path.join(sys.prefix, "bin")}
STORE = os.environ.get("PACKAGES")

# Its files belong to no package, or replace those of one.
LOOSE = "mutirao_loose_files-0"

# The kernel cuts off a longer first line of a script.
MAX_INTERPRETER_BYTES = 125


class Wheel:
    def __init__(self, path: str) -> None:
        self.archive = zipfile.ZipFile(path)
        self.stem = "-".join(os.path.basename(path).split("-")[:2])
        self.record = f"{self.stem}.dist-info/RECORD"
        entries = self.archive.infolist()
        self.is_repacked = any(entry.filename == self.record and entry.file_size == 0 for entry in entries)
        contents = [(entry.filename, entry.CRC, entry.file_size, entry.external_attr) for entry in entries]
        self.key = hashlib.sha256(ascii(contents).encode()).hexdigest()[:32]
        # Python tells the bytecode of two versions of a file apart by their times.
        self.time = 1_000_000_000 + int(self.key[:7], 16)
        self.root = os.path.join(STORE or os.environ["HOME"], self.key)

    def files(self) -> dict[str, zipfile.ZipInfo | bytes]:
        """Its files by their paths below the root, with those that an installer writes."""
        files: dict[str, zipfile.ZipInfo | bytes] = {}
        for entry in self.archive.infolist():
            name = entry.filename
            if name.startswith("/") or ".." in name.split("/"):
                sys.exit(f"{self.stem} has a file outside its directories: {name}")
            name = name.split("/", 1)[1] if name.startswith(f"{self.stem}.data/") else f"purelib/{name}"
            files[re.sub("^purelib/", "site/", name)] = entry
        if self.stem == LOOSE:
            return {name: file for name, file in files.items() if not name.startswith(f"site/{LOOSE}.dist-info/")}
        files[f"site/{self.stem}.dist-info/INSTALLER"] = b"mutirao\n"
        starts = {"site": "", "data": "../../../", "scripts": "../../../bin/"}
        record = io.StringIO()
        csv.writer(record).writerows([starts[name.split("/")[0]] + name.split("/", 1)[1], "", ""] for name in files)
        files[f"site/{self.record}"] = record.getvalue().encode()
        return files

    def is_intact(self, files: dict[str, zipfile.ZipInfo | bytes]) -> bool:
        try:
            found = ((os.lstat(f"{self.root}/{name}"), file) for name, file in files.items())
            return all((it.st_mtime, it.st_size, it.st_mode) == (self.time, *size_and_mode(file)) for it, file in found)
        except OSError:
            return False

    def unpack(self) -> dict[str, zipfile.ZipInfo | bytes]:
        """Makes sure that the root has the files, and returns them."""
        files = self.files()
        if self.is_intact(files):
            return files
        with tempfile.TemporaryDirectory(dir=os.path.dirname(self.root)) as work:
            for directory in {os.path.dirname(name) for name in files}:
                os.makedirs(f"{work}/new/{directory}", exist_ok=True)
            for name, file in files.items():
                source = io.BytesIO(file) if isinstance(file, bytes) else self.archive.open(file)
                with source, open(f"{work}/new/{name}", "wb", buffering=0) as target:
                    while block := memoryview(source.read(1 << 20)):
                        while block:
                            block = block[target.write(block) :]
                    os.fchmod(target.fileno(), size_and_mode(file)[1])
                    os.utime(target.fileno(), (self.time, self.time))
            Path(work, "new", "users").touch()
            # Another installation may have been quicker.
            if os.path.exists(self.root) and not self.is_intact(files):
                os.rename(self.root, f"{work}/damaged")
            with contextlib.suppress(OSError):
                os.rename(f"{work}/new", self.root)
        return files

    def is_linkable(self) -> bool:
        """Registers this installation as a user of the package. Some file systems have no hard links."""
        if STORE:
            os.makedirs("packages", exist_ok=True)
            with contextlib.suppress(OSError):
                os.link(f"{self.root}/users", f"packages/{self.key}")
        return os.path.exists(f"packages/{self.key}")

    def install(self, names: list[str]) -> None:
        is_linkable = self.is_linkable()
        place = os.link if is_linkable else shutil.copy2 if STORE else shutil.move
        for directory in {os.path.dirname(name) for name in names}:
            os.makedirs(destination(directory), exist_ok=True)
        for name in names:
            target = destination(name)
            if os.path.lexists(target):
                os.remove(target)
            if not (name.startswith("scripts/") and write_script(f"{self.root}/{name}", target)):
                place(f"{self.root}/{name}", target)
        if is_linkable:
            for directory in {os.path.dirname(name) for name in names if re.fullmatch(r"site/.*/.*\.py", name)}:
                os.makedirs(f"{self.root}/{directory}/__pycache__", exist_ok=True)
                with contextlib.suppress(FileExistsError):
                    os.symlink(f"{self.root}/{directory}/__pycache__", f"{destination(directory)}/__pycache__")


def size_and_mode(file: zipfile.ZipInfo | bytes) -> tuple[int, int]:
    if isinstance(file, bytes):
        return len(file), 0o100644
    return file.file_size, 0o100755 if file.external_attr >> 16 & 0o100 else 0o100644


def destination(name: str) -> str:
    kind, _, rest = name.partition("/")
    return f"{PLACES[kind]}/{rest}"


def write_script(source: str, target: str) -> bool:
    """Ties a Python script to this environment. Returns false for any other program."""
    with open(source, "rb") as file:
        if file.read(9) != b"#!python\n":
            return False
        start = sys.executable
        if shlex.quote(start) != start or len(start) > MAX_INTERPRETER_BYTES:
            start = f"/bin/sh\n'''exec' {shlex.quote(start)} \"$0\" \"$@\"\n' '''"
        Path(target).write_bytes(os.fsencode(f"#!{start}\n") + file.read())
    os.chmod(target, 0o755)
    return True


def uninstall(stems: list[str]) -> None:
    """Removes the conda packages that the user has replaced with these."""
    names = {stem.partition("-")[0] for stem in stems}
    for info in list(Path(SITE).glob("*-*.*-info")):
        if re.sub(r"[_.]+", "_", info.name.partition("-")[0]).lower() in names and info.is_dir():
            files = PathDistribution(info).files if info.suffix == ".dist-info" else None
            for file in files or ():
                with contextlib.suppress(OSError):
                    os.remove(info.parent / file)
                    os.removedirs((info.parent / file).parent)
            shutil.rmtree(info, ignore_errors=True)


def main() -> None:
    wheels = {path: Wheel(path) for path in sorted(sys.argv[1:], key=os.path.getsize, reverse=True)}
    repacked = [wheel for wheel in wheels.values() if wheel.is_repacked]
    uninstall([wheel.stem for wheel in repacked])
    with ThreadPoolExecutor(min(os.cpu_count() or 1, 4)) as threads:
        unpacked = {wheel: threads.submit(wheel.unpack) for wheel in repacked}
    for wheel in sorted(repacked, key=lambda wheel: (wheel.stem == LOOSE, wheel.stem)):
        wheel.install(list(unpacked[wheel].result()))
    sys.stdout.buffer.writelines(os.fsencode(f"{path}\0") for path in sys.argv[1:] if not wheels[path].is_repacked)


main()
