"""The SLURM executor's checks of a run before anything is written or submitted.

The jobs are compared with the cluster's limits first, because those checks can name a fix. If they find
nothing, SLURM itself judges each distinct request through ``sbatch --test-only``.
"""

import contextlib
from collections.abc import Sequence
from typing import Protocol

from tokenmill import storage
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.commands.client import find_refusal
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.commands.headers import parse_headers
from tokenmill.backends.slurm.commands.routing import find_route
from tokenmill.backends.slurm.dependency_watch import refuse_failed_dependency
from tokenmill.backends.slurm.header import trial
from tokenmill.backends.slurm.header.reading import BatchHeader, HeaderOption
from tokenmill.backends.slurm.policy.run_policy import RunPolicy
from tokenmill.backends.slurm.scripts.container_faults import image_error
from tokenmill.errors import ConfigError, InputError, SubmissionError
from tokenmill.executors.control.preview import JobPreview, preview_recipe
from tokenmill.executors.launch import Executor
from tokenmill.executors.launch_code import LaunchCode
from tokenmill.executors.planning.forecast import Forecast
from tokenmill.executors.planning.shortages import PILOT_ADVICE, describe_refusals
from tokenmill.executors.refusals import SHORTAGE_TAG, RunCheck, RunRequest
from tokenmill.executors.sites.container import missing_image
from tokenmill.executors.sites.site import Site
from tokenmill.executors.sites.store_settings import describe_lost_store_settings
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job

_UNTRIED_FLAGS = ("array", "clusters", "dependency", "error", "export", "job-name", "output")
"""Flags that name jobs or files which do not exist yet, or that are the same for SLURM in every request."""


class SubmittingExecutor(Executor, Protocol):
    """The parts of ``SlurmExecutor`` that the checks use."""

    site: Site
    code: LaunchCode
    limit_policy: RunPolicy

    @property
    def cluster_name(self) -> str:
        """The cluster's name, or an empty string if SLURM does not answer."""


def check_submission(request: RunRequest, executor: SubmittingExecutor) -> RunCheck:
    """Return the reasons why the run's jobs cannot be submitted, or would never start."""
    check = RunCheck(is_remote=request.is_dry_run and not executor.cluster_name)
    if check.is_remote:
        check.unchecked.append(
            "SLURM does not answer here, so the partition, account, limits and node sizes were not checked"
        )
    with check.collecting():
        check_shared_folder(request.run_url, executor.name)
    check_images(request, executor.site, check)
    check.warnings += describe_lost_store_settings(request.recipe, request.jobs, executor.site)
    with check.collecting():
        executor.limit_policy.check_limits(request.jobs, check)
    # A mere estimate does not stop a run that has already started. Its driver warns instead.
    if not is_run(request.run_url):
        with check.collecting():
            _refuse_shortages(request, executor)
    if request.detach and executor.site.nodes_can_submit:
        with check.collecting():
            executor.limit_policy.check_controller(request.controller)
    with check.collecting(), on_cluster(executor.site.for_controller().cluster):
        refuse_failed_dependency(request.dependency, request.run_url)
    # Scripts are previewed with a snapshot of the current code, which a run that keeps its own does not need.
    keeps_snapshot = executor.code.keeps_snapshot and not request.is_dry_run
    if request.jobs and not (check.refusals or keeps_snapshot):
        # Building the scripts finds the jobs that contradict the site. The driver reports a missing input.
        with check.collecting(), contextlib.suppress(InputError):
            _try_scripts(request, executor, check)
    return check


def check_shared_folder(run_url: str, executor_name: str) -> None:
    """Raise ``ConfigError`` unless a folder is on a file system, which SLURM needs for scripts and logs."""
    if not storage.is_local(run_url):
        raise ConfigError(
            f"the {executor_name} executor needs a run folder on a shared file system",
            got=run_url,
            fix="use a file system path as the run folder; inputs may stay on s3://",
        )


