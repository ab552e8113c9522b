"""Find the tokenizer of a run that has not produced one itself.

A repetition (made by ``tokenmill repeat``) can use the tokenizer of its *original*, the run that it repeats.
A run that trains on tokens from another run uses the tokenizer that produced those tokens. Evaluation,
inference and checkpointing look up tokenizers here.
"""

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.files.paths import is_job, is_run
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import list_parents
from tokenmill.run_folder.reading import find_original, folders_of

TOKENIZER_FIX = (
    "pass --tokenizer FILE, or --tokenizer RUN:tokenizer.tokenizer with the run that tokenized the data"
)


def find_run_with_tokenizer(run: str) -> str:
    """Return ``run``, or the run that it repeats if ``run`` has written no tokenizer.

    A chain of repetitions is followed until a run has a tokenizer or repeats no other run.

    Raises:
        InputError: the repeated run no longer exists.
    """
    seen = set()
    while not has_tokenizer(run):
        original = find_original(storage.absolute(run))
        if not original:
            break
        if original in seen or not is_run(original):  # moved folders can refer to each other
            raise InputError(
                "this repeated run uses the tokenizer of its original run, but that run was not found",
                where=run,
                expected=original,
                fix="--tokenizer FOLDER, where FOLDER is the new location of the original run",
            )
        seen.add(original)
        run = original
    return run


def has_tokenizer(run: str) -> bool:
    """Return whether a complete job of a run has written a tokenizer."""
    return any(map(_locate_output_folder, folders_of(run).values()))


def find_inherited_tokenizer(folder: JobFolder) -> str:
    """Return the path of the nearest tokenizer that a job or one of its ancestors wrote or read.

    Returns an empty string if there is none.
    """
    # A breadth-first search: parents are appended to the list during the loop.
    jobs = [folder]
    for job in jobs:
        if not is_job(job.url):
            continue
        if tokenizer_folder := _locate_output_folder(job):
            return tokenizer_folder
        tokenizer_source = job.sources.get(job.job.config.get("tokenizer_input", "tokenizer"))
        if not tokenizer_source:
            # Search the parents only if the job has no tokenizer input. If it has one that was deleted,
            # the ancestors' tokenizers belong to other models, such as that of a filter.
            known = {known_job.url for known_job in jobs}
            jobs += [parent for parent in list_parents(job) if parent.url not in known]
            continue
        if len(tokenizer_source.paths) == 1:
            path = tokenizer_source.paths[0]
            if not storage.is_local(path) or storage.list_files(path):
                return path
        for result in tokenizer_source.results:
            if tokenizer_folder := _locate_output_folder(
                JobFolder(result.folder), result.port or "tokenizer"
            ):
                return tokenizer_folder
    return ""


def _locate_output_folder(folder: JobFolder, port: str = "tokenizer") -> str:
    """Return the folder of a complete job's output ``port``, or an empty string if there is none."""
    outputs = (folder.manifest() or {}).get("outputs", ())
    paths = (output["path"] for output in outputs if output["name"].startswith(f"{port}/"))
    return next((folder.at(path).rpartition("/")[0] for path in paths), "")
