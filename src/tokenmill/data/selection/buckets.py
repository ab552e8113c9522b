"""Sort a whole corpus into quality buckets by score percentile, and repeat documents by bucket.

A recipe runs these three jobs. The first counts the scores, the second chooses the borders of the buckets and
their numbers of copies, and the third drops or repeats each document.

    documents ──run_histograms──> histograms ──run_plan──> plan ──run_select──> documents, rejected
                  per shard                      all                per shard

Documents in the same histogram bin, including those with equal scores, are ordered by a hash of their id. So
the buckets have equal sizes even for coarse scores such as 0 to 5, and a document's bucket does not depend on
the sharding.

The histograms and the plan are JSON files of version 2. Each has the ``ScoreConfig`` under ``score``, and one
entry per group under ``groups``. That entry is a ``ScoreHistogram``, or in the plan the histogram's ``shift``
and the buckets' ``borders`` and ``copies``. A plan with ``steps`` has one bucket for scores below the first
step, and then one per step. Version 1 had a single ``copies`` list for all groups.
"""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.document import Document
from tokenmill.data.filters.sample import draw
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.selection.budget import BucketPlanConfig, copies_by_group
from tokenmill.data.selection.copies import Repeat, number_at, value_at
from tokenmill.data.selection.histogram import ScoreHistogram, key_of, score_of
from tokenmill.data.selection.upsample import number_of
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.tokenize import TokenizeConfig, encode_documents, load_tokenizer
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError, FormatError, InputError, VersionError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.tokens.usual_sizes import BYTES_PER_TOKEN

VERSION = 2
BUCKET_KEY = "quality_bucket"
_MAX_GROUPS = 1000
_MAX_KEYS_SHOWN = 20
_BATCH = 50_000
"""Number of documents whose scores are collected before they are added to the histograms."""
_DOCUMENTS = 0
"""The column with the numbers of documents, in the counts of a histogram and in the sizes of buckets."""
_TOKENS = 1
"""The column with the numbers of tokens."""


@dataclass(frozen=True, kw_only=True)
class ScoreConfig:
    """The score, and the groups within which it is ranked."""

    key: str = "score"
    """Metadata key of the score. Dots select nested keys, as in ``classifier.good``."""
    higher_is_better: bool = True
    """Whether a higher score means a better document. Set it to false for scores such as perplexity."""
    group_key: str = ""
    """Metadata key, such as ``topic`` or ``language``, whose values each get their own buckets.

    If empty, all documents are ranked together.
    """

    def of(self, document: Document) -> tuple[str, float] | None:
        """Return a document's group and score, or None if it has no score.

        The score is negated if necessary, so that higher is always better.
        """
        score = number_of(document, self.key)
        if score is None:
            return None
        group = value_at(document, self.group_key) if self.group_key else None
        return "" if group is None else str(group), score if self.higher_is_better else -score


@dataclass(frozen=True, kw_only=True)
class ScoreHistogramsConfig:
    """Options of the job that counts documents and tokens by score."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Options for reading the documents."""
    score: ScoreConfig = field(default_factory=ScoreConfig)
    """The score by which documents are ranked, and how they are grouped."""