def check_images(request: RunRequest, site: Site, check: RunCheck) -> None:
    """Refuse a container whose image is missing. A laptop need not have the cluster's image."""
    missing = {}
    for job in request.jobs:
        container = site.for_job(job.resources).container
        if container and missing_image(container):
            missing[container.image_path] = image_error(container, site)
    for path, error in missing.items():
        if check.is_remote:
            check.unchecked.append(f"{error.what} on this machine: {path}")
        else:
            check.refuse(error)


def _refuse_shortages(request: RunRequest, executor: Executor) -> None:
    """Raise SubmissionError if a job is forecast to need more than the cluster's limits allow."""
    forecast = Forecast(lay_out(request.recipe, request.run_url))
    lines = []
    for job in request.jobs:
        if job.workload is not None or job.resources.scratch_bytes:
            with contextlib.suppress(InputError):  # the driver reports a missing input, with its job
                lines += describe_refusals(job, forecast.size(job.name), executor)
    if lines:
        raise SubmissionError(
            "a job cannot finish within the cluster's limits",
            where=f"recipe {request.recipe.name}; nothing was submitted",
            got="\n       ".join(lines),
            fix=f"apply one of the fixes above{PILOT_ADVICE}",
            tag=SHORTAGE_TAG,
        )


def _try_scripts(request: RunRequest, executor: SubmittingExecutor, check: RunCheck) -> None:
    """Build the batch scripts, and let SLURM judge each distinct request. Stop at a final refusal."""
    try:
        previews = preview_recipe(request.recipe, request.run_url, executor)
    except SubmissionError as error:
        if error.tag == "no_answer":  # the driver waits for SLURM
            return
        raise
    clusters: dict[str, ClusterFacts] = {}
    for job, flags in _list_requests(request.jobs, previews):
        route = find_route(job, executor.site)
        with on_cluster(route):
            cluster = clusters.setdefault(route, ClusterFacts())
            refusal = find_refusal(flags) if cluster.partitions else ""
            if not refusal or trial.is_unsupported(refusal):
                continue
            header = _as_header(flags)
            # A run that has started with this request continues, and its driver handles SLURM's answer.
            if job.name not in request.unchanged_jobs and trial.is_final(refusal, header, cluster):
                raise _build_refusal(job, refusal, header, cluster, executor.site)
        check.risks.append(f"{job.name}: SLURM cannot place it at the moment: {refusal}")


def _list_requests(
    jobs: Sequence[Job], previews: Sequence[JobPreview]
) -> list[tuple[Job, dict[str, str | bool]]]:
    """Return the distinct sets of sbatch flags, each with the first job that has it."""
    jobs_by_name = {job.name: job for job in jobs}
    requests: dict[str, tuple[Job, dict[str, str | bool]]] = {}
    for preview in previews:
        if not preview.scripts or preview.name not in jobs_by_name:
            continue
        for component in parse_headers(preview.scripts[0]):
            flags: dict[str, str | bool] = {
                name: value or True for name, value in component.items() if name not in _UNTRIED_FLAGS
            }
            requests.setdefault(repr(flags), (jobs_by_name[preview.name], flags))
    return list(requests.values())


def _as_header(flags: dict[str, str | bool]) -> BatchHeader:
    values = {name: value if isinstance(value, str) else "" for name, value in flags.items()}
    options = {name: HeaderOption(name, value, f"the flag {name}") for name, value in values.items()}
    return BatchHeader(path="", options=options)


def _build_refusal(
    job: Job, refusal: str, header: BatchHeader, cluster: ClusterFacts, site: Site
) -> SubmissionError:
    is_about_nodes = trial.lacks_nodes(refusal) or "partition" in refusal
    settings = (
        "SLURM's options, such as --partition," if site.is_default else f"the values of site {site.name}"
    )
    return SubmissionError(
        "SLURM refused a trial submission",
        where=f"job {job.name}; nothing was submitted",
        expected=trial.describe_offer(header, cluster) if is_about_nodes else "",
        got=refusal,
        fix=f"correct {settings} or the job's resources",
    )
