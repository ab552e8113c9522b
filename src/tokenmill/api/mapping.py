"""The steps of a map: load it, run it, and read its results.

A *map* calls a function for each of many items. The function ``tokenmill.map``, the command ``tokenmill map``
and the submitit interface use this module. ``load_map`` pickles the function and computes digests of it and
of the items. ``start_map`` stores the items that earlier calls have not finished, builds a recipe for them,
and runs it. ``read_outcomes`` collects the results from all jobs in the run folder.
"""

import os
import shlex
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import yaml

from tokenmill import storage
from tokenmill.api.admission import check_run
from tokenmill.api.driving import RecipeRun, RunMode, start_run
from tokenmill.api.flags import print_note, resolve_flags
from tokenmill.api.map_changes import ChangeOptions, MapCall, follow_changes
from tokenmill.api.map_identity import (
    add_earlier_digests,
    describe_change,
    find_last_call,
    find_last_map,
    identify_by_code,
    identify_by_version,
    name_definitions,
)
from tokenmill.api.map_jobs import EarlierWork, NewItems, choose_batch_size, runs_items, select_items
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.objects.functions import warn_of_secrets
from tokenmill.api.options import Output, print_warning
from tokenmill.api.placement import (
    PlacementOptions,
    find_unexported,
    make_executor,
    site_of,
)
from tokenmill.api.saved_command import SavedCommand
from tokenmill.base.environment import variable, variables
from tokenmill.config import yaml_values
from tokenmill.config.typos import correct_typo
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, JobError
from tokenmill.executors.control.driver_lock import OutdatedPlanError, find_idle_epoch
from tokenmill.executors.control.polling import DriverScope
from tokenmill.executors.control.trust import confirm_remote_modules, confirm_run
from tokenmill.executors.frozen.assignments import ModuleState
from tokenmill.executors.frozen.pickles import Digester, dump_pickle, hash_bytes, pickling_errors
from tokenmill.executors.launch import Executor
from tokenmill.executors.sites.expansion import predict_variables
from tokenmill.mapping import batches, job
from tokenmill.mapping.batches import MapConfig
from tokenmill.mapping.command import ShellCommand
from tokenmill.mapping.command_context import find_imported_modules
from tokenmill.mapping.item_files import split_result
from tokenmill.mapping.named_files import find_named_files, find_path_templates
from tokenmill.mapping.outcomes import build_item_error
from tokenmill.mapping.records import Codec, RecordKind, failure_record
from tokenmill.mapping.reuse import UNWANTED, MapJob, list_jobs, read_records
from tokenmill.mapping.surroundings import (
    Surroundings,
    SurroundingsRecord,
    find_variable_names,
    read_record,
    read_surroundings,
)
from tokenmill.mapping.template_files import find_template_files
from tokenmill.mapping.unwatched_data import digest_paths
from tokenmill.mapping.versions import FunctionParts, read_parts, save_parts
from tokenmill.recipes.flags.standard import RESOURCE_OPTIONS, find_standard_name
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.recipes.loading import recipe_of_values
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.graph import refuse_foreign
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import entry_name
from tokenmill.run_folder.reading import MAP
from tokenmill.run_folder.secrets import secret_values
from tokenmill.storage.names import PICKLES

JOB = MAP


@dataclass(frozen=True, kw_only=True)
class MapOptions:
    """The options of a map, apart from those of its placement and its driver."""

    label: str
    """The name of the function, or the command."""
    batch_size: int | None = None
    flags: Sequence[TypedFlag] = ()
    """The flags of sbatch, such as ``--ntasks``."""
    overrides: Sequence[str] = ()
    own_flags: Sequence[str] = ()
    """The caller's other flags, which are suggested for a mistyped one."""
    version: str = ""
    """A version that, together with ``label``, replaces the digest of the function's code."""
    version_option: str = 'version="{}"'
    """Format string that shows in messages how the caller passes a version."""
    parts: Mapping[str, object] = field(default_factory=dict)
    """Values that the function depends on, keyed by the phrase that names them if they change."""
    changes: ChangeOptions = field(default_factory=ChangeOptions)


