"""Compare served models with the records of a run's jobs, by the rules of ``model_servers``."""

import itertools
from collections.abc import Callable
from dataclasses import replace

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.config.values import build
from tokenmill.errors import InputChangedError
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.references.edits import EditOptions
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint import Endpoint
from tokenmill.inference.endpoint.served_model import (
    FINGERPRINT,
    ServedModel,
    read_served_model,
    replace_served_model,
)
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.run_folder.secrets import known_values


def _describe_doubt(model: str, change: str, *, is_reachable: bool) -> str:
    """Return the reason why stored answers may not be those of the present model."""
    if change:
        return f"the server has another model under the name {model} ({change})"
    if is_reachable:
        return f"the server does not reveal whether {model} is still the same model"
    return f"the server cannot be reached to check that {model} is still the same model"


class ServerComparison:
    """One command's comparison of the served models with what the jobs of its run have recorded."""

    def __init__(
        self, recipe: Recipe, run_dir: str, report: Callable[[str], None], options: EditOptions
    ) -> None:
        self.recipe = recipe
        self._run_dir = run_dir
        self._url = storage.absolute(run_dir)
        self._report = report
        self._options = options
        self._is_resume = options.is_resume or options.is_recorded
        self._recorded_configs = {job["name"]: job["config"] for job in read_run(self._url)["recipe"]["jobs"]}
        self._is_run_complete = all(has_manifest(folder.url) for folder in folders_of(self._url).values())

    def follow(self, name: str) -> None:
        """Choose the revision of one job."""
        options = self._options
        recorded_endpoint = self._recorded_configs.get(name, {}).get("endpoint") or {}
        job_url = self._set_revision(name, recorded_endpoint.get("revision", 0))
        if not is_job(job_url):
            return
        is_finished = has_manifest(job_url)
        recorded = read_served_model(job_url)
        # A job without a record has not started, or has not stored its model. `resume` completes the
        # earlier command, whose finished jobs had the right model.
        is_past = self._is_resume and is_finished and not self._is_run_complete
        if (recorded is None or is_past) and not options.uses_new:
            return
        # The request carries a key that the run's record names, so the record has to be trusted first.
        if self._is_resume:
            if options.is_plan:
                return
            confirm_run(self._run_dir)

        job = self._find_job(name)
        config = build(EndpointConfig, job.config["endpoint"], f"jobs.{name}.config.endpoint")
        current = self._ask_server(config)
        if current and recorded and current.is_same_as(recorded):
            return
        change = current.describe_change(recorded) if current and recorded else ""
        is_new_request = self._is_run_complete and (options.uses_new or not self._is_resume)
        is_evaluation = job.kind.stage == "evaluation" and not self._is_resume
        is_interrupted = not is_finished and bool(storage.list_names(storage.join(job_url, "progress")))
        may_mix_models = is_evaluation and is_interrupted
        if not (change or is_new_request or may_mix_models):
            return
        problem = _describe_doubt(config.model, change, is_reachable=current is not None)

        # Without a sign of another model, the user decides whether an interrupted job's answers are lost.
        restarts_unasked = is_evaluation and current is not None and bool(change or is_new_request)
        if options.keeps_old:
            if current and not is_finished:
                self._continue_with(current, job_url, problem, config)
            self._report(f"warning: {problem}, but --keep-old-inputs keeps the answers of the job {name}")
        elif options.uses_new or restarts_unasked:
            self._choose_revision(name, current)
            advice = "" if change else ". To keep the stored answers in future, add --keep-old-inputs"
            self._report(f"{problem}, so the job {name} uses the present model{advice}")
        else:
            raise InputChangedError(
                problem,
                where=f"job {name}, {config.base_url}",
                fix="to keep the stored answers, add --keep-old-inputs; to ask the server again, add "
                "--use-new-inputs",
            )

    def _find_job(self, name: str) -> Job:
        return next(job for job in self.recipe.jobs if job.name == name)

    def _set_revision(self, name: str, revision: int) -> str:
        """Give a job of the recipe a revision, and return the folder that the job then has."""
        job = self._find_job(name)
        endpoint = {key: value for key, value in job.config["endpoint"].items() if key != "revision"}
        if revision:  # an unchanged job has no such key, so that it keeps its identity
            endpoint["revision"] = revision
        revised = replace(job, config={**job.config, "endpoint": endpoint})
        jobs = tuple(revised if other is job else other for other in self.recipe.jobs)
        self.recipe = replace(self.recipe, jobs=jobs)
        return lay_out(self.recipe, self._url)[name].folder.url

    def _choose_revision(self, name: str, current: ServedModel | None) -> None:
        """Give a job the first revision that is unused, or that has answers of the present model."""
        for revision in itertools.count():
            job_url = self._set_revision(name, revision)
            recorded = read_served_model(job_url)
            if not is_job(job_url) or (current and recorded and current.is_same_as(recorded)):
                return

    def _ask_server(self, config: EndpointConfig) -> ServedModel | None:
        """Return what the server reveals about the model now, or None if the server cannot be reached."""
        name = config.key_variable
        key_files = {name: self.recipe.secrets[name]} if name in self.recipe.secrets else {}
        key = next(iter(known_values(key_files)), variable(name).strip() if name else "")
        with Endpoint(replace(config, key_variable=""), key=key) as endpoint:
            card = endpoint.fetch_model_card()
        return None if card is None else ServedModel.from_card(card)

    def _continue_with(
        self, current: ServedModel, job_url: str, problem: str, config: EndpointConfig
    ) -> None:
        """Let an unfinished job accept new facts, such as another path, unless they prove another model."""
        if FINGERPRINT in current.facts:
            raise InputChangedError(
                f"{problem}, so an unfinished job would mix the answers of two models",
                where=config.base_url,
                fix="replace --keep-old-inputs with --use-new-inputs, or serve the earlier model again",
            )
        if not self._options.is_plan:
            replace_served_model(job_url, current)
