"""Keep existing runs reproducible when a new release of tokenmill changes its behaviour.

``Change`` lists the changes that older runs must not get. Recipes and jobs call ``has_change`` to choose
between the old and the new behaviour. Two version numbers decide:

- A run records its *edition*, which decides what jobs a recipe has. The run keeps these jobs.
- A job records its *revision*, which decides what bytes its entry writes. A later shard, a repair and a
  repetition of the job therefore write the same bytes again.

A *repetition* is a run made by ``tokenmill repeat``, and its *original* is the run that it repeats.

Neither number covers the layout of a job folder. That is versioned by ``ledger.FORMAT``, and a repetition
gets the current layout.

>>> has_change(5, Change.SCORED_TOOL_CALLS), has_change(6, Change.SCORED_TOOL_CALLS)
(False, True)
"""

import enum
import weakref

from tokenmill import storage
from tokenmill.run_folder.files.paths import is_run, name_job
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder, open_job_folder
from tokenmill.run_folder.reading import find_original, folders_of, list_job_folders, list_originals


class _Since:
    """The edition or the revision that introduced a change. The number that does not apply is 0."""

    def __init__(self, *, edition: int = 0, revision: int = 0) -> None:
        self.edition = edition
        self.revision = revision


class Change(enum.Enum):
    """A change of behaviour that applies from a given edition or revision on.

    Changes to the files of the built-in recipes are kept in ``configs/recipes/earlier`` instead.
    """

    SECOND_BLOCK_VERSIONS = _Since(edition=2)
    """The block ``pii`` and the fast extractor default to their version 2."""
    SOURCES_AS_LISTED = _Since(edition=2)
    """Tokenizing by source takes each listed path as one source."""
    YIELD_OF_OTHER_CRAWLS = _Since(edition=3)
    """A recipe's budget expects more text from web pages that are not from Common Crawl."""
    RECORDED_RUNS = _Since(edition=3)
    """``run_recipe`` writes a record of the run."""
    MORE_CRAWLERS_IN_BLOCKS = _Since(edition=4)
    """The blocks ``consent`` and ``robots_txt`` know three more crawlers, and accept typos in robots.txt."""
    EVALUATION_DEFAULTS = _Since(edition=5)
    """``tokenmill evaluate`` uses the defaults that it gave every run before it recorded editions."""
    HELDOUT_BY_NEAR_COPIES = _Since(edition=6)
    """Fine-tuning keeps near-duplicate rows in one split, and holds out enough rows if no share is set."""
    EXACT_VALIDATION_INTERVAL = _Since(edition=6)
    """Fine-tuning uses an explicitly set validation interval even if the run is short."""
    EXPORTED_PROMPT_DEFAULTS = _Since(edition=6)
    """An export writes the prompt defaults of a training run into the chat template."""
    TRAINED_PROMPT = _Since(edition=6)
    """A job that chats with a checkpoint uses the prompt settings that it was trained with."""
    MODELS_READ_IN_PLACE = _Since(edition=6)
    """Evaluations and exports read an external model without copying it."""
    SCORED_TOOL_CALLS = _Since(edition=6)
    """An evaluation scores the conversations that end in a tool call."""
    SECOND_LICENCE_VERSION = _Since(edition=7)
    """The reader of source code no longer ignores licence terms that it does not recognize."""
    YIELD_BY_FILE_KIND = _Since(edition=7)
    """A recipe's budget expects no text from skipped files, and little text from Office files."""
    EXACT_EXPORTED_TOKENIZER = _Since(edition=8)
    """An export names a tokenizer class that gives the same token ids in transformers as in training."""
    PAGES_WITHOUT_STUBS = _Since(edition=9)
    """``sample://pages`` is an alias of ``sample://pages-v2``."""
    INHERITED_SEED = _Since(edition=9)
    """A training run that continues a checkpoint's data inherits its seed."""
    DATASET_SPLITS = _Since(edition=10)
    """A data set in a folder has splits, as on the Hub, and its test split does not become training data."""
    MEASURED_LANGUAGE_THRESHOLDS = _Since(edition=10)
    """``--language`` gives each language the threshold that was measured for it."""
    NAMES_AFTER_EARLIER_RUNS = _Since(edition=10)
    """With ``--earlier``, new files keep the folder names that distinguish them from earlier files."""
    OWN_ROWS_AS_TRAINED = _Since(edition=10)
    """The user's own rows get the columns and prompt settings that a model was trained with."""
    ONE_EVALUATION = _Since(edition=10)
    """The recipe ``evaluate`` has the jobs of ``tokenmill evaluate``, and scores a run's best step."""
    METRIC_AT_VALIDATION = _Since(edition=10)
    """A fine-tuning measures the metric of its task at each validation."""
    FASTER_EXTRACTION = _Since(edition=10)
    """A recipe's budget expects the faster trafilatura, and the time that ``page_language`` saves."""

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


def has_change(subject: Task | JobFolder | int | None, change: Change) -> bool:
    """Return whether a change of behaviour applies to a recipe or a job.

    Args:
        subject: for a change tied to an edition, the recipe's edition, where None means the current one. For
            a change tied to a revision, the job's folder or one of its tasks.
        change: the change to look up.
    """
    since = change.value
    if subject is None or isinstance(subject, int):
        assert since.edition, f"{change} depends on a job, not on an edition"
        return subject is None or subject >= since.edition
    assert since.revision, f"{change} depends on an edition, not on a job"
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
