"""A temporary directory that is deleted even if this program is killed."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from ._program import APART

# Its input ends when this program does.
_CLEANER = "import sys; sys.stdin.read(); import shutil; shutil.rmtree(sys.argv[1], ignore_errors=True)"


class Scratch:
    def __init__(self, prefix: str) -> None:
        self.path = Path(tempfile.mkdtemp(prefix=prefix))
        self._cleaner = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _CLEANER, str(self.path)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            **APART,
        )

    def delete(self) -> None:
        """It may be called again, and by any thread."""
        shutil.rmtree(self.path, ignore_errors=True)
        with self._cleaner:
            self._cleaner.kill()
