"""Speed up imports by compiling regular expressions and dataclass methods on first use.

Python caches neither in its bytecode files, so each process would compile thousands of them while importing
tokenmill, and then call only a few. That would take longer than everything else in those imports.
"""

import dataclasses
import functools
import re
import sys
from collections.abc import Callable
from typing import Any, AnyStr, cast

_TRACED_PACKAGES = ("alignment", "encoders", "inference", "kernels", "models", "parallel", "training")
"""Packages whose dataclasses are not deferred, because torch.compile expects plain functions."""


def lazy_pattern(pattern: AnyStr, flags: int = 0) -> re.Pattern[AnyStr]:
    """Return a lazy equivalent of ``re.compile(pattern, flags)``.

    Use it only through its methods. Functions such as ``re.sub`` do not accept it.

    >>> lazy_pattern("[a-z]+", re.IGNORECASE).findall("Two words")
    ['Two', 'words']
    """
    return cast("re.Pattern[AnyStr]", _LazyPattern(pattern, flags))


class _LazyPattern:
    """Placeholder for a regular expression, which compiles it when one of its methods is first used."""

    def __init__(self, pattern: str | bytes, flags: int) -> None:
        self.pattern = pattern
        self._flags = flags

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # pickle and inspect ask for special names
            raise AttributeError(name)
        value = getattr(re.compile(self.pattern, self._flags), name)
        setattr(self, name, value)  # later calls go straight to the compiled pattern
        return value


class _LazyMethod:
    """Placeholder for a generated dataclass method, which compiles and installs it on first access."""

    def __init__(self, name: str, create: Callable[[], Any]) -> None:
        self.__name__ = name
        self._create = create
        self._function: Any = None

    def _compile(self) -> Any:
        if self._function is None:
            self._function = self._create()
        return self._function

    def __get__(self, instance: object, owner: type) -> Any:
        function = self._compile()
        # Replace this placeholder by the compiled method, in the class that defines it.
        for cls in owner.__mro__:
            if vars(cls).get(self.__name__) is self:
                function.__qualname__ = f"{cls.__qualname__}.{self.__name__}"
                setattr(cls, self.__name__, function)
        return function.__get__(instance, owner)

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        """Compile and call the method.

        This is needed for ``__repr__``, which dataclasses call through a recursion guard instead of storing
        it on the class.
        """
        return self._compile()(*arguments, **named)


@functools.cache
def defer_dataclass_methods() -> None:
    """Make tokenmill's dataclasses compile each generated method on first use.

    Other packages' dataclasses are not affected. This patches a private function of Python 3.11 and 3.12, and
    does nothing on later versions, which lack it. Only the command line and worker preloading call this, so a
    program that merely imports tokenmill keeps an unpatched standard library.
    """
    if sys.version_info >= (3, 13):
        return
    original = vars(dataclasses)["_create_fn"]

    def create_method(name: str, *arguments: Any, **named: Any) -> Any:
        create = functools.partial(original, name, *arguments, **named)
        module = (named.get("globals") or {}).get("__name__", "")
        if module.startswith("tokenmill.") and module.split(".")[1] not in _TRACED_PACKAGES:
            return _LazyMethod(name, create)
        return create()

    vars(dataclasses)["_create_fn"] = create_method


def read_members(cls: type) -> dict[str, Any]:
    """Return ``vars(cls)`` with all deferred methods compiled, regardless of which have been used."""
    members = dict(vars(cls))
    for name, member in members.items():
        if isinstance(member, _LazyMethod):
            members[name] = getattr(cls, name)
    return members
