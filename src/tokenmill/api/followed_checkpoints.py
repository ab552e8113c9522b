"""Find the trainings that an evaluation follows, list their checkpoints, and keep their subscriptions.

``api.following`` calls this module. Everything here reads or writes the run folders of the trainings.
"""

import os
import shlex
import time
from collections.abc import Collection, Mapping
from dataclasses import replace

from tokenmill import storage
from tokenmill.api.placement import PlacementOptions, load_placed_site, read_placement
from tokenmill.errors import ConfigError, InputError, StorageError, TokenmillError
from tokenmill.evaluation.following import FollowedModel, FollowingState
from tokenmill.executors.frozen.snapshot import has_other_release
from tokenmill.executors.references.checkpoint_names import ALL, can_be_model
from tokenmill.inference.named_weights import OutputName, parse_weights_name
from tokenmill.recipes.preflight import facts_of
from tokenmill.run_folder.files.paths import has_manifest, is_job, locate_run_file, parse_job_path
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.lineage import is_training
from tokenmill.run_folder.originals import find_inherited_tokenizer
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.subscriptions import (
    CheckpointScores,
    Subscription,
    identify_checkpoint,
    locate_subscription,
    read_subscription,
    write_subscription,
)
from tokenmill.training.trainer_config import SIZE_INPUT, TrainerConfig

_START_SECONDS = 3600.0
"""Time for which checkpoints are held while a command fetches benchmarks, before its run exists."""


def find_baselines(places: Mapping[str, str], earlier: FollowingState | None) -> list[str]:
    """Return the names of the complete training runs that are scored once, beside the followed ones.

    A run is followed if it is unfinished or is written as ``RUN@all``. If there is no such run, all runs
    but ``base`` are followed. A repeated command keeps the choices in the ``earlier`` state.
    """
    jobs_by_name = {name: jobs for name, place in places.items() if (jobs := _list_training_jobs(place))}
    earlier_trainings = earlier.trainings.values() if earlier else ()
    baselines = []
    for name, jobs in jobs_by_name.items():
        was_baseline = earlier is not None and earlier.models.get(name) == FollowedModel(place=places[name])
        was_followed = any(f"{job.run_url}:{job.job.name}" in earlier_trainings for job in jobs)
        is_complete = all(has_manifest(job.url) for job in jobs)
        if was_baseline or (is_complete and not was_followed and not places[name].endswith(f"@{ALL}")):
            baselines.append(name)
    if len(baselines) < len(jobs_by_name):
        return baselines
    return ["base"] if "base" in baselines and len(baselines) > 1 else []


def find_trainings(
    places: Mapping[str, str], baselines: Collection[str] = ()
) -> tuple[dict[str, str], dict[str, str]]:
    """Divide the named models into the training jobs to follow and the models to score once.

    The runs named in ``baselines`` are scored once.

    Returns:
        Each training job as ``RUN:JOB``, and the place of each other model, both by name. A run with several
        training jobs, such as a sweep, gives the name ``NAME:JOB`` to each.

    Raises:
        InputError: no training is named.
    """
    trainings = {}
    others = {}
    for name, place in places.items():
        folders = [] if name in baselines else _list_training_jobs(place)
        if not folders:
            others[name] = place
        for folder in folders:
            label = name.removesuffix(f"@{ALL}")
            label = label if len(folders) == 1 else f"{label}:{folder.job.name}"
            trainings[label] = f"{folder.run_url}:{folder.job.name}"
    if not trainings:
        raise InputError(
            "there is no training to follow",
            where="the run to follow",
            expected="a run with a training job, as RUN or RUN:JOB",
            got=", ".join(places.values()),
            fix="start the training first, for example with --detach, and name its run folder",
        )
    return trainings, others


def _list_training_jobs(place: str) -> list[JobFolder]:
    """Return the training jobs that a place names as a whole, and not by one of their checkpoints."""
    path = parse_job_path(storage.absolute(place))
    if path and path.inner.rstrip("/") in ("", "progress"):
        place = f"{path.run_url}:{path.job}"
    name = parse_weights_name(place.removesuffix(f"@{ALL}"))
    if not isinstance(name, OutputName) or name.port:
        return []
    folders = folders_of(storage.absolute(name.run), name.job).values()
    trainings = [folder for folder in folders if is_job(folder.url) and is_training(folder)]
    return [folder for folder in trainings if folder.job.kind.role != "reward_model"]


def _read_seq_len(folder: JobFolder) -> int:
    """Return the sequence length of a pretraining job, or 0 if another job or a custom loop chooses it."""
    if SIZE_INPUT in folder.sources:
        return 0
    kind = folder.job.kind
    default = TrainerConfig.seq_len if kind.is_built_in else 0
    return int(kind.select_options(folder.job.config).get("seq_len", default))


