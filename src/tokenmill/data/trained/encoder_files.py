"""The job that copies the files of an encoder model into a run.

    folder or name on the Hub ──run_import──> model/encoder.tar ──load_encoder──> filters.encoder

The archive holds a Hugging Face model folder, without duplicate weights in other formats. The tasks that
score documents read it from the run folder, and so need no network. ``train_scorer`` writes its encoder in
the same form.
"""

import tarfile
from dataclasses import dataclass
from pathlib import Path

from tokenmill.data.classifiers.encoder_loading import (
    folder_of,
)
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

ARCHIVE_NAME = "encoder.tar"


@dataclass(frozen=True, kw_only=True)
class EncoderImportConfig:
    """The import has no options."""


@role("encoder_import")
@ports(lambda _: Ports(needs=("model",), gives=("model",)))
def run_import(config: EncoderImportConfig, task: Task) -> None:
    """Copy the encoder from the input ``model`` into the run, as one archive.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: the input is not a Hugging Face folder with weights.
    """
    with folder_of([piece.url for piece in task.inputs("model")]) as folder:
        write_archive(task, folder)


def write_archive(task: Task, folder: Path) -> None:
    """Write a folder as a tar file to the output ``model``.

    Only the names and contents of the files affect the archive's bytes, and not their times or owners.
    """
    with task.output(f"model/{ARCHIVE_NAME}") as output, tarfile.open(fileobj=output, mode="w|") as archive:
        for path in sorted(folder.iterdir()):
            member = tarfile.TarInfo(path.name)
            member.size = path.stat().st_size
            with path.open("rb") as file:
                archive.addfile(member, file)
