import json
import random
from collections import Counter
from collections.abc import Callable
from functools import reduce
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tokenmill.data.document import Document
from tokenmill.data.readers import read_documents
from tokenmill.data.selection import buckets, histogram
from tokenmill.data.selection.buckets import BucketSelectConfig, ScoreConfig, ScoreHistogramsConfig
from tokenmill.data.selection.budget import BucketPlanConfig, copies_by_bucket, copies_by_group
from tokenmill.data.selection.histogram import ScoreHistogram, score_of
from tokenmill.data.selection.upsample import CopiesStep, UpsampleConfig
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.run_folder.jobs.job import Task

Select = Callable[..., tuple[list[Document], Task]]


@pytest.fixture
def select(tmp_path: Path, make_task: Any, whole: Any, port_files: Any) -> Select:
    """Runs the three jobs over rows of metadata; gives the documents and the task of the plan."""

    def run(
        rows: list[dict[str, Any]], num_shards: int = 1, score: ScoreConfig | None = None, **options: Any
    ) -> tuple[list[Document], Task]:
        lines = [
            json.dumps({"id": f"d{n}", "text": "x" * (40 + n % 80), **row}) for n, row in enumerate(rows)
        ]
        files = [tmp_path / f"{num_shards}-{shard}.jsonl" for shard in range(num_shards)]
        histograms, documents = [], []
        for shard, file in enumerate(files):
            file.write_text("\n".join(lines[shard::num_shards]))
            task = make_task(f"histograms{num_shards}", shard=shard, documents=whole(file))
            buckets.run_histograms(ScoreHistogramsConfig(score=score or ScoreConfig()), task)
            histograms += port_files(task, "histograms")
        plan = make_task(f"plan{num_shards}", histograms=whole(*histograms))
        buckets.run_plan(BucketPlanConfig(**options), plan)
        for shard, file in enumerate(files):
            inputs = {"documents": whole(file), "plan": whole(*port_files(plan, "plan"))}
            task = make_task(f"select{num_shards}", shard=shard, **inputs)
            buckets.run_select(BucketSelectConfig(), task)
            documents += read_documents(whole(*port_files(task, "documents")))
        return sorted(documents, key=lambda document: document.id), plan

    return run


@pytest.mark.not_quick
@pytest.mark.parametrize("offset", [0, 1e9])
def test_bucket_borders_are_score_quantiles_however_the_scores_are_sharded(offset: float) -> None:
    scores = offset + np.random.default_rng(0).lognormal(size=40_000)
    scored = [(score, 1) for score in scores.tolist()]
    one = ScoreHistogram().with_scores(scored)
    many = reduce(ScoreHistogram.merged, (ScoreHistogram().with_scores(scored[n::7]) for n in range(7)))
    assert one.to_json() == many.to_json()
    assert one.shift
    assert len(one.bins) <= histogram.MAX_BINS
    borders = [score_of(key << one.shift) for key, _ in one.cut(20, 0)[0]]
    assert [(scores < border).mean() for border in borders] == pytest.approx(np.arange(20) / 20, abs=0.001)


