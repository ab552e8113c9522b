"""The options that say where a run's jobs execute, and the executor that they select.

A *placement* is the executor, the site, the number of workers and any options of ``sbatch``. A *site* is a
file that describes a cluster. Nearly every command that starts or manages a run calls this module. The
placement is saved in the run folder, so that ``resume``, ``status`` and ``cancel`` use the same executor
without being given the options again.

A run on SLURM executes *frozen code*, a snapshot of tokenmill and the user's modules.
"""

import inspect
import os
import pkgutil
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Annotated, Any

import typer
import yaml

from tokenmill import recipes, storage
from tokenmill.api.arguments import DRY_RUN
from tokenmill.api.options import print_warning
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.base import system
from tokenmill.config.custom import import_custom
from tokenmill.config.values import build, unknown
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.capabilities import AllocatedNode
from tokenmill.executors.control.code_updates import restart_frozen
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.snapshot import site_folders
from tokenmill.executors.launch import Executor
from tokenmill.executors.references.named_files import load_hardware, named_files
from tokenmill.executors.sites import command_line, gpus
from tokenmill.executors.sites.site import DefaultSite, Site, site_file_values
from tokenmill.executors.sites.user_settings import with_user_settings
from tokenmill.executors.task_process import redactor
from tokenmill.executors.waiting.dependency import parse_dependency, read_open_dependency, set_dependency
from tokenmill.operations.cost import Prices, record_prices
from tokenmill.recipes.loading import locate_site
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.secrets import Redactor
from tokenmill.run_folder.secrets.declared import run_redactor

_SLURM = "slurm"
_EXECUTORS = {
    "local": "tokenmill.backends.local:LocalExecutor",
    "processes": "tokenmill.backends.processes:ProcessesExecutor",
    "mpi": "tokenmill.backends.mpi.executor:MpiExecutor",
    "torchrun": "tokenmill.backends.torchrun:TorchrunExecutor",
    _SLURM: "tokenmill.backends.slurm.executor:SlurmExecutor",
    "allocation": "tokenmill.backends.slurm.allocation.executor:AllocationExecutor",
}
"""The class of each executor, which is imported only if it is chosen."""


@dataclass(frozen=True, kw_only=True)
class SbatchOptions:
    """Options of ``sbatch`` for all jobs of a run. An empty string removes the run's saved value."""

    account: Annotated[
        str | None,
        typer.Option("--account", "-A", metavar="NAME", help="SLURM account to charge for all jobs."),
    ] = None
    partition: Annotated[
        str | None,
        typer.Option(
            "--partition", "-p", metavar="NAME", help="SLURM partition of all jobs, with or without GPUs."
        ),
    ] = None
    qos: Annotated[
        str | None, typer.Option("--qos", "-q", metavar="NAME", help="SLURM quality of service of all jobs.")
    ] = None
    constraint: Annotated[
        str | None,
        typer.Option(
            "--constraint", "-C", metavar="FEATURES", help="Node features that all SLURM jobs need."
        ),
    ] = None
    reservation: Annotated[
        str | None,
        typer.Option("--reservation", metavar="NAME", help="SLURM reservation in which all jobs run."),
    ] = None
    gpu_type: Annotated[
        str | None, typer.Option("--gpu-type", metavar="NAME", help="SLURM's name of the GPUs, such as a100.")
    ] = None
    exclude: Annotated[
        str | None, typer.Option("--exclude", "-x", metavar="NODES", help="Nodes that no SLURM job may use.")
    ] = None
    nodelist: Annotated[
        str | None, typer.Option("--nodelist", metavar="NODES", help="Nodes that each SLURM job asks for.")
    ] = None
    begin: Annotated[
        str | None,
        typer.Option("--begin", metavar="TIME", help="Earliest start on SLURM, such as 22:00 or now+2hours."),
    ] = None
    mail_user: Annotated[
        str | None, typer.Option("--mail-user", metavar="ADDRESS", help="Recipient of SLURM's emails.")
    ] = None
    mail_type: Annotated[
        str | None,
        typer.Option(
            "--mail-type", metavar="EVENTS", help="Events of each job that SLURM mails, such as END,FAIL."
        ),
    ] = None
    exclusive: Annotated[
        bool | None, typer.Option("--exclusive/--no-exclusive", help="Give each SLURM job whole nodes.")
    ] = None

    def __post_init__(self) -> None:
        # Turn a relative time into an absolute one now, so that later submissions use the same time.
        if self.begin:
            object.__setattr__(self, "begin", command_line.pin_time(self.begin) or self.begin)

    @property
    def hardware_name(self) -> str:
        """Name of the hardware description that matches ``--gpu-type`` or ``--constraint``, or empty."""
        known_names = named_files("configs/hardware")
        return gpus.name_requested_gpu(self.gpu_type or "", self.constraint or "", known_names)

    def assume_hardware(self, recipe: Recipe) -> Recipe:
        """Return the recipe with its GPU jobs planned for the GPU type that these options request."""
        if self.hardware_name and any(job.resources.mean_gpus for job in recipe.jobs):
            return replace(recipe, hardware=load_hardware(self.hardware_name))
        return recipe

    @property
    def sbatch_options(self) -> dict[str, Any]:
        """The options that are given, by name."""
        values = {item.name: getattr(self, item.name) for item in fields(SbatchOptions)}
        return {name: value for name, value in values.items() if value is not None}


