"""The values and files that the jobs of the clean scores exchange.

A *stage* is the steps that one training job has contributed to a model. Several models may share a stage. A
*gap* is training data that could not be searched. The files are JSON with a ``version``:

    findable/items.json   the task and the id of each item that is long enough to be recognized
    matches/SHARD.json    ``ShardMatches``: the items that one shard of the search has found
    clean/scores.json     a ``ModelSearch`` for each model, by its name
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.errors import VersionError

_VERSION = 1
SCORES_NAME = "clean/scores.json"


@dataclass(frozen=True, kw_only=True)
class TrainingStage:
    """The steps that one job folder has contributed to a model."""

    name: str
    """The job as ``RUN:JOB``, for tables and messages."""
    folder: str
    """The job's folder."""
    last_folder: str
    """The latest job folder of the training history to which the steps belong."""
    after_step: int | None
    """The step after which pretraining started in the folder. None for fine-tuning."""
    last_step: int
    """The last step that is part of the model."""


@dataclass(frozen=True, kw_only=True)
class ModelHistory:
    """The training that has made one model."""

    stages: tuple[int, ...] = ()
    """The model's stages, as indices into the stages of all models."""
    not_searched: tuple[str, ...] = ()
    """The parts of the history that have no record of their data, such as a model from the Hub."""


@dataclass(frozen=True, kw_only=True)
class TrainingDataConfig:
    """The training data to search for the items of an evaluation. ``tokenmill evaluate`` fills it in."""

    stages: tuple[TrainingStage, ...] = ()
    """The stages of all models."""
    reads: tuple[str, ...] = ()
    """The runs and folders that hold the data. A container must mount them."""
    digest: str = ""
    """A hash of the names and sizes of the data's files, which changes if a run is replaced."""
    revision: int = 0
    """Counts up when files are back that an earlier search has missed, so that the search runs again."""


@dataclass(frozen=True, kw_only=True)
class CleanScoresSection:
    """The search of the models' training data, in a recipe's section ``benchmarks``."""

    models: Mapping[str, ModelHistory]
    """The history of each model, by its name."""
    data: TrainingDataConfig
    """The data of all models."""
    shards: int = 1
    """The number of shards of the search."""


@dataclass(frozen=True, kw_only=True)
class DataGap:
    """Training data of a stage that could not be searched."""

    stage: int
    text: str
    missing_file: str = ""
    """A file whose return may close the gap. Empty if no file is missing."""


@dataclass(frozen=True, kw_only=True, order=True)
class SeenItem:
    """An item, and a document or example that holds it. Of two for one item, the better match sorts first."""

    task: str
    id: str
    stage: int
    distance: float
    """One minus the score of the match."""
    position: tuple[int, int]
    """The index of the file that was searched, and that of the document in it."""
    document: str
    """The document's id."""
    file: str
    """The document's URL, or else the name of its file."""
    job: str
    """The training job that has read the document, as ``RUN:JOB``."""


@dataclass(kw_only=True)
class ShardMatches:
    """The result of one shard of the search."""

    seen: list[SeenItem] = field(default_factory=list)
    gaps: list[DataGap] = field(default_factory=list)
    searched_stages: list[int] = field(default_factory=list)
    """The stages of which the shard has searched some data."""


@dataclass(frozen=True, kw_only=True)
class CleanScore:
    """A model's score on one metric of a benchmark, on all items and on the unseen ones."""

    benchmark: str
    metric: str
    is_share: bool
    num_items: int | None
    value: float
    stderr: float | None
    num_seen_items: int | None = None
    """None if none of the model's data was searched, or if the score is a mean over benchmarks."""
    num_unseen_items: int | None = None
    """The items that were searched for and not found."""
    unseen_value: float | None = None
    """None without unseen items, and for a metric that cannot be computed from the scores of items."""
    unseen_stderr: float | None = None


@dataclass(frozen=True, kw_only=True)
class ModelSearch:
    """The result of the search of one model's training data, and the model's clean scores."""

    is_searched: bool = False
    """False if none of the model's training data could be searched."""
    not_searched: Sequence[str] = ()
    """The training data that could not be searched."""
    missing_files: Sequence[str] = ()
    seen: Mapping[str, Mapping[str, SeenItem]] = field(default_factory=dict)
    """The seen items, by task and id."""
    unfindable: Mapping[str, Mapping[str, bool]] = field(default_factory=dict)
    """The ids of the items that are too short to be searched for, by task."""
    scores: Sequence[CleanScore] = ()

    def find_seen(self, task: str, item_id: str) -> SeenItem | None:
        """Return where the model has seen an item, or None if the item was not found."""
        return self.seen.get(task, {}).get(item_id)

    def is_seen(self, task: str, item_id: str) -> bool | None:
        """Return whether the model has seen an item, or None if that is not known."""
        if self.find_seen(task, item_id):
            return True
        return None if self.explain_unknown(task, item_id) else False

    def explain_unknown(self, task: str, item_id: str) -> str:
        """Return what was not searched for an item that was not found, or "" if the search was complete."""
        if self.find_seen(task, item_id):
            return ""
        if item_id in self.unfindable.get(task, {}):
            return "this item, which is too short to be recognized"
        return "; ".join(self.not_searched)


def dump_versioned(values: Mapping[str, Any]) -> bytes:
    """Return the content of a file with these values and the format's version."""
    return storage.dump_json({"version": _VERSION, **values})


def read_versioned(url: str) -> dict[str, Any]:
    """Return the values that ``dump_versioned`` has stored. Raises VersionError for another version."""
    values: dict[str, Any] = storage.read_json(url)
    version = values.pop("version")
    if version != _VERSION:
        raise VersionError(
            "a file of the clean scores has an unsupported format version",
            where=url,
            expected=str(_VERSION),
            got=str(version),
            fix="update tokenmill",
        )
    return values


def read_matches(url: str) -> ShardMatches:
    """Read the result of one shard of the search."""
    values = read_versioned(url)
    return ShardMatches(
        seen=list(map(_parse_seen, values["seen"])),
        gaps=[DataGap(**gap) for gap in values["gaps"]],
        searched_stages=values["searched_stages"],
    )


def _parse_seen(values: Mapping[str, Any]) -> SeenItem:
    return SeenItem(**{**values, "position": tuple(values["position"])})


def dump_searches(searches: Mapping[str, ModelSearch]) -> bytes:
    """Return the content of ``SCORES_NAME``. The models are a list, which keeps their order."""
    return dump_versioned({"models": [[name, asdict(search)] for name, search in searches.items()]})


def read_searches(url: str) -> dict[str, ModelSearch]:
    """Read ``SCORES_NAME``, and return the search of each model by the model's name."""
    searches = {}
    for name, values in read_versioned(url)["models"]:
        values["scores"] = [CleanScore(**score) for score in values["scores"]]
        values["seen"] = {
            task: {item_id: _parse_seen(seen) for item_id, seen in items.items()}
            for task, items in values["seen"].items()
        }
        searches[name] = ModelSearch(**values)
    return searches
