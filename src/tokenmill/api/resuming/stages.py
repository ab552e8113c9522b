"""Keep the flags of ``resume`` from restarting the finished training jobs of a multi-stage run.

``tokenmill resume`` filters its overrides through this module.
"""

from collections.abc import Sequence

from tokenmill.api.resuming.extension import build_config
from tokenmill.config.yaml_values import Override
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.reading import folders_of
from tokenmill.training.option_effects import find_effect


def spare_finished_trainings(overrides: Sequence[Override], run_url: str) -> list[Override]:
    """Return the overrides without those that would repeat a finished training job for the same weights.

    A flag such as ``--save-steps`` sets its option in every training job, but is meant for the unfinished
    ones.
    """
    folders = {name: folder for name, folder in folders_of(run_url).items() if is_job(folder.url)}
    trainings = {name: folder for name, folder in folders.items() if folder.job.kind.is_training}
    config_overrides = [
        override
        for override in overrides
        if override.path[2:3] == ("config",) and override.path[1] in trainings
    ]
    keys_of_unfinished_jobs = {
        override.path[-1]
        for override in config_overrides
        if not has_manifest(trainings[override.path[1]].url)
    }

    def is_needless(override: Override) -> bool:
        folder = trainings[override.path[1]]
        if not has_manifest(folder.url) or override.path[-1] not in keys_of_unfinished_jobs:
            return False
        key = ".".join(map(str, override.path[3:]))
        return find_effect(build_config(folder.job), key) in ("execution", "measurement")

    return [
        override for override in overrides if override not in config_overrides or not is_needless(override)
    ]
