"""The steps of a run: load the recipe, create the executor, drive the run, and print the results.

``tokenmill run`` and the Python function ``tokenmill.run`` go through ``load_run``, ``start_run`` and
``drive_run``. The command ``resume`` enters at ``start_run``, and ``drive`` at ``drive_run``. To *drive* a
run is to start its tasks and watch them, which ``executors.control.driver`` does.
"""

import contextlib
import shlex
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Annotated, ClassVar

import typer

from tokenmill import recipes, storage
from tokenmill.api.admission import AdmissionOptions, check_run, enforce_check
from tokenmill.api.changes import changed_jobs
from tokenmill.api.estimates import (
    HardwareOption,
    check_estimates,
    estimate_later_pretrainings,
    fit_recipe,
    preview_controller,
)
from tokenmill.api.hardware import (
    refresh_site_hardware,
    with_budget_hardware,
    with_placed_hardware,
    with_run_hardware,
)
from tokenmill.api.launcher_commands import CommandStart, is_first_after_requeue, record_start
from tokenmill.api.model_servers import follow_served_models
from tokenmill.api.notifications import (
    Notifier,
    NotifyOptions,
    check_targets,
    refuse_unsaved_targets,
    save_notify_options,
    warn_if_detached,
)
from tokenmill.api.options import (
    ControllerOption,
    DetachOption,
    DetailsOption,
    Output,
    SmokeTestOption,
    output_of_function,
    print_warning,
    stdout_to_stderr,
)
from tokenmill.api.placement import (
    PlacementOptions,
    find_user_modules,
    make_executor,
    save_placement,
    site_of,
)
from tokenmill.api.plan_view import PlanView, RunPlan, show_plan
from tokenmill.api.preparing import prepare_run
from tokenmill.api.resuming.branch_options import BranchOptions
from tokenmill.api.resuming.request import Resumption, continue_trainings
from tokenmill.api.resuming.starts import describe_branches, describe_training_starts
from tokenmill.api.run_notices import (
    announce_dependency,
    print_outlook,
    print_stops,
    warn_of_fabric_settings,
    warn_of_paused_evaluations,
    warn_of_stale_modules,
)
from tokenmill.api.run_secrets import with_secrets
from tokenmill.api.saved_command import (
    SavedCommand,
    describe_command,
    load_for_run,
    read_command,
    read_moved_command,
    save_command,
)
from tokenmill.api.threads import choose_threads, describe_excess_threads, with_threads
from tokenmill.api.tuning.converted import has_converted_chat_model
from tokenmill.api.used_weights import print_commits
from tokenmill.backends.controllers import (
    check_kind,
    hand_over,
    leave_gate,
    nodes_can_submit,
    offer_outcome_job,
)
from tokenmill.backends.queues import list_waiting_launchers
from tokenmill.backends.stopping import interruptible
from tokenmill.backends.torchrun import TorchrunExecutor
from tokenmill.base import environment
from tokenmill.base.environment import count_free_cores
from tokenmill.config.yaml_values import parse_overrides
from tokenmill.errors import ConfigError, JobError, StorageError, TokenmillError
from tokenmill.executors import task_process
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.capabilities import Promise
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.control.polling import DriverScope, RunObserver
from tokenmill.executors.control.trust import confirm_run, is_at_terminal
from tokenmill.executors.frozen.snapshot import read_frozen
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.estimate import JobEstimate
from tokenmill.executors.references.edits import (
    EditOptions,
    follow_edits,
    refuse_costly_restart,
    with_recorded_edits,
)
from tokenmill.executors.refusals import RunCheck
from tokenmill.executors.run_state import JobStatus
from tokenmill.executors.sites import fabric_settings
from tokenmill.executors.waiting.episodes import list_episodes
from tokenmill.operations import report as reports
from tokenmill.operations.billing.text import print_bill
from tokenmill.operations.lost_documents import find_loss
from tokenmill.operations.planning.needs import estimate_seconds
from tokenmill.operations.planning.planned_times import save_planned_seconds
from tokenmill.operations.progress import progress
from tokenmill.operations.results import print_next, print_results, results_of
from tokenmill.operations.run_summary import print_summary
from tokenmill.operations.tables import print_completion, print_views
from tokenmill.operations.watch import JobView, Watcher, plain
from tokenmill.recipes.loading import describe_conflicts
from tokenmill.recipes.lost_results import refuse_lost_results
from tokenmill.recipes.read_checkpoints import refuse_outdated_checkpoints
from tokenmill.run_folder.changes import collect_kept_work
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.output_request import OutputRequest, save_output_request
from tokenmill.run_folder.quota.full import full_disk_error
from tokenmill.run_folder.quota.intermediates import releases, with_release
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.secrets.declared import describe_webhooks, recipe_redactor
from tokenmill.run_folder.secrets.streams import hide_in_streams
from tokenmill.run_folder.subscriptions import FOLLOWING_ROLE, find_following