@dataclass(frozen=True, kw_only=True)
class BucketSelectConfig:
    """Options of the job that drops or repeats documents by their quality bucket."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Options for reading the documents."""
    seed: int = 0
    """Random seed that decides fractional copies, and the order in which copies are written."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""


@role("tables")
@ports(lambda config: Ports(needs=(config.reader.input,), takes=("tokenizer",), gives=("histograms",)))
@workload(
    lambda config: Workload(
        over=config.reader.input, seconds_per_gb=150, memory_bytes=1_000_000_000, outputs={"histograms": 0.01}
    )
)
def run_histograms(config: ScoreHistogramsConfig, task: Task) -> None:
    """Count the shard's documents and tokens by score.

    Without a ``tokenizer`` input, the token counts are estimated from the size of the text.

    Raises:
        ConfigError: there are too many groups.
    """
    account = account_of(task)
    documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    groups: dict[str, ScoreHistogram] = {}
    pending: dict[str, list[tuple[float, int]]] = {}  # each group's new scores and token counts
    num_unscored = 0
    suggested_keys = set[str]()
    for number, (document, num_tokens) in enumerate(_with_tokens(documents, task), 1):
        if group_and_score := config.score.of(document):
            group, score = group_and_score
            pending.setdefault(group, []).append((score, num_tokens))
        else:
            num_unscored += 1
            suggested_keys = suggested_keys or set(_number_keys(document))
        if number % _BATCH == 0:
            _add(groups, pending, config.score)
    _add(groups, pending, config.score)
    report_reading(task, account)

    stored = {
        "score": asdict(config.score),
        "groups": {name: histogram.to_json() for name, histogram in groups.items()},
        "unscored": num_unscored,
        "other_keys": sorted(suggested_keys)[:_MAX_KEYS_SHOWN],
        "is_estimate": not task.shard.inputs.get("tokenizer"),
    }
    with task.output(f"histograms/{task.shard_name}.json") as file:
        file.write(_dump("histograms", stored))
    task.counters.add("unscored_documents", num_unscored)


def _with_tokens(documents: Iterator[Document], task: Task) -> Iterator[tuple[Document, int]]:
    """Yield each document with its token count, which is estimated if the job has no tokenizer."""
    if not task.shard.inputs.get("tokenizer"):
        yield from ((document, document.num_bytes // BYTES_PER_TOKEN + 1) for document in documents)
        return
    config = TokenizeConfig(heldout_share=0)
    tokenizer = load_tokenizer(task, "tokenizer", config.end_token)
    for batch, encoded in encode_documents(task, config, tokenizer, documents, keeps_empty=True):
        yield from zip(batch, np.diff(encoded.ends, prepend=0).tolist(), strict=True)


def _number_keys(document: Document) -> Iterator[str]:
    """Yield a document's numeric metadata keys, to suggest if the configured score key is missing."""
    for name, value in document.metadata.items():
        keys = [f"{name}.{inner}" for inner in value] if isinstance(value, dict) else [name]
        yield from (key for key in keys if number_at(document, key) is not None)


def _add(
    groups: dict[str, ScoreHistogram], pending: dict[str, list[tuple[float, int]]], score: ScoreConfig
) -> None:
    """Move pending scores into the histograms."""
    for name, scored in pending.items():
        groups[name] = groups.get(name, ScoreHistogram()).with_scores(scored)
        _check_groups(groups, score)
    pending.clear()


def _check_groups(groups: Mapping[str, object], score: ScoreConfig) -> None:
    if len(groups) > _MAX_GROUPS:
        raise ConfigError(
            "the group key has too many distinct values",
            where="score.group_key",
            expected=f"at most {_MAX_GROUPS} values of {score.group_key!r}",
            got=f"more, such as {', '.join(list(groups)[:3])}",
            fix="group by a key with few values, such as topic or language",
        )


def _dump(kind: str, values: Mapping[str, Any]) -> bytes:
    return orjson.dumps({"format": kind, "version": VERSION, **values}, option=orjson.OPT_SORT_KEYS)


def _load(piece: Piece, kind: str) -> dict[str, Any]:
    """Read a file of the ``kind`` "histograms" or "plan", and check its format and version."""
    try:
        stored = orjson.loads(storage.read_bytes(piece.url))
    except orjson.JSONDecodeError:
        stored = None
    if not isinstance(stored, dict) or stored.get("format") != kind:
        fix = f"connect this input to the output `{kind}` of the job whose entry is run_{kind}"
        raise FormatError(f"the file is not a {kind} file", where=piece.url, fix=fix)
    if stored["version"] > VERSION:
        raise VersionError(
            f"the {kind} file has a newer version than this release can read",
            where=piece.url,
            fix="update tokenmill",
        )
    return stored


@dataclass(kw_only=True)
class _Corpus:
    """Merged histograms of all shards."""

    score: ScoreConfig = field(default_factory=ScoreConfig)
    groups: dict[str, ScoreHistogram] = field(default_factory=dict)
    unscored: int = 0
    is_estimate: bool = False


