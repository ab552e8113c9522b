"""Follow a training: score each of its checkpoints with short jobs, in a run that grows in rounds.

    round 1    evaluate-run_100 ─▶ results-run_100 ─▶ leaderboard         follow
    round 2    (complete)                           ╱
               evaluate-run_200 ─▶ results-run_200 ─▶ leaderboard         follow

Each round adds the jobs of all checkpoints that have appeared since the last one, and replaces the
leaderboard. The jobs of scored checkpoints are taken from the run's record, since the training has usually
deleted those checkpoints. The job ``follow`` records the progress (see ``evaluation.following``), so a round
depends only on the two run folders, and any driver can continue after any other has died.

``api.driving`` asks ``RunFollower`` for the recipe of each round. Between two rounds, a driver in a terminal
polls the training, and a detached run leaves a gate in the queue (see ``slurm.commands.sleeping_gates``).
"""

import contextlib
import os
import shlex
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import recipes, storage
from tokenmill.api.evaluation_models import build_values, name_inputs, name_models
from tokenmill.api.evaluation_results import list_ranked_files, read_result
from tokenmill.api.followed_checkpoints import FollowedTraining, find_baselines, find_trainings
from tokenmill.api.options import print_warning
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.subscribers import is_active
from tokenmill.config.values import Place, build, plain
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.errors import ConfigError, InputChangedError, InputError, TokenmillError
from tokenmill.evaluation.analysis import scorecard
from tokenmill.evaluation.following import STAND_IN, FollowedModel, FollowingConfig, FollowingState
from tokenmill.evaluation.tasks.suites import DEFAULT, SUITES
from tokenmill.executors.launch import Launch, new_token
from tokenmill.executors.references.edits import EditOptions, follow_edits
from tokenmill.inference.resolving import resolve_model
from tokenmill.operations.report import write_report
from tokenmill.recipes.benchmarks import build_ranking
from tokenmill.recipes.benchmarks_config import RANKING_JOB, job_name
from tokenmill.recipes.loading import recipe_of_values
from tokenmill.run_folder.files.paths import has_manifest, is_run, locate_run_file
from tokenmill.run_folder.graph import content_key, lay_out
from tokenmill.run_folder.holds import releasing_command_holds
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.run_folder.subscriptions import FOLLOWING_ROLE, find_open_following

_MIN_POLL_SECONDS = 1.0


