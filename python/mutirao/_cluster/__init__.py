"""Turns calls into jobs and follows them, through `mutirao tool bridge`. Starts a private cluster if there is none.

A call is a job of `shell.run` whose process stays. Permissions, sandboxing, lending, resource requirements and batches
then apply to it without a second set of rules, and no node loads a pickle. Begin with `_calls`.
"""