def _merge(task: Task) -> _Corpus:
    """Merge the histograms of all shards, reading them one at a time."""
    corpus = _Corpus()
    suggested_keys = list[str]()
    for number, piece in enumerate(task.inputs("histograms")):
        stored = _load(piece, "histograms")
        score = ScoreConfig(**stored["score"])
        if number and score != corpus.score:
            expected = str(corpus.score)
            got = str(score)
            raise InputError(
                "the histograms were made for different scores", where=piece.url, expected=expected, got=got
            )
        corpus.score = score
        suggested_keys = suggested_keys or stored["other_keys"]
        corpus.unscored += stored["unscored"]
        corpus.is_estimate |= stored["is_estimate"]
        for name, values in stored["groups"].items():
            histogram = ScoreHistogram.from_json(values)
            corpus.groups[name] = corpus.groups.get(name, ScoreHistogram()).merged(histogram)
        _check_groups(corpus.groups, score)
    if not corpus.groups:
        raise InputError(
            "no document has a value for the score key",
            where=task.job.name,
            expected=f"a number under {corpus.score.key!r} in the metadata",
            got=f"{corpus.unscored:,} documents, whose numeric keys are: "
            f"{', '.join(suggested_keys) or 'none'}",
            fix=f"--set jobs.histograms.config.score.key={suggested_keys[0] if suggested_keys else 'KEY'}, "
            "or score them first",
        )
    if corpus.score.group_key and list(corpus.groups) == [""]:
        raise InputError(
            "no document has the group key",
            where=task.job.name,
            expected=f"{corpus.score.group_key!r} in the metadata",
            fix="--set jobs.histograms.config.score.group_key=KEY, or assign topics first",
        )
    return corpus


@role("tables")
@ports(lambda _: Ports(needs=("histograms",), gives=("plan",)))
@workload(lambda _: Workload(seconds_per_gb=100, memory_bytes=1_000_000_000, outputs={"plan": 0}))
def run_plan(config: BucketPlanConfig, task: Task) -> None:
    """Choose the borders of the quality buckets, and how often each bucket is repeated.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: no document has the score or the group key, or all scores are equal.
        ConfigError: the corpus cannot fill the budget or the shares, or the job has several shards.
    """
    if task.num_shards > 1:
        fix = f"--set jobs.{task.job.name}.sharding.mode=whole"
        raise ConfigError(
            "the job that plans the buckets must read all histograms in one shard",
            where=task.job.name,
            fix=fix,
        )
    corpus = _merge(task)
    steps = [step.at_least for step in config.steps]
    if steps and not corpus.score.higher_is_better:
        fix = (
            "--set jobs.histograms.config.score.higher_is_better=true, "
            "and use the number of copies in `steps` to express which scores are better"
        )
        raise ConfigError("`steps` cannot be used with higher_is_better=false", where=task.job.name, fix=fix)

    _check_unscored(task, corpus)

    # Cut each group's histogram into buckets, at the given scores or into equal parts.
    groups = dict[str, Any]()
    sizes = {}
    equal_column = _TOKENS if config.equal_in == "tokens" else _DOCUMENTS
    for name, histogram in sorted(corpus.groups.items()):
        if steps:
            borders, sizes[name] = histogram.cut_at(steps)
        else:
            borders, sizes[name] = histogram.cut(config.num_buckets, equal_column)
        groups[name] = {"shift": histogram.shift, "borders": borders}

    # Choose how often the documents of each bucket are written.
    tokens_by_group = {name: size[:, _TOKENS] for name, size in sizes.items()}
    for name, group_copies in copies_by_group(tokens_by_group, config, task.job.name).items():
        groups[name]["copies"] = group_copies.round(9).tolist()
    _check_ranking(task, corpus, config, [group["copies"] for group in groups.values()])
    plan = {"score": asdict(corpus.score), "groups": groups, "steps": steps}
    with task.output("plan/plan.json") as file:
        file.write(_dump("plan", plan))
    _report(task, corpus, plan, sizes)
    _warn(task, corpus, config)


