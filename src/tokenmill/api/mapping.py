"""The steps of a map, for ``tokenmill.map`` and ``tokenmill map``: load it, run it, read its outcomes."""

import difflib
import itertools
import math
import os
import shlex
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import yaml

from tokenmill import config, storage
from tokenmill.api.driving import RecipeRun, RunMode, start_run
from tokenmill.api.flags import resolve_flags
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import Output, print_warning
from tokenmill.api.placement import (
    PlacementOptions,
    find_unexported,
    load_placement,
    make_executor,
    site_of,
)
from tokenmill.api.saved_command import SavedCommand
from tokenmill.environment import variables
from tokenmill.errors import ConfigError, FormatError, InputError, SubmissionError
from tokenmill.executors.control.trust import confirm_pickles, confirm_remote_modules, confirm_run
from tokenmill.executors.frozen.assignments import find_reassigned
from tokenmill.executors.frozen.pickles import Digester, UsedCode, dump_pickle, hash_bytes, pickling_errors
from tokenmill.executors.launch import Executor, Launch, is_queued, launches_of
from tokenmill.executors.sites.expansion import predict_variables
from tokenmill.mapping import batches, job
from tokenmill.mapping.batches import MapConfig
from tokenmill.mapping.outcomes import build_item_error, list_outcome_files, load_outcomes, request_retry
from tokenmill.mapping.records import Codec, ItemRecord, RecordKind, failure_record
from tokenmill.mapping.reuse import match_results, save_reused, shares_items
from tokenmill.mapping.surroundings import compare_surroundings, find_variable_names
from tokenmill.object_store.names import PICKLES
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.recipes.keys.standard import RESOURCE_OPTIONS, find_standard_name
from tokenmill.recipes.loading import recipe_of_values
from tokenmill.run_folder.files.paths import is_job, is_run
from tokenmill.run_folder.graph import lay_out, refuse_foreign
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.ports import entry_name
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, list_job_folders, read_run
from tokenmill.run_folder.secrets import secret_values

__all__: list[str] = []

JOB = "map"
_MAX_NAMED = 5
_USUAL_SHARDS = 256  # they fill a large node, and cost about two seconds of CPU
_MIN_SHARDS = 128
_SHARDS_PER_TASK = 4  # so that tasks with quick items take work from the others


@dataclass(frozen=True, kw_only=True)
class MapOptions:
    """The options of a map beyond those of its placement and its driver."""

    label: str
    """The name of the function, or the command."""
    batch_size: int | None = None
    flags: Sequence[TypedFlag] = ()
    """The flags of sbatch, such as ``--ntasks``."""
    overrides: Sequence[str] = ()
    own_flags: Sequence[str] = ()
    """The caller's other flags, which are suggested for a mistyped one."""


@dataclass(frozen=True, kw_only=True)
class MapRun:
    """A map of which nothing needs to be stored yet."""

    run_dir: str
    recipe: Recipe
    overrides: tuple[str, ...]
    config: MapConfig
    function: bytes
    module_places: Sequence[str]
    variable_names: Collection[str]
    data_files: Sequence[str]
    """The small files that the function's modules name."""
    generators: Collection[str]
    """The function's variables that are random generators."""
    items: Sequence[Any]
    item_digests: bytes
    codec: Codec

    def open_folder(self) -> JobFolder:
        """Return the folder of its job."""
        return lay_out(self.recipe, storage.absolute(self.run_dir))[JOB].folder


def load_map(
    function: Callable[[Any], object],
    items: Iterable[Any],
    run_dir: str,
    placement: PlacementOptions,
    options: MapOptions,
) -> MapRun:
    """Make the recipe of a map; an empty ``run_dir`` is named after the function's digest.

    Raises:
        ConfigError: an option is wrong, something cannot be pickled, or the folder holds another kind of run.
    """
    listed = list(items)
    digester = Digester()
    with pickling_errors(f"function {options.label}"):
        digest = digester.digest(function) + digester.digest(getattr(function, "__code__", None))
        item_digests = _digest_items(digester, listed)
        data = dump_pickle((function, digester.definitions))
    code = digester.find_code()
    digest = _add_code(digest, code, run_dir)
    run_dir = run_dir or _name_run(digest)
    values = MapConfig(
        # A recipe would take ${...} for a reference.
        pickled=options.label.encode(errors="backslashreplace").decode().replace("${", "$ {"),
        function_digest=digest.hex(),
        digest=hash_bytes(digest + item_digests).hex(),
        num_items=len(listed),
        batch_size=1 if options.batch_size is None else options.batch_size,
        code_names=code.names,
    )
    overrides = _resolve_overrides(values, placement, options)
    last = _find_last_map(run_dir)
    if options.batch_size is None:
        num_tasks = recipe_of_values(_parse(values), overrides).jobs[0].resources.tasks
        values = replace(values, batch_size=_choose_batch_size(values, num_tasks, last[0] if last else None))
    return MapRun(
        run_dir=run_dir,
        recipe=recipe_of_values(_parse(values), overrides),
        overrides=tuple(overrides),
        config=values,
        function=data,
        module_places=code.places,
        variable_names=find_variable_names(digester.code_objects, code.files),
        data_files=code.data_files,
        generators=digester.generators,
        items=listed,
        item_digests=item_digests,
        codec=Codec(digester.definitions),
    )


