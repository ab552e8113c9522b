"""Sort a job's input files into training and validation files, by the split in their names.

The job that prepares examples uses this module. A data set from the Hub often comes as ``train``,
``validation`` and ``test`` files, and only the first should be trained on. Validation rows come from the
input ``heldout_rows`` (``--eval-data``), or else from the data set's validation files.
"""

from collections.abc import Sequence

from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Piece, Shard, Task
from tokenmill.run_folder.ledger import open_job_folder
from tokenmill.run_folder.listing.split_names import (
    HELDOUT_SPLITS,
    find_split,
    find_untrained,
    join_file_names,
)
from tokenmill.storage import paths


class RowFiles:
    """The files that a job trains on, and the files that it validates on.

    A test split is never used for validation, so that it remains for a final score.

    Args:
        task: a task of the job, for any shard.
        all_splits: train on all files of the input ``rows``.
        use_validation_split: hold out the validation split of ``rows``, unless there are ``heldout_rows``.

    Raises:
        InputError: some files are named as test or validation splits, and none as the training split.

    Attributes:
        validation: the names of the files of ``rows`` that are held out.
        has_given: whether the user supplied validation data, as such files or as ``heldout_rows``.
    """

    def __init__(self, task: Task, *, all_splits: bool, use_validation_split: bool) -> None:
        self._task = task
        names = [piece.name for piece in task.inputs("rows")]
        folder = open_job_folder(task)
        if folder.has_plan():  # use the files of all shards, since another may have the training split
            names = list(folder.planned_files("rows").values())

        # Find the validation and test files. With ``all_splits``, every file is a training file.
        self._untrained: set[str] = set()
        splits = {}
        if not all_splits:
            splits = {name: find_split(name) for name in names if not paths.is_description(name)}
            self._untrained = find_untrained(names)
            named_as_heldout = {name for name, split in splits.items() if split in HELDOUT_SPLITS}
            if not self._untrained and 0 < len(named_as_heldout) < len(splits):
                raise InputError(
                    "no file is named train, so test or validation files would be trained on with the others",
                    where=join_file_names(named_as_heldout),
                    fix="give only the training files as --data; or train on all of them: "
                    f"--set jobs.{task.job.name}.config.all_splits=true",
                )

        # Choose the validation data. The input ``heldout_rows`` takes precedence over the validation split.
        self._eval_data = _drop_training_split(task.inputs("heldout_rows"))
        self.validation: set[str] = set()
        if use_validation_split and not self._eval_data:
            self.validation = {name for name in self._untrained if splits[name] == "validation"}
        self.has_given = bool(self.validation or self._eval_data)

    def list_training(self, shard: Shard) -> tuple[Piece, ...]:
        """Return the input pieces of a shard that are trained on."""
        return tuple(piece for piece in shard.inputs.get("rows", ()) if piece.name not in self._untrained)

    def list_given(self, shard: Shard) -> tuple[Piece, ...]:
        """Return the input pieces of a shard that the user supplied for validation."""
        # Every shard has all of ``heldout_rows``, so only the first shard reads them.
        if self._eval_data:
            return self._eval_data if shard.index == 0 else ()
        return tuple(piece for piece in shard.inputs.get("rows", ()) if piece.name in self.validation)

    def report(self) -> None:
        """Log and report the files that are held out or not read."""
        task = self._task
        if self._eval_data != task.inputs("heldout_rows"):
            task.log.warning("The files of the training split in --eval-data are not read")
        if self.validation:
            note = f"Held out, as the validation split: {join_file_names(self.validation)}"
            task.log.info("%s", note)
            task.report.note(f"Options of {task.job.name}", note)
        if unread := self._untrained - self.validation:
            task.warn(
                f"These files are test or validation splits, and are not read: {join_file_names(unread)}. "
                f"To train on them: --set jobs.{task.job.name}.config.all_splits=true"
            )


def _drop_training_split(pieces: Sequence[Piece]) -> tuple[Piece, ...]:
    """Remove the files of the training split, if a validation or test split is among the pieces too."""
    has_heldout_split = any(find_split(piece.name) in HELDOUT_SPLITS for piece in pieces)
    return tuple(piece for piece in pieces if not has_heldout_split or find_split(piece.name) != "train")