ReleaseOption = Annotated[
    bool,
    typer.Option(
        "--release",
        help="Save disk space: store no rejected documents, and delete other intermediate data "
        "once the jobs that read it are complete.",
    ),
]
KeepOption = Annotated[
    bool,
    typer.Option(
        "--keep-old-inputs",
        help="Keep the finished work even though input rows, a model or your code have changed.",
    ),
]
NewInputsOption = Annotated[
    bool,
    typer.Option(
        "--use-new-inputs",
        help="If input rows, a model or your code have changed, restart the affected jobs from the "
        "beginning, even an unfinished training job, a large job or a script.",
    ),
]


@dataclass(frozen=True, kw_only=True)
class RunMode:
    """Options that say whether and where the driver runs, and how changed inputs are handled."""

    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan and stop.")] = False
    smoke_test: SmokeTestOption = False
    detach: DetachOption = False
    controller: ControllerOption = "process"
    hardware: HardwareOption = ""
    release: ReleaseOption = False
    keep_old_inputs: KeepOption = False
    use_new_inputs: NewInputsOption = False
    details: DetailsOption = False
    offers_outcome_job: ClassVar[bool] = True
    """Whether a detached run gets a SLURM job for which the user's own jobs can wait."""

    def __post_init__(self) -> None:
        # For the real run folder and the cluster, a smoke test is a dry run: it only checks them.
        if self.smoke_test:
            object.__setattr__(self, "dry_run", True)

    @classmethod
    def from_options(cls, options: object) -> "RunMode":
        """Return the mode of a command whose own options include some of these, under the same names."""
        names = [option.name for option in fields(cls) if hasattr(options, option.name)]
        return cls(**{name: getattr(options, name) for name in names})

    def build_admission_options(self, placement: PlacementOptions) -> AdmissionOptions:
        """Return the options that the checks before a run depend on."""
        return AdmissionOptions(
            detach=self.detach, controller=self.controller, dependency=placement.dependency or ""
        )


@dataclass(frozen=True, kw_only=True)
class RecipeRun:
    """A loaded recipe and the folder of its run."""

    recipe: Recipe
    run_dir: str
    file: str = ""
    """File or name of the recipe. Empty if the recipe was built in code."""
    overrides: tuple[str, ...] = ()
    """The ``--set`` arguments that the recipe was loaded with."""
    command: SavedCommand | None = None
    """The command to save with the run. ``resume --set`` later adds overrides to it."""
    is_recorded: bool = False
    """Whether the recipe was read from the run's own record, and so is already checked and estimated."""
    is_filled: bool = False
    """Whether ``run --fill-allocation`` chose the numbers of ranks.

    A change of those numbers must not make a training job start over.
    """
    is_smoke_test: bool = False
    """Whether the dry run is the first step of the smoke test of a script or a map."""
    keeps_code: bool = False
    """On SLURM, whether to continue with the snapshot of the code that the run already has."""
    shares_cores: bool = False
    """For a recipe without a file, whether its jobs that run a model get a share of the cores as threads."""
    retry_failed: bool = False
    """Whether to take the quarantined shards out of quarantine and try them again."""
    shows_results: bool = True
    """Whether to print the jobs and results at the end. They are always printed after an error."""
    shows_changes: bool = True
    """Whether to print how the configs differ from the last start, and to react to edits of user code.

    Maps and scripts turn this off, since they have their own rules for both.
    """
    resumption: Resumption | None = None
    """The request of ``resume`` to continue training jobs whose options have changed, if any."""
    scope: DriverScope = field(default_factory=DriverScope)
    executor: Executor | None = None
    """An existing executor to reuse, if the caller keeps one for several starts."""
    check: RunCheck | None = None
    """The findings of ``check_run``, if the caller has needed them earlier. SLURM is then not asked again."""
    output_request: OutputRequest | None = None
    start: CommandStart | None = None
    """The command line, for commands that must recognize themselves after a requeue."""


