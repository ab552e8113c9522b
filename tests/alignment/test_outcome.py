"""The verdict after fine-tuning says "Better" only if the model does its task better."""

import operator
import random
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import scipy.stats
import torch
from alignment_ranks import gradients, stop_before_verdict
from tools.lib.alignment_jobs import METHODS, run_job, run_task, task_of, write_rows
from tools.lib.ranks import pool, succeeded

from tokenmill.alignment.examples import Answer, Example, Examples
from tokenmill.alignment.reinforcement.reward_samples import RewardSample
from tokenmill.alignment.reinforcement.rewards import CheckerReward, FunctionReward, LengthReward, ModelReward
from tokenmill.alignment.reinforcement.task_terms import find_task_terms
from tokenmill.alignment.verdict import answers, probes
from tokenmill.alignment.verdict.answers import choose_scored, grade_replies
from tokenmill.alignment.verdict.assessor import Assessor
from tokenmill.alignment.verdict.chance import Chance, compare_with_chance
from tokenmill.alignment.verdict.evidence import Probes, TuningEvidence
from tokenmill.alignment.verdict.outcome import decide, is_start_best, rank_step
from tokenmill.alignment.verdict.scores import CHOSEN_LOSS, PREFERENCE, Scores
from tokenmill.alignment.verdict.wording import describe_outcome, list_doubts
from tokenmill.models.checkpoint import tensor_files
from tokenmill.parallel.collectives import alone
from tokenmill.run_folder.jobs.job import TaskStopped
from tokenmill.tokens.files import load_tokenizer
from tokenmill.training.parallel_config import ParallelConfig

LABELS = ["ship", "bill", "login"] * 8


@pytest.fixture(scope="module")
def tokenizer(small):
    return load_tokenizer(small["conversations"]["tokenizer"])


def scores_of(values):
    metric = next(iter(values))
    count = len(values[metric])
    return Scores(values=values, metric=metric, weights=[1.0] * count, questions=list(range(count)))


def evidence_of(before, after, **fields):
    return TuningEvidence(
        job="tune",
        measurements={0: scores_of(before), 5: scores_of(after)},
        **dict.fromkeys(("best_step", "last_step", "result_step", "num_steps"), 5),
        has_training_improved=False,
        num_train_rows=100,
        num_heldout_rows=24,
        **{"first": Probes(), "final": Probes()} | fields,
    )


@pytest.mark.parametrize("has_lora", [False, True])
def test_lora_is_advised_against_forgetting_only_if_the_run_has_none(has_lora):
    first, final = (Probes(general=scores_of({"loss": [loss, loss + 0.1] * 6})) for loss in (3, 6))
    evidence = evidence_of(
        {"loss": [8] * 24}, {"loss": [1] * 24}, first=first, final=final, has_lora=has_lora
    )
    assert ("LoRA" in list_doubts(evidence)["general_ability"]) != has_lora


def ended(tokenizer, text):
    return [*tokenizer.encode(text), tokenizer.special.stop_ids[0]]


