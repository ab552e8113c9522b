"""The public functions ``tokenmill.run`` and ``tokenmill.plan``.

They convert keyword arguments into the options and overrides that the commands of the same names use, and
then call ``api.driving`` and ``api.plan_view``. A keyword that the function does not have itself is treated
as a flag of the recipe. Python objects among the arguments are stored in the run folder.
"""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, overload

from tokenmill import recipes
from tokenmill.api.arguments import (
    DRY_RUN,
    Overrides,
    PathLike,
    PlacementKeywords,
    build_options,
    build_overrides,
    called_from_python,
    path_text,
)
from tokenmill.api.driving import RunMode, load_run, start_run
from tokenmill.api.flags import resolve_flags
from tokenmill.api.launcher_commands import identify_command
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.objects.edits import follow_object_edits
from tokenmill.api.objects.filters import store_main_filters
from tokenmill.api.objects.recipe_keywords import store_keywords, store_overrides
from tokenmill.api.objects.store import open_store
from tokenmill.api.options import output_of_function
from tokenmill.api.output_keyword import check_requested_file, take_output_request, write_documents
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.api.plan_view import RunPlan, load_for_plan, show_plan
from tokenmill.api.runs import Run
from tokenmill.config.yaml_values import Override, load_yaml
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.main_module import names_in_main
from tokenmill.recipes.flags.allocation import has_filled_ranks
from tokenmill.recipes.flags.translation import LATER_COMMAND_OPTIONS, list_kept_flags
from tokenmill.recipes.flags.typed import TypedFlag, read_keyword_flags
from tokenmill.run_folder.jobs.job import Recipe


class DriverKeywords(PlacementKeywords, total=False):
    """The keyword arguments of every function that starts a run."""

    detach: bool
    controller: str
    notify: str | Sequence[str]
    prometheus: PathLike
    trust_run: bool


class PlanKeywords(PlacementKeywords, total=False):
    """The options of ``plan``."""

    hardware: PathLike


class RunKeywords(DriverKeywords, PlanKeywords, total=False):
    """The options of ``run``."""

    smoke_test: bool
    release: bool
    keep_old_inputs: bool
    use_new_inputs: bool
    details: bool


