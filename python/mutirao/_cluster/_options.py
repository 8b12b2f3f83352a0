"""The job options that `Executor` has a keyword for. Do not edit: this is generated from `option_table.rs`.

`SWITCHES` and `WITH_VALUE` map their flags to their keywords. `CAPABILITIES` maps a flag of HELLO to the keys that
require it, with their keywords. `APPENDED` has the keys that enter a call's identity if they are given.
"""

# ruff: noqa: E501
# fmt: off
SWITCHES = {"local": "local", "preemptible": "preemptible"}
WITH_VALUE = {"attempts": "attempts", "batch": "batch", "checkpoint": "checkpoint", "gpu-memory": "gpu_memory", "job-timeout": "timeout", "memory": "memory", "needs": "needs", "slots": "slots", "stop-within": "stop_within"}
CAPABILITIES = {"CHECKPOINTS": {"CHECKPOINT": "checkpoint", "STOP_WITHIN_MS": "stop_within"}, "PREEMPTION": {"GPU_MEMORY": "gpu_memory", "PREEMPTIBLE": "preemptible"}}
APPENDED: list[str] = []