def load_run(
    recipe: str,
    run_dir: str,
    overrides: Sequence[str],
    mode: RunMode,
    output: Output,
    *,
    is_filled: bool = False,
    placement: PlacementOptions | None = None,
) -> RecipeRun:
    """Load a recipe for a run folder, and print notes about side effects of the overrides.

    ``is_filled`` says whether ``run --fill-allocation`` chose the numbers of ranks. The site of ``placement``
    gives a budget its hardware.
    """
    placement = placement or PlacementOptions()
    full_overrides = with_budget_hardware(recipe, overrides, placement, mode.hardware, run_dir)
    size_overrides = (
        _keep_finished_sizes(recipe, run_dir, full_overrides) if is_filled and is_run(run_dir) else ()
    )
    command = describe_command(recipe, [*full_overrides, *size_overrides])
    if not mode.keep_old_inputs:
        refuse_outdated_checkpoints(parse_overrides(command.overrides), run_dir)
    loaded = load_for_run(recipe, command.overrides, run_dir, may_omit_robots=mode.keep_old_inputs)
    loaded = releasing(loaded) if mode.release else loaded
    is_launcher = bool(placement.batch_script or placement.requeue)
    for line in describe_conflicts(recipe, full_overrides, is_launcher=is_launcher):
        print(f"warning: {line}", file=sys.stderr)
    if not output.quiet and not output.json:
        for line in recipes.replaced_mappings(recipe, overrides):
            print(line, file=sys.stderr)
    return RecipeRun(
        recipe=loaded,
        file=recipe,
        run_dir=run_dir,
        overrides=command.overrides,
        command=command,
        is_filled=is_filled,
    )


def _keep_finished_sizes(recipe: str, run_dir: str, overrides: Sequence[str]) -> Sequence[str]:
    """Return the overrides that undo ``--fill-allocation`` for a run's finished training jobs."""
    from tokenmill.api.resuming.filling import keep_finished_sizes  # deferred: it imports the trainers

    run_url = storage.absolute(run_dir)
    command = describe_command(recipe, overrides)
    filled = load_for_run(recipe, command.overrides, run_dir)
    return keep_finished_sizes(with_recorded_edits(filled, run_url), run_url)


def start_run(
    run: RecipeRun, mode: RunMode, placement: PlacementOptions, notify_options: NotifyOptions, output: Output
) -> RunPlan | None:
    """Check a loaded recipe against its inputs and its executor, then drive it or show its plan.

    Returns the plan of a dry run.
    """
    if not _follows_training(run.recipe):
        _refuse_replacing_follower(run.run_dir)
        return _start_run(run, mode, placement, notify_options, output)
    from tokenmill.api.following import RunFollower  # deferred: it imports the evaluation

    with RunFollower(run.run_dir).starting(run.recipe, is_dry_run=mode.dry_run) as first_round:
        # The jobs change in every round, so the changes are not printed.
        run = replace(run, recipe=first_round, shows_changes=False)
        return _start_run(run, mode, placement, notify_options, output)


def _follows_training(recipe: Recipe) -> bool:
    return any(job.kind.role == FOLLOWING_ROLE for job in recipe.jobs)


def _refuse_replacing_follower(run_dir: str) -> None:
    """Raise ConfigError if the run follows a training, since only its recipe lists the scored checkpoints."""
    try:
        following = find_following(storage.absolute(run_dir))
    except TokenmillError:  # a damaged record has no list to lose
        return
    if following is not None:
        raise ConfigError(
            "this run follows a training, and another command would drop the scores of deleted checkpoints",
            where=run_dir,
            fix=f"choose another --run-dir, or type: tokenmill resume {shlex.quote(run_dir)}",
        )


