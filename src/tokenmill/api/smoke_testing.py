"""``--smoke-test`` for the commands that start a recipe.

``api.driving.start_run`` calls this module in place of showing a dry run's plan. The checks here see the real
recipe, with the cluster's sizes. ``smoke.recipe`` then runs its tiny form.
"""

from tokenmill import storage
from tokenmill.api.estimates import build_request
from tokenmill.api.options import Output, print_warning, show_smoke_report, stdout_to_stderr
from tokenmill.api.plan_view import RunPlan
from tokenmill.executors.control.trust import confirm_remote_modules, confirm_run
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.secrets.declared import recipe_redactor
from tokenmill.run_folder.secrets.streams import hide_in_streams
from tokenmill.smoke.recipe.running import run_smoke_test
from tokenmill.smoke.report import SmokeReport, begin_report
from tokenmill.storage.names import PICKLES


def smoke_test_recipe(recipe: Recipe, run_dir: str, plan: RunPlan, output: Output) -> None:
    """Run the smoke test of a recipe whose dry run gave ``plan``, and print the report.

    Raises:
        JobError: the plan says that the real run would stop, or a job of the test has failed.
    """
    report = begin_report(plan.summary)
    if report.has_passed:
        _run_tiny_recipe(recipe, run_dir, report, output)
    show_smoke_report(report, output)


def _run_tiny_recipe(recipe: Recipe, run_dir: str, report: SmokeReport, output: Output) -> None:
    def log(line: str) -> None:
        if not (output.quiet or output.json):
            print_warning(f"smoke test: {line}")

    confirm_run(run_dir)  # unlike a dry run, the test runs the code that the run's records name
    if storage.list_names(storage.join(run_dir, PICKLES)):
        confirm_remote_modules(run_dir, ["its pickles"])
    hide_in_streams(recipe_redactor(recipe).text)
    log(f"running a tiny form of {recipe.name} in a scratch folder; {run_dir} stays as it is")
    custom_jobs = [job.name for job in recipe.jobs if job.kind.is_custom_code and not job.kind.writes_outside]
    if custom_jobs:
        log(f"the code of {', '.join(custom_jobs)} is yours, and writes wherever it always does")
    requests = {job.name: build_request(recipe, job) for job in recipe.jobs}
    with stdout_to_stderr():
        run_smoke_test(recipe, requests, report, log)
    if is_run(run_dir):
        report.not_shown.append(
            f"that the finished work in {run_dir} loads; the test began with the first job"
        )