@dataclass(frozen=True, kw_only=True)
class MapRun:
    """A map that has been loaded in memory. Nothing has been written to its run folder yet."""

    run_dir: str
    options: MapOptions
    overrides: tuple[yaml_values.Override, ...]
    num_tasks: int
    """Number of tasks that the flags and overrides ask for, or 0 if they ask for no particular number."""
    config: MapConfig
    """Config of a job that would run all items."""
    parts: FunctionParts
    """Digests of the function's variables and modules, with which messages name what has changed."""
    function: bytes
    """The pickled function, together with the definitions that it uses."""
    module_places: Sequence[str]
    """The file or folder of each top-level module of the user that the function needs."""
    passed_variables: Mapping[str, str]
    """The variables that the function's code names, and that its tasks would not inherit."""
    shared_words: Sequence[str]
    """The words of a command that may be paths of data, and are the same for all items."""
    surroundings: Surroundings
    record: SurroundingsRecord
    """The surroundings of earlier calls, to which this call adds its own."""
    items: Sequence[Any]
    item_digests: bytes
    """The digests of all items, concatenated in the order of the items."""
    codec: Codec

    def list_jobs(self) -> list[MapJob]:
        """Return the jobs in the run folder that belong to this function."""
        return list_jobs(storage.absolute(self.run_dir), self.config, self.item_digests)


def load_map(
    function: Callable[[Any], object],
    items: Iterable[Any],
    run_dir: str,
    placement: PlacementOptions,
    options: MapOptions,
) -> MapRun:
    """Pickle the function, compute the digests of the function and the items, and resolve the options.

    If ``run_dir`` is empty, the folder is named after the function's digest.

    Raises:
        ConfigError: an option is invalid, something cannot be pickled, tasks would lack state of this
            process, or the folder holds another kind of run.
        InputChangedError: results of earlier calls may be out of date.
    """
    item_list = list(items)
    digester = Digester()
    # Compute the digests that decide whether the results of earlier calls can be reused.
    with pickling_errors(f"function {options.label}"):
        digest = digester.digest(function) + digester.digest(getattr(function, "__code__", None))
        parts = digester.parts | {name: digester.digest(value).hex() for name, value in options.parts.items()}
        item_digests = _digest_items(digester, item_list)
    code = digester.find_code()
    state = ModuleState(digester, code.places)
    state.refuse_lost_assignments(f"function {options.label}")
    state.refuse_shared_generators(f"function {options.label}")
    parts |= {f"the module {path}": checksum for path, checksum in code.sources.items()}
    if options.version:
        digest, run_dir = identify_by_version(function, options.label, options.version, run_dir)
    else:
        digest, run_dir = identify_by_code(digest, code, run_dir)
    find_last_map(run_dir)  # refuses another kind of run
    # Pickle the function, and describe a job that would run all items.
    definitions = add_earlier_digests(digester.definitions, read_parts(run_dir, digest.hex()))
    with pickling_errors(f"function {options.label}"):
        pickled_function = dump_pickle((function, definitions))
    config = MapConfig(
        # Break up "${", which a recipe would read as the start of a reference.
        pickled=options.label.encode(errors="backslashreplace").decode().replace("${", "$ {"),
        function_digest=digest.hex(),
        digest=hash_bytes(digest + item_digests).hex(),
        num_items=len(item_list),
        batch_size=1 if options.batch_size is None else options.batch_size,
        code_names=code.names,
    )
    overrides = _resolve_overrides(config, placement, options)
    # Give new keys to the items whose results are out of date.
    task_variables, passed_variables = _find_variables(
        find_variable_names(digester.code_objects, code.files), placement
    )
    modules = find_imported_modules(function) if isinstance(function, ShellCommand) else []
    run_url = storage.absolute(run_dir)
    template_files = find_template_files(find_path_templates(function, code.files), item_list, run_url)
    call = MapCall(
        run_url=run_url,
        config=config,
        function=function,
        items=item_list,
        item_digests=item_digests,
        surroundings=read_surroundings(
            task_variables,
            [*code.data_files, *modules],
            find_named_files(function, code.files),
            {path for files in template_files for path in files.paths},
        ),
        template_files=template_files,
        modules=sorted(digester.modules),
        code_files=[*code.files, *modules],
    )
    record = read_record(call.run_url, config.function_digest, call.surroundings)
    call = follow_changes(call, record, options.changes)
    return MapRun(
        run_dir=run_dir,
        options=options,
        overrides=tuple(overrides),
        num_tasks=recipe_of_values(_parse_recipe(config), overrides).jobs[0].resources.tasks,
        config=call.config,
        parts=FunctionParts(digests=parts, definitions=name_definitions(digester.definitions)),
        function=pickled_function,
        module_places=code.places,
        passed_variables=passed_variables,
        shared_words=function.list_shared_words() if isinstance(function, ShellCommand) else (),
        surroundings=call.surroundings,
        record=record,
        items=item_list,
        item_digests=call.item_digests,
        codec=Codec(definitions),
    )