def answered(tokenizer, expected, before, after, questions=None):
    """Return the evidence of a training whose loss has fallen, whatever its answers are."""
    pairs = zip(questions or range(len(expected)), expected, strict=True)
    rows = [Example([1, n], [Answer(ended(tokenizer, text))]) for n, text in pairs]
    turns, checker = choose_scored(rows, tokenizer, 128)
    first, final = (
        grade_replies(turns, [ended(tokenizer, text) for text in texts], checker, tokenizer)
        for texts in (before, after)
    )
    return evidence_of({"loss": [8] * len(rows)}, {"loss": [1] * len(rows)}, first=first, final=final)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("expected", "before", "after", "outcome"),
    [
        (LABELS, ["?"] * 24, LABELS, "better"),
        (sorted(LABELS * 5), ["?"] * 120, sorted(LABELS * 5), "better"),
        (LABELS, ["?"] * 24, ["ship"] * 24, "format_only"),
        (["ok"] * 22 + ["no"] * 2, ["?"] * 24, ["ok"] * 24, "format_only"),
        (["ok"] * 90 + ["no"] * 10, ["?"] * 100, ["ok"] * 75 + ["no"] * 25, "format_only"),
        (["ok"] * 80 + ["no"] * 20, ["?"] * 100, ["ok"] * 62 + ["no"] * 38, "format_only"),
        (LABELS, LABELS, LABELS, "no_clear_gain"),
        (LABELS, ["?"] * 4 + LABELS[4:], LABELS, "no_clear_gain"),
        (LABELS, LABELS, ["?"] * 24, "worse"),
        (['{"a": 1}', '{"a": 2}'] * 6, ["?"] * 12, ['{"a":1}', '{"a":2}'] * 6, "better"),
        (['{"a": 1}', '{"a": 2}'] * 6, ["?"] * 12, ['{"a": 1', '{"a": 2'] * 6, "no_clear_gain"),
    ],
)
def test_verdict_is_decided_by_correct_answers_rather_than_loss(expected, before, after, outcome, tokenizer):
    evidence = answered(tokenizer, expected, before, after)
    assert decide(evidence)[0] == outcome
    assert describe_outcome(evidence)[0].startswith("Better") == (outcome == "better")
    assert is_start_best(evidence) == (outcome == "worse")


def test_verdict_is_format_only_if_correct_count_equals_guessing_with_repeated_questions(tokenizer):
    questions = [*range(24), *[*range(24, 36)] * 4]
    evidence = answered(tokenizer, LABELS * 3, ["?"] * 72, LABELS + ["?"] * 48, questions)
    headline, gain = describe_outcome(evidence)
    assert headline.startswith("Format only: right answers went from 0 to 24 of 72")
    assert "about 24 right" in gain


def test_verdict_mentions_truncated_answers_only_if_they_can_explain_the_change(tokenizer):
    evidence = answered(tokenizer, LABELS, ["?"] * 10 + LABELS[10:], LABELS)
    for count in (0, 1, 10):
        cut = replace(evidence, first=replace(evidence.first, num_cut_off=count))
        assert ("cut_off" in list_doubts(cut)) == (count == 10)
        assert "twice" not in str(list_doubts(cut)), "the limit has a minimum, and is one for all rows"


def test_verdict_is_mixed_when_heldout_rows_leaked_or_general_ability_collapsed(tokenizer):
    evidence = answered(tokenizer, LABELS, ["?"] * 24, LABELS)
    leaked = replace(evidence, num_leaked_rows=20)
    assert (decide(leaked)[0], "near_copies" in list_doubts(leaked)) == ("mixed", True)
    assert decide(replace(evidence, num_leaked_rows=1))[0] == "better"
    for before, outcome in [(3, "mixed"), (11, "better")]:  # a random model has no English to lose
        first = replace(evidence.first, general=scores_of({"loss": [before] * 12}))
        final = replace(evidence.final, general=scores_of({"loss": [2 * before] * 12}))
        costly = replace(evidence, first=first, final=final, vocab_size=50_000)
        assert (decide(costly)[0], "general_ability" in list_doubts(costly)) == (outcome, True)


def test_answer_grading_skips_greeting_turn_and_counts_unfinished_reply_as_wrong(tokenizer):
    hello = ended(tokenizer, "Hello")
    numbers = [ended(tokenizer, str(n)) for n in range(8)]
    rows = [
        Example([1, 2], [Answer([*hello, n, *ids], [1] * len(hello) + [0] + [1] * len(ids))])
        for n, ids in enumerate(numbers)
    ]
    turns, checker = choose_scored(rows, tokenizer, 128)
    assert turns[3] == Example([1, 2, *hello, 3], [Answer(numbers[3])])
    found = grade_replies(turns, [*numbers[:7], tokenizer.encode("7 7 7 7")], checker, tokenizer)
    assert (found.chance.own, found.num_cut_off) == (7 / 8, 1)


