"""Tests of the scorecard, the table with one row for each benchmark."""

from tokenmill.evaluation.analysis import scorecard
from tokenmill.evaluation.analysis.leaderboard import LeaderboardConfig, board_of, page
from tokenmill.evaluation.analysis.short_scores import shorten_results
from tokenmill.evaluation.grading.diagnosis import counts_of

CUT = "2 of 4 answers were truncated at the token limit. Raise writing.max_new_tokens"


def score(value):
    return {"value": value, "stderr": 0.01}


def task(metrics, **more):
    values = {name: score(value) for name, value in metrics.items()}
    return {
        "kind": "written",
        "num_items": 4,
        "digest": "",
        "metric": next(iter(values)),
        "metrics": values,
    } | more


def test_scorecard_shows_an_lm_eval_group_as_one_benchmark_and_merges_its_warnings() -> None:
    lengths = {"all_lengths": 0.5, "16384": 0.25, "4096": 0.75}
    part = task(lengths, num_answers=4, num_truncated_answers=2, num_truncated=1, warnings=[CUT])
    whole = {"members": ["a", "b"], "harness": True, "metrics": part["metrics"], "score": score(0.5)}
    result = {"tasks": {"a": part, "b": part}, "groups": {"ruler": whole, "half": whole | {"members": ["a"]}}}
    assert scorecard.table_of({"m": result}) == (
        ["benchmark", "metric", "items", "m", "notes"],
        [
            ["ruler", "all lengths", "8", "50.0 ± 1.0", "4 truncated of 8 answers; 2 left-truncated prompts"],
            ["ruler", "4,096 tokens", "", "75.0 ± 1.0", ""],
            ["ruler", "16,384 tokens", "", "25.0 ± 1.0", ""],
        ],
    )
    [warning] = scorecard.warnings_of({"m": result}, "section")
    assert warning.endswith("Raise benchmarks.max_new_tokens (also for 1 more of the tasks of ruler)")
    [warning] = scorecard.warnings_of(dict.fromkeys("abcdefg", result))
    assert warning.endswith("(also for b, c, d, and 3 more)")


def test_models_share_a_warning_only_if_its_counts_are_equal() -> None:
    warnings = {"a": CUT, "b": CUT.replace("2 of", "3 of"), "c": CUT}
    models = {
        model: {"tasks": {"test": task({"exact_match": 0.5}, warnings=[warning])}, "groups": {}}
        for model, warning in warnings.items()
    }
    assert scorecard.warnings_of(models) == [f"a, test: {CUT} (also for c)", f"b, test: {warnings['b']}"]


def test_short_summary_leaves_out_only_the_count_that_a_warning_repeats() -> None:
    counts = {"num_answers": 4, "num_truncated_answers": 2, "num_unparsed_answers": 2}
    warned = task({"exact_match": 0.5}, **counts, warnings=[CUT])
    result = {"tasks": {"alone": warned, "member": warned}, "groups": {"group": {"members": ["member"]}}}
    shortened = shorten_results({"m": result})["m"]
    assert counts_of(shortened, "alone") == "2 unparsed of 4"
    assert counts_of(shortened, "group") == "2 truncated, 2 unparsed of 4"


def test_short_summary_does_not_count_truncated_answers_that_are_no_labels() -> None:
    warning = "4 of 4 answers are none of the labels."
    warned = task({"exact_match": 0}, num_answers=4, num_truncated_answers=2, warnings=[warning])
    shortened = shorten_results({"m": {"tasks": {"test": warned}, "groups": {}}})["m"]
    assert counts_of(shortened, "test") == ""


def test_leaderboard_ranks_the_core_benchmark_by_centered_accuracy() -> None:
    def result(accuracy, centered):
        group = {"members": ["core_piqa"], "metrics": {}, "score": score(centered), "baselines": "2"}
        return {"tasks": {"core_piqa": task({"accuracy": accuracy})}, "groups": {"core_v2": group}}

    models, config = {"x": result(0.9, 0.1), "y": result(0.8, 0.2)}, LeaderboardConfig()
    board = board_of(models, config)
    assert [(entry.name, entry.mean.value) for entry in board] == [("y", 0.2), ("x", 0.1)]
    assert [row.benchmark for row in scorecard.rows_of(models)] == ["core_piqa", "core_v2"]
    assert "centered accuracies" in page(board, config, models)


def test_group_without_a_standard_error_gets_one_from_the_spread_of_its_subtasks() -> None:
    tasks = {f"mmlu:{name}": task({"accuracy": value}) for name, value in (("a", 0.0), ("b", 1.0))}
    group = {"members": list(tasks), "metrics": {}, "score": {"value": 0.5, "stderr": None}}
    [row] = scorecard.rows_of({"m": scorecard.joined([{"tasks": tasks, "groups": {"mmlu": group}}])})
    assert row.scores["m"].stderr == 0.5


def test_accuracy_of_zero_or_one_still_gets_a_nonzero_confidence_interval() -> None:
    """Newcombe (1998) gives 0 to 0.1611 for 0 of 20."""

    def results(num_items):
        tasks = {
            name: task({"exact_match": 0}, num_items=num_items)
            | {"metrics": {"exact_match": {"value": value, "stderr": 0.0}}}
            for name, value in (("before", 0.0), ("after", 1.0))
        }
        return {name: {"tasks": {"drills": one}, "groups": {}} for name, one in tasks.items()}

    config = LeaderboardConfig()
    board = board_of(results(20), config)
    assert [[round(end, 4) for end in entry.limits] for entry in board] == [[0.8389, 1], [0, 0.1611]]
    assert [(entry.first, entry.last) for entry in board] == [(1, 1), (2, 2)]
    assert "before, drills: 0.0 to 16.1; after, drills: 83.9 to 100.0" in page(board, config, results(20))
    assert [(entry.first, entry.last) for entry in board_of(results(3), config)] == [(1, 2), (1, 2)]
