"""Collect the secret files and webhooks of a run from its recipe, its site and the user's settings."""

from dataclasses import replace

from tokenmill.api.placement import site_of
from tokenmill.base import environment
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import Executor
from tokenmill.executors.sites.expansion import predict_variables
from tokenmill.executors.sites.user_settings import with_user_secrets
from tokenmill.run_folder import secrets
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.secrets.declared import describe_webhooks


def with_secrets(recipe: Recipe, executor: Executor, *, is_dry_run: bool = False) -> Recipe:
    """Return the recipe with the site's secret files and webhooks added, after checking the local files.

    A dry run leaves out the secrets of the user's shell, since passing them on stores them in files.

    Raises:
        ConfigError: a file is missing, empty, or readable by others, or a variable of the site is a secret.
    """
    site = site_of(executor)
    secrets.check_variables(predict_variables(site.variables), f"site {site.name}")
    files = secrets.merged(recipe.secrets, site.secrets)
    # The tasks of an executor without a site inherit this environment.
    if ExecutorAdapter(executor).site and not is_dry_run:
        files = with_user_secrets(files, site)
    secrets.check(files, must_exist=not executor.queues)
    return replace(recipe, secrets=files, webhooks=describe_webhooks(site.notify, environment.variables()))
