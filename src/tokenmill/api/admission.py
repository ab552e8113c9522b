"""The one list of reasons to refuse a run, which the run and its dry run share.

``check_run`` joins the checks that hold for every executor with the executor's own ``check_run``. A command
that starts a run calls ``admit_run`` before it writes anything, and a plan prints the same findings.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill import recipes, storage
from tokenmill.api.estimates import check_compute_hours, find_site_conflicts, list_remaining_jobs
from tokenmill.api.flags import print_note
from tokenmill.api.options import print_warning
from tokenmill.api.placement import PlacementOptions, load_placed_site, make_executor, read_placement, site_of
from tokenmill.api.removal.starting import refuse_changed_runs
from tokenmill.api.run_secrets import with_secrets
from tokenmill.api.srun_copies import refuse_copies_of_driver
from tokenmill.backends.queues import queue_access
from tokenmill.errors import IdentityError, InputChangedError, TokenmillError, VersionError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.capabilities import MeasuresAllocation
from tokenmill.executors.control.changed_requests import list_unchanged_jobs, refuse_replaced_scripts
from tokenmill.executors.control.driver_lock import refuse_live_driver
from tokenmill.executors.control.partners import find_partner_refusal
from tokenmill.executors.control.takeover import refuse_other_release
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.estimate import problem_text
from tokenmill.executors.planning.groups import list_pairs
from tokenmill.executors.refusals import LOCAL_GPUS_TAG, RunCheck, RunRequest, check_detach
from tokenmill.executors.sites.conflicts import refuse_overruled_gpu_type
from tokenmill.executors.sites.user_settings import with_user_settings
from tokenmill.run_folder.files.paths import is_job, is_run
from tokenmill.run_folder.graph import lay_out, refuse_foreign, refuse_unwritable_folder
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.reading import excused_jobs, folders_of


@dataclass(frozen=True, kw_only=True)
class AdmissionOptions:
    """The options of a command that decide how its run starts."""

    detach: bool = False
    controller: str = "process"
    dependency: str = ""
    is_smoke_test: bool = False
    """Whether a smoke test follows the checks. It needs none of this machine's GPUs."""
    retry_failed: bool = False
    """Whether failed jobs, such as the diverged members of a sweep, are tried again."""


def check_run(
    recipe: Recipe, run_dir: str, executor: Executor, options: AdmissionOptions, *, is_dry_run: bool
) -> RunCheck:
    """Return every reason to refuse a run, and the lesser findings. Nothing is written or submitted.

    Raises:
        ConfigError: srun has started this command several times, so that no plan of it makes sense.
    """
    refuse_copies_of_driver(executor.name)
    run_url = storage.absolute(run_dir)
    jobs = _list_jobs_to_run(recipe, run_url, retry_failed=options.retry_failed)
    request = RunRequest(
        recipe=recipe,
        run_url=run_url,
        jobs=jobs,
        unchanged_jobs=_list_unchanged_requests(jobs, run_url, executor),
        is_dry_run=is_dry_run,
        detach=options.detach or options.controller != "process",
        controller=options.controller,
        dependency=options.dependency,
    )
    adapter = ExecutorAdapter(executor)
    check = adapter.check_run(request)
    if options.is_smoke_test:
        check.refusals = [error for error in check.refusals if error.tag != LOCAL_GPUS_TAG]
    partner_refusal = find_partner_refusal(request.jobs, executor)
    if partner_refusal:
        check.refusals.insert(0, partner_refusal)
    if adapter.request_checker:
        check.add_exceeded_limits(adapter.request_checker.check_requests(request.jobs))
    if adapter.limit_policy:  # a site's flags apply only to what is submitted
        changed_jobs = [job for job in jobs if job.name not in request.unchanged_jobs]
        with check.collecting():
            refuse_overruled_gpu_type(changed_jobs, site_of(executor))
    with check.collecting():
        check_detach(executor, detach=request.detach)
    _check_folder_contents(request, executor, check)

    # A laptop need not have the cluster's folders, secret files and packages.
    here = RunCheck() if check.is_remote else check
    _check_this_machine(request, executor, here)
    if check.is_remote:
        check.warnings += [f"on this machine, {problem_text(error)}" for error in here.refusals]
    if not is_dry_run:
        _postpone_refusals(request, check)
    return check


def _list_jobs_to_run(recipe: Recipe, run_url: str, *, retry_failed: bool) -> list[Job]:
    """Return the jobs that are not complete, without the diverged jobs of a sweep that stay as they are."""
    jobs = list_remaining_jobs(recipe, run_url)
    if retry_failed or not is_run(run_url):
        return jobs
    excused = excused_jobs(run_url)
    if not excused:
        return jobs
    # A job whose options have changed gets a new folder, and runs again.
    folder_urls = {node.folder.url for node in lay_out(recipe, run_url).values()}
    recorded_folders = folders_of(run_url)
    skipped = {name for name in excused if recorded_folders[name].url in folder_urls}
    return [job for job in jobs if job.name not in skipped]


def _list_unchanged_requests(jobs: Sequence[Job], run_url: str, executor: Executor) -> set[str]:
    """Return the names of the jobs whose resources, site and sbatch options are those of the last start."""
    if not executor.queues or not is_run(run_url):
        return set()
    try:
        saved_site = load_placed_site(read_placement(run_url, PlacementOptions()))
    except TokenmillError:  # the earlier site cannot be read, so this command uses another
        return set()
    if saved_site is None or with_user_settings(saved_site) != site_of(executor):
        return set()
    return list_unchanged_jobs(run_url, jobs)


