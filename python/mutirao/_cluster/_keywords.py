"""Rewrites the options that the cluster's messages recommend as the keywords that a Python program passes."""

from __future__ import annotations

import re

from ._options import SWITCHES, WITH_VALUE

# The options that are not in the table describe the jobs' files and software, or the cluster.
_FLAGS = "|".join(["inherit-env|neighbours|plain|project|solve-again", *SWITCHES])
_WITH_VALUE = "|".join(["conda|dataset|env|input|output-dir|setup|software|to", *WITH_VALUE])

# Quoted text is a path or a whole command, and stays as it is.
_OPTION = re.compile(
    rf"""`[^`]*`|"[^"]*"|\B'[^']*'|(?<![^\s(])--(?:({_FLAGS})|({_WITH_VALUE})(?: (\d+|[A-Z][\w:=.-]*))?)(?![\w=/-])"""
)

_OF_EXECUTOR = {"setup": "packages", **SWITCHES, **WITH_VALUE}


def with_keywords(message: str, is_for_client: bool = False) -> str:
    """Uses the keywords of `Executor`, or those of `Client`. The options of masters and workers stay."""

    def keyword(found: re.Match[str]) -> str:
        flag, name, value = found.groups("")
        name = flag or name
        if not name:
            return found[0]
        name = name if is_for_client else _OF_EXECUTOR.get(name, name)
        return f"{name.replace('-', '_')}={'True' if flag else value if value.isdigit() or not value else repr(value)}"

    if not is_for_client:
        message = re.sub(r"add `--exclude [^`]*`, or ", "", message)
        message = re.sub(r"run (it|the job) again with `mutirao job retry`", "submit the call again", message)
        message = message.replace("--dataset or --exclude", "--dataset, or list it in .mutiraoignore")
    return _OPTION.sub(keyword, message)
