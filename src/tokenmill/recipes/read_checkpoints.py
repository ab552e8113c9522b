"""Keep the checkpoint inputs of an existing run at the checkpoints that the run started with.

``recipes.for_run`` calls this module when a command is repeated for a run folder. A name such as
``runs/big`` or ``runs/big@20`` refers to another run, which may have continued in the meantime. That run
saves newer checkpoints, removes older ones and starts other branches, and none of this may restart training
here. Once this run is finished, repeating its command is refused if a name has come to mean other weights.
"""

import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.errors import InputChangedError, InputError
from tokenmill.executors.references.checkpoint_names import BEST, open_history, parse_step_name
from tokenmill.run_folder.files.checkpoint_index import has_index
from tokenmill.run_folder.files.paths import has_manifest, is_job, is_run, locate_job_folder, parse_job_path
from tokenmill.run_folder.history import TrainingHistory, is_superseded, parse_saved_step
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.storage.names import COMMAND_JSON

_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True, kw_only=True)
class PinnedOverrides:
    """The overrides to load a recipe with, in which names of checkpoints are replaced by paths."""

    overrides: list[Override]
    lost_start: str = ""
    """The path of the checkpoint that training resumed from, if that checkpoint no longer exists.

    The overrides then name one of the training job's own checkpoints instead.
    """

    def restore(self, recipe: Recipe) -> Recipe:
        """Put the path ``lost_start`` back into the loaded recipe, since it is part of a job's identity."""
        if not self.lost_start:
            return recipe
        return replace(recipe, inputs={**recipe.inputs, RESUME_INPUT: (self.lost_start,)})


def pin_read_checkpoints(overrides: Sequence[Override], run_url: str) -> PinnedOverrides:
    """Replace the checkpoint names in the overrides with the paths that this run has recorded."""
    if not _is_training_run(run_url):
        return PinnedOverrides(overrides=list(overrides))
    new_overrides = []
    resumed_url = ""
    for override, recorded_url in _match_recorded_urls(overrides, run_url):
        if override.path == ("inputs", RESUME_INPUT):
            resumed_url = recorded_url
        uses_recorded_url = _is_saved_step(recorded_url)
        if uses_recorded_url and _names_other_weights(str(override.value), recorded_url):
            _log.warning(
                "%s still uses %s, which this run started with; to use another checkpoint, pass RUN@STEP",
                override.key,
                recorded_url,
            )
        new_overrides.append(
            Override.from_value(override.key, recorded_url) if uses_recorded_url else override
        )
    if resumed_url and not has_index(resumed_url):
        return _replace_deleted_checkpoint(new_overrides, resumed_url, run_url)
    return PinnedOverrides(overrides=new_overrides)


def refuse_outdated_checkpoints(overrides: Sequence[Override], run_url: str) -> None:
    """Refuse to repeat a finished run's command if a checkpoint name in it has come to mean other weights.

    The command would do nothing, and its old result would pass for the result of the new weights.

    Raises:
        InputChangedError: the run that a name refers to has a newer checkpoint, or another best one.
    """
    if not _is_training_run(run_url):
        return
    for override, url in _match_recorded_urls(overrides, run_url):
        text = str(override.value)
        is_own = url.startswith(f"{run_url}/")  # a branch from this run's own checkpoint
        if is_own or not (_is_saved_step(url) and _names_other_weights(text, url)):
            continue
        if all(has_manifest(folder.url) for folder in folders_of(run_url).values()):
            raise InputChangedError(
                f"this run is finished, and {text} no longer means the checkpoint that it has read",
                where=override.key,
                got=url,
                fix=f"to run again with other weights, name their step: {text.partition('@')[0]}@STEP; "
                "to keep the result, add --keep-old-inputs",
            )


def _is_training_run(run_url: str) -> bool:
    return is_run(run_url) and any(kind.is_training for kind in read_kinds(read_run(run_url)).values())


