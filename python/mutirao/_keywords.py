"""Rewrites the options that the cluster's messages recommend as the keywords that a Python program passes."""

from __future__ import annotations

import re

_FLAGS = "inherit-env|local|preemptible|solve-again"
_WITH_VALUE = (
    "attempts|batch|checkpoint|conda|dataset|env|gpu-memory|input|job-timeout|memory|needs|output-dir|setup|slots|"
    "software|stop-within|to"
)

# Quoted text is a path or a whole command, and stays as it is.
_OPTION = re.compile(
    rf"""`[^`]*`|"[^"]*"|\B'[^']*'|(?<![^\s(])--(?:({_FLAGS})|({_WITH_VALUE})(?: (\d+|[A-Z][\w:=.-]*))?)(?![\w=/-])"""
)

_OF_EXECUTOR = {"job-timeout": "timeout", "setup": "packages"}


def with_keywords(message: str, is_for_client: bool = False) -> str:
    """Uses the keywords of `Executor`, or those of `Client`. The options of masters and workers stay."""

    def keyword(found: re.Match[str]) -> str:
        flag, name, value = found.groups("")
        if not flag and not name:
            return found[0]
        name = flag or (name if is_for_client else _OF_EXECUTOR.get(name, name))
        return f"{name.replace('-', '_')}={'True' if flag else value if value.isdigit() or not value else repr(value)}"

    return _OPTION.sub(keyword, message)
