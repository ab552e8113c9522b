"""Jobs that cluster documents by topic, and drop the low-quality clusters.

    documents ──run_topics──> topics ──run_filter──> documents, rejected
       all                             per shard

A cluster filter catches what per-document rules miss: a topic that is mostly advertising is dropped as a
whole, by words of its label or by the mean of a score in the metadata. Young et al. 2024, "Yi: Open
Foundation Models by 01.AI", arXiv 2403.04652, section 2.1 (cluster-based filters).
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.document import Document, batched
from tokenmill.data.filters.base import Block
from tokenmill.data.inspect.atlas import sample
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.selection.topics import Topics, TopicsShape, find_topics
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload

_BATCH = 256


@dataclass(frozen=True, kw_only=True)
class TopicsConfig:
    """Options of the topic clustering job."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Options for reading the documents."""
    num_documents: int = 5000
    """Maximum documents to cluster, sampled by a hash of their id."""
    shape: TopicsShape = field(default_factory=TopicsShape)
    """Clustering options."""
    mean_keys: tuple[str, ...] = ()
    """Numeric metadata keys whose mean in each topic is stored, so that the topic filter can use it."""


@dataclass(frozen=True, kw_only=True)
class TopicFilterConfig:
    """Options of the topic filter."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Options for reading the documents."""
    topics: str = "topics"
    """Name of the input with the topics."""
    left_out_words: tuple[str, ...] = ()
    """Drop topics with one of these words in their label."""
    mean_key: str = ""
    """Metadata key whose mean in a topic is compared with ``min_mean`` and ``max_mean``. Empty for none."""
    min_mean: float | None = None
    """Drop the topics whose mean of ``mean_key`` is below this value."""
    max_mean: float | None = None
    """Drop the topics whose mean of ``mean_key`` is above this value."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""


@role("data_model")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("topics",)))
def run_topics(config: TopicsConfig, task: Task) -> None:
    """Cluster a sample of the documents into topics.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: no document has distinguishing words.
    """
    account = account_of(task)
    documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    sampled = sample(documents, config.num_documents)
    topics = find_topics(sampled, config.shape).with_means(sampled, config.mean_keys)
    with task.output("topics/topics.json") as output:
        output.write(topics.to_json())
    report_reading(task, account)
    assigned = topics.of(sampled).tolist()
    rows = [[label, assigned.count(index)] for index, label in enumerate(topics.labels)]
    for key in config.mean_keys:
        for row, mean in zip(rows, topics.means[key], strict=True):
            row.append(round(mean, 4))
    columns = ["topic", "documents", *(f"mean {key}" for key in config.mean_keys)]
    task.report.table("Topics", columns=columns, rows=sorted(rows, key=lambda row: -row[1]))
    task.counters.add("topics/topics", len(topics.labels))


@role("documents")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, config.topics), gives=(config.writer.port, config.writer.rejected_port)
    )
)
@workload(lambda config: Workload(seconds_per_gb=1000, outputs={config.writer.rejected_port: 0.1}))
def run_filter(config: TopicFilterConfig, task: Task) -> None:
    """Annotate each document with its topic, and drop the documents of unwanted topics.

    Raises:
        InputError: the input has no topics file.
        ConfigError: the topics file has no means for ``mean_key``.
    """
    block = TopicFilter(config, topics_of(task, config.topics))
    run_blocks(task, [block], reader=config.reader, writer=config.writer)


def topics_of(task: Task, name: str) -> Topics:
    """Load the topic model from the job's input ``name``.

    Raises:
        InputError: the input has no JSON file.
        FormatError: the file is not a topics file.
    """
    for piece in task.inputs(name):
        if piece.name.endswith(".json"):
            return Topics.from_json(storage.read_bytes(piece.url), piece.url)
    raise InputError(
        "the input has no topics file", where=name, expected="the topics.json that run_topics writes"
    )


class TopicFilter(Block):
    """A block that sets ``topic`` and ``topic_label``, and drops the documents of unwanted topics."""

    def __init__(self, config: TopicFilterConfig, topics: Topics) -> None:
        super().__init__("topics")
        self._topics = topics
        self._reasons = [_reason(config, topics, topic) for topic in range(len(topics.labels))]

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Assign topics batch by batch."""
        for batch in batched(documents, _BATCH):
            assigned = self._topics.of(batch).tolist()
            for document, topic in zip(batch, assigned, strict=True):
                has_topic = topic >= 0  # a document without a word of the vocabulary gets -1
                document.annotate({"topic": topic})
                document.annotate({"topic_label": self._topics.labels[topic] if has_topic else ""})
                reason = self._reasons[topic] if has_topic else ""
                if reason:
                    self.drop(document, reason)
                else:
                    yield document


def _reason(config: TopicFilterConfig, topics: Topics, topic: int) -> str:
    """Return the reason for dropping a topic's documents, or "" if the topic is kept."""
    if not set(config.left_out_words).isdisjoint(topics.labels[topic].split()):
        return "topic_word"
    if not config.mean_key:
        return ""
    if config.mean_key not in topics.means:
        raise ConfigError(
            "the topics file has no mean values for this metadata key",
            where="topic_filter.mean_key",
            expected=" ".join(topics.means) or "mean_keys of run_topics",
            got=config.mean_key,
            fix="add the key to mean_keys of the job that finds the topics",
        )
    mean = topics.means[config.mean_key][topic]
    if config.min_mean is not None and mean < config.min_mean:
        return "topic_mean_too_low"
    if config.max_mean is not None and mean > config.max_mean:
        return "topic_mean_too_high"
    return ""