def _match_recorded_urls(overrides: Sequence[Override], run_url: str) -> Iterator[tuple[Override, str]]:
    """Yield each override with the URL that the run recorded for its input.

    The URL is empty if the override sets no input, or if its value cannot name that URL.
    """
    recorded_inputs = read_run(run_url)["recipe"]["inputs"]
    given_as_best = _list_given_as_best(run_url)
    for override in overrides:
        urls = recorded_inputs.get(override.path[-1], []) if override.path[0] == "inputs" else []
        was_best = override.key in given_as_best
        is_match = len(urls) == 1 and _can_name_checkpoint(str(override.value), urls[0], was_best=was_best)
        yield override, urls[0] if is_match else ""


def _list_given_as_best(run_url: str) -> set[str]:
    """Return the override keys that the run's last command set to ``RUN@best``."""
    url = storage.join(run_url, COMMAND_JSON)
    saved = parse_overrides(storage.read_json(url)["overrides"]) if storage.exists(url) else ()
    last_values = {override.key: str(override.value) for override in saved}
    return {key for key, value in last_values.items() if value.endswith(f"@{BEST}")}


def _can_name_checkpoint(text: str, url: str, *, was_best: bool) -> bool:
    """Return whether ``text`` can name the checkpoint ``url``: by its path, its run, or RUN@STEP.

    ``RUN@best`` matches only if ``was_best``, which means that the run's last command also used that form.
    """
    path = parse_job_path(url)
    typed = storage.absolute(text).rstrip("/")
    if path is None:
        return typed == url
    name = parse_step_name(text)
    if name is None:
        return typed in (url, path.run_url)
    is_of_job = storage.absolute(name.run) == path.run_url and name.job in ("", path.job, path.folder_name)
    return is_of_job and (was_best if name.step == BEST else name.step == parse_saved_step(url))


def _names_other_weights(text: str, url: str) -> bool:
    """Return whether the name ``text`` by now refers to other weights than the checkpoint ``url``."""
    name = parse_step_name(text)
    if name is None:
        return storage.absolute(text).rstrip("/") != url and not _is_newest(url)
    if name.step != BEST:
        return False
    try:
        best_step = open_history(name, text).best_step
    except InputError:  # the run is being trained again, and has no checkpoint yet
        return True
    return is_superseded(url) or parse_saved_step(url) not in (None, best_step)


def _is_newest(url: str) -> bool:
    """Return whether a checkpoint is still the newest one of its training job."""
    path = parse_job_path(url)
    if path is None or is_superseded(url):
        return False
    history = TrainingHistory(JobFolder(locate_job_folder(path.run_url, path.folder_name)))
    return max((saved.step for saved in history.own_checkpoints), default=None) == parse_saved_step(url)


def _is_saved_step(url: str) -> bool:
    """Return whether ``url`` is an existing checkpoint in the folder ``progress`` of a job."""
    path = parse_job_path(url)
    return path is not None and path.inner.startswith("progress/") and has_index(url)


def _replace_deleted_checkpoint(overrides: list[Override], lost_start: str, run_url: str) -> PinnedOverrides:
    """Replace a deleted checkpoint to resume from with the last checkpoint of the resumed job.

    The job's recorded seed is kept by another override.
    """
    for name, folder in folders_of(run_url).items():
        if not is_job(folder.url) or RESUME_INPUT not in folder.job.inputs:
            continue
        history = TrainingHistory(folder)
        if checkpoints := history.own_checkpoints or history.other_checkpoints:
            kind = folder.job.kind
            seed = kind.select_options(folder.job.config).get("seed", 0)
            seed_overrides = (
                [Override.from_value(f"jobs.{name}.{kind.options_key}.seed", seed)] if seed else []
            )
            replacement = Override.from_value(f"inputs.{RESUME_INPUT}", checkpoints[-1].url)
            other_overrides = [override for override in overrides if override.path != replacement.path]
            return PinnedOverrides(
                overrides=[*seed_overrides, replacement, *other_overrides], lost_start=lost_start
            )
    return PinnedOverrides(overrides=overrides)