class RunFollower:
    """Plans the rounds of an evaluation that follows trainings.

    Args:
        run_dir: the evaluation's run folder, which need not exist.
        poll_seconds: the pause between two polls of the trainings.
    """

    def __init__(self, run_dir: str, poll_seconds: float = 0.0) -> None:
        self._run_url = storage.absolute(run_dir)
        self._poll_seconds = max(poll_seconds, _MIN_POLL_SECONDS)
        self._next_poll_at = 0.0
        self._is_waiting = True
        self._scores: dict[FollowedModel, dict[str, float]] = {}
        self._published: set[FollowedModel] = set()

    @contextlib.contextmanager
    def starting(self, recipe: Recipe, *, is_dry_run: bool) -> Iterator[Recipe]:
        """Yield the first round of a command, whose ``recipe`` may have only the job ``follow``.

        The trainings' checkpoints are held from the start of the block.

        Raises:
            ConfigError: the run already follows with other options, or an option is wrong.
            InputError: no training is named.
        """
        job = _find_following(recipe)
        config = _read_config(job)
        if config.state is None:
            recipe, config = self._join_recorded(recipe, config)
        assert config.state
        trainings = [] if is_dry_run else self._open_trainings(config.state)
        try:
            for training in trainings:
                training.reserve()
            first_round = self.plan_round(_with_config(recipe, job, config), is_dry_run=is_dry_run)
            if len(first_round.jobs) == 1:
                _check_in_advance(job, config, self._open_trainings(config.state))
            yield first_round
        finally:
            for training in trainings:
                training.end_reservation()

    def _join_recorded(self, typed: Recipe, config: FollowingConfig) -> tuple[Recipe, FollowingConfig]:
        """Return the recipe and the config with which a typed command continues what its run has done."""
        if len(typed.jobs) > 1:
            raise ConfigError(
                "a job that follows a training must be the only job of its recipe",
                where=f"recipe {typed.name}",
                fix="remove that job, and type: tokenmill evaluate RUN --follow --tasks NAME",
            )
        stored = read_run(self._run_url)["recipe"] if is_run(self._run_url) else {"jobs": ()}
        if not any(job["entry"] == typed.jobs[0].entry for job in stored["jobs"]):
            return typed, replace(config, state=_build_first_state(config, None))
        recorded = recipes.recipe_of_run(stored, locate_run_file(self._run_url))
        earlier = _read_config(_find_following(recorded))
        assert earlier.state
        state = _build_first_state(config, earlier.state)
        checkpoints = {name: model for name, model in earlier.state.models.items() if model.training}
        if not self._select_scored(checkpoints):
            return typed, replace(config, state=replace(state, num_restarts=earlier.state.num_restarts + 1))
        if (
            _describe_measure(earlier) != _describe_measure(config)
            or earlier.state.trainings != state.trainings
        ):
            raise ConfigError(
                "this run has scored checkpoints with other options, and they may be deleted by now",
                where=self._run_url,
                fix=f"choose another --run-dir, or type: tokenmill resume {shlex.quote(self._run_url)}",
            )
        state = replace(earlier.state, working_dir=state.working_dir, models={**state.models, **checkpoints})
        recipe = replace(typed, inputs=recorded.inputs, results=recorded.results, edits=recorded.edits)
        other_jobs = [job for job in recorded.jobs if job.kind.role != FOLLOWING_ROLE]
        return replace(recipe, jobs=(*other_jobs, *typed.jobs)), replace(config, state=state)

    def plan_round(self, recipe: Recipe, *, is_dry_run: bool = False) -> Recipe:
        """Return the recipe with jobs for the checkpoints that are new. The run folder is not changed."""
        job = _find_following(recipe)
        config = _read_config(job)
        state = config.state
        assert state, "`starting` has set it"
        # Ask whether the trainings have ended before listing, so that their last checkpoints are not missed.
        has_training_ended = self._have_ended(state)
        models = self._list_models(state)
        finished = self._select_scored(name for name in models if models[name] == state.models.get(name))
        has_checkpoint = any(model.training for model in models.values())
        if has_training_ended and not has_checkpoint:
            raise InputError(
                "the training has ended without a checkpoint",
                where=", ".join(state.trainings.values()),
                fix="resume the training, and then type this command again",
            )
        has_ended = has_training_ended and len(finished) == len(models)
        num_restarts = state.num_restarts + (1 if state.has_ended and not has_ended else 0)
        new_state = replace(state, models=models, has_ended=has_ended, num_restarts=num_restarts)
        recipe = _with_config(recipe, job, replace(config, state=new_state))
        if not has_checkpoint:  # the other models wait for it, since they are asked with its trained columns
            return _merge_rounds(recipe, None, [], {})
        if len(finished) == len(models) and list(models) == _list_ranked(recipe):
            return recipe
        with contextlib.chdir(state.working_dir), releasing_command_holds():
            new_models = {name: model for name, model in models.items() if name not in finished}
            loaded = (
                _load_scoring_jobs(config, new_models, job, is_dry_run=is_dry_run) if new_models else None
            )
        recipe = _merge_rounds(recipe, loaded, finished, models)
        recipe = follow_edits(recipe, self._run_url, lambda _: None, EditOptions(is_plan=is_dry_run))
        recipe = with_checkpoint_versions(recipe)
        self._refuse_lost_scores(recipe, [name for name in finished if models[name].training])
        return recipe

    def _list_models(self, state: FollowingState) -> dict[str, FollowedModel]:
        """Return the models of the next round: those that exist, and those that were scored and deleted."""
        models = {name: model for name, model in state.models.items() if not model.training}
        scored_models = {name: state.models[name] for name in self._select_scored(state.models)}
        for training in self._open_trainings(state):
            scored = {
                name: model
                for name, model in scored_models.items()
                if model.training == training.name and not training.has_abandoned(model)
            }
            checkpoints = scored | training.list_models()
            models |= dict(sorted(checkpoints.items(), key=lambda pair: pair[1].step))
        return models

    def _refuse_lost_scores(self, recipe: Recipe, scored: Sequence[str]) -> None:
        """Raise InputChangedError if the jobs of scored checkpoints would have to run again."""
        nodes = lay_out(recipe, self._run_url)
        if not all(has_manifest(nodes[job].folder.url) for job in _list_result_jobs(recipe, scored)):
            raise InputChangedError(
                "the items or the tokenizer have changed since the earlier checkpoints were scored",
                where=self._run_url,
                fix=f"restore the files, and type: tokenmill resume {shlex.quote(self._run_url)}; "
                "or follow with another --run-dir",
            )

    def begin_round(self) -> None:
        """Update the subscriptions, and end the following if this is the last round.

        The driver calls this when it has recorded the round's recipe.
        """
        self._is_waiting = True
        folder = find_open_following(self._run_url)
        if folder is None:
            return
        state = self._read_state()
        self._publish(state)
        if state.has_ended:
            for run_url in {training.run_url for training in self._open_trainings(state)}:
                with contextlib.suppress(OSError, TokenmillError):  # a colleague's run may be read-only
                    write_report(run_url)
            LocalExecutor().launch(Launch(token=new_token(), folder=folder, num_tasks=1))

    def is_waiting(self) -> bool:
        """Return whether the driver should stay in this round. The trainings are polled now and then."""
        if self._is_waiting and time.monotonic() >= self._next_poll_at:
            self._is_waiting = self.is_following() and not self.has_news()
            self._next_poll_at = time.monotonic() + self._poll_seconds
        return self._is_waiting

    def is_following(self) -> bool:
        """Return whether the run still follows, and so has neither ended nor been cancelled."""
        return find_open_following(self._run_url) is not None

    def has_news(self) -> bool:
        """Release the scored checkpoints. Return whether the checkpoints changed or the trainings ended."""
        state = self._read_state()
        if self._read_scores(state).keys() != self._published:
            self._publish(state)
        return self._have_ended(state) or self._list_models(state) != state.models

    def has_lost_checkpoint(self) -> bool:
        """Return whether a rollback has removed or replaced a checkpoint before it was scored."""
        state = self._read_state()
        models = self._list_models(state)
        changed = [name for name, model in state.models.items() if models.get(name) != model]
        return self._select_scored(changed) != changed

    def needs_round(self, *, is_detached: bool) -> bool:
        """Return whether a driver that has returned from a round should begin the next one."""
        folders = folders_of(self._run_url).values()
        incomplete = [folder for folder in folders if not has_manifest(folder.url)]
        if any(folder.is_cancelled() for folder in incomplete) or not self.is_following():
            return False
        # While jobs are queued, a detached run leaves the next round to the gate behind them.
        return not is_detached or (len(incomplete) == 1 and self.has_news())

    @staticmethod
    def is_last_round(recipe: Recipe) -> bool:
        """Return whether following ends with this round."""
        state = _read_config(_find_following(recipe)).state
        return state is not None and state.has_ended

    def _read_state(self) -> FollowingState:
        jobs = (folder.job for folder in reversed(folders_of(self._run_url).values()))
        state = _read_config(next(job for job in jobs if job.kind.role == FOLLOWING_ROLE)).state
        assert state, "`starting` has set it"
        return state

    def _open_trainings(self, state: FollowingState) -> list[FollowedTraining]:
        return [FollowedTraining(name, place, self._run_url) for name, place in state.trainings.items()]

    def _have_ended(self, state: FollowingState) -> bool:
        """Return whether each training is complete, or has stopped with nothing queued to continue it."""
        runs = {training.run_url for training in self._open_trainings(state) if not training.is_complete}
        return not any(map(is_active, runs))

    def _select_scored(self, names: Iterable[str]) -> list[str]:
        """Return those of the named models whose current jobs in the run are complete."""
        folders = folders_of(self._run_url) if is_run(self._run_url) else {}
        scored = []
        for name in names:
            jobs = [folders[job] for job in _name_result_jobs(name) if job in folders]
            if jobs and all(has_manifest(folder.url) for folder in jobs):
                scored.append(name)
        return scored

    def _read_scores(self, state: FollowingState) -> dict[FollowedModel, dict[str, float]]:
        """Return the primary scores of each scored checkpoint, by ``BENCHMARK/METRIC``."""
        unread = [
            name for name, model in state.models.items() if model.training and model not in self._scores
        ]
        if self._select_scored(unread):
            files = list_ranked_files(folders_of(self._run_url), "results")
            for name in files.keys() & unread:
                result = scorecard.joined([read_result(url) for url in files[name]])
                self._scores[state.models[name]] = _select_primary_scores(result)
        return {model: self._scores[model] for model in state.models.values() if model in self._scores}

    def _publish(self, state: FollowingState) -> None:
        scores = self._read_scores(state)
        for training in self._open_trainings(state):
            is_following = not state.has_ended and self.is_following()
            training.publish(scores, is_following=is_following, has_ended=state.has_ended)
        self._published = set(scores)


