"""The protocol by which a job's config declares how it shrinks for ``--smoke-test``.

A config class, or any dataclass inside a config, may have this method:

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        return replace(self, num_steps=min(self.num_steps, NUM_SMOKE_STEPS))

``request`` describes the real job. The method of an outer config is called before those of its fields, and a
config without the method stays as it is. The method raises ``SkipSmokeTest`` if the job must not run.
"""

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any, TypeVar, cast

from tokenmill.executors.planning.estimate import EstimateRequest

NUM_SMOKE_STEPS = 4
"""Steps of a training job, which leave room for a step before the time-limit signal and after the restart."""
NUM_SMOKE_ITEMS = 4
"""Items of a benchmark, and rows or prompts that a model answers."""
NUM_SMOKE_TASKS = 200
"""Tasks of an environment, which suffice for the training steps and for held-out rows."""
NUM_SMOKE_NEW_TOKENS = 8
"""Tokens of a generated answer."""
SMOKE_SEQ_LEN = 64
"""Tokens of a training sequence."""

_Value = TypeVar("_Value")


class SkipSmokeTest(Exception):  # noqa: N818 - not an error: the test continues without the job
    """Raised by ``for_smoke_test`` to leave a job out. The argument is the reason, as in "it sends mail"."""


def lower_limit(value: int, limit: int) -> int:
    """Return an option in which 0 means "no limit", lowered to at most ``limit``.

    >>> lower_limit(0, 4), lower_limit(100, 4), lower_limit(2, 4)
    (4, 4, 2)
    """
    return min(value, limit) if value else limit


def shrink_config(value: _Value, request: EstimateRequest) -> _Value:
    """Return a config after the ``for_smoke_test`` methods of it and of all dataclasses inside it.

    Raises:
        SkipSmokeTest: a part of the config says that the job must not run.
    """
    config: Any = value
    if type(config) is tuple:
        return cast("_Value", tuple(shrink_config(item, request) for item in config))
    if type(config) is dict:
        return cast("_Value", {key: shrink_config(item, request) for key, item in config.items()})
    if not _is_config(config):
        return value
    if hasattr(config, "for_smoke_test"):
        config = config.for_smoke_test(request)
    changes = {}
    for name, old in _list_fields(config).items():
        new = shrink_config(old, request)
        if new is not old and new != old:
            changes[name] = new
    return cast("_Value", dataclasses.replace(config, **changes) if changes else config)


def find_parts(config: object, kind: type[_Value]) -> Iterator[_Value]:
    """Yield the instances of ``kind`` among a config and the dataclasses in its fields, outermost first."""
    if isinstance(config, kind):
        yield config
    if _is_config(config):
        for value in _list_fields(config).values():
            yield from find_parts(value, kind)


def _is_config(value: object) -> bool:
    return dataclasses.is_dataclass(value) and not isinstance(value, type)


def _list_fields(config: Any) -> Mapping[str, Any]:
    return {item.name: getattr(config, item.name) for item in dataclasses.fields(config) if item.init}