def _digest_items(digester: Digester, items: Sequence[Any]) -> bytes:
    """Return the concatenated digests of the items. An error names the item that cannot be pickled."""
    digests: list[bytes] = []
    try:
        digests.extend(map(digester.digest, items))
    except Exception:
        with pickling_errors(f"item {len(digests)}"):
            raise
    return b"".join(digests)


def _write_recipe(config: MapConfig) -> str:
    """Return the YAML text of a recipe whose only job is a map with this config."""
    sharding = {"mode": "count", "count": config.num_batches}
    entry = {"entry": entry_name(job.run), "config": plain(config), "sharding": sharding}
    return yaml.safe_dump({"name": JOB, "jobs": {JOB: entry}}, default_style='"')


def _parse_recipe(config: MapConfig) -> yaml_values.Values:
    return yaml_values.parse_yaml(_write_recipe(config), JOB)


def _resolve_overrides(
    config: MapConfig, placement: PlacementOptions, options: MapOptions
) -> list[yaml_values.Override]:
    explicit_overrides = yaml_values.parse_overrides(options.overrides)
    if not options.flags:
        return explicit_overrides
    # Name the job explicitly, since GPU flags otherwise apply only to jobs that have a model.
    flags = [*options.flags, TypedFlag("job", (JOB,))]
    for flag in options.flags:
        _check_flag(flag, options.own_flags)
    return [
        *resolve_flags(
            _parse_recipe(config), flags, placement, own=(), is_plan=False, later=explicit_overrides
        ),
        *explicit_overrides,
    ]


def _check_flag(flag: TypedFlag, own: Sequence[str]) -> None:
    """Raise ConfigError unless ``flag`` is a resource option.

    The usual error for an unknown flag would suggest commands that do not know the map's generated recipe.
    """
    if find_standard_name(flag.name.replace("_", "-")) in RESOURCE_OPTIONS:
        return
    known = [name.lstrip("-").replace("-", "_") for name in (*own, *RESOURCE_OPTIONS)]
    suggestion = correct_typo(flag.name, known)
    raise ConfigError(
        f"there is no option {flag.name!r}",
        where="tokenmill.map",
        expected='resources as for sbatch, such as time="1:00:00", mem="4G", ntasks=64 or cpus_per_task=2',
        fix=f"did you mean {suggestion}?"
        if suggestion
        else "help(tokenmill.map) describes the other options",
        tag="unknown_flag",
    )


def start_map(
    work: MapRun, mode: RunMode, placement: PlacementOptions, notify_options: NotifyOptions, output: Output
) -> None:
    """Run the items that are neither finished nor running, and wait for all. A dry run shows the plan.

    Raises:
        JobError: items have failed, or are not done.
    """
    run_url = storage.absolute(work.run_dir)
    executor = make_executor(placement, only_look=True)  # a wrong option must leave no folder behind
    check = None
    if not mode.dry_run:
        recipe = recipe_of_values(_parse_recipe(work.config), work.overrides)
        refuse_foreign(recipe, run_url)
        if not is_run(run_url):  # check now, since the items are stored before ``start_run`` is called
            admission_options = mode.build_admission_options(placement)
            real_executor = make_executor(placement, run_url)
            check = check_run(recipe, run_url, real_executor, admission_options, is_dry_run=False)
            check.raise_refusals()
        confirm_run(run_url)
        confirm_remote_modules(run_url, ["its pickles"] if storage.list_names(run_url) else [])
    _note_unused_nodes(placement)
    _warn_of_running_version(work, executor)
    while True:
        run = prepare_call(work, executor, output, may_write=not mode.dry_run)
        try:
            start_run(replace(run, check=check), mode, placement, notify_options, output)
        except OutdatedPlanError:  # another call may have started the same items, so assign them again
            check = None
            continue
        except JobError:
            # The failure may be that of another call's item, in a job that this call has driven.
            if not run.scope.partial_jobs or not _has_all_results(work):
                raise
        finally:
            job.close_idle_process()
        return


def _note_unused_nodes(placement: PlacementOptions) -> None:
    """Print a note if the map would use only one node of a multi-node SLURM allocation."""
    num_nodes = variable("SLURM_JOB_NUM_NODES")
    if not placement.is_given and num_nodes not in ("", "1"):
        print_note(
            f"this SLURM job has {num_nodes} nodes, and the map uses only this one. To use all, "
            'add --executor allocation, or in Python executor="allocation"'
        )