def _build_first_state(config: FollowingConfig, earlier: FollowingState | None) -> FollowingState:
    """Return the state of a typed command, which has no checkpoints yet."""
    places = name_models(config.models)
    baselines = find_baselines(places, earlier)
    for name in baselines:
        resolve_model(places[name], is_dry_run=True).refuse_several_models()
    trainings, others = find_trainings(places, baselines)
    models = {name: FollowedModel(place=place) for name, place in others.items()}
    return FollowingState(working_dir=os.getcwd(), trainings=trainings, models=models)


def with_checkpoint_versions(recipe: Recipe) -> Recipe:
    """Return the recipe with the version of each checkpoint in the identities of the jobs that score it.

    A step that is saved again after a rollback has the same path, and yet needs new job folders.
    """
    state = _read_config(_find_following(recipe)).state
    assert state, "`starting` has set it"
    versions = {
        content_key(recipe.inputs[f"model-{job_name(name)}"]): model.version
        for name, model in state.models.items()
        if model.training
    }
    return replace(recipe, edits={**recipe.edits, **versions})


def _find_following(recipe: Recipe) -> Job:
    return next(job for job in recipe.jobs if job.kind.role == FOLLOWING_ROLE)


def _read_config(job: Job) -> FollowingConfig:
    return build(FollowingConfig, job.config, Place(f"job {job.name}"))