@pytest.mark.not_quick
def test_bucket_selection_meets_the_token_budget_regardless_of_sharding(
    select: Select, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(histogram, "MAX_BINS", 128)
    monkeypatch.setattr(buckets, "_BATCH", 300)
    chance = random.Random(0)
    rows = [{"score": chance.gauss(2, 1)} for _ in range(2000)]
    (one, plan), (many, _) = (select(rows, n, budget_tokens=60_000, drop_share=0.4) for n in (1, 5))
    assert [(each.id, each.metadata) for each in one] == [(each.id, each.metadata) for each in many]
    assert len({each.id for each in one}) == len(one)
    assert plan.counters.values["planned_tokens"] == 60_000
    assert sum(len(each.text) // 4 + 1 for each in one) == pytest.approx(60_000, rel=0.03)
    assert max(Counter(each.id.partition("#")[0] for each in one).values()) <= 7
    assert min(each.metadata["quality_bucket"] for each in one) >= 8


def test_bucket_selection_ranks_each_group_separately_and_supports_lower_is_better(select: Select) -> None:
    rows = [{"loss": n + 1000 * (n % 2), "topic": n % 2} for n in range(200)] + [{"loss": None}]
    score = ScoreConfig(key="loss", higher_is_better=False, group_key="topic")
    kept, plan = select(rows, 3, score, num_buckets=10, drop_share=0.9, equal_in="documents")
    assert {each.id for each in kept} == {f"d{n}" for n in range(20)}
    assert "1 documents have no 'loss'" in str(plan.report.figures)


def test_bucket_plan_fails_when_many_documents_have_no_score(select: Select) -> None:
    with pytest.raises(InputError, match=r"(?s)too many documents have no 'score'.*broken_share=1"):
        select([{"score": n} for n in range(40)] + [{}] * 10)


def test_tied_scores_are_spread_evenly_over_buckets_and_reported(select: Select) -> None:
    kept, plan = select([{"score": 3}] * 1000, num_buckets=4)
    sizes = Counter(each.metadata["quality_bucket"] for each in kept)
    assert [sizes[n] for n in range(4)] == pytest.approx([250] * 4, abs=45)
    assert "100% of the documents have the same score" in str(plan.report.figures)


def test_dropping_the_worst_documents_is_refused_if_all_scores_are_equal(select: Select) -> None:
    with pytest.raises(InputError, match="have the same 'score'"):
        select([{"score": 3}] * 20, drop_share=0.4)
    kept, _ = select([{"score": 3}] * 20, 2, num_buckets=1, budget_tokens=130)
    assert 0 < len(kept) < 20


def tokens_of(documents: list[Document]) -> int:
    return sum(len(each.text) // 4 + 1 for each in documents)


@pytest.mark.not_quick
@pytest.mark.parametrize("budget", [0, 30_000, 120_000])
def test_upsampling_by_cluster_size_is_scaled_to_fill_the_token_budget(select: Select, budget: int) -> None:
    rows = [{"cluster_size": size} for size in (0, 2, 4, 100, 1000)] * 200 + [{"quality_bucket": 9}] * 200
    steps, score = UpsampleConfig().steps, ScoreConfig(key="cluster_size")
    kept, plan = select(rows, 2, score, steps=steps, max_copies=8, budget_tokens=budget)
    counts = Counter(each.metadata.get("cluster_size", 1) for each in kept)
    factor = counts[1] / 200 if budget else 1
    wanted = {size: 200 * min(8, factor * n) for size, n in {1: 1, 2: 2, 4: 3, 100: 8, 1000: 1}.items()}
    assert counts == pytest.approx(wanted, rel=0.15 if budget > 0 else 0)
    assert tokens_of(kept) == pytest.approx(budget or plan.counters.values["planned_tokens"], rel=0.03)
    assert {each.metadata.get("quality_bucket") for each in kept} == {None, 9}


@pytest.mark.not_quick
@pytest.mark.parametrize("budget", [0, 40_000])
def test_each_group_fills_its_token_share_with_its_best_scored_documents(select: Select, budget: int) -> None:
    rows = [{"score": n, "topic": min(n % 7, 3)} for n in range(2100)]
    options = {"group_shares": {0: 0.5, "1": 0.0}, "drop_share": 0.4, "budget_tokens": budget}
    kept, _ = select(rows, 2, ScoreConfig(group_key="topic"), **options)
    tokens = [tokens_of([each for each in kept if each.metadata["topic"] == topic]) for topic in range(4)]
    assert np.array(tokens) / (budget or sum(tokens)) == pytest.approx([0.5, 0, 0.1, 0.4], abs=0.02)
    assert any("#copy" in each.id for each in kept) == bool(budget)
    assert min(each.metadata["score"] for each in kept if each.metadata["topic"] == 3) > 1200


@pytest.mark.parametrize(
    ("shares", "message"),
    [
        ({"art": 0.9}, r"(?s)too few tokens for its share.*art.*budget_tokens=777\b"),
        ({"arts": 0.1}, "unknown group 'arts'"),
        ({"art": 0.1, "law": 0.1}, "do not add up"),
        ({"art": 30, "law": 70}, "at most 1"),
    ],
)
def test_invalid_group_shares_raise_config_error(shares: dict[str, float], message: str) -> None:
    tokens = {"art": np.array([100.0]), "law": np.array([900.0])}
    options: dict[str, Any] = {"num_buckets": 1, "budget_tokens": 778, "group_shares": shares}
    with pytest.raises(ConfigError, match=message):
        copies_by_group(tokens, BucketPlanConfig(**options), "plan")


@pytest.mark.parametrize(
    "bad", [{"drop_share": 0.4}, {"max_copies": 1}, {"score": ScoreConfig(higher_is_better=False)}]
)
def test_copy_steps_cannot_be_combined_with_percentile_bucket_options(
    select: Select, bad: dict[str, Any]
) -> None:
    steps = (CopiesStep(at_least=1, copies=2),)
    with pytest.raises(ConfigError, match="steps"):
        select([{"score": 1}], steps=steps, **bad)


def test_version_1_bucket_plan_is_still_readable() -> None:
    groups = {"": {"shift": 0, "borders": [[0, 0.0], [histogram.key_of(5), 0.0]]}}
    block = buckets._Buckets({"score": {}, "groups": groups, "copies": [0, 2]}, 0)
    found = [block.copies_of(Document(id="a", text="a", metadata={"score": n})) for n in (4, 5)]
    assert found == ["low_bucket", 2]


def test_copies_per_bucket_are_scaled_to_the_budget_and_capped_at_max_copies() -> None:
    tokens = np.full(3, 100.0)
    for budget, wanted in ((0, [0, 1, 3]), (200, [0, 0.5, 1.5]), (700, [0, 3, 4]), (800, [0, 4, 4])):
        config = BucketPlanConfig(num_buckets=3, copies=(0, 1, 3), max_copies=4, budget_tokens=budget)
        assert copies_by_bucket(tokens, config, "plan") == pytest.approx(wanted)


def test_unreachable_token_budget_is_rejected_with_a_reachable_suggestion() -> None:
    config = BucketPlanConfig(num_buckets=2, drop_share=0.5, budget_tokens=701)
    with pytest.raises(ConfigError, match=r"jobs\.plan\.config\.budget_tokens=700"):
        copies_by_bucket(np.full(2, 100.0), config, "plan")


@pytest.mark.parametrize(
    ("rows", "score", "message"),
    [
        ([{"classifier": {"hq": 0.5}}], ScoreConfig(), r"score\.key=classifier\.hq"),
        ([{"score": 1}], ScoreConfig(group_key="topic"), "no document has the group key"),
        ([{"score": n} for n in range(1001)], ScoreConfig(group_key="score"), "too many distinct"),
    ],
)
def test_bucket_selection_rejects_missing_score_key_or_unusable_group_key(
    select: Select, rows: list[dict[str, Any]], score: ScoreConfig, message: str
) -> None:
    with pytest.raises((ConfigError, InputError), match=message):
        select(rows, 1, score)


def test_bucket_plan_rejects_an_input_file_that_is_not_a_histogram(make_task: Any, whole: Any) -> None:
    with pytest.raises(FormatError, match="run_histograms"):
        buckets.run_plan(BucketPlanConfig(), make_task("plan", histograms=whole(__file__)))


@pytest.mark.parametrize(
    "bad", [{"num_buckets": 0}, {"drop_share": 0.33}, {"drop_share": 1}, {"copies": (1,)}, {"max_copies": 0}]
)
def test_invalid_bucket_plan_option_is_named_in_the_error(bad: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(bad))):
        BucketPlanConfig(**bad)