@dataclass(frozen=True, kw_only=True)
class PlacementOptions(SbatchOptions):
    """Options that select the executor."""

    executor: Annotated[
        str,
        typer.Option(
            "--executor",
            metavar="NAME",
            help=f"Where tasks run: {', '.join(_EXECUTORS)}, or your own class's dotted name. "
            f"{DRY_RUN} runs nothing. Default: slurm with --site or an option of SLURM, else processes.",
        ),
    ] = ""
    site: Annotated[
        str,
        typer.Option(
            "--site",
            metavar="NAME",
            help="Run on the SLURM cluster of this site: a file, or a name in slurm/.",
        ),
    ] = ""
    workers: Annotated[
        int,
        typer.Option(
            "--workers", metavar="N", min=0, help="Maximum processes or MPI ranks; 0: one per core."
        ),
    ] = 0
    requeue: Annotated[
        bool | None,
        typer.Option(
            "--requeue/--no-requeue",
            help="With --executor allocation, requeue the SLURM job when its time runs out after progress.",
        ),
    ] = None
    batch_script: Annotated[
        str | None,
        typer.Option(
            "--batch-script",
            metavar="FILE",
            help='With --executor allocation, the script that holds this command: "$0". A dry run checks its '
            "#SBATCH lines, and plans for their allocation.",
        ),
    ] = None
    sbatch_args: Annotated[
        str | None,
        typer.Option(
            "--sbatch-args",
            metavar="TEXT",
            help='For a dry run with --batch-script, the options for sbatch, such as "-p gpu -N 8".',
        ),
    ] = None
    dependency: Annotated[
        str | None,
        typer.Option(
            "--dependency",
            "-d",
            metavar="TYPE:ID",
            help="Start after other SLURM jobs or runs, as in afterok:1234 or afterok:runs/data.",
        ),
    ] = None

    def __post_init__(self) -> None:
        super().__post_init__()
        # The parser and ``build_options`` turn this name into a dry run. A caller that skipped that step
        # would really run the jobs.
        if self.executor == DRY_RUN:
            raise ConfigError(
                "dry-run is not an executor, and cannot be used here",
                where=f"executor={DRY_RUN!r}",
                expected=", ".join(_EXECUTORS),
                fix="call tokenmill.plan(...), which runs nothing",
            )

    @property
    def is_given(self) -> bool:
        """Whether an option says where the jobs run."""
        return bool(self.executor or self.site or self.sbatch_options or self.dependency)

    @property
    def executor_name(self) -> str:
        """The executor that is named, or that the other options imply."""
        return self.executor or (_SLURM if self.is_given else ProcessesExecutor.name)


def executor_class(name: str) -> Any:
    """Return the class of a built-in executor, or of a custom one by its dotted name.

    Raises:
        ConfigError: there is no such executor.
    """
    name = name or "processes"
    if "." in name:
        return import_custom(name, "class", "--executor")
    if name not in _EXECUTORS:
        raise unknown("executor", name, [*_EXECUTORS, DRY_RUN], "--executor")
    return pkgutil.resolve_name(_EXECUTORS[name])


