"""Whether this process runs in the sandbox of its worker."""

from __future__ import annotations

import os
from collections.abc import Mapping

# The worker sets this variable to 1 or 0, whatever the job says.
VARIABLE = "JOB_CONFINED"


def is_confined(variables: Mapping[str, str]) -> bool:
    """Decides from the environment variables with which a worker has started a resident process."""
    if VARIABLE in variables:
        return variables[VARIABLE] == "1"
    # Workers up to release 0.4.0 do not set it. They make the home of a confined process its working directory.
    return "RESIDENT_DIR" in variables and variables.get("HOME") == variables["RESIDENT_DIR"]


# It is read once, because calls may change the environment.
IS_CONFINED = is_confined(os.environ)
