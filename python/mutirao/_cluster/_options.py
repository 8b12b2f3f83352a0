"""The job options that `Executor` has a keyword for. Do not edit: this is generated from `option_table.rs`.

`SWITCHES` and `WITH_VALUE` map their flags to their keywords. `APPENDED` has the keys that enter a call's identity if
they are given.
"""

# ruff: noqa: E501
# fmt: off
SWITCHES = {"local": "local", "preemptible": "preemptible"}
WITH_VALUE = {"attempts": "attempts", "batch": "batch", "checkpoint": "checkpoint", "gpu-memory": "gpu_memory", "job-timeout": "timeout", "memory": "memory", "needs": "needs", "slots": "slots", "stop-within": "stop_within"}
APPENDED: list[str] = []