def make_executor(
    placement: PlacementOptions, run_dir: str = "", *, only_look: bool = False, needs_site: bool = True
) -> Executor:
    """Create the executor that the options select.

    The parameters of the executor's constructor determine which options it accepts.

    Args:
        placement: the options.
        run_dir: folder of the run, for its saved dependency and the rendezvous of torchrun's ranks.
        only_look: nothing will be submitted, so the scheduler's programs may be missing.
        needs_site: if False, a site that cannot be read, such as a colleague's, is replaced by an empty one.

    Raises:
        ConfigError: the executor or the site is unknown, or the executor does not have a given option, or
            cannot wait for the run's dependency.
        SubmissionError: the slurm executor lacks SLURM's programs, or the mpi executor an MPI library.
        MissingExtraError: the mpi executor lacks mpi4py.
    """
    name = placement.executor_name
    cls = executor_class(name)
    parameters = inspect.signature(cls).parameters
    _check_options(placement, cls)
    _check_requeue(placement, cls)
    _check_batch_script(placement, cls)
    if run_dir:
        _check_saved_dependency(placement, run_dir)
    system.allow_usual_open_files()  # tasks inherit the limit
    # The executor gets only those of these arguments that its constructor declares.
    offered: dict[str, Any] = {"only_look": only_look, "run_url": storage.absolute(run_dir)}
    offered["requeue"] = bool(placement.requeue)
    offered["batch_script"] = placement.batch_script or ""
    offered["sbatch_args"] = placement.sbatch_args or ""
    if placement.workers or _is_required(parameters.get("workers")):
        offered["workers"] = placement.workers or system.count_cores()
    if placement.site or _is_required(parameters.get("site")):
        offered["site"] = _load_site(placement, needs_site=needs_site)
    executor = _construct(cls, name, {key: value for key, value in offered.items() if key in parameters})
    adapter = ExecutorAdapter(executor)
    if needs_site and placement.site and adapter.limit_policy:
        adapter.limit_policy.site_file = locate_site(placement.site)
    adapter.check()
    return executor


def make_idle_executor(placement: PlacementOptions) -> Executor:
    """Create the executor for a command that starts no task, and so needs no SLURM allocation."""
    return make_executor(placement, only_look=placement.executor == "allocation")


def _is_required(parameter: inspect.Parameter | None) -> bool:
    return parameter is not None and parameter.default is parameter.empty


def _takes_option(cls: Any, option: str) -> bool:
    if option in SbatchOptions.__annotations__ or option == "dependency":
        # The first comparison saves a local run the time of importing the SLURM backend.
        return cls is not ProcessesExecutor and issubclass(cls, executor_class(_SLURM))
    return option in inspect.signature(cls).parameters


def uses_sbatch(placement: PlacementOptions) -> bool:
    """Return whether the chosen executor, which may be a custom one, takes the options of ``sbatch``."""
    return _takes_option(executor_class(placement.executor_name), "partition")


def _list_specific_options(placement: PlacementOptions) -> list[str]:
    """Return the names of the given options that only some executors have."""
    names = [name for name in ("site", "workers", "dependency") if getattr(placement, name)]
    return [*names, *placement.sbatch_options]


def _as_flag(option: str) -> str:
    """Return an option's name as a command-line flag."""
    return f"--{option.replace('_', '-')}"


def _check_options(placement: PlacementOptions, cls: Any) -> None:
    for option in _list_specific_options(placement):
        if not _takes_option(cls, option):
            supporting_executors = [key for key in _EXECUTORS if _takes_option(executor_class(key), option)]
            raise ConfigError(
                f"this executor has no option {_as_flag(option)}",
                where=_as_flag(option),
                expected=f"--executor {' or '.join(supporting_executors)}",
                got=f"--executor {placement.executor_name}",
            )
    for option, value in placement.sbatch_options.items():
        # If a value is missing, the parser takes the next option as the value. And a line break would end an
        # #SBATCH line.
        if str(value).startswith(("-", "=")) or not str(value).isprintable():
            fix = "to print less, write --quiet; -q is --qos, as for sbatch" if option == "qos" else ""
            raise ConfigError(
                f"{_as_flag(option)} needs a name",
                where=_as_flag(option),
                expected=f"{_as_flag(option)} NAME",
                got=repr(value),
                fix=fix,
            )
    parse_dependency(placement.dependency or "")
    if placement.begin and not command_line.pin_time(placement.begin):
        expected = "HH:MM, YYYY-MM-DD[THH:MM], now+2hours, noon, midnight or tomorrow"
        raise ConfigError(
            "the value is not a time in a supported format",
            where="--begin",
            expected=expected,
            got=placement.begin,
        )


def _check_saved_dependency(placement: PlacementOptions, run_dir: str) -> None:
    """Refuse an executor that would start the run although it still waits for other jobs or runs."""
    dependency = read_open_dependency(storage.absolute(run_dir))
    if placement.dependency is None and dependency and str(dependency) and not uses_sbatch(placement):
        raise ConfigError(
            "the run has a dependency that is not yet fulfilled, and only SLURM can wait for it",
            where=f"--executor {placement.executor_name}",
            got=str(dependency),
            fix="omit --executor, or start the run at once by adding --dependency ''",
        )


