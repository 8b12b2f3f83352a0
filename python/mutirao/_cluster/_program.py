"""Finds the program `mutirao`, which does all talking to the cluster."""

from __future__ import annotations

import os
import shutil
import site
import subprocess
import sys
import sysconfig
from typing import Any

from .._errors import ClusterError

# Ctrl-C must not reach our child processes: they have to cancel the jobs afterwards.
APART: dict[str, Any]
if sys.platform == "win32":
    APART = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
else:
    APART = {"start_new_session": True}


def program() -> str:
    """The one of the same wheel is preferred, also if its environment is not active."""
    places = [sysconfig.get_path("scripts"), os.path.join(site.getuserbase(), "bin"), os.environ.get("PATH", "")]
    found = shutil.which(os.environ.get("MUTIRAO_PROGRAM", "mutirao"), path=os.pathsep.join(places))
    if found is None:
        raise ClusterError("the program mutirao is missing; install the wheel, or name the program in MUTIRAO_PROGRAM")
    return os.path.abspath(found)