def test_guessing_baseline_counts_all_spellings_of_the_most_common_answer(tokenizer):
    expected = ["[2]", "[2]", "[3]", "[4]", "[1]", "[ 1]", "[1 ]", "[ 1 ]"]
    assert answered(tokenizer, expected, ["?"] * 8, expected).final.chance.blind == 4 / 8


def test_permutation_p_value_matches_fisher_exact_test_for_two_labels():
    expected, replies = [0] * 7 + [1] * 7, [0] * 5 + [1] * 8 + [0]
    found = compare_with_chance([np.equal.outer(replies, expected).tolist()])
    fisher = scipy.stats.fisher_exact([[5, 2], [1, 6]], alternative="greater")
    assert found.p_value == pytest.approx(fisher.pvalue, abs=0.006)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("preference", "loss", "outcome"),
    [
        ([0, 0, 0, 1], 2, "no_clear_gain"),
        ([1, 1, 1, 1], 2, "better"),
        ([1, 1, 1, 1], 2.5, "mixed"),
        ([1, 1, 1, 1], 9, "worse"),
        ([0, 0, 1, 1], 2, "proxy_gain"),
    ],
)
def test_preference_verdict_uses_model_preference_rate_and_loss_of_chosen_answers(preference, loss, outcome):
    before = {"accuracy": [0.5] * 40, PREFERENCE: [0, 0, 0, 1] * 10, CHOSEN_LOSS: [2] * 40}
    after = {"accuracy": [1] * 40, PREFERENCE: preference * 10, CHOSEN_LOSS: [loss] * 40}
    assert decide(evidence_of(before, after))[0] == outcome
    start = scores_of(before)
    assert (rank_step(scores_of(after), start) > rank_step(start, start)) == (outcome == "worse")


def test_significant_but_tiny_loss_change_is_reported_as_no_clear_gain():
    [sentence] = describe_outcome(evidence_of({"loss": [2.0] * 9}, {"loss": [1.999] * 9}))
    assert sentence.startswith("No clear gain")
    assert "too little to matter" in sentence


def test_verdict_omits_confidence_interval_when_all_rewards_are_equal():
    [sentence] = describe_outcome(evidence_of({"reward": [1] * 9}, {"reward": [1] * 9}))
    assert sentence == "No clear gain: the held-out reward went from 1 to 1 on 9 rows."


def test_initial_model_is_not_kept_as_best_when_nothing_was_measured():
    assert not is_start_best(evidence_of({"reward": [None] * 9}, {"reward": [None] * 9}))
    assert is_start_best(evidence_of({"loss": [1] * 9}, {"loss": [None] * 9}))


def test_nine_wins_in_fourteen_rows_stay_significant_after_correcting_for_ten_steps():
    before, after = [0] * 9 + [1] * 3 + [0] * 2, [1] * 12 + [0] * 2
    evidence = evidence_of({"reward": before}, {"reward": after}, task_terms={"reward": None})
    # The formula of Bonett and Price, whose variance the jackknife multiplies by 16 / 15.
    wins, losses = 10 / 16, 1 / 16
    margin = scipy.stats.norm.ppf(0.975) * ((wins + losses - (wins - losses) ** 2) / 15) ** 0.5
    assert evidence.change().interval == pytest.approx((9 / 16 - margin, 9 / 16 + margin))
    assert decide(replace(evidence, num_candidates=10))[0] == "better"


def test_initial_model_is_kept_as_best_when_rewards_tie():
    assert is_start_best(evidence_of({"reward": [1] * 9}, {"reward": [1] * 9}))


@pytest.mark.not_quick
def test_best_of_ten_noise_only_steps_is_rarely_reported_as_better():
    draw = random.Random(0)
    claims = {1: 0, 10: 0}
    for _ in range(150):
        start, *steps = ([draw.gauss(0, 1) for _ in range(12)] for _ in range(11))
        best = evidence_of({"reward": start}, {"reward": max(steps, key=sum)}, task_terms={"reward": None})
        for count in claims:
            claims[count] += decide(replace(best, num_candidates=count))[0] == "better"
    assert claims[10] <= 0.05 * 150 < claims[1]


