"""A run whose training has stopped is told from one without a checkpoint."""

import ledgers
import pytest
from trainings_by_hand import make_training

from tokenmill.api.evaluation_run import _locate
from tokenmill.errors import InputError
from tokenmill.inference.loading import folder_of


@pytest.mark.parametrize(
    "find",
    [
        lambda run: folder_of(run, "checkpoint"),
        lambda run: folder_of(f"{run}:train.checkpoint", "checkpoint"),
        lambda run: _locate(run, "", is_dry_run=True),
    ],
)
def test_the_newest_complete_checkpoint_is_named(find, tmp_path):
    folder = make_training(tmp_path)
    with pytest.raises(InputError, match="the run has no checkpoint"):
        find(str(tmp_path))
    for name in ("step-000050/index.json", "step-000100/index.json", "step-000150/shard-00000.safetensors"):
        ledgers.write(folder, f"progress/{name}")
    for ranks in (2, 4):  # with other ranks the job has another folder
        make_training(tmp_path, ranks)
        with pytest.raises(InputError, match="the training train is not complete") as caught:
            find(str(tmp_path))
        assert f"{folder.url}/progress/step-000100; or tokenmill resume {tmp_path}" in caught.value.fix
