"""The flags that stop and continue a training, such as ``--stop-at-step``."""

from collections.abc import Callable, Sequence

from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.recipes.keys.outline import RecipeOutline, read_mapping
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


def replace_earlier_steps(
    outline: RecipeOutline, overrides: Sequence[Override], note: Callable[[str], object]
) -> list[Override]:
    """Return the overrides by which the epochs of a ``resume`` replace the steps of an earlier command.

    Within one command the steps prevail, as in TRL. Here they would leave the new flag without an effect.
    """
    paths = [override.path for override in overrides]
    replacing = []
    for path in paths:
        if path[:1] + path[2:] != ("jobs", "config", "num_epochs") or (*path[:-1], "num_steps") in paths:
            continue
        job = path[1]
        if steps := read_mapping(outline.jobs[job], "config").get("num_steps"):
            replacing.append(Override.from_value(f"jobs.{job}.config.num_steps", 0))
            note(f"job {job}: --epochs replaces the earlier --steps {steps}")
    return replacing