@pytest.mark.parametrize(
    ("reward", "name", "replies", "outcome"),
    [
        (CheckerReward(checker="exact"), "exact", LABELS, "better"),
        (CheckerReward(checker="exact"), "exact", ["ship"] * 24, "format_only"),
        (LengthReward(), "length", LABELS, "better"),
        (ModelReward(), "model", LABELS, "proxy_gain"),
    ],
)
def test_verdict_is_better_only_if_reward_checks_the_task_and_exceeds_chance(
    reward, name, replies, outcome, tmp_path
):
    values = [float(label == text) for label, text in zip(LABELS, replies, strict=True)]
    assert decide(rewarded(task_of(tmp_path, {}), [reward], {name: values}, replies))[0] == outcome


def rewarded(task, rewards, terms, replies, *, score=None, num_scored_answers=128):
    """Return the evidence of a training whose terms have gone from 0 to some values."""
    rows = [{"prompt": "?", "answer": LABELS[n % 3]} for n in range(len(replies))]
    samples = [RewardSample(row, [1], text, True) for row, text in zip(rows, replies, strict=True)]
    after = {"reward": np.sum(list(terms.values()), axis=0).tolist()}
    after |= {f"reward/{name}": values for name, values in terms.items()}
    found = find_task_terms(
        mock.Mock(rewards=rewards, environment=None, num_scored_answers=num_scored_answers),
        mock.Mock(task=task, world=mock.Mock(everyone=alone(torch.device("cpu"))), on_first=operator.call),
        mock.Mock(score_unlogged=score or score_plainly),
        scores_of(after | {"reward/environment": [None] * len(rows)}),
        lambda: samples,
    )
    return evidence_of({key: [0.0] * len(rows) for key in after}, after, task_terms=found)


def score_plainly(reward, samples):
    return reward.scores(samples)


def correct(completions, **columns):
    return [float(text == label) for text, label in zip(completions, columns["answer"], strict=True)]


def rewarded_for_labels(task, replies=LABELS, **options):
    reward = FunctionReward(function=f"{__name__}.correct")
    return rewarded(task, [reward], {"correct": [1.0] * len(replies)}, replies, **options)


def test_verdict_is_format_only_when_correctness_reward_stays_zero(tmp_path):
    rewards = [FunctionReward(function=f"{__name__}.correct"), LengthReward()]
    terms = {"correct": [0.0] * 24, "length": [1.0] * 24}
    assert decide(rewarded(task_of(tmp_path, {}), rewards, terms, ["?"] * 24))[0] == "format_only"


@pytest.mark.parametrize(("count", "outcome"), [(128, "better"), (24, "better"), (0, "proxy_gain")])
def test_chance_baseline_calls_reward_function_few_times_on_bounded_number_of_pairs(count, outcome, tmp_path):
    score = mock.Mock(wraps=score_plainly)
    evidence = rewarded_for_labels(task_of(tmp_path, {}), LABELS * 20, score=score, num_scored_answers=count)
    assert sum(len(each.args[1]) for each in score.call_args_list) == 4 * count
    assert score.call_count <= 4
    assert decide(evidence)[0] == outcome


def test_chance_baseline_is_skipped_after_reward_error_stop_request_or_earlier_crash(tmp_path):
    task = task_of(tmp_path, {})
    found = {
        "it failed": rewarded_for_labels(task, score=mock.Mock(side_effect=OverflowError)),
        "asked to stop": rewarded_for_labels(replace(task, stop_requested=lambda: True)),
    }
    with pytest.raises(SystemExit):
        rewarded_for_labels(task, score=mock.Mock(side_effect=SystemExit))
    found["earlier attempt"] = rewarded_for_labels(task)
    for words, evidence in found.items():
        assert decide(evidence)[0] == "proxy_gain"
        assert words in list_doubts(evidence)["not_scored"]


