"""The flags ``--resume-from-checkpoint FOLDER`` and ``--stop-at-step N``, which every training takes."""

from collections.abc import Sequence

from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.recipes.keys.outline import RecipeOutline
from tokenmill.run_folder.jobs.ports import RESUME_INPUT

__all__: list[str] = []

_RESUME_NAMES = ("resume-from-checkpoint", "resume-from", "resume")
_NO_PATHS = ("", "true", "yes", "1", "auto", "latest", "false", "no", "0", "none")
"""Values with which that flag is a switch, as ``built_in`` reads it."""


def translate_resuming(
    outline: RecipeOutline, name: str, flag: TypedFlag, jobs: Sequence[str]
) -> list[Override]:
    """Return the overrides of one of these flags; none for any other, or if the recipe trains nothing.

    Raises:
        ConfigError: the recipe has several trainings, and ``jobs`` does not choose one.
    """
    has_path = name in _RESUME_NAMES and " ".join(flag.words).lower() not in _NO_PATHS
    trainings = outline.select_jobs("training") if has_path or name == "stop-at-step" else []
    if not trainings:
        return []
    chosen = [job for job in trainings if job in jobs] or trainings
    if len(chosen) > 1:
        raise ConfigError(
            f"{flag.option} fits several jobs",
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