def _check_requeue(placement: PlacementOptions, cls: Any) -> None:
    """Warn about or refuse ``--requeue`` if the executor does not have that option.

    Users may know the flag from ``sbatch``, so the message says what happens instead.
    """
    if placement.requeue is None or _takes_option(cls, "requeue"):
        return
    if not uses_sbatch(placement):
        if placement.requeue:
            warn_once(
                f"--requeue has no effect with --executor {placement.executor_name}; "
                "only --executor allocation requeues its own SLURM job"
            )
        return
    fact = "on SLURM, a run is resubmitted after time limits, preemptions and lost nodes"
    if not placement.requeue:
        raise ConfigError(f"--no-requeue is not possible: {fact}", where="--no-requeue", fix="omit this flag")
    warn_once(f"--requeue is not needed: {fact}")


def read_header_nodes(placement: PlacementOptions, site: Site) -> list[AllocatedNode]:
    """Return the nodes that ``--batch-script`` asks for, for an executor that has no allocation."""
    from tokenmill.backends.slurm.header import reading, request  # deferred: a local run needs no SLURM code

    header = reading.read_header(placement.batch_script or "", placement.sbatch_args or "")
    wanted = request.read_request(header, max_node_gpus=site.for_kind(has_gpus=True).gpus_per_node)
    if wanted.has_guessed_nodes:
        print_warning(f"warning: {header.path}: {request.GUESSED_NODES_WARNING}")
    return [AllocatedNode(gpus=wanted.gpus, memory_bytes=wanted.memory_bytes or 0)] * wanted.num_nodes


def read_node_range(placement: PlacementOptions, *, is_submitted: bool) -> tuple[int, int] | None:
    """Return the ends of the range of nodes that the batch script has asked SLURM for, if it has."""
    from tokenmill.backends.slurm.header import node_range  # deferred: a local run needs no SLURM code

    return node_range.find_node_range(
        placement.batch_script or "", placement.sbatch_args or "", is_submitted=is_submitted
    )


def load_gpu_site(placement: PlacementOptions) -> Site | None:
    """Return the placement's site, with the partition, constraint and GPU type of its batch script."""
    if placement.executor != "allocation" or not placement.batch_script:
        return load_placed_site(placement)
    from tokenmill.backends.slurm.header import reading, request  # deferred: a local run needs no SLURM code

    try:
        header = reading.read_header(placement.batch_script, placement.sbatch_args or "")
    except ConfigError:  # a dry run reports this with its other checks, and a real run needs no header
        return load_placed_site(placement)
    choice: dict[str, Any] = request.read_node_choice(header)
    return load_placed_site(replace(placement, **choice))


def _check_batch_script(placement: PlacementOptions, cls: Any) -> None:
    if placement.sbatch_args and not placement.batch_script:
        raise ConfigError(
            "--sbatch-args needs the script that sbatch would submit",
            where="--sbatch-args",
            fix="add --batch-script FILE; to let tokenmill submit, use flags such as --partition instead",
        )
    # A launcher always passes the option, even if its user chooses another executor.
    if placement.batch_script and not _takes_option(cls, "batch_script"):
        warn_once(
            f"the #SBATCH lines of {placement.batch_script} are not checked, since --executor "
            f"{placement.executor_name} does not use their allocation; "
            "only --fill-allocation reads their sizes"
        )


def load_placed_site(placement: PlacementOptions) -> Site | None:
    """Return the site that the options name, with the options of ``sbatch`` applied.

    Returns None if the options do not select a cluster. SLURM without a site file gets a site that leaves all
    choices to the cluster.

    Raises:
        ConfigError: the site does not exist, or its file is invalid.
    """
    if not (placement.site or placement.sbatch_options or placement.executor_name == _SLURM):
        return None
    if placement.site:
        site = recipes.load_site(placement.site)
    else:  # keep PYTHONPATH, since packages from `module load` or pip's --target are not in the frozen code
        site = DefaultSite(name="default", environment=("PYTHONPATH",))
    return command_line.with_options(site, _select_set_options(placement))


def _select_set_options(placement: PlacementOptions) -> dict[str, Any]:
    """Return the given options of ``sbatch``, without those that an empty string has removed.

    False is kept, so that it can override a site's flag.
    """
    return {name: value for name, value in placement.sbatch_options.items() if value != ""}


