"""Turn a recipe's flags, such as ``--lr`` or ``--gpus``, into overrides of the recipe.

The commands and the Python functions that start runs call this module. The translation itself is in
``recipes.flags``. This module supplies the facts about the machines that resource flags depend on, such as
the cores and GPUs of a node, and prints how the flags were understood.
"""

import os
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.api.options import Output, print_warning
from tokenmill.api.placement import PlacementOptions, make_executor, read_header_nodes, site_of
from tokenmill.base import system
from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.config.differences import flatten
from tokenmill.errors import ConfigError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.capabilities import AllocatedNode, MeasuresAllocation
from tokenmill.executors.launch import Executor
from tokenmill.executors.sites.conflicts import find_unlimited_memory, refuse_overruled_option
from tokenmill.executors.sites.flags import MEMORY
from tokenmill.executors.sites.site import Site
from tokenmill.recipes.flags.allocation import FILL_FLAG
from tokenmill.recipes.flags.outline import read_mapping
from tokenmill.recipes.flags.resources import NodeFacts
from tokenmill.recipes.flags.short_keys import preview_overrides
from tokenmill.recipes.flags.standard import RESOURCE_OPTIONS, find_standard_name
from tokenmill.recipes.flags.translation import translate_flags
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.run_folder.jobs.ports import RESUME_INPUT


class ImpliedFlag(TypedFlag):
    """A flag that a command has derived itself. Like a recipe's request, it yields to the flags of a site."""


def resolve_flags(
    values: yaml_values.Values,
    flags: Sequence[TypedFlag],
    placement: PlacementOptions,
    *,
    own: Collection[str],
    is_plan: bool,
    later: Sequence[str],
    command: Sequence[str] = (),
) -> list[yaml_values.Override]:
    """Return the recipe overrides that correspond to ``flags``.

    ``own`` names the flags of the command itself. ``later`` holds the overrides of ``--set`` and ``--sweep``,
    which the caller applies after the result. A plan may ask for several nodes even if it names no cluster.
    """
    names = {find_standard_name(flag.name) for flag in flags}
    nodes = NodeFacts()
    submitting_site = None
    if names & RESOURCE_OPTIONS.keys():
        executor = make_executor(placement, only_look=True)
        site = site_of(executor)
        submitting_site = site if ExecutorAdapter(executor).limit_policy else None
        nodes = NodeFacts(
            cores_per_node=site.for_job(Resources()).cores_per_node,
            gpus_per_node=site.for_job(Resources(gpus=1)).gpus_per_node,
        )
        fills_header = (
            wants_filling(flags)
            and bool(placement.batch_script)
            and not isinstance(executor, MeasuresAllocation)
        )
        plans_for_nodes = is_plan and ("nodes" in names or fills_header)
        if executor.name in ("local", "processes") and not plans_for_nodes:
            nodes = NodeFacts(is_one_machine=True, cores_per_node=system.count_cores())
        if fills_header:
            nodes = replace(nodes, allocation=read_header_nodes(placement, site))
        elif wants_filling(flags):
            nodes = replace(nodes, allocation=_measure_allocation(executor, is_plan=is_plan))
        if "time" in names and not executor.queues:
            print_warning(
                "warning: --time is SLURM's time limit, and has no effect without SLURM. --partition NAME or "
                "--site NAME submits to SLURM. To shorten a training job, use --steps N, "
                "or --minutes N in the recipe own-model"
            )
    notes: list[str] = []
    overrides = translate_flags(values, flags, nodes, own, note=notes.append, command=command, later=later)
    for note in notes:
        print_note(note)
    if submitting_site:
        _check_site_flags(flags, values, overrides, submitting_site)
    return overrides


def wants_filling(flags: Sequence[TypedFlag]) -> bool:
    """Return whether the last ``--fill-allocation`` among the flags is on."""
    switches = [flag.read_switch() for flag in flags if find_standard_name(flag.name) == FILL_FLAG]
    return bool(switches) and switches[-1]


