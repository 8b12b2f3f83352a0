"""`snakemake --executor mutirao`. Snakemake finds this package by its name. See `docs/reference/snakemake.md`.

Every start of Snakemake imports this module, so the rest is loaded only when the executor is chosen.

The executor uses the same bridge as the package `mutirao`. It extends Snakemake's local executor, so any step that it
cannot prepare falls back to that. A step is repaired from the report of the worker's observer; see `_uses`.
"""

import os
from dataclasses import dataclass, field, fields
from typing import Any, Optional

from snakemake_interface_executor_plugins.executors.base import AbstractExecutor
from snakemake_interface_executor_plugins.settings import CommonSettings, ExecutorSettingsBase

# Snakemake loads its plugins before the Snakefile, which may change the environment.
INITIAL_VARIABLES = dict(os.environ)

# Snakemake itself runs only on this machine, and finds all files here, as it would on a shared disk.
_COMMON = {
    "non_local_exec": True,
    "implies_no_shared_fs": False,
    "can_transfer_local_files": True,
    "job_deploy_sources": False,
    "pass_envvar_declarations_to_cmd": False,
    "auto_deploy_default_storage_provider": False,
}
# Early releases of Snakemake 8 lack one of these, and must keep working with other executors.
common_settings = CommonSettings(**{it.name: _COMMON[it.name] for it in fields(CommonSettings) if it.name in _COMMON})


@dataclass
class ExecutorSettings(ExecutorSettingsBase):  # type: ignore[misc]
    to: Optional[str] = field(default=None, metadata={"help": "The master as HOST:PORT, if not that of your lab."})
    neighbours: bool = field(
        default=False,
        metadata={"help": "Let neighbouring labs run steps too; they then get the steps' files and software."},
    )
    local: bool = field(default=False, metadata={"help": "Run steps only on the master's own workers."})
    trust_inputs: bool = field(
        default=False, metadata={"help": "Do not check whether steps use files that their rules do not declare."}
    )

    def __post_init__(self) -> None:
        # Snakemake makes the settings of the chosen executor just before it reads the Snakefile.
        from . import _reads

        _reads.watch()


class Executor(AbstractExecutor):  # type: ignore[misc]
    def __new__(cls, workflow: Any, logger: Any) -> Any:
        from snakemake import __version__
        from snakemake.exceptions import WorkflowError

        if not hasattr(common_settings, "can_transfer_local_files"):
            raise WorkflowError(f"mutirao needs Snakemake 9, not {__version__}; type `pip install -U snakemake`")
        from ._dispatch import Dispatcher

        return Dispatcher(workflow, logger)
