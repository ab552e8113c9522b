"""Paired differences against SciPy's bootstrap, and the table that shows them."""

import numpy as np
import pytest
from scipy import stats
from sklearn.metrics import f1_score

from tests.support.labelled_records import HEADER, answer_record, choice_record, draw_models
from tokenmill.evaluation.analysis import confusions, score_table, scorecard
from tokenmill.evaluation.analysis.comparison import compare_models
from tokenmill.evaluation.analysis.pairs import changed_items, compare_pairs, pair
from tokenmill.evaluation.results import summarise
from tokenmill.operations.tables import format_table, measure_table


def compare(records):
    results = {name: summarise(HEADER, own) for name, own in records.items()}
    return results, compare_models(results, records.items())


def by_metric(gains):
    return {gain.metric: gain for gain in gains}


def accuracy(expected, answers):
    return np.mean(expected == answers)


def macro_f1(expected, answers):
    return f1_score(expected, answers, labels=np.unique(expected), average="macro")


@pytest.mark.parametrize(
    ("metric", "score", "num_items", "num_labels"),
    [
        ("exact_match", accuracy, 400, 5),
        pytest.param("macro_f1", macro_f1, 400, 5, marks=pytest.mark.not_quick),
        pytest.param("macro_f1", macro_f1, 3000, 77, marks=pytest.mark.not_quick),
    ],
)
def test_score_difference_intervals_match_scipy_paired_bootstrap(metric, score, num_items, num_labels):
    records = draw_models(num_items, num_labels, [0.5, 0.6])
    gain = by_metric(compare(records)[1].differences)[metric]
    texts = [[record["answers"][0] for record in records["base"]]]
    texts += [[record["written"][0] for record in own] for own in records.values()]
    codes = np.unique(texts, return_inverse=True)[1].reshape(3, -1)

    def statistic(expected, first, second):
        return score(expected, second) - score(expected, first)

    reference = stats.bootstrap(
        tuple(codes),
        statistic,
        paired=True,
        method="percentile",
        n_resamples=1000,
        rng=np.random.default_rng(0),
    )
    assert gain.difference == pytest.approx(statistic(*codes))
    # With 1,000 resamples, SciPy's own ends vary by a tenth of the standard error.
    ends = pytest.approx(tuple(reference.confidence_interval), abs=0.4 * reference.standard_error)
    assert (gain.low, gain.high) == ends


@pytest.mark.parametrize(
    ("num_items", "num_gained"), [(100, 0), (100, 1), (100, 5), (100, 6), (3, 3), (20, 20)]
)
def test_significance_with_few_differing_items_follows_the_exact_binomial_test(num_items, num_gained):
    def answer(num_right):
        labels = enumerate("ab"[index % 2] for index in range(num_items))
        return [answer_record(index, label, label if index < num_right else "?") for index, label in labels]

    gains = by_metric(
        compare({"old": answer(num_items - num_gained), "new": answer(num_items)})[1].differences
    )
    gain = gains["exact_match"]
    assert gain.is_significant == (num_gained > 0 and stats.binomtest(0, num_gained).pvalue < 0.05)
    for gain in gains.values():
        assert -1 <= gain.low < gain.difference <= gain.high <= 1


def test_score_table_and_compare_command_give_the_same_intervals():
    records = draw_models(50, 3, [0.4, 0.7])
    records["router@10"].reverse()
    gains = by_metric(compare(records)[1].differences)
    items = pair(*records.values())[0]["route"]
    rows = {row["metric"]: row for row in compare_pairs("route", items)}
    assert list(gains) == ["exact_match", "word_f1", "macro_f1"]
    for metric, gain in gains.items():
        assert rows[metric]["interval"] == pytest.approx((gain.low, gain.high))
    sides = [item["right"] for item in changed_items(items, "raw")]
    assert (sides.count("second") - sides.count("first")) / 50 == pytest.approx(
        gains["exact_match"].difference
    )


def test_standard_errors_of_subtasks_combine_into_benchmark_and_mean_errors():
    records = draw_models(40, 3, [0.4, 0.7], tasks=("route:a", "route:b", "other"))
    gains = {gain.benchmark: gain for gain in compare(records)[1].differences if "f1" not in gain.metric}
    errors = {}
    for task, items in pair(*records.values())[0].items():
        errors[task] = stats.sem(
            [new["scores"]["exact_match"] - old["scores"]["exact_match"] for old, new in items]
        )
    assert gains["route"].stderr == pytest.approx(np.hypot(errors["route:a"], errors["route:b"]) / 2)
    assert gains["mean"].stderr == pytest.approx(np.hypot(gains["route"].stderr, errors["other"]) / 2)


