"""Whether this process runs in the sandbox of its worker."""

from __future__ import annotations

import os

# The worker sets this variable to 1 or 0, whatever the job says.
VARIABLE = "JOB_CONFINED"

# It is read once, because calls may change the environment.
IS_CONFINED = os.environ.get(VARIABLE) == "1"