def _report(
    task: Task, corpus: _Corpus, plan: Mapping[str, Any], sizes: Mapping[str, NDArray[np.float64]]
) -> None:
    """Add tables of the planned tokens by bucket and by group to the job's report."""
    bucket_sizes = np.sum(list(sizes.values()), axis=0)
    planned_by_group = {
        name: size[:, _TOKENS] * plan["groups"][name]["copies"] for name, size in sizes.items()
    }
    planned_by_bucket = np.sum(list(planned_by_group.values()), axis=0)
    tokens = "estimated tokens" if corpus.is_estimate else "tokens"

    title = f"Quality buckets by {corpus.score.key}" if plan["steps"] else "Quality buckets"
    columns = ["bucket", f"{corpus.score.key} from", "documents", tokens, "copies", f"{tokens} planned"]
    task.report.table(title, columns=columns, rows=_list_bucket_rows(plan, bucket_sizes, planned_by_bucket))

    if corpus.score.group_key:
        rows = []
        for name in sorted(sizes, key=lambda name: -sizes[name][:, _TOKENS].sum()):
            num_documents, num_tokens = (round(count) for count in sizes[name].sum(axis=0))
            planned_tokens = planned_by_group[name].sum()
            share = f"{planned_tokens / max(1, planned_by_bucket.sum()):.1%}"
            most_copies = round(max(plan["groups"][name]["copies"]), 2)
            rows.append(
                [name or "(none)", num_documents, num_tokens, round(planned_tokens), share, most_copies]
            )
        columns = [corpus.score.group_key, "documents", tokens, f"{tokens} planned", "share", "most copies"]
        task.report.table(f"Quality buckets by {corpus.score.group_key}", columns=columns, rows=rows)

    task.counters.add("available_tokens", round(bucket_sizes[:, _TOKENS].sum()))
    task.counters.add("planned_tokens", round(planned_by_bucket.sum()))


def _list_bucket_rows(
    plan: Mapping[str, Any], bucket_sizes: NDArray[np.float64], planned_tokens: NDArray[np.float64]
) -> list[list[Any]]:
    """Return the rows of the report's table of buckets, from the highest bucket to the lowest."""
    groups = plan["groups"].values()
    # Groups that get no copies are left out of the range of copies, unless no group gets any.
    written_groups = [group for group in groups if any(group["copies"])] or groups
    rows = []
    for bucket, (num_documents, num_tokens) in enumerate(bucket_sizes):
        is_below_first_step = bool(plan["steps"]) and bucket == 0
        if is_below_first_step and not num_documents:
            continue
        copies = _format_range([round(group["copies"][bucket], 2) for group in written_groups])
        counts = [round(num_documents), round(num_tokens), copies, round(planned_tokens[bucket])]
        rows.append([bucket, _first_score(plan, bucket), *counts])
    return rows[::-1]


def _first_score(plan: Mapping[str, Any], bucket: int) -> str:
    """Format the score at which a bucket starts, as a range if it differs between groups."""
    if plan["steps"]:
        return f"{plan['steps'][bucket - 1]:g}" if bucket else "lower"
    sign = 1 if plan["score"]["higher_is_better"] else -1
    scores = []
    for group in plan["groups"].values():
        first_bin, _ = group["borders"][bucket]
        scores.append(sign * score_of(first_bin << group["shift"]))
    return _format_range(scores)


def _format_range(values: Sequence[float]) -> str:
    """Format the value that all groups share, or the range of their values."""
    # Adding 0.0 turns -0.0 into 0.0.
    return " … ".join(dict.fromkeys(f"{value + 0.0:.4g}" for value in (min(values), max(values))))


def _check_unscored(task: Task, corpus: _Corpus) -> None:
    """Raise InputError if more documents lack a score than the job tolerates, since they would be dropped."""
    num_scored = sum(int(histogram.counts[:, _DOCUMENTS].sum()) for histogram in corpus.groups.values())
    num_documents = num_scored + corpus.unscored
    share = task.job.tolerance.broken_share
    if corpus.unscored > math.ceil(share * num_documents):
        raise InputError(
            f"too many documents have no {corpus.score.key!r}, and would be dropped",
            where=f"job {task.job.name}",
            expected=f"at most {share:.3g} of {num_documents:,} documents",
            got=f"{corpus.unscored:,}",
            fix="score all documents first, or continue without these: "
            f"--set jobs.{task.job.name}.tolerance.broken_share=1",
        )


def _check_ranking(
    task: Task, corpus: _Corpus, config: BucketPlanConfig, copies: Sequence[Sequence[float]]
) -> None:
    """Raise InputError if documents would be dropped or repeated by their rank, but all scores are equal.

    ``copies`` has each group's number of copies for each bucket.
    """
    histograms = corpus.groups.values()
    has_ties = any(histogram.counts[:, _DOCUMENTS].sum() > 1 for histogram in histograms)
    has_one_score = has_ties and all(len(histogram.bins) == 1 for histogram in histograms)
    uses_ranks = not config.steps and any(len(set(group_copies)) > 1 for group_copies in copies)
    if has_one_score and uses_ranks:
        raise InputError(
            f"all documents of each group have the same {corpus.score.key!r}, so none is better than another",
            where=f"job {task.job.name}",
            fix="choose another score; or select at random, with "
            f"--set jobs.{task.job.name}.config.num_buckets=1 and without drop_share and copies",
        )


