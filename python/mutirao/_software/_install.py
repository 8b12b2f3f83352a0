"""The setup on a worker: installs wheels with the caller's pip, unless an earlier run has done that."""

from __future__ import annotations

import compileall
import contextlib
import hashlib
import io
import os
import re
import shutil
import subprocess
import sys
import tempfile
import warnings
import zipfile
from pathlib import Path

from .._errors import SetupError

# Without `ssl`, the pip of a Linux distribution does not look for certificates that this machine may lack.
# With two library directories, as on RHEL 9, `--target` drops one part of a namespace that has packages in both.
_PIP = """
import runpy, sys, sysconfig
sys.platlibdir = sysconfig.get_config_vars()["platlibdir"] = "lib"
sys.path[0] = sys.argv.pop(1)
sys.modules["ssl"] = sys.modules["_ssl"] = None
runpy.run_module("pip", run_name="__main__", alter_sys=True)
"""

# Earlier releases may have left incomplete installations for such a Python, so these must not be reused.
LAYOUT = () if sys.platlibdir == "lib" else (sys.platlibdir,)


def digest_of(wheels: list[Path]) -> str:
    """Stands for the content of wheels, without reading it."""
    digest = hashlib.sha256()
    for wheel in sorted(wheels, key=lambda path: path.name):
        with zipfile.ZipFile(wheel) as archive:
            digest.update(repr([(entry.filename, entry.CRC, entry.file_size) for entry in archive.infolist()]).encode())
    return digest.hexdigest()[:32]


def install(wheels: list[Path], site: Path, pip: Path) -> None:
    """Makes `site` a directory with exactly these packages, and their programs in `bin`. Raises `SetupError`."""
    mark = site / ".complete"
    # Scripts name the Python that has installed them.
    digest = ascii((digest_of(wheels), sys.executable, *LAYOUT))
    if mark.exists() and mark.read_text() == digest:
        return
    shutil.rmtree(site, ignore_errors=True)
    site.mkdir()
    if wheels:
        _run_pip(wheels, site.absolute(), pip.absolute())
    _compile(site)
    mark.write_text(digest)


def _run_pip(wheels: list[Path], site: Path, pip: Path) -> None:
    options = [f"--target={site}", "-r", "wheels.txt", "--quiet", "--ignore-requires-python"]
    options += ["--no-index", "--no-deps", "--no-compile", "--no-cache-dir", "--disable-pip-version-check"]
    with tempfile.TemporaryDirectory(dir=site.parent) as work:
        if pip.is_file():
            # Python compiles each module of an archive twice.
            shutil.unpack_archive(pip, work)
            pip = Path(work)
        command = [sys.executable, "-c", _PIP, str(pip), "install", *options]
        Path(work, "wheels.txt").write_text("\n".join(wheel.absolute().as_uri() for wheel in wheels))
        # The settings and programs of this machine's owner have no part in it.
        variables = {name: value for name, value in os.environ.items() if not name.startswith("PIP_")}
        # Without `UNIXCONFDIR`, pip lists /etc to name the distribution, which a sandbox denies.
        variables.update(PIP_CONFIG_FILE=os.devnull, TMPDIR=work, PATH=work, UNIXCONFDIR=work)
        ran = subprocess.run(command, cwd=work, env=variables, input="", capture_output=True, errors="replace")
    if ran.returncode != 0:
        raise SetupError(f"pip cannot install the packages:\n{ran.stderr}".strip())


def _compile(directory: Path) -> None:
    """Confined calls cannot write here, and would otherwise compile the modules in each process."""
    with warnings.catch_warnings(), contextlib.redirect_stdout(io.StringIO()):
        warnings.simplefilter("ignore")
        compileall.compile_dir(directory, quiet=2, rx=re.compile(r"[/\\]tests[/\\][^/\\]*$"))


def main() -> None:
    # With a project, the kit is in a directory of its own.
    os.chdir(Path(__file__).absolute().parents[3])
    try:
        install(sorted(Path("wheels").glob("*.whl")), Path("site"), Path("wheels", "pip.zip"))
    except SetupError as error:
        sys.exit(str(error))
    _compile(Path("lib"))
