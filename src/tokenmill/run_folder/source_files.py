"""Find the user's files from which a run's documents were read, and the ids derived from their names.

A reader gives a row without an id the *generated id* ``FILE/POSITION``. In a run over other files, such an id
can name a different row, so removals treat these ids specially.
"""

from collections.abc import Collection, Iterator, Sequence

from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import list_ancestors
from tokenmill.run_folder.reading import list_job_folders


def list_source_files(folders: Sequence[JobFolder]) -> Iterator[tuple[JobFolder, Piece]]:
    """Yield each recipe input file that the given jobs or their ancestors read, with the job's folder."""
    for folder in (*folders, *list_ancestors(folders)):
        reads_documents = is_job(folder.url) and "reader" in folder.job.config
        if not reads_documents or folder.num_shards() is None:
            continue
        # The reader's input is the one that it names, or else the sharded input, or else the first.
        input_name = folder.job.config["reader"].get("input") or folder.job.sharding.over
        input_name = input_name or next(iter(folder.job.inputs), "")
        is_recipe_input = input_name in folder.sources and not folder.sources[input_name].folder
        if is_recipe_input:
            yield from ((folder, piece) for piece in folder.list_planned_pieces(input_name))


def select_generated_ids(run_url: str, ids: Collection[str]) -> set[str]:
    """Return the ids that have the form ``FILE/POSITION``, where FILE is a source file of the run.

    The ids of source code do not count, since a repository keeps its name in later runs.
    """
    if not ids:
        return set()
    file_names = {
        piece.name
        for folder, piece in list_source_files(list(list_job_folders(run_url)))
        if folder.job.config["reader"].get("format") != "code"
    }
    generated = set()
    for doc_id in ids:
        file_name, _, position = doc_id.rpartition("/")
        if file_name in file_names and position.isdecimal():
            generated.add(doc_id)
    return generated
