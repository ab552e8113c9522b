"""Choose the GPUs for which a recipe's jobs are estimated, and for which its budget is sized.

``choose_hardware`` takes the first of these:

1. the option ``--hardware``
2. the hardware that the user has named in the recipe's budget, in ``--gpu-type`` or ``--constraint``, or in
   an earlier command of the run (``Recipe.hardware``)
3. the hardware of the job's partition on the site (``Recipe.site_hardware``). In an allocation, the
   batch script names the partition, the constraint and the GPU type.
4. an H100, with a warning

Estimates are not part of a job's identity, but the sizes that a budget chooses are. So a budget gets its
hardware once, as an override of the command that begins the run (see ``list_budget_overrides``).
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from tokenmill import recipes, storage
from tokenmill.api.placement import PlacementOptions, load_gpu_site
from tokenmill.api.saved_command import read_command
from tokenmill.base import system
from tokenmill.base.environment import count_free_cores
from tokenmill.config import yaml_values
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.executors.references.named_files import is_path, load_hardware, named_files
from tokenmill.executors.sites.gpus import find_hardware_name
from tokenmill.executors.sites.site import Site
from tokenmill.recipes.draft import read_mapping
from tokenmill.recipes.flags.short_keys import preview_overrides
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.hardware import (
    DEFAULT_GPU,
    Hardware,
    SiteHardware,
    read_run_hardware,
    read_site_hardware,
)
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.reading import read_run

THIS_MACHINE = "this"
"""The value of ``--hardware`` that asks to measure this machine."""


class HardwareChoice(NamedTuple):
    """The hardware for which a job is estimated."""

    hardware: Hardware
    warning: str = ""
    """A warning for the plan, if the job may well run on other GPUs."""


def choose_hardware(recipe: Recipe, job: Job, option: str = "") -> HardwareChoice:
    """Return the hardware of a job. ``option`` is the value of ``--hardware``.

    Raises:
        ConfigError: the hardware file does not exist, or is invalid.
    """
    if option == THIS_MACHINE:  # the estimator measures the speeds, and keeps the description's other values
        return HardwareChoice(replace(choose_hardware(recipe, job).hardware, name=THIS_MACHINE))
    if not job.resources.mean_gpus:
        return HardwareChoice(load_hardware(option or "cpu"))

    on_site = (recipe.site_hardware or {}).get(job.name)
    named = load_hardware(option) if option else recipe.hardware or _load_budget_hardware(recipe)
    if named and on_site and not on_site.is_assumed:
        return _combine(named, on_site.hardware, is_option=bool(option))
    if named:
        return HardwareChoice(named)
    if on_site and not on_site.is_assumed:
        return HardwareChoice(on_site.hardware)

    assumed = on_site.hardware if on_site else load_hardware(DEFAULT_GPU)
    return HardwareChoice(
        assumed,
        f"the type of the GPUs is unknown, so the plan assumes {assumed.name}. Name it with --hardware NAME, "
        "or with the key `hardware` of a site",
    )


def _combine(named: Hardware, on_site: Hardware, *, is_option: bool) -> HardwareChoice:
    """Return the hardware that the user has named, for a job whose site describes its GPUs too."""
    if named.name == on_site.name:  # the site also knows the size of its nodes
        return HardwareChoice(replace(named, devices_per_node=on_site.devices_per_node))
    if is_option or named.device_name in ("", on_site.device_name):
        return HardwareChoice(named)
    return HardwareChoice(
        named,
        f"the plan assumes {named.name}, as the run or its budget says, but the site has {on_site.name}. "
        f"To plan for the site's GPUs: --hardware {on_site.name}",
    )


def _load_budget_hardware(recipe: Recipe) -> Hardware | None:
    return load_hardware(recipe.budget.hardware) if recipe.budget and recipe.budget.hardware else None


def find_site_hardware(site: Site, resources: Resources) -> SiteHardware | None:
    """Return the GPUs that a job gets on a site, or None if the site gives no hint.

    Raises:
        ConfigError: the site names a hardware file that does not exist, or is invalid.
    """
    name, is_assumed = find_hardware_name(site, resources, named_files("configs/hardware"))
    if not name:
        return None
    try:
        hardware = load_hardware(name)
    except ConfigError as error:
        where = f"site {site.name}, hardware: {error.where}"
        raise ConfigError(
            error.what, where=where, expected=error.expected, got=error.got, fix=error.fix
        ) from None
    devices_per_node = site.for_job(resources).gpus_per_node or hardware.devices_per_node
    return SiteHardware(hardware=replace(hardware, devices_per_node=devices_per_node), is_assumed=is_assumed)


def with_site_hardware(recipe: Recipe, placement: PlacementOptions) -> Recipe:
    """Return the recipe with the GPUs that each of its jobs gets in a placement."""
    gpu_jobs = [job for job in recipe.jobs if job.resources.mean_gpus]
    if not gpu_jobs or not placement.is_given:
        return recipe
    site = load_gpu_site(placement)
    by_job = {job.name: find_site_hardware(site, job.resources) for job in gpu_jobs} if site else {}
    return replace(recipe, site_hardware={name: found for name, found in by_job.items() if found})


def refresh_site_hardware(recipe: Recipe, placement: PlacementOptions) -> Recipe:
    """Return a stored recipe with its site's GPUs. If a hardware file is gone, warn and change nothing."""
    try:
        return with_site_hardware(recipe, placement)
    except ConfigError as error:
        warn_once(f"{error.where}: {error.what}, so the run keeps the hardware that it has recorded")
        return recipe