@overload
def run(
    recipe: PathLike,
    run_dir: PathLike,
    overrides: Overrides | None = None,
    *,
    executor: Literal["dry-run"],
    sweep: Mapping[str, Any] | None = None,
    quiet: bool = False,
    **options: Any,
) -> RunPlan: ...
@overload
def run(
    recipe: PathLike,
    run_dir: PathLike,
    overrides: Overrides | None = None,
    *,
    smoke_test: Literal[True],
    sweep: Mapping[str, Any] | None = None,
    quiet: bool = False,
    **options: Any,
) -> RunPlan: ...
@overload
def run(
    recipe: PathLike,
    run_dir: PathLike,
    overrides: Overrides | None = None,
    *,
    sweep: Mapping[str, Any] | None = None,
    quiet: bool = False,
    **options: Any,
) -> Run: ...
def run(
    recipe: PathLike,
    run_dir: PathLike,
    overrides: Overrides | None = None,
    *,
    sweep: Mapping[str, Any] | None = None,
    quiet: bool = False,
    **options: Any,
) -> Run | RunPlan:
    """Run a recipe or continue a run, as ``tokenmill run`` does. Complete jobs do not run again.

    Args:
        recipe: a file, or a name that ``tokenmill recipes`` lists.
        run_dir: the folder of the run, which gets ``report.html`` even if a job fails.
        overrides: values by their dotted keys. A key that ends in ``+`` merges a mapping.
        sweep: the values to try, by their dotted keys.
        quiet: show neither progress nor results.
        options: the flags of the command and of its recipe, such as ``lr=1e-4, site="mine", gpus=8``. An
            input such as ``data`` may be a DataFrame, a ``Dataset``, an Arrow table or a list of dicts.
            ``model`` may be a transformers or PEFT model, and ``reward`` or ``filter`` a function. The run
            stores such objects. With ``executor="dry-run"``, nothing runs, and the result is that of
            ``plan``. With ``smoke_test=True``, a tiny form of the recipe runs in a scratch folder, and the
            result is the plan of the real run. ``output="answers.csv"`` writes the run's final documents to
            one file, which has your own columns in any format with ``keep_columns=True``.

    Raises:
        ConfigError: the recipe, an override or an option is invalid.
        InputError: an input is missing or empty.
        JobError: a job has failed, or a smoke test has found a problem.
    """
    where = "tokenmill.run"
    options, request = take_output_request(options, path_text(recipe, "recipe"))
    if options.get("executor") == DRY_RUN:
        plan_options = _select_plan_options(recipe, options, where)
        return plan(recipe, run_dir, overrides, sweep=sweep, quiet=quiet, **plan_options)
    options, recipe_owned_flags = _split_kept_flags(recipe, options)
    mode = build_options(RunMode, options, where)
    placement = build_placement(options, where)
    notify_options = build_options(NotifyOptions, options, where)
    output = output_of_function(quiet=quiet)
    folder = path_text(run_dir, "run_dir")
    with (
        called_from_python(where, trust_run=options.get("trust_run", False)),
        open_store(folder, is_plan=mode.smoke_test) as store,
    ):
        # The arguments may be objects, so a requeued job repeats the call, with the recipe that it had.
        start = identify_command(folder, [where], path_text(recipe, "recipe"))
        name = start.recipe
        options = store_keywords(name, options, store)
        overrides = store_overrides(overrides, store)
        all_overrides = _resolve_keywords(
            name, options, RunKeywords, placement, _with_sweep(overrides, sweep), recipe_owned_flags
        )
        if placement.executor != "local":
            all_overrides += store_main_filters(name, all_overrides, store)
        is_filled = has_filled_ranks(_read_recipe_flags(options, RunKeywords))
        recipe_run = load_run(
            name, folder, all_overrides, mode, output, is_filled=is_filled, placement=placement
        )
        _refuse_main_module(recipe_run.recipe, placement)
        follow_object_edits(
            recipe_run.recipe, folder, keeps_old=mode.keep_old_inputs, uses_new=mode.use_new_inputs
        )
        recipe_run = replace(recipe_run, start=start, output_request=request)
        check_requested_file(recipe_run, mode)
        smoke_test_plan = start_run(recipe_run, mode, placement, notify_options, output)
        if request and not mode.dry_run:
            write_documents(folder, request.path, output, keeps_columns=request.keeps_columns)
    return smoke_test_plan or Run(folder, is_pinned=True)


def plan(
    recipe: PathLike,
    run_dir: PathLike,
    overrides: Overrides | None = None,
    *,
    sweep: Mapping[str, Any] | None = None,
    quiet: bool = False,
    **options: Any,
) -> RunPlan:
    """Check a recipe, and show what ``run`` would do with the same arguments. Nothing is written.

    Raises:
        ConfigError: the recipe, an override or an option is wrong, or a job does not fit its GPUs.
        InputError: an input is missing or empty.
    """
    where = "tokenmill.plan"
    options, recipe_owned_flags = _split_kept_flags(recipe, options)
    hardware = build_options(RunMode, options, where).hardware
    placement = build_options(PlacementOptions, options, where)
    output = output_of_function(quiet=quiet)
    folder = path_text(run_dir, "run_dir")
    with called_from_python(where), open_store(folder, is_plan=True) as store:
        name = path_text(recipe, "recipe")
        options = store_keywords(name, options, store)
        overrides = store_overrides(overrides, store)
        all_overrides = _resolve_keywords(
            name, options, PlanKeywords, placement, _with_sweep(overrides, sweep), recipe_owned_flags
        )
        if placement.executor != "local":
            all_overrides += store_main_filters(name, all_overrides, store)
        loaded = load_for_plan(name, folder, all_overrides, hardware, output, placement=placement)
        _refuse_main_module(loaded, placement)
        return show_plan(output, loaded, folder, make_executor(placement, only_look=True), hardware)


def build_placement(options: Mapping[str, Any], where: str) -> PlacementOptions:
    """Build the ``PlacementOptions`` from a function's keyword arguments.

    Raises:
        ConfigError: the executor is torchrun. Its ranks other than 0 must exit where a function would return.
    """
    placement = build_options(PlacementOptions, options, where)
    if placement.executor == "torchrun":
        fix = "let torchrun start the command: torchrun … -m tokenmill.cli run RECIPE --executor torchrun"
        raise ConfigError("the torchrun executor works only from the command line", where=where, fix=fix)
    return placement


