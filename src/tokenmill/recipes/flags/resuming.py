"""Translate the flags that stop and continue training, such as ``--stop-at-step``, into overrides.

``flags.translation`` calls this module.
"""

from collections.abc import Sequence

from tokenmill.config.differences import flatten
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.recipes.unused_overrides import find_prevailing_steps, is_set_by
from tokenmill.run_folder.jobs.ports import RESUME_INPUT

_RESUME_NAMES = ("resume-from-checkpoint", "resume-from", "resume")
_NO_PATHS = ("", "true", "yes", "1", "auto", "latest", "false", "no", "0", "none")
"""The values that make ``--resume`` a switch instead of a path. ``built_in`` handles the switch."""


def translate_resuming(
    outline: RecipeOutline, name: str, flag: TypedFlag, jobs: Sequence[str]
) -> list[Override]:
    """Return the overrides for ``--stop-at-step`` or ``--resume-from-checkpoint PATH``.

    The list is empty for any other flag, and if the recipe has no training job.

    Raises:
        ConfigError: the recipe has several training jobs, and ``jobs`` does not choose one.
    """
    has_path = name in _RESUME_NAMES and " ".join(flag.words).lower() not in _NO_PATHS
    training_jobs = outline.select_jobs("training") if has_path or name == "stop-at-step" else []
    if not training_jobs:
        return []
    chosen = [job for job in training_jobs if job in jobs] or training_jobs
    if len(chosen) > 1:
        raise ConfigError(
            f"{flag.option} matches several jobs",
            where=str(flag),
            got=", ".join(chosen),
            fix=f"choose with --job {chosen[0]}",
        )
    if not has_path:
        return [Override.from_value(f"jobs.{chosen[0]}.stop_at_step", flag.read_count())]
    return [
        Override.from_value(f"inputs.{RESUME_INPUT}", flag.read_word()),
        Override.from_value(f"jobs.{chosen[0]}.inputs.{RESUME_INPUT}", RESUME_INPUT),
    ]


def drop_replaced_epochs(after: RecipeOutline, overrides: Sequence[Override]) -> list[Override]:
    """Remove the overrides of epochs that a later number of steps replaces, in ``tokenmill resume``.

    Such an override would only change the identity of a finished training job, which would then run again.
    ``after`` is the recipe with all overrides of the command.
    """
    written = dict(flatten(after.values.mapping, ()))
    kept = []
    for index, override in enumerate(overrides):
        is_epochs = override.path[-1] in ("num_epochs", "num_passes")
        steps_path = find_prevailing_steps(written, override) if is_epochs else None
        if steps_path is None or not is_set_by(overrides[index + 1 :], steps_path):
            kept.append(override)
    return kept
