"""Try the sandboxes of a job before it starts, and count the programs that they run."""

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping

from tokenmill.errors import ConfigError
from tokenmill.evaluation.grading.sandbox import Sandbox, SandboxConfig, record_isolations
from tokenmill.run_folder.jobs.job import Task


def check_sandboxes(config: object, key: str) -> Iterator[str]:
    """Try each allowed sandbox in a job's config on this machine, and yield the warnings.

    Nested dataclasses, mappings and lists are searched too. A failure is only a warning, since the job may
    run on other nodes. ``key`` is the config's path in the recipe.
    """
    if isinstance(config, SandboxConfig):
        if config.allow:
            try:
                Sandbox(config).find_isolation()
            except ConfigError as error:
                yield (
                    f"the job would fail on this machine, where {error.what} ({error.got}). Run tokenmill "
                    "doctor to test the nodes of a cluster, or let programs reach your files with "
                    f"--set {key}.isolation=seccomp"
                )
    elif dataclasses.is_dataclass(config):
        for field in dataclasses.fields(config):
            yield from check_sandboxes(getattr(config, field.name, None), f"{key}.{field.name}")
    elif isinstance(config, Mapping | tuple | list):
        items = config.items() if isinstance(config, Mapping) else enumerate(config)
        for name, value in items:
            yield from check_sandboxes(value, f"{key}.{name}")


@contextlib.contextmanager
def report_isolations(task: Task) -> Iterator[None]:
    """Count the sandboxed programs of the ``with`` block by their level of isolation.

    This includes the programs of tools and rewards. Afterwards, the counts go to the task's counters.

    Raises:
        ConfigError: the sandbox has refused a program.
    """
    with record_isolations() as used:
        yield
    for isolation, count in sorted(used.items()):
        task.counters.add(f"sandbox/{isolation}", count)