def _warn_of_running_version(map_run: MapRun, executor: Executor) -> None:
    """Warn if an earlier version of the function is still running some of the same items.

    This is not an error, since a sweep may map the same items with different arguments of one function.
    """
    last_dir, last = find_last_call(map_run.run_dir, map_run.config)
    if last is None or last.function_digest == map_run.config.function_digest:
        return
    same_items = replace(map_run.config, function_digest=last.function_digest)
    if runs_items(list_jobs(storage.absolute(last_dir), same_items, map_run.item_digests), executor):
        print_warning(
            f"warning: an earlier version of {last.pickled} is STILL RUNNING some of these items. If both "
            f"write the same files, run `tokenmill cancel {shlex.quote(last_dir)}` and repeat this call"
        )


def _has_all_results(map_run: MapRun) -> bool:
    records = read_records(map_run.list_jobs(), len(map_run.items))
    return all(record and record.kind == RecordKind.RESULT for record in records)


def prepare_call(map_run: MapRun, executor: Executor, output: Output, *, may_write: bool) -> RecipeRun:
    """Assign the items to jobs, store the files that the jobs need, and return the run to start."""
    run_url = storage.absolute(map_run.run_dir)
    epoch = find_idle_epoch(run_url)
    earlier = EarlierWork(map_run.list_jobs(), len(map_run.items), executor, may_wait=may_write)
    if not (output.quiet or output.json):
        print(_describe_start(map_run, earlier), file=sys.stderr)
    # This call has at most one job of its own: an existing job that it resumes, or a new one.
    resumed = earlier.find_resumable(map_run.config, map_run.options.batch_size)
    own_jobs: dict[str, MapConfig] = {}
    new_items = None
    if resumed:
        own_jobs[resumed.folder.job.name] = resumed.config
    elif earlier.missing or not earlier.adopted:
        batch_size = map_run.options.batch_size or choose_batch_size(len(earlier.missing), map_run.num_tasks)
        call_config = replace(map_run.config, batch_size=batch_size)
        new_items = select_items(call_config, map_run.item_digests, earlier.missing)
        own_jobs[earlier.choose_name()] = new_items.config
    running = {name: adopted.folder.job for name, adopted in earlier.adopted.items()}
    recipe, command = _build_recipe(map_run, own_jobs, running)
    if may_write:
        # A job with other calls' items keeps its stored function: they may need classes that this call lacks.
        if not resumed or UNWANTED not in resumed.indices:
            _store(map_run, run_url, own_jobs.values(), new_items)
        storage.write_atomic(command.recipe, command.text.encode())
        earlier.retry_failures(resumed)
        if earlier.missing:
            [config] = own_jobs.values()
            has_results = earlier.has_results(resumed)
            map_run.record.add_call(map_run.surroundings, config.digest, has_results=has_results)
            if not has_results:
                map_run.record.unwatched_data[config.digest] = digest_paths(map_run.shared_words, run_url)
        map_run.record.save(run_url, map_run.config.function_digest)
    if earlier.done:
        _note_kept_version(map_run)
    partial_jobs = earlier.find_partial_jobs()
    return RecipeRun(
        recipe=recipe,
        run_dir=map_run.run_dir,
        command=command,
        retry_failed=not partial_jobs,
        shows_results=False,
        shows_changes=False,
        scope=DriverScope(epoch=epoch, partial_jobs=partial_jobs),
    )


def _build_recipe(
    map_run: MapRun, own: Mapping[str, MapConfig], running: Mapping[str, Job]
) -> tuple[Recipe, SavedCommand]:
    """Return the recipe with this call's job and the running jobs of earlier calls, and its command.

    Only the call's own job gets the call's options. The running jobs keep theirs. The command is saved with
    the run.
    """
    config = next(iter(own.values()), map_run.config)
    recipe = recipe_of_values(_parse_recipe(config), map_run.overrides)
    command = SavedCommand(
        recipe=storage.join(storage.absolute(map_run.run_dir), PICKLES, "recipe.yaml"),
        overrides=map_run.overrides,
        working_dir=os.getcwd(),
        text=_write_recipe(config),
    )
    if list(own) == [JOB] and running.keys() <= {JOB}:
        return recipe, command
    # The recipe has other jobs, or its job has another name. Write each job out in full, so that the saved
    # command needs no overrides.
    jobs = {**running, **{name: replace(recipe.jobs[0], name=name) for name in own}}
    keys = ("entry", "config", "sharding", "resources", "tolerance")
    entries = {name: {key: plain(getattr(map_job, key)) for key in keys} for name, map_job in jobs.items()}
    text = yaml.safe_dump({"name": JOB, "jobs": entries}, default_style='"')
    return replace(recipe, jobs=tuple(jobs.values())), replace(command, text=text, overrides=())