def test_format_reward_gain_does_not_hide_a_drop_in_correct_answers():
    before = {"reward": [1] * 24, "reward/number": [1] * 24}
    after = {"reward": [2, 3] * 12, "reward/number": [0, 1] * 12}
    evidence = evidence_of(before, after, task_terms={"reward/number": Chance(own=0.5, blind=0, p_value=0)})
    assert decide(evidence)[0] == "format_only"
    assert "reward_term" in list_doubts(evidence)


@pytest.fixture(scope="module")
def labelled(small, tmp_path_factory):
    folder = tmp_path_factory.mktemp("labelled")
    rows = [{"prompt": f"{n} {'xz'[n % 2] * 4}", "completion": "ab"[n % 2]} for n in range(60)]
    inputs = small["conversations"]
    config = {"chat_template": "plain", "heldout_share": 0.3}
    return inputs | run_job(
        "prepare", config, folder / "e", rows=write_rows(folder / "r.jsonl", rows), **inputs
    )


@pytest.fixture(scope="module")
def learned(labelled, tmp_path_factory):
    """The inputs with a model that knows the labels, and the sizes of the batches of its verdict."""
    config = {"num_steps": 40, "batch_size": 8, "learning_rate": 0.01, "heldout_points": 1}
    config |= {"num_scored_answers": 12, "num_shown_answers": 0, "microbatch_tokens": 1024}
    with (
        mock.patch.object(probes, "_MAX_BATCH_ROWS", 8),
        mock.patch.object(probes, "sample_part", wraps=probes.sample_part) as sample,
    ):
        outputs = run_job("sft", config, tmp_path_factory.mktemp("learned"), **labelled)
    sizes = [len(each.args[1].prompts) for each in sample.call_args_list]
    return labelled | {"checkpoint": outputs["checkpoint"]}, sizes


@pytest.mark.not_quick
def test_learned_task_gets_verdict_better_and_answers_are_generated_in_bounded_batches(learned):
    inputs, sizes = learned
    assert sizes == [8, 4, 8, 4]
    tuning = tensor_files.open_pieces(inputs["checkpoint"]).state.extra["tuning"]
    assert tuning["verdict"].startswith("Better: right answers went from 0 to 12 of 12 ")
    assert (tuning["outcome"], tuning["heldout"]["metric"]) == ("better", "loss")


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["choose_scored", "grade_replies"])
def test_failing_answer_checker_falls_back_to_verdict_on_heldout_loss(name, labelled, tmp_path):
    with mock.patch.object(answers, name, side_effect=RecursionError):
        outputs = run_job("sft", {"num_steps": 1, "batch_size": 4}, tmp_path, **labelled)
    assert "held-out loss" in tensor_files.open_pieces(outputs["checkpoint"]).state.extra["tuning"]["verdict"]


@pytest.mark.slow_except("{}")
@pytest.mark.not_quick
@pytest.mark.parametrize(
    "options", [{}, {"learning_rate": 30.0, "keep_best": True, "early_stopping_patience": 1}], ids=str
)
def test_job_interrupted_while_computing_verdict_resumes_without_repeating_steps(
    options, labelled, tmp_path, monkeypatch
):
    monkeypatch.setattr(answers, "_MAX_SHOWN_TOKENS", 8)
    config = options | {"num_steps": 8, "batch_size": 4, "heldout_points": 8, "check_general_ability": False}
    wanted = tensor_files.open_pieces(run_job("sft", config, tmp_path / "a", **labelled)["checkpoint"])
    task = task_of(tmp_path / "b", labelled)
    with mock.patch.object(Assessor, "conclude", side_effect=SystemExit), pytest.raises(SystemExit):
        run_task("sft", config, task)
    monkeypatch.setattr("tokenmill.alignment.loop._step", mock.Mock(side_effect=AssertionError))
    with pytest.raises(TaskStopped):
        run_task("sft", config, replace(task, attempt="b", stop_requested=lambda: True))
    result = tensor_files.open_pieces(run_task("sft", config, replace(task, attempt="c"))["checkpoint"])
    assert result.state.extra["tuning"] == wanted.state.extra["tuning"]
    torch.testing.assert_close(result.tensors(), wanted.tensors(), rtol=0, atol=0)