def _warn(task: Task, corpus: _Corpus, config: BucketPlanConfig) -> None:
    """Warn about documents without a score, and about scores too coarse to rank the documents."""
    bin_sizes = [histogram.counts[:, _DOCUMENTS] for histogram in corpus.groups.values()]
    num_documents = sum(int(sizes.sum()) for sizes in bin_sizes)
    # Count the documents in the fullest bin of each group.
    num_tied = sum(int(sizes.max()) for sizes in bin_sizes if sizes.max() > 1)
    warnings = []
    if corpus.unscored:
        warnings.append(f"{corpus.unscored:,} documents have no {corpus.score.key!r} and are dropped")
    if config.steps and all(len(histogram.bins) == 1 for histogram in corpus.groups.values()):
        warnings.append(
            f"all documents of a group have the same {corpus.score.key!r}, so `steps` has no effect"
        )
    ties_fill_two_buckets = config.num_buckets * num_tied > 2 * num_documents
    if not config.steps and ties_fill_two_buckets:
        warnings.append(
            f"{num_tied / num_documents:.0%} of the documents have the same score, or nearly, within their "
            "group; a hash of the id divides them among buckets"
        )
    task.warn(*warnings)


@role("documents")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, "plan"), gives=(config.writer.port, config.writer.rejected_port)
    )
)
@workload(lambda config: Workload(over=config.reader.input, seconds_per_gb=150, memory_bytes=1_000_000_000))
def run_select(config: BucketSelectConfig, task: Task) -> None:
    """Drop or repeat each document as the plan says for its quality bucket.

    The bucket is stored in the metadata as ``quality_bucket``, unless the plan was made with ``steps``.

    Raises:
        InputError: the input ``plan`` is not one file.
    """
    pieces = task.inputs("plan")
    if len(pieces) != 1:
        raise InputError(
            "the input `plan` must be exactly one file", where=task.job.name, got=f"{len(pieces)} files"
        )
    block = _Buckets(_load(pieces[0], "plan"), config.seed)
    run_blocks(task, [block], reader=config.reader, writer=config.writer)
    rows = [(str(bucket), block.written[bucket]) for bucket in range(block.num_buckets)]
    task.report.bars("Documents written by bucket, copies included", unit="documents", rows=rows)


class _Buckets(Repeat):
    """A block that assigns each document to its bucket, and repeats it as often as the plan says."""

    def __init__(self, plan: Mapping[str, Any], seed: int) -> None:
        super().__init__("buckets", seed)
        self._score = ScoreConfig(**plan["score"])
        self._has_steps = bool(plan.get("steps"))
        # For each group, its histogram's shift and the lower border of every bucket but the first.
        self._groups = {
            name: (group["shift"], [tuple(border) for border in group["borders"][1:]])
            for name, group in plan["groups"].items()
        }
        # In a plan of version 1, all groups share one list of copies.
        self._copies_by_group: dict[str, list[float]] = {
            name: group.get("copies") or plan["copies"] for name, group in plan["groups"].items()
        }
        self._last_bucket = 0  # the bucket of the latest document, which ``count`` needs
        self.num_buckets = max(map(len, self._copies_by_group.values()))
        self.written: Counter[int] = Counter()

    def copies_of(self, document: Document) -> float | str:
        group_and_score = self._score.of(document)
        if group_and_score is None:
            return "no_score"
        group, score = group_and_score
        if group not in self._groups:
            return "group_not_in_plan"
        shift, borders = self._groups[group]
        copies = self._copies_by_group[group]
        # A border is a bin and a share of that bin. The hash of the id places a document within its bin.
        bucket = bisect_right(borders, (key_of(score) >> shift, draw(document.id, "buckets")))
        self._last_bucket = bucket
        if self._has_steps:
            return copies[bucket] if bucket else "below_first_step"
        document.annotate({BUCKET_KEY: bucket})
        if copies[bucket]:
            return copies[bucket]
        return "low_bucket" if any(copies) else "group_without_share"

    def count(self, document: Document, num_copies: int) -> None:
        super().count(document, num_copies)
        self.written[self._last_bucket] += num_copies
