"""Find the S3 keys of the user's shell that queued jobs will not get.

A job inherits the shell's other S3 settings (see ``user_settings``), but only the keys that its site names.
The driver can then list an input on S3, while the jobs fail after their wait in the queue.
"""

from collections.abc import Sequence

from tokenmill.base.environment import user_variable
from tokenmill.executors.sites.fabric_settings import parse_export
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Job, Recipe

_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")


def describe_lost_store_settings(recipe: Recipe, jobs: Sequence[Job], site: Site) -> list[str]:
    """Return a warning if the recipe names a URL on S3, and a job will lack some of the shell's keys."""
    named_values = str([recipe.inputs, [job.config for job in jobs]])
    if "s3://" not in named_values and "s3a://" not in named_values:
        return []
    job_sites = [site.for_job(job.resources) for job in jobs]
    in_shell = [name for name in _KEYS if user_variable(name) and name not in recipe.secrets]
    lost = [name for name in in_shell if not all(_is_passed(name, job_site) for job_site in job_sites)]
    if not lost:
        return []
    return [
        "the run uses S3, but its jobs will not get the S3 keys of your shell, and may be denied access. "
        f"In the site's file, name a file for each of {', '.join(lost)} under `secrets`"
    ]


def _is_passed(name: str, site: Site) -> bool:
    """Return whether a job gets a variable. A file that the site's setup sources is not read."""
    if name in site.variables or name in site.secrets or any(name in line for line in site.setup):
        return True
    if site.flags.get("export"):  # the flag replaces the list in `environment`
        return bool(parse_export(site).keys() & {"ALL", name})
    return name in site.environment
