"""Regular expressions and methods of dataclasses that are compiled on their first use.

Python stores neither in its bytecode files, so each process would compile thousands of them while it imports
tokenmill, and then call few. That would take longer than all the rest of those imports.
"""

import dataclasses
import functools
import re
import sys
from collections.abc import Callable
from typing import Any, AnyStr, cast

__all__: list[str] = []

_TRACED_PACKAGES = ("alignment", "encoders", "inference", "kernels", "models", "parallel", "training")
"""torch.compile reads the methods of their classes, and expects plain functions."""


def lazy_pattern(pattern: AnyStr, flags: int = 0) -> re.Pattern[AnyStr]:
    """Return a stand-in for ``re.compile(pattern, flags)``. Call its methods; ``re.sub`` would refuse it.

    >>> lazy_pattern("[a-z]+", re.IGNORECASE).findall("Two words")
    ['Two', 'words']
    """
    return cast("re.Pattern[AnyStr]", _LazyPattern(pattern, flags))


class _LazyPattern:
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
    """Stand-in for a generated method, which puts the real one in its place when it is first accessed."""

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
        for cls in owner.__mro__:
            if vars(cls).get(self.__name__) is self:
                function.__qualname__ = f"{cls.__qualname__}.{self.__name__}"
                setattr(cls, self.__name__, function)
        return function.__get__(instance, owner)

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        """Call the method; ``__repr__`` is not in its class, but behind a guard against recursion."""
        return self._compile()(*arguments, **named)


@functools.cache
def defer_dataclass_methods() -> None:
    """Let tokenmill's dataclasses, and no others, compile each generated method on its first use.

    This wraps a private function of Python 3.11 and 3.12. Later versions lack it, and are left as they are.
    Only the command and the pool call it, so a program that imports tokenmill keeps its standard library.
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
    """Return ``vars(cls)`` with all methods compiled, so that it does not depend on which have been used."""
    members = dict(vars(cls))
    for name, member in members.items():
        if isinstance(member, _LazyMethod):
            members[name] = getattr(cls, name)
    return members