def _postpone_refusals(request: RunRequest, check: RunCheck) -> None:
    """Turn the refusals into warnings if they all hold for single jobs, and another job can start now.

    A user can thus run a recipe's data jobs in a CPU allocation, and then resume the run on GPUs.
    """
    job_errors = {str(error) for error in check.refused_jobs.values()}
    if not check.refusals or any(str(error) not in job_errors for error in check.refusals):
        return
    remaining = {job.name for job in request.jobs}
    blocked = set(check.refused_jobs)
    for pair in list_pairs(request.jobs):  # a trainer and its sampler run together or not at all
        names = {pair.trainer.name, pair.sampler.name}
        if names & blocked:
            blocked |= names
    accepted = [job for job in request.jobs if job.name not in blocked]
    if not any(remaining.isdisjoint(request.recipe.parents(job)) for job in accepted):
        return
    check.refusals = []
    for name, error in check.refused_jobs.items():
        check.warnings.append(
            f"the run will stop when it reaches job {name}, and can be resumed from there: "
            f"{problem_text(error)}"
        )


def _check_folder_contents(request: RunRequest, executor: Executor, check: RunCheck) -> None:
    """Check that the run folder is free for this run. The driver repeats these checks under its lock."""
    with check.collecting():
        refuse_foreign(request.recipe, request.run_url)
    with check.collecting():
        refuse_changed_runs(request.recipe, request.run_url)
    with check.collecting():
        _check_live_driver(request, check)
    with check.collecting():
        _check_other_release(request, executor, check)
    with check.collecting():
        refuse_replaced_scripts(request.run_url, lay_out(request.recipe, request.run_url), executor)


def _check_live_driver(request: RunRequest, check: RunCheck) -> None:
    """Refuse a second driver. A dry run disturbs no driver, and may prepare the command that follows it."""
    try:
        refuse_live_driver(request.run_url)
    except IdentityError as error:
        if not request.is_dry_run:
            raise
        check.notes.append(f"{error.what} ({error.got}), so the command can start only after it has ended")


def _check_other_release(request: RunRequest, executor: Executor, check: RunCheck) -> None:
    """Refuse to take over from queued jobs of another release. A dry run only notes them."""
    try:
        refuse_other_release(request.run_url, queue_access(executor), needs_answer=executor.queues)
    except VersionError as error:
        if not request.is_dry_run:
            raise
        check.notes.append(f"{error.what}; {error.fix}")


def _check_this_machine(request: RunRequest, executor: Executor, check: RunCheck) -> None:
    with check.collecting():
        refuse_unwritable_folder(request.run_url)
    with check.collecting():
        with_secrets(request.recipe, executor, is_dry_run=request.is_dry_run)
    if not executor.queues:  # the nodes behind a queue may have other packages
        with check.collecting():
            complete = {job.name for job in request.recipe.jobs} - {job.name for job in request.jobs}
            excused = excused_jobs(request.run_url) if is_run(request.run_url) else set()
            recipes.check_packages(request.recipe, finished=complete | excused)
    if executor.name == "local":
        with check.collecting():
            _refuse_stale_modules(request)


def _refuse_stale_modules(request: RunRequest) -> None:
    """Refuse new jobs that this process would run with an outdated import of a user's module.

    Their results would be recorded as those of the edited file. For jobs that the run already has,
    ``references.edits`` decides.
    """
    nodes = lay_out(request.recipe, request.run_url)
    new_jobs = [job for job in request.jobs if not is_job(nodes[job.name].folder.url)]
    if stale := UserModules().find_stale(new_jobs):
        raise InputChangedError(
            "a module was edited after this process imported it, so the jobs would run the old code",
            where=", ".join(stale),
            fix="restart the kernel, or use importlib.reload",
        )


def admit_run(recipe: Recipe, run_dir: str, executor: Executor, options: AdmissionOptions) -> None:
    """Check a run, and raise the first reason to refuse it. Without one, print the warnings."""
    check = check_run(recipe, run_dir, executor, options, is_dry_run=False)
    enforce_check(check, recipe, run_dir, executor)


def enforce_check(check: RunCheck, recipe: Recipe, run_dir: str, executor: Executor) -> None:
    """Raise the first refusal among the findings of ``check_run``. Without one, print the warnings."""
    for line in find_site_conflicts(recipe, run_dir, executor):
        print_warning(f"warning: {line}")
    check.raise_refusals()
    for line in (*check.risks, *check.warnings, *check_compute_hours(recipe, run_dir, executor)):
        print_warning(f"warning: {line}")


def check_batch_script(recipe: Recipe, run_dir: str, placement: PlacementOptions) -> RunCheck:
    """Check ``--batch-script`` for a recipe whose inputs need not exist, and print all but the refusals."""
    if not placement.batch_script:
        return RunCheck()
    executor = make_executor(placement, only_look=True)
    if not isinstance(executor, MeasuresAllocation):  # its jobs do not run in the script's allocation
        return RunCheck()
    request = RunRequest(recipe=recipe, run_url=storage.absolute(run_dir), jobs=recipe.jobs, is_dry_run=True)
    check = ExecutorAdapter(executor).check_run(request)
    for line in (*check.notes, *check.unchecked):
        print_note(line)
    for line in (*check.risks, *check.warnings):
        print_warning(f"warning: {line}")
    return check
