"""Describe the overrides that flags were translated into, so that a user sees how they were understood."""

from collections.abc import Sequence

from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.config.differences import flatten
from tokenmill.run_folder.jobs.ports import RESUME_INPUT


def describe_flag_values(overrides: Sequence[yaml_values.Override], full: Sequence[str] = ()) -> str:
    """Return the recipe values that flags have set, grouped by job, as in ``seed=1 (sft, dpo)``.

    ``full`` holds ``overrides`` followed by the later overrides, all with full keys. A value that a later
    override replaces is left out.
    """
    replaced_paths = [_list_replaced(override) for override in yaml_values.parse_overrides(full or overrides)]
    jobs: dict[str, list[str]] = {}
    for index, override in enumerate(overrides):
        replaced_later = [path for paths in replaced_paths[index + 1 :] for path in paths]
        # An empty mapping has no leaves, but it switches a section on, so it is printed too.
        leaves = list(flatten(override.value, override.path)) or [(override.path, {})]
        for keys, value in leaves:
            # The keys of a job's value are ("jobs", JOB, section, ...), as in jobs.train.config.seed.
            is_input = keys[0] == "inputs" or keys[2:] == ("inputs", RESUME_INPUT)
            if is_input or any(keys[: len(path)] == path for path in replaced_later):
                continue
            if keys[0] == "jobs":
                job = keys[1]
                short_keys = keys[3:] or keys[2:]
            else:
                job = "recipe"
                short_keys = keys
            text = "on" if value == {} else yaml_values.format_value(value, override.key)
            if keys[2:3] == ("resources",) and keys[-1] in ("gpus", "cpus", "memory_bytes"):
                text += " per task"  # the flags themselves count per node or in total
            jobs.setdefault(str(job), []).append(f"{'.'.join(map(str, short_keys))}={text}")
    # Jobs with the same values are printed together.
    groups: dict[str, list[str]] = {}
    for job, values in jobs.items():
        groups.setdefault(" ".join(values), []).append(job)
    return "; ".join(f"{values} ({', '.join(names)})" for values, names in groups.items())


def _list_replaced(override: yaml_values.Override) -> list[config_values.Path]:
    """Return the keys whose earlier values an override replaces."""
    if override.is_merge:
        return [keys for keys, _ in flatten(override.value, override.path)]
    is_swept_key = override.path[0] == "sweep" and len(override.path) > 2
    return [override.path[1:] if is_swept_key else override.path]