def _start_run(
    run: RecipeRun, mode: RunMode, placement: PlacementOptions, notify_options: NotifyOptions, output: Output
) -> RunPlan | None:
    # Compare the recipe with the state of the run folder, and say what has changed.
    run = _follow_changes(run, mode, placement)
    run_dir = run.run_dir
    # A requeued batch script runs all its commands again, including those that it had finished.
    if _is_superseded(run, placement):
        return None
    changes = _print_changes(run)
    executor = _make_checked_executor(run, mode, placement)
    detach = mode.detach or mode.controller != "process"
    if detach:
        refuse_unsaved_targets(notify_options)
    # Fit the recipe to the hardware and the free cores. A dry run ends after this step.
    loaded = run.recipe
    estimates: dict[str, JobEstimate] = {}
    if run.is_recorded:
        loaded = refresh_site_hardware(loaded, placement)
        if mode.dry_run:
            loaded = with_run_hardware(loaded, mode.hardware, run_dir)
    else:
        loaded = with_placed_hardware(loaded, placement)
        loaded, estimates = fit_recipe(loaded, run.file, run_dir, mode.hardware, run.overrides)
    loaded = _with_cpu_threads(loaded, run, executor, placement)
    if run.file or run.is_recorded:  # evaluate has no file, and names the weights itself
        print_commits(loaded, run_dir, output)
    warn_of_fabric_settings(loaded, run_dir, executor)
    warn_of_paused_evaluations(loaded, run_dir)
    admission_options = replace(
        mode.build_admission_options(placement),
        is_smoke_test=mode.smoke_test or run.is_smoke_test,
        retry_failed=run.retry_failed,
    )
    if mode.dry_run:
        return _show_dry_run(
            replace(run, recipe=loaded), mode, executor, notify_options, output, admission_options
        )
    # Make the remaining checks and download what is needed, before any task starts.
    confirm_run(run_dir)
    if not run.is_recorded:
        check_estimates(estimates)
        print_outlook(loaded, estimates, output)
    check = run.check or check_run(loaded, run_dir, executor, admission_options, is_dry_run=False)
    enforce_check(check, loaded, run_dir, executor)
    policy = ExecutorAdapter(executor).limit_policy
    if policy and detach and nodes_can_submit(executor):
        policy.keeps_slot = True  # for the controller that continues the run
    loaded = prepare_run(loaded, run_dir, executor, is_recorded=run.is_recorded)
    if mode.detach and mode.controller == "process":
        warn_if_detached(notify_options, executor)
    driver_arguments = DriverArguments(
        recipe=with_secrets(loaded, executor),
        executor=executor,
        detach=detach,
        retry_failed=run.retry_failed,
        shows_results=run.shows_results,
        details=mode.details,
        command=run.command,
        output_request=run.output_request,
        scope=replace(
            run.scope, may_restart=mode.use_new_inputs, keeps_cancellations=is_first_after_requeue(run_dir)
        ),
        on_start=lambda: record_start(run_dir, run.start, is_detached=detach),
    )
    if not run.is_recorded:
        later_estimates = estimate_later_pretrainings(loaded, mode.hardware, run_dir)
        driver_arguments = replace(
            driver_arguments, planned_seconds=estimate_seconds(loaded, estimates | later_estimates, executor)
        )
    with _repeating_last_change(changes), _repeating_kept_work(run):
        drive_run(driver_arguments, run_dir, placement, notify_options, output)
    print_stops(loaded, run_dir)
    if detach:
        kept_jobs = run.scope.kept_jobs
        leave_run(
            run_dir,
            mode.controller,
            executor,
            exceeds_limits=check.exceeds_limits,
            kept=kept_jobs,
            offers_outcome_job=mode.offers_outcome_job,
        )
    return None


@contextlib.contextmanager
def _repeating_last_change(changes: Sequence[str]) -> Iterator[None]:
    """Print the last line of ``changes`` again if a job fails, since it has scrolled away by then."""
    try:
        yield
    except JobError:
        sys.stderr.writelines(f"{line}\n" for line in changes[-1:])
        raise


@contextlib.contextmanager
def _repeating_kept_work(run: RecipeRun) -> Iterator[None]:
    """After the results, repeat the warnings that work was kept although its input files changed."""
    with collect_kept_work() as logged:
        yield
    if run.shows_changes:
        edit_warnings = run.recipe.contents.warnings if run.recipe.contents else ()
        sys.stderr.writelines(f"warning: {text}\n" for text in (*logged, *edit_warnings))


