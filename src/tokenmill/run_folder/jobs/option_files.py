"""Find the local files that a job's options name, such as a blocklist or a classifier.

They are not among the job's inputs, but their content decides its result. ``references.edits`` compares those
of built-in options as inputs. Those of custom options count as code: see ``executors.frozen.unfrozen``.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.run_folder.jobs.job import Job

JOB_OUTPUT_PREFIX = "input:"
"""The prefix of a path option that names one of the job's inputs instead of a file."""


def find_option_files(job: Job) -> dict[str, str]:
    """Return the name of each ``…_path`` option of a built-in job, by the local path that it holds.

    A custom job may write to such a path, so ``list_custom_paths`` covers its options.
    """
    return dict(_walk(job.config, "")) if job.kind.is_built_in else {}


def list_custom_paths(job: Job) -> set[str]:
    """Return the texts in the options of a custom job or a custom block, any of which may be a local path."""
    texts = _walk_custom(job.config, is_custom=not job.kind.is_built_in)
    return set(texts) - find_option_files(job).keys()


def _walk_custom(value: Any, *, is_custom: bool) -> Iterator[str]:
    if isinstance(value, Mapping):
        has_custom_kind = "." in str(value.get("kind", ""))
        for item in value.values():
            yield from _walk_custom(item, is_custom=is_custom or has_custom_kind)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _walk_custom(item, is_custom=is_custom)
    elif is_custom and _is_local_path(value):
        yield value


def _walk(value: Any, key: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, Mapping):
        for inner_key, item in value.items():
            yield from _walk(item, str(inner_key))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _walk(item, "")
    elif key.endswith("_path") and _is_local_path(value):
        yield value, key


def _is_local_path(value: object) -> bool:
    if not isinstance(value, str) or not value:
        return False
    return storage.is_local(value) and not value.startswith(JOB_OUTPUT_PREFIX)
