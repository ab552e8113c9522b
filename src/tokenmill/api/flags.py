"""Turn a recipe's flags, such as ``--lr`` or ``--gpus``, into overrides of the recipe.

The commands and the Python functions that start runs call this module. The translation itself is in
``recipes.flags``. This module supplies the facts about the machines that resource flags depend on, such as
the cores and GPUs of a node, and prints how the flags were understood.
"""

import sys
from collections.abc import Collection, Sequence
from dataclasses import replace

from tokenmill.api.options import Output, print_warning
from tokenmill.api.placement import (
    PlacementOptions,
    make_executor,
    read_header_nodes,
    read_node_range,
    site_of,
)
from tokenmill.base import system
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.capabilities import AllocatedNode, MeasuresAllocation
from tokenmill.executors.launch import Executor
from tokenmill.executors.sites.conflicts import find_unlimited_memory, refuse_overruled_option
from tokenmill.executors.sites.flags import MEMORY
from tokenmill.executors.sites.site import Site
from tokenmill.recipes.draft import read_mapping
from tokenmill.recipes.flags.allocation import FILL_FLAG, wants_filling
from tokenmill.recipes.flags.description import describe_flag_values
from tokenmill.recipes.flags.resources import NodeFacts
from tokenmill.recipes.flags.short_keys import preview_overrides
from tokenmill.recipes.flags.standard import RESOURCE_OPTIONS, find_standard_name
from tokenmill.recipes.flags.translation import translate_flags
from tokenmill.recipes.flags.typed import ImpliedFlag, TypedFlag
from tokenmill.run_folder.jobs.job import Resources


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
        if nodes.allocation:
            nodes = replace(nodes, node_range=read_node_range(placement, is_submitted=not fills_header))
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

    Call this after loading the recipe, which hides its secrets. ``full`` is as in ``describe_flag_values``.
    """
    description = describe_flag_values(overrides, full)
    if description and not (output.quiet or output.json):
        print(f"flags set: {description}", file=sys.stderr)
