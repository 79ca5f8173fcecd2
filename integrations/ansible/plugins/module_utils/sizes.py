"""Parses sizes in the spellings of `lqx` and of Ansible. All units are binary."""

from __future__ import annotations

import re

from ansible.module_utils.common.text.formatters import human_to_bytes

from .api import ApiError

MIB = 1 << 20
LQX_SPELLING = re.compile(r"([0-9]*\.[0-9]+|[0-9]+)\.?\s*([kmgt])i?b?", re.IGNORECASE)
# A number without a unit, or with a point that can be a thousands separator.
NEVER_ROUNDED = re.compile(r"[0-9.]+|[1-9][0-9]{0,2}\.[0-9]{3}\D*")


def mib(size: str | None) -> int | None:
    """Converts a size such as `512M`, `1.5g` or `2 GiB`. A plain number is in MiB."""
    if size is None:
        return None
    text = size.strip().removeprefix("+")
    if spelled := LQX_SPELLING.fullmatch(text):
        text = spelled[1] + spelled[2]
    try:
        count, rest = divmod(human_to_bytes(text.replace("iB", "B"), default_unit="M"), MIB)
    except (ValueError, OverflowError):
        count, rest = 0, 0
    if count == 0 or (rest and NEVER_ROUNDED.fullmatch(text)):
        raise ApiError("invalid", f"{size!r} is not a valid size", "examples: 512M, 1.5G, 1500M")
    return int(count) + bool(rest)
