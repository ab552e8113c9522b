"""The original run of a repetition, which has the results of the jobs that were not repeated."""

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.reading import find_original, folders_of

__all__: list[str] = []


def find_run_with_tokenizer(run: str) -> str:
    """Return a run itself, or its original if it is a repetition that has made no tokenizer.

    Raises:
        InputError: that original is gone.
    """
    seen = set()
    while not _has_tokenizer(run) and (original := find_original(storage.absolute(run))):
        if original in seen or not is_run(original):  # moved folders can refer to each other
            raise InputError(
                "this repetition has the tokenizer of its original run, which is not there",
                where=run,
                expected=original,
                fix="--tokenizer FOLDER, where FOLDER is the new place of that run",
            )
        seen.add(original)
        run = original
    return run


def _has_tokenizer(run: str) -> bool:
    manifests = filter(None, (folder.manifest() for folder in folders_of(run).values()))
    return any(output["name"].startswith("tokenizer/") for each in manifests for output in each["outputs"])