def _with_config(recipe: Recipe, following: Job, config: FollowingConfig) -> Recipe:
    """Return the recipe with another config for its job ``follow``."""
    others = [job for job in recipe.jobs if job.name != following.name]
    return replace(recipe, jobs=(*others, replace(following, config=plain(config))))


def _describe_measure(config: FollowingConfig) -> object:
    """Return the options on which scores depend, which are all but the resources."""
    section = {key: value for key, value in config.benchmarks.items() if key != "resources"}
    overrides = [
        str(override) for override in parse_overrides(config.overrides) if "resources" not in override.path
    ]
    return section, overrides, config.tasks, config.tokenizer


def _select_primary_scores(result: Mapping[str, Any]) -> dict[str, float]:
    """Return the first score that the table shows for each benchmark, by ``BENCHMARK/METRIC``."""
    first_rows = {row.benchmark: row for row in reversed(scorecard.rows_of({"": result}))}
    scores = {}
    for row in first_rows.values():
        score = row.scores.get("")
        if row.benchmark != scorecard.MEAN and score is not None and isinstance(score.value, int | float):
            scores[f"{row.benchmark.replace('/', '_')}/{row.metric.replace('/', '_')}"] = score.value
    return scores


def _build_section(config: FollowingConfig) -> dict[str, Any]:
    """Return the section ``benchmarks``, without its models."""
    section = dict(config.benchmarks)
    for name in config.tasks:
        if name in SUITES and not section.get("suite"):
            section["suite"] = name
        else:
            section["tasks"] = [*section.get("tasks", ()), name]
    return section if section.get("suite") or section.get("tasks") else section | {"suite": DEFAULT}


def _check_in_advance(following: Job, config: FollowingConfig, trainings: Sequence[FollowedTraining]) -> None:
    """Check the options and the rows, and download the benchmarks, before the first checkpoint exists.

    The first round may be planned on a compute node, where errors go unseen and there may be no internet.
    """
    # The members of a sweep usually share their tokenizer and context length, and are then checked once.
    training_by_model = {training.predict_model(): training for training in reversed(trainings)}
    for (own_tokenizer, context_tokens), training in training_by_model.items():
        tokenizer = config.tokenizer or own_tokenizer
        section = _build_section(config)
        section["context"] = section.get("context") or context_tokens
        _load_for_stand_in(following, config, section, training, tokenizer)
        if not (tokenizer and section["context"]):
            unchecked = "the context" if tokenizer else "the context and the chat template"
            print_warning(
                f"not checked: whether the rows fit {unchecked} of {training.name}, which only its first "
                "checkpoint will show. If the rows do not fit, `tokenmill status` of this evaluation says so"
            )