def has_filled_ranks(flags: Sequence[TypedFlag]) -> bool:
    """Return whether ``--fill-allocation`` chooses the number of ranks, because no other flag sets it."""
    names = {find_standard_name(flag.name) for flag in flags}
    return wants_filling(flags) and not names & {"gpus", "ntasks"}


def _measure_allocation(executor: Executor, *, is_plan: bool) -> list[AllocatedNode]:
    if not isinstance(executor, MeasuresAllocation):
        raise ConfigError(
            "this executor has no allocation to fill",
            where=f"--{FILL_FLAG}",
            expected="--executor allocation",
            got=f"--executor {executor.name}",
            fix=f"omit the flag, or turn it off with --{FILL_FLAG} false",
        )
    nodes = executor.measure_allocation()
    if not nodes and is_plan:  # a real run is refused later, by its executor
        print_note(
            f"--{FILL_FLAG} found no SLURM allocation; "
            "to plan for one, add --batch-script FILE, or --nodes, --gpus-per-node and --mem"
        )
    return nodes


def _check_site_flags(
    flags: Sequence[TypedFlag],
    values: yaml_values.Values,
    overrides: Sequence[yaml_values.Override],
    site: Site,
) -> None:
    """Refuse a resource flag that an sbatch flag in the site's file would override."""
    jobs = read_mapping(preview_overrides(values, overrides).mapping, "jobs")
    changed = {override.path[1] for override in overrides if override.path[2:3] == ("resources",)}
    requests = [read_mapping(job, "resources") for name, job in jobs.items() if name in changed]
    for flag in flags:
        if isinstance(flag, ImpliedFlag):
            continue
        option = find_standard_name(flag.name)
        for request in requests:
            refuse_overruled_option(option, " ".join(flag.words), request, site)
        if option in MEMORY:
            for site_flag in sorted({find_unlimited_memory(request, site) for request in requests} - {""}):
                print_note(
                    f"the flag `{site_flag}` of site {site.name} leaves the memory to the cluster, "
                    f"so {flag} is not passed to SLURM"
                )


def print_note(text: str) -> None:
    """Print a note to stderr, such as how a flag was understood."""
    print(f"note: {text}", file=sys.stderr)


def print_flag_values(
    overrides: Sequence[yaml_values.Override], output: Output, full: Sequence[str] = ()
) -> None:
    """Print the recipe values that flags have set, grouped by job.

    Call this after loading the recipe, which hides its secrets. ``full`` holds ``overrides`` followed by the
    later overrides, all with full keys. A value that a later override replaces is left out.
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
    if groups and not (output.quiet or output.json):
        parts = [f"{values} ({', '.join(names)})" for values, names in groups.items()]
        print(f"flags set: {'; '.join(parts)}", file=sys.stderr)


def _list_replaced(override: yaml_values.Override) -> list[config_values.Path]:
    """Return the keys whose earlier values an override replaces."""
    if override.is_merge:
        return [keys for keys, _ in flatten(override.value, override.path)]
    is_swept_key = override.path[0] == "sweep" and len(override.path) > 2
    return [override.path[1:] if is_swept_key else override.path]


def read_keyword_flags(keywords: Mapping[str, Any]) -> list[TypedFlag]:
    """Convert the keyword arguments of a Python call into flags. Keywords that are None are skipped.

    >>> [flag.words for flag in read_keyword_flags({"lr": 1e-4, "lora": True, "data": ["a", "b"]})]
    [('0.0001',), ('true',), ('a', 'b')]
    """
    flags = []
    for name, value in keywords.items():
        items = value if isinstance(value, list | tuple) and value else [value]
        if all(isinstance(item, str | os.PathLike) for item in items):
            flags.append(TypedFlag(name, tuple(map(os.fspath, items)), repr(value)))
        elif value is not None:
            flags.append(TypedFlag(name, (yaml_values.format_value(value, name),), f"{value!r:.200}"))
    return flags