def _follow_changes(run: RecipeRun, mode: RunMode, placement: PlacementOptions) -> RecipeRun:
    """Update the run's recipe for edited files, and choose the checkpoints that training jobs continue."""
    if mode.keep_old_inputs and mode.use_new_inputs:
        where = "--keep-old-inputs, --use-new-inputs"
        raise ConfigError("two flags contradict each other", where=where, fix="remove one of them")
    options = EditOptions(
        keeps_old=mode.keep_old_inputs,
        uses_new=mode.use_new_inputs,
        is_resume=run.resumption is not None,
        keeps_code=run.keeps_code,
        runs_frozen_code=_runs_frozen_code(run, placement),
        is_recorded=run.is_recorded,
        is_plan=mode.dry_run,
        modules=find_user_modules(placement) if run.shows_changes else None,
        is_in_process=placement.executor_name == "local",
    )
    # These lines announce what the command will do, so they are printed only if nothing below refuses it.
    announcements: list[str] = []
    recipe = follow_edits(run.recipe, run.run_dir, announcements.append, options)
    recipe = follow_served_models(recipe, run.run_dir, announcements.append, options)
    recipe = continue_trainings(
        recipe,
        run.run_dir,
        run.resumption,
        is_recorded=run.is_recorded,
        is_filled=run.is_filled,
        options=BranchOptions(
            is_dry_run=mode.dry_run, may_restart=mode.use_new_inputs, keeps_old=mode.keep_old_inputs
        ),
    )
    has_asked = options.is_resume and is_at_terminal()  # ``continue_trainings`` has then asked the user
    if not (mode.keep_old_inputs or mode.use_new_inputs):
        refuse_costly_restart(recipe, run.run_dir, has_asked=has_asked)
    sys.stderr.writelines(f"{line}\n" for line in announcements)
    return replace(run, recipe=recipe)


def _runs_frozen_code(run: RecipeRun, placement: PlacementOptions) -> bool:
    """Return whether new tasks use the snapshot that the run already has."""
    if not run.keeps_code or read_frozen(storage.absolute(run.run_dir)) is None:
        return False
    return bool(ExecutorAdapter(run.executor or make_executor(placement, only_look=True)).freezer)


def _is_superseded(run: RecipeRun, placement: PlacementOptions) -> bool:
    """Return whether to skip this command because a requeued batch script had already moved past it.

    A command that would return a training job to a branch that the run has left can raise an error instead.
    """
    if not placement.requeue or placement.executor_name != "allocation":
        return False
    if not is_run(run.run_dir) or not any(job.kind.is_training for job in run.recipe.jobs):
        return False
    from tokenmill.api.resuming import left_branches  # deferred: it imports the trainers' options

    reason = left_branches.check_branches(run.recipe, storage.absolute(run.run_dir), run.resumption)
    if reason:
        print(f"this command is skipped: {reason}", file=sys.stderr)
    return bool(reason)


def _print_changes(run: RecipeRun) -> list[str]:
    """Print and return the config changes since the run's last start, and warn about stale modules."""
    if not run.shows_changes:
        return []
    changes = [] if run.is_recorded else changed_jobs(run.recipe, run.run_dir, run.file)
    starts = [] if run.is_recorded else describe_training_starts(run.recipe, run.run_dir)
    if run.resumption is None and not run.is_recorded:
        starts += describe_branches(run.recipe, run.run_dir)
    sys.stderr.writelines(f"{line}\n" for line in (*changes, *starts))
    warn_of_stale_modules(run.recipe)
    return changes


def _with_cpu_threads(
    recipe: Recipe, run: RecipeRun, executor: Executor, placement: PlacementOptions
) -> Recipe:
    """Return the recipe with the number of CPU threads chosen for the jobs that run a model."""
    command = None
    if run.file:
        command = run.command or describe_command(run.file, run.overrides)
    elif run.is_recorded:
        with contextlib.suppress(ConfigError):
            command = read_command(run.run_dir)
    if command is None and not run.shares_cores:  # a repeated run keeps the threads of its original
        return recipe
    runs_on_this_machine = executor.name in ("local", "processes")
    num_cores = count_free_cores(placement.workers) if runs_on_this_machine else 0
    if command is None:
        recipe = with_threads(recipe, run.run_dir, num_cores)
    else:
        recipe = choose_threads(recipe, run.run_dir, command, num_cores)
    for line in describe_excess_threads(recipe, run.run_dir, num_cores):
        print(f"warning: {line}", file=sys.stderr)
    return recipe


def _make_checked_executor(run: RecipeRun, mode: RunMode, placement: PlacementOptions) -> Executor:
    executor = run.executor or make_executor(placement, run.run_dir, only_look=mode.dry_run)
    if freezer := ExecutorAdapter(executor).freezer:
        freezer.code.keeps_snapshot = run.keeps_code
    check_kind(mode.controller, executor)
    announce_dependency(placement.dependency, executor, detach=mode.detach)
    return executor