def test_generated_answer_records_can_be_compared_with_multiple_choice_records():
    choices = [choice_record(index, [" x", f" {index}"], 0, [-1.0, -2.0]) for index in range(4)]
    stored = [answer_record(index, "x", "x") | {"scores": {"accuracy_raw": index % 2}} for index in range(4)]
    items = pair(choices, stored)[0]["route"]
    [row] = compare_pairs("route", items)
    assert (row["metric"], row["difference"]) == ("accuracy_raw", -0.5)
    assert [item["id"] for item in changed_items(items, "raw")] == ["0", "2"]


def test_the_best_model_is_compared_with_the_second_best():
    results, comparison = compare(draw_models(200, 3, [0.1, 0.8, 0.5]))
    assert {(gain.model, gain.baseline) for gain in comparison.best} == {("router@10", "router@20")}
    assert {gain.baseline for gain in comparison.differences} == {"base"}
    results["base"]["model"] = {"prompt": {"system_prompt": "Route."}}
    _, prompts, verdict = score_table.describe_comparison(results, comparison)
    assert prompts.startswith("The models' prompts differ")
    assert "router@10. Its lead over the second best, router@20, is significant: +" in verdict


def test_trained_system_prompt_that_equals_the_default_of_another_template_gets_no_note():
    results, comparison = compare(draw_models(200, 3, [0.1, 0.8]))
    for result in results.values():
        result["tasks"]["route"]["system_texts"] = ["Route."]
    for options in ({}, {"think": False}):
        results["base"]["model"] = {"prompt": {"system_prompt": "Route.", "chat_template_kwargs": options}}
        notes = score_table.describe_comparison(results, comparison)
        assert any("prompts differ" in note for note in notes) == bool(options)


def test_stored_answers_do_not_count_as_a_model_with_another_prompt():
    results, comparison = compare(draw_models(200, 3, [0.1, 0.8]))
    results["base"]["model"] = {"name": "guess", "column": "guess"}
    results["router@10"]["model"] = {"prompt": {"system_prompt": "Route."}}
    assert not any("prompts differ" in note for note in score_table.describe_comparison(results, comparison))


@pytest.mark.parametrize(
    ("num_models", "width", "num_blocks", "num_compared_metrics"),
    [(2, 60, 2, 3), (21, 80, 1, 1), (21, 120, 1, 3)],
)
def test_score_table_shows_every_score_within_the_terminal_width(
    num_models, width, num_blocks, num_compared_metrics
):
    results, comparison = compare(draw_models(20, 3, [0.5] * num_models))
    layout = score_table.lay_out(results, comparison, width)
    assert len(layout.blocks) == num_blocks
    assert all(measure_table(*block) <= width for block in layout.blocks)
    text = "\n".join(format_table(*block) for block in layout.blocks)
    assert text.count("±") == 3 * num_models
    assert text.count("[") == num_compared_metrics * (num_models - 1)
    assert score_table.build_sections(results, comparison, "job").count("]") >= 3 * (num_models - 1)


def test_confusion_table_shows_top_ten_in_the_terminal_and_all_labels_in_html():
    records = draw_models(900, 150, [0.5])
    records["base"] += [answer_record(900, "<b>", "label_0")]
    results, comparison = compare(records)
    [(title, (_, rows))] = confusions.list_short_tables(results, 80)
    assert "the 10 most frequent" in title
    assert len(rows) == 10
    page = score_table.build_sections(results, comparison, "command")
    assert "<td>&lt;b&gt;</td>" in page
    assert all(f"<td>{record['answers'][0]}</td>" in page for record in records["base"][:-1])


def test_scorecard_shows_every_metric_of_an_lm_eval_task():
    values = {"accuracy_raw": 0.5, "f1": 0.4, "bleu": 31.5, "ter": 0.7}
    metrics = {name: {"value": value, "stderr": 0.1} for name, value in values.items()}
    task = {"kind": "written", "num_items": 9, "metric": "accuracy_raw", "lower_is_better": ["ter"]}
    _, cells = scorecard.table_of({"m": {"tasks": {"t": task | {"metrics": metrics}}, "groups": {}}})
    assert [(row[1], row[3]) for row in cells] == [
        ("accuracy raw", "50.0 ± 10.0"),
        ("f1", "40.0 ± 10.0"),
        ("bleu", "31.50 ± 0.10 (not in percent)"),
        ("ter", "0.7 (lower is better)"),
    ]
