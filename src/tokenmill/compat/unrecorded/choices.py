"""Infer the choices of a run without a record, so that continuing it repeats no finished work.

A job runs again if its identity changes. So this module builds variants of the recipe, and picks the variant
whose job folders exist in the run. Three choices are inferred: the paths of shipped inputs, whether
robots.txt records were used, and the *pins* of pretraining jobs. A pin is an option that the user explicitly
set to its default value (see ``recipes.begun``).

``compat.unrecorded.editions`` calls this module for each edition that it tries.
"""

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.recipes import begun
from tokenmill.recipes.robots import FOUND_INPUT, ROBOTS_ENTRIES, ROBOTS_INPUT
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.reading import read_run


def guess_shipped_inputs(run_url: str) -> dict[str, str]:
    """Return the path of each input of a run that seems to be a file shipped with tokenmill.

    A local path below a ``configs`` folder counts if it is in a tokenmill installation. It also counts if it
    no longer exists, since the installation may have been removed.
    """
    shipped_paths = {}
    for name, urls in read_run(run_url)["recipe"]["inputs"].items():
        if len(urls) != 1:
            continue
        path = urls[0]
        if "/configs/" not in path or not storage.is_local(path):
            continue
        if begun.is_in_installation(path) or not os.path.exists(path):
            shipped_paths[name] = path
    return shipped_paths


def keep_begun_trainings(recipe: Recipe, run_dir: str) -> Recipe:
    """Adjust a recipe so that the run in ``run_dir`` reuses the jobs that it has already started.

    An option that is explicitly set to its default is dropped if its only effect would be to repeat a
    training job. Hub models keep the cached folders that the run started with, and
    ``keep_begun_without_robots`` is applied.
    """
    run_url = storage.absolute(run_dir)
    recipe = begun.keep_cached_models(recipe, run_url)
    recipe = keep_begun_without_robots(recipe, run_url)
    for job in recipe.in_order():
        pins = begun.read_pins(job)
        if not pins:
            continue
        # The job may have started with no pins, with all pins, or with only those that override its input
        # ``size``: one release had these pins, but did not yet pin the model's defaults.
        possible_pins = ((), begun.select_size_pins(pins), pins)
        variants = [begun.with_pins(recipe, job, variant_pins) for variant_pins in possible_pins]
        nodes = [lay_out(variant, run_url)[job.name] for variant in variants]
        started_nodes = (node for node in nodes if is_job(node.folder.url))
        pins_by_folder = begun.list_trainings(started_nodes)
        recipe = begun.keep_training(recipe, job, pins_by_folder, run_url)
    return recipe


def keep_begun_without_robots(recipe: Recipe, run_url: str) -> Recipe:
    """Remove automatically found robots.txt records from a recipe if the run started without them.

    Adding the records would make the run repeat its extraction. Records that the user named are kept.
    """
    if FOUND_INPUT not in recipe.inputs:
        return recipe
    reader_names = [job.name for job in recipe.jobs if ROBOTS_INPUT in job.inputs]
    # The jobs may have started with or without ``sharding.over``, so both variants are tried.
    variants = [
        recipe,
        _recipe_without_robots(recipe, keep_sharding_over=True),
        _recipe_without_robots(recipe, keep_sharding_over=False),
    ]
    for variant in variants:
        nodes = lay_out(variant, run_url)
        if any(is_job(nodes[name].folder.url) for name in reader_names):
            return variant
    return recipe


def _recipe_without_robots(recipe: Recipe, *, keep_sharding_over: bool) -> Recipe:
    """Remove the automatically found robots.txt records, their jobs and their uses from a recipe."""
    inputs = {name: paths for name, paths in recipe.inputs.items() if name != FOUND_INPUT}
    jobs = tuple(
        _job_without_robots(job, keep_sharding_over=keep_sharding_over)
        for job in recipe.jobs
        if not job.entry.startswith(ROBOTS_ENTRIES)
    )
    return replace(recipe, inputs=inputs, jobs=jobs)


def _job_without_robots(job: Job, *, keep_sharding_over: bool) -> Job:
    """Return the job without its robots.txt input and its ``robots_txt`` block.

    ``sharding.over`` names the input that is divided into shards. It is cleared too, unless
    ``keep_sharding_over`` is true. A job without a robots.txt input is returned unchanged.
    """

    def without_block(config: Mapping[str, Any]) -> dict[str, Any]:
        return {**config, "blocks": [block for block in config["blocks"] if block["kind"] != "robots_txt"]}

    if ROBOTS_INPUT not in job.inputs:
        return job
    return replace(
        job,
        inputs={key: source for key, source in job.inputs.items() if key != ROBOTS_INPUT},
        config=without_block(job.config),
        former_config=without_block(job.former_config) if job.former_config else job.former_config,
        sharding=job.sharding if keep_sharding_over else replace(job.sharding, over=""),
    )
