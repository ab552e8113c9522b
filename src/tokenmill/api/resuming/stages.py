"""The flags of ``resume`` that fit several trainings of a run, of which the first ones are finished."""

from collections.abc import Sequence

from tokenmill.api.resuming.extension import build_config
from tokenmill.config.yaml_values import Override
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.reading import folders_of
from tokenmill.training.option_effects import find_effect

__all__: list[str] = []


def spare_finished_trainings(overrides: Sequence[Override], run_url: str) -> list[Override]:
    """Return the overrides without those that would repeat a finished training only to get the same weights.

    A flag such as ``--save-steps`` sets its option in every training, and is meant for the unfinished ones.
    """
    folders = {name: folder for name, folder in folders_of(run_url).items() if is_job(folder.url)}
    trainings = {name: folder for name, folder in folders.items() if folder.job.kind.is_training}
    options = [each for each in overrides if each.path[2:3] == ("config",) and each.path[1] in trainings]
    open_keys = {each.path[-1] for each in options if not has_manifest(trainings[each.path[1]].url)}

    def is_needless(override: Override) -> bool:
        folder = trainings[override.path[1]]
        if not has_manifest(folder.url) or override.path[-1] not in open_keys:
            return False
        key = ".".join(map(str, override.path[3:]))
        return find_effect(build_config(folder.job), key) in ("execution", "measurement")

    return [each for each in overrides if each not in options or not is_needless(each)]
