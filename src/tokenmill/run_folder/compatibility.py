"""Keep existing runs reproducible when a new release of tokenmill changes its behaviour.

``Change`` lists the changes that older runs must not get. Jobs call ``has_change`` to choose
between the old and the new behaviour.

A job records its *revision*, which decides what bytes its entry writes. A later shard, a repair and a
repetition of the job therefore write the same bytes again.

A *repetition* is a run made by ``tokenmill repeat``, and its *original* is the run that it repeats.

The revision does not cover the layout of a job folder. That is versioned by ``job_records.FORMAT``, and a
repetition gets the current layout.
"""

import enum
import weakref

from tokenmill import storage
from tokenmill.run_folder.files.paths import is_run, name_job
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder, open_job_folder
from tokenmill.run_folder.reading import find_original, folders_of, list_job_folders, list_originals


class _Since:
    """The revision that introduced a change."""

    def __init__(self, *, revision: int) -> None:
        self.revision = revision


class Change(enum.Enum):
    """A change of behaviour that applies from a given revision on."""

    PROVENANCE = _Since(revision=2)
    """Token shards record where each document came from."""
    CONSENT_METADATA = _Since(revision=3)
    """Pages have their opt-outs and licence as metadata."""
    COMPACT_IMPORTS = _Since(revision=4)
    """A model import stores weights in 16 bits if that loses no precision."""
    MORE_CRAWLERS_IN_TAGS = _Since(revision=5)
    """Robots tags and headers that address three more crawlers count as opt-outs."""
    NESTED_NAMES = _Since(revision=6)
    """Readers find ids and URLs below other keys, as in ``metadata.url``."""
    TUNING_HISTORY = _Since(revision=7)
    """A tuned model records all its stages, and an adapter records its base."""
    EXAMPLE_FACTS = _Since(revision=7)
    """Prepared examples record whether validation rows were given, and whether all rows have tools."""
    IMPORTED_PROCESSOR = _Since(revision=7)
    """The import of a multimodal model keeps the files of its processor."""
    CURRENCY = _Since(revision=7)
    """An amount of money in a workbook keeps its currency and decimal places."""
    BEST_STEP_FROM_START = _Since(revision=7)
    """Fine-tuning also considers step 0 as the best step, so ``keep_best`` may keep that model."""
    TOOLS_AS_GIVEN = _Since(revision=7)
    """A chat template gets the tools without an added description."""
    DOCUMENT_FOLDERS = _Since(revision=8)
    """In a folder of documents, nested READMEs are read, and the encodings of text files are guessed."""
    WHOLE_WIKI_SENTENCES = _Since(revision=8)
    """A wikitext sentence is dropped if a template that cannot be expanded leaves a gap in it."""
    MERGE_HISTORY = _Since(revision=8)
    """An average of checkpoints records the history of its parts."""
    SOURCE_WEIGHTS = _Since(revision=9)
    """Examples record the weights of their sources, for the card of a model that is tuned on them."""
    WHOLE_FILES = _Since(revision=10)
    """Readers keep repeated and unnamed columns, and the other data in ``Account.reads_whole_files``."""
    KEPT_ROWS = _Since(revision=10)
    """Documents record their rows' columns, and deduplication and batch inference keep whole rows."""
    FILTER_READS_AS_KEY_MAKER = _Since(revision=10)
    """The filter job of a deduplication reads its files in the same way as the job that made the keys."""
    EXACT_REPETITIONS = _Since(revision=10)
    """A ``tokenmill repeat`` run behaves exactly like its original run, even if that is a repetition too."""
    TEXT_CELLS = _Since(revision=11)
    """Every job keeps whole rows, and a block that rewrites text writes it back into each text column."""
    PARTITION_COLUMNS = _Since(revision=11)
    """Folders named ``column=value`` give columns to the rows of the files below them."""
    TRAINED_COLUMNS = _Since(revision=11)
    """Examples and tuned models record their columns, and a later stage inherits the prompt settings."""
    CLASSIFICATION_SCORES = _Since(revision=11)
    """Evaluation results include a classification's macro F1 and confusions, and lm-eval's resamples."""
    CARRIED_TENSORS = _Since(revision=11)
    """An import carries a model's encoders and MTP blocks, so that they reach its exports."""
    CPU_MICROBATCH_BY_MEMORY = _Since(revision=11)
    """Fine-tuning on CPUs chooses its microbatch size by memory, which changes its results by rounding."""
    ONEDNN_MATMULS = _Since(revision=11)
    """Fine-tuning on AMD processors with AVX-512 multiplies with oneDNN, which also changes the rounding."""