def _load_site(placement: PlacementOptions, *, needs_site: bool) -> Site:
    try:
        site = load_placed_site(placement)
        if site is None:
            what = f"the {placement.executor} executor needs a site"
            fix = "`tokenmill site mine --probe`, then --site mine; to plan without a cluster, --site example"
            raise ConfigError(what, where="--site", fix=fix)
        return with_user_settings(site)
    except TokenmillError:
        if needs_site:
            raise
        return Site(name="")


def _construct(cls: Any, name: str, arguments: Mapping[str, Any]) -> Executor:
    """Instantiate an executor class. Raises ConfigError if it does not follow the ``Executor`` protocol."""
    where = f"--executor {name}, {inspect.getsourcefile(cls)}"
    try:
        inspect.signature(cls).bind(**arguments)
    except TypeError as error:
        expected = "a constructor that requires no parameters other than site, workers, run_url and only_look"
        raise ConfigError(
            "the executor's constructor does not accept tokenmill's arguments",
            where=where,
            expected=expected,
            got=str(error),
        ) from error
    executor: Executor = cls(**arguments)
    members = [*Executor.__annotations__, *(key for key in vars(Executor) if not key.startswith("_"))]
    if missing := [member for member in members if not hasattr(executor, member)]:
        raise ConfigError(
            f"the executor lacks {', '.join(missing)}",
            where=where,
            expected="the attributes and methods of tokenmill.executors.launch.Executor",
        )
    return executor


def site_of(executor: Executor) -> Site:
    """Return an executor's site, or an empty site if it has none."""
    return ExecutorAdapter(executor).site or Site(name="")


def find_user_modules(placement: PlacementOptions) -> UserModules:
    """Return the user's modules as jobs would import them under the chosen executor and site."""
    site = load_placed_site(placement) if placement.executor_name == _SLURM else None
    return UserModules(site_folders(site) if site else [])


def redactor_of(run_dir: str) -> Redactor:
    """Return a redactor for the run's readable secrets and for the secrets in this process's environment."""
    return redactor() | run_redactor(run_dir)


def _placement_url(run_dir: str) -> str:
    return storage.join(run_dir, "placement.json")


def save_placement(run_dir: str, placement: PlacementOptions) -> None:
    """Save the options and the site's prices in the run folder, for later commands."""
    site_url = storage.absolute(recipes.find("site", placement.site, "slurm")) if placement.site else ""
    if storage.exists(_placement_url(run_dir)):
        _warn_of_queued_jobs(run_dir, placement)
    _save_sbatch_options(run_dir, placement)
    if placement.dependency is not None:  # without the option, a run keeps its dependency
        set_dependency(run_dir, placement.dependency)
    value = {"executor": placement.executor_name, "site": site_url, "workers": placement.workers}
    storage.write_atomic(_placement_url(run_dir), storage.dump_json(value))
    if site_url:
        loaded_site = recipes.load_site(site_url)
        prices = Prices(core_hour=loaded_site.core_hour_cost, gpu_hour=loaded_site.gpu_hour_cost)
        record_prices(run_dir, prices)
        storage.write_atomic(_site_copy(run_dir, site_url), _site_without_webhooks(site_url, loaded_site))


def _sbatch_options_url(run_dir: str) -> str:
    """Return the URL of the run's saved options of ``sbatch``.

    They have their own file, since older frozen code refuses new keys in placement.json.
    """
    return storage.join(run_dir, "code", "site", "sbatch_options.json")


def _read_sbatch_options(run_dir: str) -> dict[str, Any]:
    url = _sbatch_options_url(run_dir)
    return build(SbatchOptions, storage.read_json(url), url).sbatch_options if storage.exists(url) else {}


def _save_sbatch_options(run_dir: str, placement: PlacementOptions) -> None:
    url = _sbatch_options_url(run_dir)
    options = _select_set_options(placement)
    if options or storage.exists(url):
        storage.write_atomic(url, storage.dump_json(options))


def _site_without_webhooks(url: str, site: Site) -> bytes:
    """Return the content for the run's copy of a site file, with each webhook URL replaced by a variable."""
    targets = tuple(
        f"env:SITE_WEBHOOK_{number}" if storage.is_web(target) else target
        for number, target in enumerate(site.notify, 1)
    )
    if targets == site.notify:
        return storage.read_bytes(url)
    return yaml.safe_dump(site_file_values(replace(site, notify=targets)), sort_keys=False).encode()