def _load_for_stand_in(
    following: Job,
    config: FollowingConfig,
    section: Mapping[str, Any],
    training: FollowedTraining,
    tokenizer: str,
) -> None:
    """Load the scoring jobs of a checkpoint that does not exist yet. ``tokenizer`` is "" if it is unknown."""
    trained_columns = training.read_columns()

    def load(section: Mapping[str, Any]) -> None:
        values = build_values({}, section)
        # The model is the output of a job that has not run, as in a recipe that trains and then evaluates.
        name = following.name
        values.mapping["jobs"] = {name: {"entry": following.entry, "config": {"models": list(STAND_IN)}}}
        model = {"checkpoint": f"{name}.checkpoint", "tokenizer": f"{name}.tokenizer"}
        if tokenizer:
            values.mapping["inputs"]["tokenizer"] = tokenizer
            model["tokenizer"] = "tokenizer"
        values.mapping["benchmarks"]["models"] = {training.name: model}
        recipe_of_values(values, parse_overrides(config.overrides))

    try:
        load(section)
    except (ConfigError, InputError):
        if not trained_columns:
            raise
        # A checkpoint will bring the columns of its training, which the user's rows may have too.
        load({**section, "columns": {**trained_columns, **(section.get("columns") or {})}})


def _load_scoring_jobs(
    config: FollowingConfig, models: Mapping[str, FollowedModel], following: Job, *, is_dry_run: bool
) -> Recipe:
    """Return the recipe that ``tokenmill evaluate`` would run for some models."""
    inputs_by_model = {}
    for name, model in models.items():
        resolved = resolve_model(model.place, is_dry_run=is_dry_run)
        inputs_by_model[name] = name_inputs(resolved, config.tokenizer)
    values = build_values(inputs_by_model, _build_section(config))
    overrides = parse_overrides(config.overrides)
    if following.allow_modules:
        overrides.append(
            Override.from_value(f"jobs.{RANKING_JOB}.allow_modules", list(following.allow_modules))
        )
    return recipe_of_values(values, overrides)


def _name_result_jobs(name: str) -> dict[str, str]:
    """Map the jobs that may write a model's results to those that write the details of its items."""
    suffix = job_name(name)
    return {f"results-{suffix}": f"evaluate-{suffix}", f"lm-eval-{suffix}": f"lm-eval-{suffix}"}


def _list_result_jobs(recipe: Recipe, models: Sequence[str]) -> list[str]:
    names = {job.name for job in recipe.jobs}
    return [job for model in models for job in _name_result_jobs(model) if job in names]


def _list_ranked(recipe: Recipe) -> list[str]:
    """Return the models of a recipe's leaderboard."""
    return [name for job in recipe.jobs if job.name == RANKING_JOB for name in job.config["columns"]]


def _merge_rounds(
    earlier: Recipe, loaded: Recipe | None, finished: Sequence[str], models: Mapping[str, FollowedModel]
) -> Recipe:
    """Return a recipe with the jobs of the ``finished`` models, the loaded jobs and one leaderboard."""
    result_jobs = set(_list_result_jobs(earlier, finished))
    needed = result_jobs | {
        parent for job in earlier.jobs if job.name in result_jobs for parent in earlier.parents(job)
    }
    jobs = [job for job in earlier.jobs if job.name in needed]
    if loaded:
        jobs += [job for job in loaded.jobs if job.name != RANKING_JOB]
    if models:
        ranking = next(job for job in (loaded or earlier).jobs if job.name == RANKING_JOB)
        jobs.append(_rank_all(ranking, {job.name for job in jobs}, models))
    references = {reference for job in jobs for reference in job.inputs.values()}
    all_inputs = {**earlier.inputs, **(loaded.inputs if loaded else {})}
    inputs = {name: paths for name, paths in all_inputs.items() if name in references}
    all_results = {**earlier.results, **(loaded.results if loaded else {})}
    used_paths = {path for paths in inputs.values() for path in paths}
    results = {path: result for path, result in all_results.items() if path in used_paths}
    return replace(earlier, jobs=(*jobs, _find_following(earlier)), inputs=inputs, results=results)


def _rank_all(ranking: Job, job_names: set[str], models: Mapping[str, FollowedModel]) -> Job:
    """Return the leaderboard job for the models of all rounds."""
    results = {name: [job for job in _name_result_jobs(name) if job in job_names] for name in models}
    details = {name: [_name_result_jobs(name)[job] for job in jobs] for name, jobs in results.items()}
    curves: dict[str, list[str]] = {}
    for name, model in models.items():
        if model.training:
            curves.setdefault(model.training, []).append(name)
    options = {"title": ranking.config["title"], "fixes": ranking.config["fixes"]}
    values = build_ranking(
        results, details, options, {key: names for key, names in curves.items() if len(names) > 1}
    )
    resources = replace(ranking.resources, **values.get("resources", {}))
    return replace(ranking, inputs=values["inputs"], config=values["config"], resources=resources)