_CHANGES_BY_OWN_REVISION = (
    Change.PROVENANCE,
    Change.CONSENT_METADATA,
    Change.MORE_CRAWLERS_IN_TAGS,
    Change.NESTED_NAMES,
)
"""The changes that an old repetition gets by its own revision, not by that of its original run.

This concerns runs of ``tokenmill repeat`` from before ``EXACT_REPETITIONS``. For all other changes, such a
run follows the revision of its original.
"""

_REPEATED_REVISIONS = "repeated_revisions.json"
"""The file in a repetition's run folder that lists the revisions of each job's originals.

Each list starts with the revision of the repeated job, followed by that of its own original, and so on. A key
is the name of a job folder that existed before the last ``repeat``, or else the name of a job.
"""

_revisions: weakref.WeakKeyDictionary[JobFolder, list[int]] = weakref.WeakKeyDictionary()


def has_change(subject: Task | JobFolder, change: Change) -> bool:
    """Return whether a change of behaviour applies to a job, given its folder or one of its tasks."""
    since = change.value
    folder = subject if isinstance(subject, JobFolder) else open_job_folder(subject)
    revision, *originals = _read_revisions(folder)
    # An exact repetition behaves as its original, which may be a repetition too.
    while originals and revision >= Change.EXACT_REPETITIONS.value.revision:
        revision = originals.pop(0)
    # If originals remain, an earlier release made this repetition. It went back only one run.
    if originals and change not in _CHANGES_BY_OWN_REVISION:
        revision = originals[0]
    return revision >= since.revision


def record_repeated_revisions(original_url: str, new_url: str) -> None:
    """Copy the revisions of a run's jobs into the folder of its repetition.

    The repetition needs its own copy, since the user may change or delete the original run.
    """
    revisions = {name: _read_revisions(folder) for name, folder in folders_of(original_url).items()}
    # Job folders from an earlier `repeat` keep the revisions that the original run had at that time.
    for existing_folder in list_job_folders(new_url):
        revisions[existing_folder.folder_name] = _read_original_revisions(existing_folder)
    storage.write_atomic(storage.join(new_url, _REPEATED_REVISIONS), storage.dump_json(revisions))


def _read_revisions(folder: JobFolder) -> list[int]:
    """Return a job's revision, followed by the revisions of the chain of jobs that it repeats.

    The result is cached, so that a worker reads the revisions only once.
    """
    if folder not in _revisions:
        _revisions[folder] = [folder.revision, *_read_original_revisions(folder)]
    return _revisions[folder]


def _read_original_revisions(folder: JobFolder) -> list[int]:
    """Return the revisions of the chain of jobs that a job repeats, or an empty list if it repeats none."""
    if not folder.run_url or not is_run(folder.run_url) or not find_original(folder.run_url):
        return []
    url = storage.join(folder.run_url, _REPEATED_REVISIONS)
    name = name_job(folder.folder_name)
    if storage.exists(url):
        stored = storage.read_json(url)
        return list(stored.get(folder.folder_name, stored.get(name, ())))
    # A repetition by an earlier release has no such file.
    revisions = []
    for run_url in list_originals(folder.run_url):
        original = folders_of(run_url).get(name)
        if original is None:
            break
        revisions.append(original.revision)
    return revisions
