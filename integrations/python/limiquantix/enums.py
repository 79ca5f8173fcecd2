"""The base class of the generated enums."""

from enum import StrEnum
from typing import Self


class OpenEnum(StrEnum):
    """An enum that also holds the values of a newer host. Such a value equals no member."""

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        if not isinstance(value, str):
            return None
        unknown = str.__new__(cls, value)
        unknown._name_, unknown._value_ = value.upper(), value
        return unknown
