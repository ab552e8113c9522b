"""The allocation executor's checks of a run before anything is written or started."""

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from tokenmill.backends.slurm.admission import check_images, check_shared_folder
from tokenmill.backends.slurm.scripts.mounts import host_view
from tokenmill.errors import InputError
from tokenmill.executors.demands import JobSize
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.forecast import Forecast, granted_resources
from tokenmill.executors.planning.groups import list_pairs
from tokenmill.executors.refusals import RunCheck, RunRequest
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job


def check_files(request: RunRequest, site: Site, check: RunCheck) -> None:
    """Check that the nodes can use the run folder, and that the site's containers can start."""
    with check.collecting():
        check_shared_folder(request.run_url, "allocation")
    check_images(request, site, check)
    job_sites = [site.for_job(job.resources) for job in request.jobs]
    for index, job_site in enumerate(job_sites):
        if job_site.container and job_site not in job_sites[:index]:
            with check.collecting(), contextlib.suppress(InputError):
                host_view(job_site.container, job_site, request.run_url, request.recipe)


def list_simultaneous_jobs(request: RunRequest, executor: Executor) -> Iterator[list[Job]]:
    """Yield each job, followed by the jobs that must run with it, with the resources that they will get."""
    forecast = Forecast(lay_out(request.recipe, request.run_url))
    partners: dict[str, list[Job]] = {job.name: [] for job in request.jobs}
    for pair in list_pairs(request.jobs):
        partners[pair.trainer.name].append(pair.sampler)
        partners[pair.sampler.name].append(pair.trainer)
    sized = {}
    for job in request.jobs:
        resources = granted_resources(job, _find_known_size(job, forecast), executor, partners[job.name])
        sized[job.name] = replace(job, resources=resources)
    for name, job in sized.items():
        yield [job, *(sized[partner.name] for partner in partners[name])]


def _find_known_size(job: Job, forecast: Forecast) -> JobSize:
    """Return the size of a job whose input exists. A mere forecast must not refuse a run."""
    if job.workload:
        with contextlib.suppress(InputError):  # the driver reports a missing input, with its job
            size = forecast.size(job.name)
            if size.is_final:
                return size
    return JobSize()