@pytest.mark.not_quick
@pytest.mark.parametrize("options", [{}, {"lora": {"rank": 4}}, {"dtype": "bfloat16"}], ids=str)
def test_keep_best_returns_to_step_0_after_resuming_checkpoint_without_scored_answers(
    options, learned, tmp_path
):
    inputs, _ = learned
    config = options | {"num_steps": 2, "batch_size": 4, "learning_rate": 30.0, "keep_best": True}
    task = task_of(tmp_path, inputs)
    begin_save = Assessor.begin_save

    def save_as_released(assessor):
        state = begin_save(assessor)
        return state | {
            "is_first_postponed": False,
            "first": {"general": None, "swapped": None, "answers": [], "remark": ""},
        }

    with mock.patch.object(Assessor, "begin_save", save_as_released), pytest.raises(TaskStopped):
        run_task("sft", config, replace(task, stop_requested=iter([False, True]).__next__))
    tensor_files.remove(f"{task.progress_url}/best-000000")
    result = tensor_files.open_pieces(run_task("sft", config, replace(task, attempt="b"))["checkpoint"])
    assert (result.state.step, result.state.extra["tuning"]["outcome"]) == (0, "unchanged")
    assert "interval" not in result.state.extra["tuning"]["heldout"]
    torch.testing.assert_close(
        result.tensors(), tensor_files.open_pieces(inputs["checkpoint"]).tensors(), rtol=0, atol=0
    )