class FollowedTraining:
    """A training job as it is now. Its checkpoints are listed once, on first use.

    Args:
        name: the training's name in the table of scores.
        place: the job as ``RUN:JOB``.
        evaluation_url: the run folder of the evaluation.
    """

    def __init__(self, name: str, place: str, evaluation_url: str) -> None:
        self.name = name
        self._place = place
        self.run_url, _, job = place.rpartition(":")
        self._history = TrainingHistory(folders_of(self.run_url, job)[job])
        self._evaluation_url = evaluation_url
        self._subscription_url = locate_subscription(self.run_url, job, evaluation_url)

    @property
    def is_complete(self) -> bool:
        """Whether the job has finished its last step and written its result."""
        return has_manifest(self._history.folder.url)

    def read_columns(self) -> Mapping[str, str]:
        """Return the columns of the rows that a fine-tuning learns from, which its models will record."""
        source = self._history.folder.sources.get("examples")
        if source is None or not source.folder or not is_job(source.folder):
            return {}
        return dict(JobFolder(source.folder).job.config.get("columns") or {})

    def predict_model(self) -> tuple[str, int]:
        """Return the tokenizer's path and the context length that the checkpoints will have.

        They are "" and 0 where they depend on a job that is not complete.
        """
        folder = self._history.folder
        sources = folder.sources
        is_ready = {
            name: not source.folder or has_manifest(source.folder) for name, source in sources.items()
        }
        tokenizer = find_inherited_tokenizer(folder) if all(is_ready.values()) else ""
        seq_len = 0  # a fine-tuning keeps the context length of its model
        if folder.job.kind.role == "pretraining":
            seq_len = _read_seq_len(folder)
            if not seq_len or "checkpoint" not in sources:
                return tokenizer, seq_len
        if not is_ready.get("checkpoint"):
            return tokenizer, 0
        try:  # a model that is trained further on shorter sequences keeps its context length
            files = input_files(sources["checkpoint"], "checkpoint")
            return tokenizer, max(seq_len, facts_of(files, (), self.name).context_tokens)
        except TokenmillError:  # the model may have been deleted since the training has read it
            return tokenizer, 0

    def list_models(self) -> dict[str, FollowedModel]:
        """Return the checkpoints that ``RUN@all`` names now, by their names in the table of scores."""
        return {
            f"{self.name}@{saved.step}": FollowedModel(
                place=f"{self._place}@{saved.step}",
                training=self.name,
                folder_name=saved.folder.folder_name,
                step=saved.step,
                version=identify_checkpoint(saved.url),
            )
            for saved in self._history.models
            if can_be_model(saved)
        }

    def has_abandoned(self, model: FollowedModel) -> bool:
        """Return whether the training has gone back to a step before this checkpoint, in another folder."""
        segments = self._history.segments
        is_included = any(segment.includes(model.folder_name, model.step) for segment in segments)
        return bool(segments) and not is_included

    def reserve(self) -> None:
        """Hold the checkpoints from now on, although the evaluation's run may not exist yet.

        Raises:
            ConfigError: the training cannot be made to hold its checkpoints.
        """
        if self.is_complete:
            return
        run = shlex.quote(self.run_url)
        if has_other_release(self.run_url):
            raise ConfigError(
                "the training runs the frozen code of another release, which may delete unscored checkpoints",
                where=self.run_url,
                fix=f"tokenmill cancel {run}; tokenmill resume {run} --update-code",
            )
        try:
            self._write(replace(self._read(), until=time.time() + _START_SECONDS))
        except (StorageError, OSError) as error:
            raise ConfigError(
                "the checkpoints cannot be held, since the training's run folder is not writable",
                where=self.run_url,
                got=str(error),
                fix=f"score the checkpoints that exist, without --follow: tokenmill evaluate {run}@all",
            ) from error

    def end_reservation(self) -> None:
        """Undo ``reserve``. From now on, checkpoints are held only while the evaluation's run follows."""
        subscription = self._read()
        if subscription.until:
            self._write(replace(subscription, until=0.0))

    def publish(
        self,
        scored: Mapping[FollowedModel, Mapping[str, float]],
        *,
        is_following: bool,
        has_ended: bool = False,
    ) -> None:
        """Release the scored checkpoints, and store their scores for the training's curves.

        ``has_ended`` says that the evaluation ends because no training runs any more.
        """
        is_paused = has_ended and not self.is_complete
        own_scored = {model: values for model, values in scored.items() if model.training == self.name}
        unscored_steps = {model.step for model in self.list_models().values() if model not in own_scored}
        checkpoints = [saved for saved in self._history.own_checkpoints if saved.step not in unscored_steps]
        earlier = self._read()
        subscription = replace(
            earlier,
            until=0.0,
            is_following=is_following or is_paused,
            is_paused=is_paused,
            can_wake=self._can_wake(),
            seen=tuple(identify_checkpoint(saved.url) for saved in checkpoints),
            scores=tuple(
                CheckpointScores(folder_name=model.folder_name, step=model.step, values=values)
                for model, values in own_scored.items()
            ),
        )
        try:
            self._write(subscription)
        except (StorageError, OSError):
            if not self.is_complete:  # a colleague's finished run has nothing to hold
                raise

    def _can_wake(self) -> bool:
        """Return whether the training's tasks can run SLURM's commands on the jobs of this user."""
        if not storage.is_local(self.run_url):
            return False
        if storage.local_path(locate_run_file(self.run_url)).stat().st_uid != os.getuid():
            return False
        try:
            site = load_placed_site(read_placement(self.run_url, PlacementOptions()))
        except TokenmillError:  # the site's file is gone
            return False
        if site is None:
            return True
        site = site.for_job(self._history.folder.job.resources)
        return site.nodes_can_submit and not site.container

    def _read(self) -> Subscription:
        try:
            return replace(read_subscription(self._subscription_url), training=self._place)
        except TokenmillError:  # the file is missing or damaged
            return Subscription(training=self._place, evaluation=self._evaluation_url)

    def _write(self, subscription: Subscription) -> None:
        write_subscription(self._subscription_url, subscription)