def _name_run(digest: bytes) -> str:
    return f"runs/map-{digest.hex()[:8]}"


def _add_code(digest: bytes, code: UsedCode, run_dir: str) -> bytes:
    """Return the digest of a function with its modules, but without the data files, which it may write.

    Release 0.6 counted these too, and the maps that it has stored keep their digest.
    """
    with_data = hash_bytes(digest + code.digest)
    last = _find_last_map(run_dir or _name_run(with_data)) if code.digest != code.source_digest else None
    if last and last[0].function_digest == with_data.hex():
        return with_data
    return hash_bytes(digest + code.source_digest)


def _digest_items(digester: Digester, items: Sequence[Any]) -> bytes:
    digests: list[bytes] = []
    try:
        digests.extend(map(digester.digest, items))
    except Exception:
        with pickling_errors(f"item {len(digests)}"):
            raise
    return b"".join(digests)


def _choose_batch_size(values: MapConfig, num_tasks: int, last: MapConfig | None) -> int:
    """A begun map keeps its batches, so that it stays the same job with any number of tasks."""
    if last and last.digest == values.digest:
        return last.batch_size
    if num_tasks:
        num_shards = max(_MIN_SHARDS, _SHARDS_PER_TASK * num_tasks)
    else:  # the shards decide how many tasks can work
        num_shards = max(_USUAL_SHARDS, math.isqrt(values.num_items))
    return max(1, -(-values.num_items // num_shards))


def _write_recipe(values: MapConfig) -> str:
    sharding = {"mode": "count", "count": values.num_batches}
    entry = {"entry": entry_name(job.run), "config": asdict(values), "sharding": sharding}
    return yaml.safe_dump({"name": JOB, "jobs": {JOB: entry}}, default_style='"')


def _parse(values: MapConfig) -> config.Values:
    return config.parse_yaml(_write_recipe(values), JOB)


def _resolve_overrides(
    values: MapConfig, placement: PlacementOptions, options: MapOptions
) -> list[config.Override]:
    later = config.parse_overrides(options.overrides)
    if not options.flags:
        return later
    flags = [*options.flags, TypedFlag("job", (JOB,))]  # only a named job gets GPUs without having a model
    for flag in options.flags:
        _check_flag(flag, options.own_flags)
    return [*resolve_flags(_parse(values), flags, placement, own=(), is_plan=False, later=later), *later]


def _check_flag(flag: TypedFlag, own: Sequence[str]) -> None:
    """The error for a recipe's flag would point to commands that know no recipe of this name."""
    if find_standard_name(flag.name.replace("_", "-")) in RESOURCE_OPTIONS:
        return
    known = [name.lstrip("-").replace("-", "_") for name in (*own, *RESOURCE_OPTIONS)]
    near = difflib.get_close_matches(flag.name, known, 1, 0.85)
    raise ConfigError(
        f"there is no option {flag.name!r}",
        where="tokenmill.map",
        expected='resources as for sbatch, such as time="1:00:00", mem="4G", ntasks=64 or cpus_per_task=2',
        fix=f"did you mean {near[0]}?" if near else "help(tokenmill.map) describes the other options",
        tag="unknown_flag",
    )


def _find_last_map(run_dir: str) -> tuple[MapConfig, JobFolder] | None:
    if not is_run(run_dir):
        return None
    record = read_run(run_dir)
    try:
        [recorded] = record["recipe"]["jobs"]
        values = config.build(MapConfig, recorded["config"], run_dir)
    except (ValueError, ConfigError):
        got = f"the recipe {record['name']}"
        fix = "give the map a run folder of its own"
        raise ConfigError("the folder holds another kind of run", where=run_dir, got=got, fix=fix) from None
    return values, folders_of(run_dir)[recorded["name"]]


def start_map(
    work: MapRun, manner: RunMode, placement: PlacementOptions, telling: NotifyOptions, output: Output
) -> None:
    """Run the items that have no result, or show the plan.

    Raises:
        JobError: items have failed, or are not done.
    """
    run_url = storage.absolute(work.run_dir)
    command = SavedCommand(
        recipe=storage.join(run_url, PICKLES, "recipe.yaml"),
        overrides=work.overrides,
        working_dir=os.getcwd(),
        text=_write_recipe(work.config),
    )
    executor = make_executor(placement, only_look=True)  # a wrong option must leave no folder behind
    if not manner.dry_run:
        refuse_foreign(work.recipe, run_url)
        confirm_run(run_url)
        confirm_remote_modules(run_url, ["its pickles"] if storage.list_names(run_url) else [])
        _refuse_running_items(work)
    reused = _find_reusable(work, may_ask=not manner.dry_run)
    kinds = [record.kind if record else None for record in _read_records(work, may_ask=False)]
    done = list(reused) or [index for index, kind in enumerate(kinds) if kind == RecordKind.RESULT]
    if not (output.quiet or output.json):
        print(_describe_start(work, len(done), kinds.count(RecordKind.FAILURE)), file=sys.stderr)
    if not manner.dry_run:
        _store(work, run_url)
        storage.write_atomic(command.recipe, command.text.encode())
        save_reused(work.open_folder(), work.config, reused)
        _retry_failures(work, kinds)
    task_variables = _check_variables(work.variable_names, executor)
    _warn_of_differences(work, run_url, done, task_variables, may_write=not manner.dry_run)
    del reused, kinds, done  # the run may take days
    run = RecipeRun(recipe=work.recipe, run_dir=work.run_dir, command=command, retry_failed=True)
    try:
        start_run(replace(run, shows_results=False, shows_changes=False), manner, placement, telling, output)
    finally:
        job.close_idle_process()


def _retry_failures(work: MapRun, kinds: Sequence[int | None]) -> None:
    job_url = work.open_folder().url
    for shard in range(work.config.num_batches):
        span = work.config.indices(shard)
        if RecordKind.FAILURE in kinds[span.start : span.stop]:
            request_retry(job_url, shard)


def _check_variables(names: Collection[str], executor: Executor) -> dict[str, str]:
    """Return the values that tasks get for these variables, and warn of those that stay behind."""
    site = site_of(executor)
    values = {name: value for name, value in variables().items() if name in names}
    if executor.queues and (lost := find_unexported(site, set(values))):
        print_warning(
            f"warning: your code reads {', '.join(f'${name}' for name in sorted(lost))}, but tasks on the "
            "cluster do NOT get this process's value. Pass the value with functools.partial, or add the name "
            "to `environment` in the site's file; a secret belongs under `secrets`"
        )
        values = {name: value for name, value in values.items() if name not in lost}
    return values | {
        name: value for name, value in predict_variables(site.variables).items() if name in names
    }


def _warn_of_differences(
    work: MapRun, run_url: str, done: Sequence[int], task_variables: Mapping[str, str], *, may_write: bool
) -> None:
    """Name the reasons why a plain loop in this process might give other results."""
    if changes := compare_surroundings(
        run_url,
        work.config,
        work.items,
        done,
        task_variables,
        data_files=work.data_files,
        may_write=may_write,
    ):
        more = f"; and {len(changes) - _MAX_NAMED:,} more" if len(changes) > _MAX_NAMED else ""
        print_warning(
            f"warning: OLD results are used, although {'; '.join(changes[:_MAX_NAMED])}{more}. "
            "To run all items again, choose another run folder"
        )
    if work.generators:
        print_warning(
            f"warning: each task gets a COPY of the random generator {', '.join(sorted(work.generators))}, "
            "so items may draw the same numbers. Create it inside the function, with a seed for each item"
        )
    if names := find_reassigned(work.module_places):
        print_warning(
            "warning: tasks import your modules anew, and do NOT get this process's value of "
            f"{', '.join(names)}. Assign it inside the function, or pass it with functools.partial"
        )


def _warn_of_secrets(pickles: Sequence[bytes], run_url: str) -> None:
    for name, value in variables().items():
        if any(os.fsencode(secret) in data for secret in secret_values({name: value}) for data in pickles):
            print_warning(
                f"warning: the function or an item holds the value of {name}, which is stored in "
                f"{storage.join(run_url, PICKLES)}. Read a secret from os.environ inside the function"
            )


def _store(work: MapRun, run_url: str) -> None:
    values = work.config
    storage.share_with_group(run_url)
    pickled = []
    if not storage.exists(batches.items_url(run_url, values)):
        spans = map(values.indices, range(values.num_batches))
        with pickling_errors("items"):
            pickled = [work.codec.dumps(work.items[span.start : span.stop]) for span in spans]
        batches.write_items(run_url, values, pickled, work.item_digests)
    batches.write_function(run_url, values, work.function, work.module_places)
    _warn_of_secrets([work.function, *pickled], run_url)


def _list_earlier_maps(work: MapRun) -> list[tuple[MapConfig, JobFolder]]:
    """Return the run's maps of the same function with other items or batches, the last one first."""
    last = _find_last_map(work.run_dir)
    if last is None:
        return []
    own_url = work.open_folder().url
    folders = [folder for folder in list_job_folders(last[1].run_url, JOB) if folder.url != own_url]
    folders.sort(key=lambda folder: folder.url != last[1].url)
    return [
        (config.build(MapConfig, folder.job.config, folder.url), folder)
        for folder in folders
        if folder.job.config.get("function_digest") == work.config.function_digest
    ]


def _refuse_running_items(work: MapRun) -> None:
    """Two copies of an item could write the same files, such as the checkpoints of a training."""
    for earlier, folder in _list_earlier_maps(work):
        launches = [] if folder.manifest() else launches_of(folder)
        queued = [launch for launch in launches if is_queued(folder, launch.token)]
        if queued and shares_items(folder.run_url, earlier, work.item_digests) and _may_be_live(queued):
            run = shlex.quote(work.run_dir)
            raise ConfigError(
                "some of these items are still queued or running, for an earlier call with other items",
                where=work.run_dir,
                fix=f"repeat this call once `tokenmill status {run}` shows that they have ended, or stop "
                f"them with `tokenmill cancel {run}`; their results are kept. Or map only the new items",
            )


def _may_be_live(launches: Sequence[Launch]) -> bool:
    """Ask the scheduler that has got some launches, which need not be the executor of this call."""
    last = launches[-1]
    placement = PlacementOptions(executor=last.folder.intent(last.token)["executor"])
    try:
        return make_executor(load_placement(last.folder.run_url, placement)).live(launches) != set()
    except (ConfigError, SubmissionError) as error:  # as on a machine without SLURM
        print_warning(f"warning: it is unknown whether an earlier call still runs these items: {error.what}")
        return False


def _find_reusable(work: MapRun, *, may_ask: bool) -> dict[int, bytes]:
    if is_job(work.open_folder().url):
        return {}
    reused: dict[int, bytes] = {}
    for earlier, folder in _list_earlier_maps(work):
        files = list_outcome_files(folder)
        if may_ask:  # before this call copies them, which would hide their author
            confirm_pickles(folder.run_url, itertools.chain(*files.values()))
        if files and len(reused) < work.config.num_items:
            try:
                reused = match_results(folder.run_url, earlier, files, work.item_digests) | reused
            except (FormatError, InputError) as error:
                print_warning(
                    f"warning: the results of an earlier call are not used: {error.what}: {error.where}"
                )
    return reused


def _describe_start(work: MapRun, num_done: int, num_failed: int) -> str:
    values = work.config
    text = f"map in {work.run_dir}: {values.num_items - num_done:,} of {values.num_items:,} items to run"
    if num_failed:
        text += f", of which {num_failed:,} failed before"
    if num_done:
        text += f"; results from earlier calls: {num_done:,}"
    last = _find_last_map(work.run_dir)
    if last and last[0].function_digest != values.function_digest:
        text += f"; {values.pickled}, or something that it uses, differs from the last call"
    return text


def _read_records(work: MapRun, *, may_ask: bool) -> Iterator[ItemRecord | None]:
    folder = work.open_folder()
    files = list_outcome_files(folder) if is_job(folder.url) else {}
    if may_ask:
        confirm_pickles(folder.run_url, itertools.chain(*files.values()))
    for shard in range(work.config.num_batches):
        yield from map(load_outcomes(files.get(shard, ())).get, range(len(work.config.indices(shard))))


def read_outcomes(work: MapRun) -> Iterator[Any]:
    """Yield each item's result, or its ``ItemError``, in the order of the items."""
    for index, record in enumerate(_read_records(work, may_ask=True)):
        if record is None or record.kind != RecordKind.RESULT:
            yield build_item_error(index, record)
            continue
        try:
            yield work.codec.loads(record.data)
        except Exception as error:  # the result's own class does the loading
            message = f"its result cannot be unpickled: {type(error).__name__}: {error}"
            yield build_item_error(index, failure_record(record.position, message))