def _show_dry_run(
    run: RecipeRun,
    mode: RunMode,
    executor: Executor,
    notify_options: NotifyOptions,
    output: Output,
    admission_options: AdmissionOptions,
) -> RunPlan:
    if not run.is_recorded:
        check_targets(
            run.run_dir, notify_options, executor, task_process.redactor() | recipe_redactor(run.recipe)
        )
    is_brief = output.is_brief(details=mode.details)
    view = PlanView(has_details=not is_brief, has_one_script=is_brief, has_all_scripts=mode.details)
    plan_output = output_of_function(quiet=True) if mode.smoke_test else output
    plan = show_plan(plan_output, run.recipe, run.run_dir, executor, mode.hardware, view, admission_options)
    preview_controller(run.recipe, run.run_dir, executor, mode.controller)
    if mode.smoke_test:
        from tokenmill.api.smoke_testing import smoke_test_recipe  # deferred: it imports the trainers

        smoke_test_recipe(run.recipe, run.run_dir, plan, output)
    if plan.summary["stops"] and not admission_options.is_smoke_test:
        _warn_of_stops(plan.summary["stops"], has_plan_command=bool(run.file))
    return plan


def _warn_of_stops(stops: Sequence[str], *, has_plan_command: bool) -> None:
    """Repeat the first stop at the end of a dry run, where the long plan cannot hide it."""
    line = f"warning: the run would stop: {' '.join(stops[0].split())}"
    if len(stops) > 1:
        line += f" (and {len(stops) - 1} more under `stops`)"
    if has_plan_command:
        line += ". A dry run exits with 0 for this, but `tokenmill plan --check` exits with 1"
    sys.stdout.flush()  # keeps the warning last if both streams go to one file
    print_warning(line)


def leave_run(
    run_dir: str,
    controller: str,
    executor: Executor,
    *,
    exceeds_limits: bool = False,
    kept: Collection[str] = (),
    offers_outcome_job: bool = True,
) -> None:
    """Queue the SLURM job that continues a detached run, and print what will happen next.

    That job is a gate or a controller. ``kept`` names the jobs that the detached driver did not touch.
    With ``offers_outcome_job``, a further job is queued and named, for which the user's own jobs can wait.
    """
    sentence = ""
    if controller == "process":
        sentence = leave_gate(run_dir, executor, kept)
    elif job_id := hand_over(run_dir, controller, executor):
        sentence = Promise(f"the run continues to its end: its controller is SLURM job {job_id}")
    # A ``Promise`` says that the run will finish by itself. Weaken it if a limit may block jobs.
    lacks_hours = any(episode.lacks_hours() for episode in list_episodes(run_dir))
    if (exceeds_limits or lacks_hours) and isinstance(sentence, Promise):
        sentence = (
            "the run is queued, but the jobs that exceed a limit may never start. "
            f"Check with: tokenmill status {shlex.quote(run_dir)}"
        )
    is_redundant = kept and isinstance(sentence, Promise)
    if sentence and not is_redundant:
        print(sentence, file=sys.stderr)
    if isinstance(sentence, Promise) and offers_outcome_job and not kept:
        offer = offer_outcome_job(storage.absolute(run_dir), executor)
        if offer:
            print(offer, file=sys.stderr)


def releasing(recipe: Recipe) -> Recipe:
    """Return the recipe set to delete its intermediate outputs during the run, and print their names."""
    recipe = with_release(recipe)
    ports = ", ".join(f"{job}.{port}" for job, port in releases(recipe.jobs))
    if ports:
        released = f"{ports}; files that a result needs are kept. To keep one: --set 'jobs.JOB.keep=[PORT]'"
    else:
        released = "nothing, since every output is a final result"
    print(f"released during the run: {released}", file=sys.stderr)
    return recipe


@dataclass(frozen=True, kw_only=True)
class DriverArguments:
    """The arguments of ``drive_run``, most of which it passes on to the driver's ``run_recipe``."""

    recipe: Recipe
    executor: Executor
    detach: bool
    retry_failed: bool = False
    relay: Callable[[], bool] | None = None
    """For a driver that is a SLURM job: returns True when it is time to hand over to its successor."""
    shows_results: bool = True
    details: bool = False
    command: SavedCommand | None = None
    output_request: OutputRequest | None = None
    planned_seconds: Mapping[str, float] = field(default_factory=dict)
    """Estimated seconds by job name, for the jobs that have an estimate. They are saved with the run."""
    scope: DriverScope = field(default_factory=DriverScope)
    reported_jobs: Collection[str] = ()
    """The jobs whose completion an earlier round has printed."""
    on_start: Callable[[], None] = lambda: None
    """Called once the run and its options are saved, before any launch."""


