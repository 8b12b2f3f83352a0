"""The setup on a worker: installs wheels with nothing but Python, unless an earlier run has done that."""

from __future__ import annotations

import compileall
import contextlib
import hashlib
import io
import re
import shutil
import warnings
import zipfile
from pathlib import Path

# Where a wheel has the files that belong beside its packages.
_LIBRARY = re.compile(r"^[^/]+\.data/(purelib|platlib)/")


def digest_of(wheels: list[Path]) -> str:
    """Stands for the content of wheels, without reading it."""
    digest = hashlib.sha256()
    for wheel in sorted(wheels):
        with zipfile.ZipFile(wheel) as archive:
            digest.update(repr([(entry.filename, entry.CRC, entry.file_size) for entry in archive.infolist()]).encode())
    return digest.hexdigest()[:32]


def install(wheels: list[Path], site: Path) -> None:
    """Makes `site` a directory with exactly these packages."""
    mark = site / ".complete"
    digest = digest_of(wheels)
    if mark.exists() and mark.read_text() == digest:
        return
    shutil.rmtree(site, ignore_errors=True)
    site.mkdir()
    for wheel in wheels:
        with zipfile.ZipFile(wheel) as archive:
            for entry in archive.infolist():
                entry.filename = _LIBRARY.sub("", entry.filename) or "./"
                path = Path(archive.extract(entry, site))
                if entry.external_attr >> 16 & 0o100:
                    path.chmod(0o755)
    _compile(site)
    mark.write_text(digest)


def _compile(directory: Path) -> None:
    """Confined calls cannot write here, and would otherwise compile the modules in each process."""
    with warnings.catch_warnings(), contextlib.redirect_stdout(io.StringIO()):
        warnings.simplefilter("ignore")
        compileall.compile_dir(directory, quiet=2, rx=re.compile(r"[/\\]tests[/\\][^/\\]*$"))


def main() -> None:
    install(list(Path("wheels").glob("*.whl")), Path("site"))
    _compile(Path("lib"))