def _site_copy(run_dir: str, site: str) -> str:
    """Return the URL of the run's copy of a site file. It keeps the file's name, which may name the site."""
    return storage.join(run_dir, "code", "site", os.path.basename(site))


def load_placement(run_dir: str, placement: PlacementOptions) -> PlacementOptions:
    """Return the run's saved executor options, overridden by ``placement``, for creating the executor.

    Unlike ``read_placement``, this asks the user to trust the run if it has saved a custom executor, since
    that class will be imported.
    """
    chosen = read_placement(run_dir, placement)
    if "." in chosen.executor and not placement.executor:
        confirm_run(run_dir)
        return _imply_slurm(chosen, placement)
    return chosen


def read_placement(run_dir: str, placement: PlacementOptions) -> PlacementOptions:
    """Return the run's saved executor, site and ``sbatch`` options, overridden by those in ``placement``.

    An explicit ``--executor`` discards the saved options, except that a run which stays on SLURM keeps its
    site and its options of ``sbatch``.
    """
    if placement.executor not in ("", _SLURM) or not storage.exists(_placement_url(run_dir)):
        return placement
    options = _read_sbatch_options(run_dir) | placement.sbatch_options
    if placement.executor and placement.site:
        return replace(placement, **options)
    saved_url = _placement_url(run_dir)
    saved = build(PlacementOptions, storage.read_json(saved_url), saved_url)
    uses_saved_local_site = saved.site and storage.is_local(saved.site) and not placement.site
    if uses_saved_local_site and not os.access(saved.site, os.R_OK):
        copy = _site_copy(run_dir, saved.site)
        if storage.exists(copy):  # the site's checkout may have been deleted, or belong to a colleague
            warn_once(f"the site {saved.site} cannot be read, and the run's copy is used: {copy}")
            saved = replace(saved, site=copy)
    if placement.executor:
        return replace(placement, site=saved.site, **options)
    chosen = replace(
        saved,
        site=placement.site or saved.site,
        workers=placement.workers or saved.workers,
        requeue=placement.requeue,  # it is never saved, since it belongs to one batch script
        batch_script=placement.batch_script,
        sbatch_args=placement.sbatch_args,
        dependency=placement.dependency,  # it is saved in a separate file
        **options,
    )
    # A custom executor's class must not be imported here, before the user has trusted the run.
    is_custom = "." in chosen.executor
    return chosen if is_custom else _imply_slurm(chosen, placement)


def _imply_slurm(chosen: PlacementOptions, given: PlacementOptions) -> PlacementOptions:
    """Move a run to SLURM if its saved executor has no use for the given site or options of ``sbatch``."""
    options = _list_specific_options(replace(given, workers=0))
    if all(_takes_option(executor_class(chosen.executor), option) for option in options):
        return chosen
    return replace(chosen, executor=_SLURM, workers=given.workers)


def use_frozen_code(run_dir: str, placement: PlacementOptions, command: str) -> None:
    """Restart the command under the run's snapshot of the code, if the run is on SLURM.

    Nothing happens if this process already uses that snapshot.
    """
    if placement.site:
        # Pass the absolute path, since the site may be a file in the checkout that the frozen code cannot
        # find.
        site = storage.absolute(recipes.find("site", placement.site, "slurm"))
        restart_frozen(run_dir, command, ["--site", site])
    elif placement.sbatch_options or placement.executor_name == _SLURM:
        restart_frozen(run_dir, command)


def _warn_of_queued_jobs(run_dir: str, placement: PlacementOptions) -> None:
    """Warn that changed options of ``sbatch`` do not apply to jobs that are already submitted."""
    if placement.executor_name != _SLURM:
        return
    old = _read_sbatch_options(run_dir)
    new = _select_set_options(placement)
    if changed := sorted({_as_flag(name) for name, _ in old.items() ^ new.items()}):
        run = shlex.quote(run_dir)
        warn_once(
            f"the change of {', '.join(changed)} applies to jobs that are submitted from now on. "
            f"To move any that are still queued: tokenmill cancel {run}; tokenmill resume {run}"
        )


def find_unexported(site: Site, names: set[str]) -> set[str]:
    """Return the environment variables among ``names`` that a site's batch jobs do not inherit."""
    from tokenmill.backends.slurm.scripts.script import exported  # deferred: only runs on SLURM need it

    passed = str(site.flags.get("export") or exported(site)).split(",")
    if "ALL" in passed:
        return set()
    return names - {*passed, *site.variables, *site.secrets}