def _find_variables(
    names: Collection[str], placement: PlacementOptions
) -> tuple[dict[str, str], dict[str, str]]:
    """Find the values that tasks get for the environment variables ``names``.

    Returns:
        All those values, and the ones that the run must store because tasks would not inherit them.
    """
    if not names:
        return {}, {}
    executor = make_executor(placement, only_look=True)
    site = site_of(executor)
    values = {name: value for name, value in variables().items() if name in names}
    unexported = sorted(find_unexported(site, set(values))) if executor.queues else []
    secrets = [name for name in unexported if secret_values({name: values[name]})]
    if secrets:
        raise ConfigError(
            f"your code reads ${', $'.join(secrets)}, which tasks would not get: a run stores no secret",
            where="tokenmill.map",
            fix="add it to `secrets` or `environment` in the site's file; if tasks do not need this value, "
            f"run `unset {' '.join(secrets)}`",
        )
    passed = {name: values[name] for name in unexported}
    if passed:
        print_note(f"the run stores the value of ${', $'.join(passed)}")
    values |= {name: value for name, value in predict_variables(site.variables).items() if name in names}
    return values, passed


def _note_kept_version(map_run: MapRun) -> None:
    """Name the changes of the function despite which the user's version keeps its results."""
    if not map_run.options.version:
        return
    if changes := map_run.parts.name_changes(read_parts(map_run.run_dir, map_run.config.function_digest)):
        print_warning(
            f"warning: version {map_run.options.version} keeps the earlier results, as you asked, after a "
            f"change of {changes}"
        )


def _store(map_run: MapRun, run_url: str, own: Iterable[MapConfig], new_items: NewItems | None) -> None:
    """Write the pickled function, and the items of a new job, to the run folder."""
    storage.make_run_folder(run_url)
    warn_of_secrets([map_run.function], run_url, "the function")
    if new_items and not storage.exists(batches.items_url(run_url, new_items.config)):
        items = [map_run.items[index] for index in new_items.indices]
        batch_ranges = map(new_items.config.indices, range(new_items.config.num_batches))
        with pickling_errors("items"):
            pickled_batches = [map_run.codec.dumps(items[span.start : span.stop]) for span in batch_ranges]
        warn_of_secrets(pickled_batches, run_url, "an item")
        batches.write_items(run_url, new_items.config, pickled_batches, new_items.keys, new_items.indices)
    for config in own:
        batches.write_function(
            run_url, config, map_run.function, map_run.module_places, map_run.passed_variables
        )
    save_parts(run_url, map_run.config.function_digest, map_run.parts)


def _describe_start(map_run: MapRun, earlier: EarlierWork) -> str:
    config = map_run.config
    text = f"map in {map_run.run_dir}: {len(earlier.missing):,} of {config.num_items:,} items to run"
    if earlier.num_failed:
        text += f", of which {earlier.num_failed:,} failed before"
    if num_running := config.num_items - len(earlier.missing) - len(earlier.done):
        text += f"; in jobs that are queued or running: {num_running:,}"
    if earlier.done:
        text += f"; results from earlier calls: {len(earlier.done):,}"
    if map_run.options.version:
        return text
    if change := describe_change(map_run.run_dir, config, map_run.parts, map_run.options.version_option):
        text += f"; {change}"
    return text


def read_outcomes(work: MapRun) -> Iterator[Any]:
    """Yield each item's result, or its ``ItemError``, in the order of the items."""
    for index, record in enumerate(read_records(work.list_jobs(), len(work.items))):
        if record is None or record.kind != RecordKind.RESULT:
            yield build_item_error(index, record)
            continue
        try:
            yield work.codec.loads(split_result(record.data)[1])
        except Exception as error:  # unpickling runs code of the result's class, which may raise anything
            message = f"its result cannot be unpickled: {type(error).__name__}: {error}"
            yield build_item_error(index, failure_record(record.position, message))