def with_placed_hardware(recipe: Recipe, placement: PlacementOptions) -> Recipe:
    """Return the recipe with its site's GPUs. A GPU type in the options also replaces the run's hardware.

    If the jobs get different GPUs, as in different sections of the site, the run keeps its own hardware.
    """
    recipe = with_site_hardware(recipe, placement)
    # The site may know better which variant of the type it has.
    placed = [on_site.hardware for on_site in (recipe.site_hardware or {}).values()]
    if placement.hardware_name and len({hardware.name for hardware in placed}) == 1:
        return replace(recipe, hardware=placed[0])
    return recipe


def with_run_hardware(recipe: Recipe, option: str, run_dir: str) -> Recipe:
    """Return the recipe with the hardware of ``--hardware``, or else with what its run has recorded."""
    if not any(job.resources.mean_gpus for job in recipe.jobs):
        return recipe
    run_url = storage.absolute(run_dir)
    if recipe.site_hardware is None:
        recipe = replace(recipe, site_hardware=read_site_hardware(run_url) or None)
    if option not in ("", THIS_MACHINE):
        return replace(recipe, hardware=load_hardware(option))

    # If the run has recorded the same GPU as this command names, the record is the user's refinement of its
    # description, such as a larger reserve.
    named = _load_budget_hardware(recipe) or recipe.hardware
    recorded = read_run_hardware(run_url)
    is_refinement = recorded and (named is None or recorded.device_name == named.device_name)
    return replace(recipe, hardware=recorded if is_refinement else named)


def with_budget_hardware(
    recipe: str, overrides: Sequence[str], placement: PlacementOptions, option: str, run_dir: str = ""
) -> list[Override]:
    """Return a recipe's overrides with their full keys, followed by those that place its budget."""
    full_overrides = recipes.full_overrides(recipe, overrides)
    values = yaml_values.load_yaml(recipes.find_recipe(recipe))
    return [
        *full_overrides,
        *list_budget_overrides(values, full_overrides, placement, option, run_dir),
        *_list_core_overrides(values, full_overrides, placement, run_dir),
    ]


def _list_core_overrides(
    values: yaml_values.Values, overrides: Sequence[str], placement: PlacementOptions, run_dir: str
) -> list[Override]:
    """Return the override that gives all cores to a new budget without GPUs, if it runs on a cluster.

    Login nodes often set ``OMP_NUM_THREADS=1`` or a CPU quota, which do not limit the cluster's jobs.
    """
    if placement.executor_name in ("local", "processes") or count_free_cores() == system.count_cores():
        return []
    budget = preview_overrides(values, overrides).mapping.get("budget")
    if not isinstance(budget, Mapping) or budget.get("cpus") or budget.get("gpus"):
        return []
    if run_dir and is_run(storage.absolute(run_dir)):  # it keeps the cores in its record
        return []
    return [Override.from_value("budget.cpus", system.count_cores())]


def list_budget_overrides(
    values: yaml_values.Values,
    overrides: Sequence[str],
    placement: PlacementOptions,
    option: str,
    run_dir: str,
) -> list[Override]:
    """Return overrides that give their hardware to the budgets of GPU time that name none.

    A run that has been sized for GPUs keeps that hardware, wherever it continues.
    Otherwise its jobs would get other identities, and start again.
    """
    open_keys = list(_list_open_keys(preview_overrides(values, overrides)))
    if not open_keys:
        return []
    if run_dir and _is_sized_for_gpus(storage.absolute(run_dir)):
        with contextlib.suppress(ConfigError):  # not every run has saved its command
            saved_overrides = yaml_values.parse_overrides(read_command(run_dir).overrides)
            return [override for override in saved_overrides if override.key in open_keys]
        return []

    name = "" if option == THIS_MACHINE else option
    site = load_gpu_site(placement)
    if site and not name:
        name, _ = find_hardware_name(site, Resources(gpus=1), named_files("configs/hardware"))
    if is_path(name):  # a job reads the file, from another working directory
        name = storage.absolute(name)
    return [Override.from_value(key, name) for key in open_keys] if name else []


def _list_open_keys(values: yaml_values.Values) -> Iterator[str]:
    """Yield the key ``hardware`` of each budget of GPU time that does not set it."""
    budget = read_mapping(values.mapping, "budget")
    if budget.get("gpus") and not budget.get("hardware"):
        yield "budget.hardware"
    jobs = read_mapping(values.mapping, "jobs")
    for name in jobs:
        job = read_mapping(jobs, name)
        config = read_mapping(job, "config")
        is_open = config.get("gpu_hours") and "hardware" not in config and not budget.get("gpus")
        if is_open and role_of_entry(str(job.get("entry"))).name in ("size", "experiment"):
            yield f"jobs.{name}.config.hardware"


def _is_sized_for_gpus(run_url: str) -> bool:
    """Return whether a folder holds a run that has a budget of GPU time."""
    if not is_run(run_url):
        return False
    recorded = read_run(run_url)["recipe"]
    has_gpu_hours = any(read_mapping(job, "config").get("gpu_hours") for job in recorded["jobs"])
    return has_gpu_hours or bool(read_mapping(recorded, "budget").get("hardware"))