def _select_plan_options(recipe: PathLike, options: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Return the options of a dry run without those that only ``run`` has."""
    own_options, _ = _split_kept_flags(recipe, options)
    if own_options.get("smoke_test"):
        fix = "remove one of them; a smoke test includes the checks of a dry run"
        raise ConfigError('smoke_test=True cannot be combined with executor="dry-run"', where=where, fix=fix)
    run_only_names = RunKeywords.__annotations__.keys() - PlanKeywords.__annotations__.keys()
    dropped_names = run_only_names & own_options.keys()
    return {name: value for name, value in options.items() if name not in dropped_names}


def _split_kept_flags(recipe: PathLike, options: Mapping[str, Any]) -> tuple[dict[str, Any], list[TypedFlag]]:
    """Split off the keywords that the recipe defines as its own flags, although the function has them too.

    Returns the remaining options, and those keywords as flags.
    """
    names: list[str] = []
    keywords_by_flag = {name.replace("_", "-"): name for name in options}
    if keywords_by_flag.keys() & set(LATER_COMMAND_OPTIONS):
        with contextlib.suppress(TokenmillError, OSError):  # reported later, when the recipe is loaded
            values = load_yaml(recipes.find_recipe(path_text(recipe, "recipe")))
            names = [keywords_by_flag[flag] for flag in list_kept_flags(values, keywords_by_flag)]
    remaining_options = {name: value for name, value in options.items() if name not in names}
    return remaining_options, read_keyword_flags({name: options[name] for name in names})


def _read_recipe_flags(options: Mapping[str, Any], keywords: type) -> list[TypedFlag]:
    """Return the options that are not among the function's own ``keywords``, as flags of the recipe."""
    own_keywords = keywords.__annotations__
    return read_keyword_flags({name: value for name, value in options.items() if name not in own_keywords})


def _resolve_keywords(
    recipe: str,
    options: Mapping[str, Any],
    keywords: type[Any],
    placement: PlacementOptions,
    later: list[Override],
    kept_flags: Sequence[TypedFlag] = (),
) -> list[Override]:
    """Convert the options that are flags of the recipe into overrides, and append ``later`` to them."""
    own_keywords = keywords.__annotations__
    if "dry_run" in options:
        fix = "remove it, and call tokenmill.plan(...), which runs nothing"
        raise ConfigError("unknown option 'dry_run'", where=f"dry_run={options['dry_run']!r}", fix=fix)
    flags = [*_read_recipe_flags(options, keywords), *kept_flags]
    if not flags:
        return later
    values = load_yaml(recipes.find_recipe(recipe))
    own_flags = [f"--{name.replace('_', '-')}" for name in (*own_keywords, "overrides", "sweep", "quiet")]
    is_plan = keywords is PlanKeywords
    return [*resolve_flags(values, flags, placement, own=own_flags, is_plan=is_plan, later=later), *later]


def _with_sweep(overrides: Overrides | None, sweep: object) -> list[Override]:
    """Return the overrides, followed by the overrides that express ``sweep``."""
    if sweep is not None and not isinstance(sweep, Mapping):
        expected = '{"jobs.train.config.seed": [0, 1]}'
        raise ConfigError(
            "the sweep is not a mapping", where="sweep", expected=expected, got=f"{sweep!r:.100}"
        )
    return [*build_overrides(overrides), *recipes.overrides_of_mapping(sweep or {})]


def _refuse_main_module(recipe: Recipe, placement: PlacementOptions) -> None:
    """Refuse a job that refers to code in the calling script or notebook but runs in another process."""
    for job in recipe.jobs:
        runs_in_this_process = placement.executor == "local" and not (
            job.layout == "gang" and job.resources.tasks > 1
        )
        name = "" if runs_in_this_process else next(names_in_main([job.entry, job.config]), "")
        if name:
            raise ConfigError(
                "a job uses code defined in this script or notebook, which other processes cannot import",
                where=f"job {job.name}",
                expected="a name in an importable module",
                got=name,
                fix='move it into a file on PYTHONPATH; or pass executor="local", which runs jobs of one '
                "rank in this process",
            )