def drive_run(
    work: DriverArguments,
    run_dir: str,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Drive a run while showing progress on stderr. The report is written even if a job fails."""
    confirm_run(run_dir)
    # Keep the recipe's secrets and the webhook addresses out of everything that is printed or sent.
    targets = [*(notify_options.notify or ()), *site_of(work.executor).notify]
    work = replace(
        work, recipe=replace(work.recipe, webhooks=describe_webhooks(targets, environment.variables()))
    )
    declared_secrets = recipe_redactor(work.recipe, targets)
    hide_in_streams(declared_secrets.text)
    work = replace(work, command=work.command or read_moved_command(run_dir))
    redactor = task_process.redactor() | declared_secrets
    try:
        with Notifier(run_dir, notify_options, work.executor, redactor) as notifier:
            drive = _drive_rounds if _follows_training(work.recipe) else _drive_and_report
            drive(work, run_dir, placement, notifier, output)
    except KeyboardInterrupt as interrupt:
        if ExecutorAdapter(work.executor).has_requeued() or list_waiting_launchers(run_dir):
            interrupt.add_note("the SLURM job is requeued and continues by itself, so do not resume the run")
            raise
        run = shlex.quote(run_dir)
        output_words = work.output_request.words() if work.output_request else []
        resume = shlex.join(["tokenmill", "resume", run_dir, *output_words])
        interrupt.add_note(f"the same command or `{resume}` continues the run")
        if work.executor.queues:
            interrupt.add_note(f"tasks in the queue keep running until `tokenmill cancel {run}`")
        raise
    except (StorageError, OSError) as error:
        if disk_error := full_disk_error(error, run_dir):
            raise disk_error from error
        raise


def _save_options(
    arguments: DriverArguments, run_dir: str, placement: PlacementOptions, notifier: Notifier
) -> None:
    """Save the run's options for ``resume``, which would otherwise run the jobs on the login node."""
    if arguments.command:
        save_command(run_dir, arguments.command)
    if arguments.output_request:
        save_output_request(run_dir, arguments.output_request)
    save_placement(run_dir, placement)
    fabric_settings.record_settings(arguments.recipe, run_dir)
    save_notify_options(run_dir, notifier.options)
    save_planned_seconds(run_dir, arguments.planned_seconds)
    arguments.on_start()


def _drive_rounds(
    arguments: DriverArguments, run_dir: str, placement: PlacementOptions, notifier: Notifier, output: Output
) -> None:
    """Drive a run that follows a training, whose recipe gets more jobs in each round (see ``following``)."""
    from tokenmill.api import following  # deferred: it imports the evaluation

    follower = following.RunFollower(run_dir, arguments.executor.poll_seconds)
    if not follower.is_following() and arguments.relay is not None:
        # A controller does not restart an evaluation that has ended or was cancelled.
        _drive_and_report(arguments, run_dir, placement, notifier, output)
        return
    on_first_start = arguments.on_start

    def on_start() -> None:
        on_first_start()
        follower.begin_round()

    scope = arguments.scope
    if not arguments.detach:
        scope = replace(scope, awaits_checkpoint=follower.is_waiting)
    shows_results = arguments.shows_results
    arguments = replace(arguments, on_start=on_start, scope=scope)
    if arguments.relay is None:  # a user's command has planned the first round already
        recipe = following.with_checkpoint_versions(arguments.recipe)
    else:
        recipe = follower.plan_round(arguments.recipe)
    while True:
        is_last = arguments.detach or follower.is_last_round(recipe)
        arguments = replace(arguments, recipe=recipe, shows_results=shows_results and is_last)
        try:
            _drive_and_report(arguments, run_dir, placement, notifier, output)
        except JobError:
            if not (follower.is_following() and follower.has_lost_checkpoint()):
                raise
        else:
            must_hand_over = arguments.relay is not None and arguments.relay()
            if must_hand_over or not follower.needs_round(is_detached=arguments.detach):
                return
        # The later rounds continue what the first has begun, with the same code.
        complete = {name for name, folder in folders_of(run_dir).items() if has_manifest(folder.url)}
        complete_jobs = {job.name: job for job in recipe.jobs if job.name in complete}
        recipe = follower.plan_round(recipe)
        reported_jobs = [job.name for job in recipe.jobs if complete_jobs.get(job.name) == job]
        scope = replace(scope, is_outdated=None, keeps_cancellations=True)
        arguments = replace(arguments, retry_failed=False, scope=scope, reported_jobs=reported_jobs)
        if freezer := ExecutorAdapter(arguments.executor).freezer:
            freezer.code.keeps_snapshot = True


def _drive_and_report(
    arguments: DriverArguments, run_dir: str, placement: PlacementOptions, notifier: Notifier, output: Output
) -> None:
    """Run the driver with a progress display and notifications, then report the results."""
    # ``on_change`` can be called while a job runs in this process and has changed the working folder.
    run_url = storage.absolute(run_dir)
    watcher: Watcher | None = None
    latest_statuses: list[JobStatus] = []
    # A driver that only adds jobs to a run does not poll the run's other jobs, except after an error or if it
    # must send a notification when the run ends.
    unpolled_jobs = arguments.scope.kept_jobs if arguments.detach or not notifier.has_targets else {}
    only_submits = bool(unpolled_jobs) and arguments.detach

    def on_change(statuses: Sequence[JobStatus]) -> None:
        nonlocal watcher
        if not only_submits:
            notifier.follow(statuses)
        if watcher is None:  # the run folder exists from the first call on
            watcher = Watcher(run_url)
        latest_statuses[:] = statuses
        views = None
        if (display.wants_views or notifier.wants_views) and watcher.is_due():
            views = watcher.poll(statuses, skipped=unpolled_jobs)
            if not unpolled_jobs:
                notifier.tick(views)
        display.tick(statuses, views)

    scope = replace(arguments.scope, is_unusable=lambda status: find_loss(status) is not None)
    observer = RunObserver(lambda: _save_options(arguments, run_dir, placement, notifier), on_change, scope)
    error: BaseException | None = None
    torchrun_context = (
        arguments.executor if isinstance(arguments.executor, TorchrunExecutor) else contextlib.nullcontext()
    )
    display_context = progress(silent=output.quiet or output.json, reported_jobs=arguments.reported_jobs)
    try:
        with interruptible(), torchrun_context, stdout_to_stderr(), display_context as display:
            statuses = run_recipe(
                arguments.recipe,
                run_dir,
                arguments.executor,
                retry_failed=arguments.retry_failed,
                detach=arguments.detach,
                relay=arguments.relay,
                on_change=observer,
            )
            # The live display stays on the screen, so it must show the final state.
            if watcher is not None and display.wants_views:
                display.tick(latest_statuses, watcher.poll(latest_statuses, skipped=unpolled_jobs))
        refuse_lost_results(arguments.recipe, run_url, statuses)
    except BaseException as raised:
        error = raised
        if isinstance(error, KeyboardInterrupt):  # the tasks have stopped since the driver's last poll
            latest_statuses.clear()
        raise
    finally:
        needs_report = error is not None or not unpolled_jobs
        final_views = watcher.poll(latest_statuses) if needs_report and watcher is not None else None
        if final_views:
            notifier.tick(final_views)
            report_url = reports.write_report(run_dir, notifier.redactor)
            notifier.count_warnings()
            if arguments.shows_results or error is not None:
                _show_results(run_dir, final_views, report_url, error, output, arguments)


def _show_results(
    run_dir: str,
    views: Sequence[JobView],
    report_url: str,
    error: BaseException | None,
    output: Output,
    arguments: DriverArguments,
) -> None:
    """Print the final state of the jobs, the bill and the results: as a summary, in detail, or as JSON."""
    report = storage.read_json(storage.join(run_dir, "report.json"))
    value = {"run": run_dir, "report": report_url, "jobs": [plain(view) for view in views]}
    value |= {"funnel": report["funnel"], "sources": report.get("sources", []), "results": results_of(report)}

    def print_text() -> None:
        is_brief = not arguments.details
        is_clean = all(view.status.state == "complete" and not view.status.failed for view in views)
        if is_brief and is_clean and error is None:
            print_completion(views)
        else:
            # A JobError already lists why jobs failed, so the table of jobs then leaves the reasons out.
            print_views(views, has_reasons=not isinstance(error, JobError), is_brief=is_brief)
        print_bill(report["bill"], is_brief=is_brief)
        if is_brief:
            print_summary(report)
            print(f"\nsee the whole report: tokenmill report {shlex.quote(run_dir)}")
        else:
            print_results(report)
            print(f"\nreport: {report_url}")
        print_next(
            report,
            run_dir,
            is_brief=is_brief,
            is_chat=has_converted_chat_model(run_dir),
            has_output_file=arguments.output_request is not None,
        )

    output.show(value, print_text, quiet=report_url)