@pytest.mark.not_quick
@pytest.mark.parametrize("loss", ["sigmoid", "orpo", "kto"])
def test_initial_loss_of_chosen_answers_equals_the_reference_loss(loss, small, tokenizer, tmp_path):
    inputs = small["labelled" if loss == "kto" else "preferences"]
    config = {"loss": loss, "num_steps": 1, "batch_size": 4, "learning_rate": 1e-8}
    outputs = run_job(METHODS["dpo"][0], config, tmp_path, **inputs)
    tuning = tensor_files.open_pieces(outputs["checkpoint"]).state.extra["tuning"]
    rows = Examples(inputs["examples"], "heldout", ["preferences", "labelled"], tokenizer.sha256).spread(99)
    chosen = [each.answers[0] for each in rows if each.columns.get("label", True)]
    expected = np.mean([-each.reference / each.num_scored for each in chosen])
    assert tuning["changes"][CHOSEN_LOSS]["before"] == pytest.approx(expected, rel=1e-5)
    assert tuning["outcome"] in ("no_clear_gain", "too_few_rows")
    if loss == "sigmoid":
        wins = [each.answers[0].reference > each.answers[1].reference for each in rows]
        assert tuning["changes"][PREFERENCE]["before"] == pytest.approx(np.mean(wins))


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout", [{"sharding": "parameters"}, {"sharding": "optimizer"}, {"pp": 2}], ids=str
)
def test_keep_best_restores_initial_weights_on_two_ranks(layout, learned, tmp_path):
    inputs, _ = learned
    config = {"num_steps": 1, "batch_size": 4, "learning_rate": 30.0, "keep_best": True, "parallel": layout}
    outputs = pool(2).run(gradients, "sft", config, tmp_path, inputs, mesh=ParallelConfig(**layout).mesh(2))
    result, start = (
        tensor_files.open_pieces(each["checkpoint"]) for each in (succeeded(outputs)[0][1], inputs)
    )
    assert "right answers went from" in result.state.extra["tuning"]["verdict"]
    torch.testing.assert_close(result.tensors(), start.tensors(), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("layout", [{"sharding": "parameters"}, {"pp": 2}], ids=str)
def test_two_ranks_stop_before_computing_verdict_and_resume_to_same_result(layout, labelled, tmp_path):
    config = {"num_steps": 2, "batch_size": 4, "check_general_ability": False, "parallel": layout}
    mesh = ParallelConfig(**layout).mesh(2)
    (_, whole), (steps, resumed) = (
        succeeded(pool(2).run(each, "sft", config, tmp_path / each.__name__, labelled, mesh=mesh))[0]
        for each in (gradients, stop_before_verdict)
    )
    assert steps == [1, 2]
    wanted, result = (tensor_files.open_pieces(each["checkpoint"]) for each in (whole, resumed))
    assert result.state.extra["tuning"]["verdict"] == wanted.state.extra["tuning"]["verdict"]
    torch.testing.assert_close(result.tensors(), wanted.tensors(), rtol=0, atol=0)


@pytest.mark.not_quick
def test_rl_job_killed_after_its_last_step_resumes_to_the_same_verdict(learned, tmp_path):
    inputs, _ = learned
    rows = [{"prompt": f"{n} {'xz'[n % 2] * 4}", "answer": "ab"[n % 2]} for n in range(40)]
    options = {"kind": "prompts", "chat_template": "plain", "heldout_share": 0.5}
    inputs = inputs | run_job(
        "prepare", options, tmp_path / "e", rows=write_rows(tmp_path / "r.jsonl", rows), **inputs
    )
    module, _, config = METHODS["grpo"]
    config = config | {"rewards": [{"kind": "checker", "checker": "exact"}], "temperature": 1.5}
    config |= {"num_steps": 2, "batch_size": 8, "check_general_ability": False}
    with mock.patch.object(Assessor, "conclude", side_effect=SystemExit), pytest.raises(SystemExit):
        run_job(module, config, tmp_path / "killed", **inputs)
    whole, resumed = (
        tensor_files.open_pieces(run_job(module, config, tmp_path / name, **inputs)["checkpoint"])
        for name in ("whole", "killed")
    )
    assert resumed.state.extra["tuning"]["verdict"] == whole.state.extra["tuning"]["verdict"]
    torch.testing.assert_close(resumed.tensors(), whole.tensors(), rtol=0, atol=0)


@pytest.mark.slow
def test_verdict_on_checker_reward_is_the_same_on_one_and_two_ranks(learned, tmp_path):
    inputs, _ = learned
    rows = [{"prompt": f"{n} {'xz'[n % 2] * 4}", "answer": "ab"[n % 2]} for n in range(80)]
    options = {"kind": "prompts", "chat_template": "plain", "heldout_share": 0.5}
    inputs = inputs | run_job(
        "prepare", options, tmp_path / "e", rows=write_rows(tmp_path / "r.jsonl", rows), **inputs
    )
    module, _, config = METHODS["grpo"]
    config = config | {"rewards": [{"kind": "checker", "checker": "exact"}], "temperature": 1.5}
    config |= {
        "num_steps": 6,
        "batch_size": 32,
        "learning_rate": 0.003,
        "dtype": "float64",
        "keep_best": True,
    }
    one = run_job(module, config, tmp_path / "one", **inputs)
    two = pool(2).run(gradients, module, config, tmp_path / "two", inputs, mesh=ParallelConfig().mesh(2))
    first, second = (
        tensor_files.open_pieces(each["checkpoint"]).state.extra["tuning"]
        for each in (one, succeeded(two)[0][1])
    )
    assert first["verdict"] == second["verdict"]


def test_verdict_says_that_rows_which_were_already_right_cannot_show_a_gain():
    scores = {"accuracy": [0.5] * 20, PREFERENCE: [1] * 19 + [0]}
    conclusion, advice = describe_outcome(evidence_of(scores, scores))
    assert conclusion.startswith("No room for a gain: the held-out preference")
    assert "harder rows" in advice
