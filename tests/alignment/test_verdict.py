"""Every fine-tuning job ends with a verdict, can keep its best step and can stop early."""

import json
import math
import random
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import scipy.stats
import tokenizers
import torch
from alignment_ranks import gradients
from late_probes import collect_evidence
from tokenizers import models
from tools.lib.alignment_jobs import METHODS, metrics_of, run_job, run_task, task_of, write_rows
from tools.lib.ranks import pool, succeeded

from tokenmill.alignment import sft
from tokenmill.alignment.examples import Examples
from tokenmill.alignment.preparing.templates import PLAIN_TEMPLATE
from tokenmill.alignment.verdict import probes
from tokenmill.alignment.verdict.answers import find_question
from tokenmill.alignment.verdict.evidence import Probes, TuningEvidence
from tokenmill.alignment.verdict.scores import Scores, compare
from tokenmill.alignment.verdict.wording import (
    describe_details,
    describe_outcome,
    describe_result,
)
from tokenmill.errors import ConfigError
from tokenmill.inference.generation.cpu_decoder import CpuDecoder
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.operations.curves.figures import line_points
from tokenmill.operations.curves.reading import CurveReader
from tokenmill.operations.report_sections.results import results_html
from tokenmill.operations.results import print_results
from tokenmill.run_folder.jobs.job import TaskStopped
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.engine import Encoded
from tokenmill.tokens.engine.windows import encode_texts
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer, train
from tokenmill.training.parallel_config import ParallelConfig

CONSTANT = {"batch_size": 8, "learning_rate": 0.01, "schedule": "constant", "warmup_share": 0}
QUIET = {"num_shown_answers": 0, "check_general_ability": False}


def opened(outputs):
    return tensor_files.open_pieces(outputs.get("checkpoint") or outputs["reward_model"])


def prepared(small, folder, rows, **config):
    folder.mkdir(exist_ok=True)
    config = {"chat_template": "plain", "heldout_share": 0.3} | config
    inputs = small["conversations"]
    return inputs | run_job(
        "prepare", config, folder / "e", rows=write_rows(folder / "r.jsonl", rows), **inputs
    )


@pytest.fixture(scope="module")
def noise(small, tmp_path_factory):
    """Answers that can only be learned by heart."""
    draw = random.Random(0)
    rows = [
        {"prompt": f"say {n}", "completion": "".join(draw.choices("abcdefghijklm", k=6))} for n in range(24)
    ]
    return prepared(small, tmp_path_factory.mktemp("noise"), rows)


def losses(values, weights=None, questions=None):
    count = len(values)
    return Scores(
        values={"loss": list(values)},
        metric="loss",
        weights=weights or [1.0] * count,
        questions=questions or list(range(count)),
    )


def test_verdict_interval_matches_paired_t_test_and_counts_repeated_questions_once():
    draw = random.Random(1)
    before, after = ([draw.gauss(mean, 1) for _ in range(9)] for mean in (3, 2))
    expected = tuple(scipy.stats.ttest_rel(after, before).confidence_interval())
    assert compare(losses(before), losses(after)).interval == pytest.approx(expected)
    twice = (losses(each * 2, questions=[*range(9)] * 2) for each in (before, after))
    assert compare(*twice).interval == pytest.approx(expected)
    assert compare(losses([*before, None]), losses([*after, 0.0])).interval == pytest.approx(expected)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("after", "swapped", "words"),
    [
        ([1, 2] * 4, [4, 6] * 4, ["Lower loss", "more than format", "No checker"]),
        ([1, 2] * 4, [2, 1] * 4, ["Lower loss", "format and style alone", "No checker"]),
        ([2, 4] * 4, [2, 4] * 4, ["No clear gain"]),
        ([4, 5] * 4, [4, 5] * 4, ["Worse"]),
        ([1, 2], [4, 6], ["Too few rows"]),
    ],
)
def test_verdict_wording_matches_heldout_and_general_ability_measurements(after, swapped, words):
    before = losses([3] * len(after))
    evidence = TuningEvidence(
        job="sft",
        measurements={0: before, 5: losses(after)},
        **dict.fromkeys(("best_step", "last_step", "result_step", "num_steps"), 5),
        has_training_improved=False,
        first=Probes(swapped=before, general=losses([2] * 8)),
        final=Probes(swapped=losses(swapped), general=losses([3, 4] * 4)),
        num_train_rows=100,
        num_heldout_rows=len(after),
    )
    for word, sentence in zip(words, describe_outcome(evidence), strict=True):
        assert word in sentence
    assert describe_details(evidence)[0].startswith("General ability has suffered")
    for loss, cost in {2.001: "no clear cost", 2.1: "a small cost"}.items():
        final = replace(evidence.final, general=losses([loss] * 8))
        assert cost in describe_details(replace(evidence, final=final))[0]
    assert "has no measurement" in describe_outcome(replace(evidence, first=None, measurements={}))[0]


@pytest.mark.not_quick
@pytest.mark.slow_except("6")
@pytest.mark.parametrize("count", [6, 15, 50])
def test_verdict_false_positive_rate_is_about_5_percent_with_uneven_answer_lengths(count):
    draw = random.Random(0)
    num_false = 0
    for _ in range(1000):
        weights = [max(1, round(30 * draw.lognormvariate(0, 1.5))) for _ in range(count)]
        after = [2 + draw.gauss(0, 0.2) + draw.gauss(0, 0.5) / math.sqrt(each) for each in weights]
        num_false += abs(compare(losses([2] * count, weights), losses(after, weights)).direction)
    assert 25 < num_false < 70


def test_large_loss_drop_on_nine_rows_is_significant_despite_uneven_lengths():
    weights = [3, 5, 8, 12, 20, 30, 45, 90, 400]
    after = [0.2, 1.4, 0.9, 0.5, 1.1, 0.7, 1.3, 0.6, 1.0]
    assert compare(losses([3] * 9, weights), losses(after, weights)).direction == 1


def worsened(best, last, result_step=9):
    return TuningEvidence(
        job="sft",
        measurements={0: losses([3] * 8), 5: losses(best * 4), 9: losses(last * 4)},
        best_step=5,
        last_step=9,
        result_step=result_step,
        num_steps=9,
        num_candidates=1 if result_step == 9 else 9,
        has_training_improved=True,
        first=Probes(),
        final=Probes(),
        num_train_rows=100,
        num_heldout_rows=8,
    )


@pytest.mark.parametrize(("train", "heldout", "helps"), [(95, 5, True), (22, 2, False), (32, 8, False)])
def test_a_larger_heldout_share_is_advised_only_where_it_helps(train, heldout, helps):
    evidence = replace(worsened([1, 2], [1, 2]), num_train_rows=train, num_heldout_rows=heldout)
    advice = describe_details(evidence)[-1]
    assert "Add rows" in advice
    assert ("--validation-share 0.2" in advice) == helps


@pytest.mark.parametrize("train", [20, 1000])
def test_verdict_advises_validation_share_when_no_row_is_held_out(train):
    evidence = replace(worsened([1, 2], [1, 2]), measurements={}, num_train_rows=train, num_heldout_rows=0)
    advice = describe_details(evidence)[-1]
    assert advice.startswith("Hold out")
    assert advice.endswith("--validation-share 0.2")


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("last", "word"),
    [
        ([0.0009, 0.0009], ""),
        ([0.0, 0.002], ""),
        ([0.1, 0.1], "Overfitting"),
        ([0.0, 0.1], "Probably overfitting"),
    ],
)
def test_tiny_rise_of_a_near_zero_loss_is_not_reported_as_overfitting(last, word):
    sentences = describe_outcome(worsened([0.0008, 0.0008], last))
    assert [each.partition(":")[0] for each in sentences if "verfitting" in each] == ([word] if word else [])


def test_verdict_for_kept_best_step_does_not_mention_the_last_step():
    text = " ".join(describe_result(worsened([1, 1], [2, 2], result_step=5)))
    assert "from 3 to 1 " in text
    assert "weights of step 5" in text
    assert "step 9" not in text


TEMPLATES = {
    "plain": PLAIN_TEMPLATE,
    "gemma": "{% for m in messages if m.role != 'system' %}<s>{{ m.role | replace('assistant', 'model') }}\n"
    "{% if loop.first and messages[0].role == 'system' %}{{ messages[0].content }}\n\n{% endif %}"
    "{{ m.content }}</s>\n{% endfor %}<s>model\n",
    "qwen3": "{% for m in messages %}<s>{{ m.role }}\n{{ m.content }}</s>\n{% endfor %}<s>assistant\n"
    "{% if enable_thinking is false %}<think>\n\n</think>\n\n{% endif %}",
    "zephyr": "{% for m in messages %}<|{{ m.role }}|>\n{{ m.content }}</s>\n{% endfor %}<|assistant|>\n",
}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", TEMPLATES)
def test_user_question_is_extracted_from_the_prompt_for_each_chat_template(name):
    base = tokenizers.Tokenizer.from_str(train(["hello world"] * 3, vocab_size=280).data.decode())
    base.add_special_tokens(["<s>", "</s>"])
    options = json.dumps({"chat_template": TEMPLATES[name], "eos_token": "</s>"}).encode()
    tokenizer = Tokenizer(base.to_str().encode(), files={"tokenizer_config.json": options})
    question = "When do\n\nyou close?"
    system = [{"role": "system", "content": "Be brief."}]
    earlier = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
    for opening in ([], system, earlier, system + earlier):
        chat = Chat.read(
            [*opening, {"role": "user", "content": question}], options={"enable_thinking": False}
        )
        ids = prompt_ids(tokenizer, chat)
        assert find_question(ids, tokenizer, "Be brief.") == question
        if name != "gemma":  # whose system prompt is a part of the user's turn
            assert find_question(ids, tokenizer) == question
    assert find_question(tokenizer.encode("2 + 2 ="), tokenizer) == "2 + 2 ="


@pytest.mark.not_quick
def test_verdict_losses_and_sample_answers_match_direct_forward_passes(small, tmp_path, capsys):
    # Train on rows that contain HTML tags.
    rows = [
        {"system": "Be <b>.", "prompt": f"say <i> {n}", "completion": "yes " * (1 + n % 3)} for n in range(30)
    ]
    inputs = prepared(small, tmp_path, rows)
    task = task_of(tmp_path / "sft", inputs)
    outputs = run_task("sft", CONSTANT | {"num_steps": 3}, task)
    tuning = opened(outputs).state.extra["tuning"]
    tokenizer = load_tokenizer(inputs["tokenizer"])
    heldout = Examples(inputs["examples"], "heldout", ["conversations"], tokenizer.sha256).spread(99)

    # Compute the held-out loss and a greedy answer directly, with the model before and after training.
    for when, source in {"before": opened(inputs), "after": opened(outputs)}.items():
        model = Transformer.from_tensors(TransformerConfig(**source.state.model), source.tensors())
        logprobs = []
        for each in heldout:
            ids = torch.tensor([*each.prompt, *each.answers[0].ids])
            table = model.logits(model(ids[None, :-1])[0]).log_softmax(-1)
            logprobs += table.gather(1, ids[1:, None])[len(each.prompt) - 1 :, 0].tolist()
        ids = list(heldout[0].prompt)
        while len(ids) < len(heldout[0].prompt) + 24 and ids[-1] not in tokenizer.special.stop_ids:
            ids.append(int(model.logits(model(torch.tensor([ids]))[0])[-1].argmax()))
        greedy = tokenizer.decode(ids[len(heldout[0].prompt) :], skip_special=True).strip()
        assert tuning["examples"][0][when].removesuffix(" …") == greedy
        assert greedy or when == "after"
        assert tuning["heldout"][when] == pytest.approx(-sum(logprobs) / len(logprobs), rel=1e-5)

    # The checkpoint's record names the method, the data, the system prompt and the verdict.
    assert (tuning["method"], tuning["data"], tuning["system_prompt"]) == ("SFT", ["r.jsonl"], "Be <b>.")
    assert tuning["examples"][0]["prompt_ids"] == list(heldout[0].prompt)
    assert {each["prompt"] for each in tuning["examples"]} < {row["prompt"] for row in rows}
    assert tuning["num_rows"] + tuning["heldout"]["num_rows"] == len(rows)
    assert tuning["verdict"].startswith("No clear gain: right answers")

    # The terminal and the HTML report both show the verdict, and the report escapes the tags.
    job = {
        "name": "sft",
        "is_last": False,
        "state": "complete",
        "counters": {},
        "figures": task.report.figures,
    }
    report = {"jobs": [job], "funnel": [], "reading": []}
    print_results(report)
    page = results_html(report, with_summary=False)
    for text in (capsys.readouterr().out, page):
        assert all(word in text for word in ("No clear gain: ", "expected: yes", "loss on general texts"))
    assert "<i>" not in page


@pytest.mark.not_quick
def test_tuning_record_omits_mixed_system_prompts_and_verdict_needs_heldout_rows(small, tmp_path):
    rows = [{"system": f"Be {n // 3}.", "prompt": f"say {n}", "completion": "yes"} for n in range(4)]
    inputs = prepared(small, tmp_path, rows, heldout_share=0)
    tuning = opened(run_job("sft", {"num_steps": 1}, tmp_path / "a", **inputs)).state.extra["tuning"]
    assert tuning["verdict"].startswith("Unknown: no held-out row")
    assert not tuning.keys() & {"system_prompt", "heldout", "examples"}
    with pytest.raises(ConfigError, match="none are measured"):
        run_job("sft", {"keep_best": True}, tmp_path / "b", **inputs)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("method", "metric"),
    [("dpo", "accuracy"), ("reward model", "accuracy"), ("grpo", "reward"), ("distill", "kl")],
)
def test_every_method_records_a_verdict_and_heldout_evaluation_changes_no_weight(
    method, metric, small, tmp_path
):
    module, kind, config = METHODS[method]
    config = config | CONSTANT | {"num_steps": 2, "batch_size": 4}
    outputs = run_job(module, config, tmp_path / "a", **small[kind])
    blind = run_job(module, config | {"heldout_examples": 0}, tmp_path / "b", **small[kind])
    torch.testing.assert_close(opened(outputs).tensors(), opened(blind).tensors(), rtol=0, atol=0)
    tuning = opened(outputs).state.extra["tuning"]
    first, last = metrics_of(outputs)
    stored = "preference" if method == "dpo" else metric
    assert (tuning["heldout"]["metric"], tuning["data"]) == (stored, ["rows.jsonl"])
    assert tuning["changes"][metric]["before"] == pytest.approx(first["before"][f"heldout_{metric}"])
    assert tuning["changes"][metric]["after"] == pytest.approx(last[f"heldout_{metric}"])
    assert len(tuning.get("examples", ())) == (0 if method == "reward model" else 3)
    assert all(("prompt_ids" in each) == (method == "dpo") for each in tuning.get("examples", ()))


@pytest.mark.not_quick
@pytest.mark.slow_except("full")
@pytest.mark.parametrize("options", [{}, {"dtype": "bfloat16", "lora": {"rank": 8}}], ids=["full", "lora"])
def test_keep_best_outputs_weights_of_the_best_step_also_after_resume(options, noise, tmp_path):
    config = CONSTANT | QUIET | options | {"num_steps": 60, "heldout_every_steps": 3}
    config |= {"keep_best": True, "early_stopping_patience": 3, "checkpoint_every_steps": 2}

    # Training stops three validations after its best step, and outputs that step.
    whole = run_job("sft", config, tmp_path / "whole", **noise)
    curve = {each["step"]: each["heldout_loss"] for each in metrics_of(whole) if "heldout_loss" in each}
    best = min(curve, key=curve.get)
    assert (opened(whole).state.step, max(curve)) == (best, best + 9)

    # The weights equal those of a training run that ends at the best step.
    short = run_job("sft", config | {"num_steps": best, "keep_best": False}, tmp_path / "short", **noise)
    torch.testing.assert_close(opened(whole).tensors(), opened(short).tensors(), rtol=0, atol=0)
    if options:
        # The third file has the verdict, which names the choice of the step.
        assert [Path(each.url).read_bytes() for each in whole["adapter"][:2]] == [
            Path(each.url).read_bytes() for each in short["adapter"][:2]
        ]
        return

    # A job that is stopped after its best step and resumed gives the same weights, record and curve.
    task = task_of(tmp_path / "stopped", noise)
    with pytest.raises(TaskStopped):
        run_task("sft", config, replace(task, stop_requested=iter([False] * (best + 4) + [True]).__next__))
    resumed = run_task("sft", config, replace(task, attempt="b"))
    torch.testing.assert_close(opened(resumed).tensors(), opened(whole).tensors(), rtol=0, atol=0)
    assert json.dumps(opened(resumed).state.extra) == json.dumps(opened(whole).state.extra)
    points = line_points(CurveReader(JobFolder(task.job_url)).poll(), "heldout_loss")
    assert [step for step, _ in points] == [0, *curve]
    assert metrics_of(resumed)[0]["before"] == metrics_of(whole)[0]["before"]


@pytest.mark.slow_except("sft-options0-True", "sft-options3-False", "grpo-options6-True")
@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("method", "options", "is_late"),
    [
        ("sft", {"keep_best": True}, True),
        ("sft", {"dtype": "bfloat16"}, True),
        ("sft", {"lora": {"rank": 4}}, True),
        ("sft", {"lora": {"rank": 4, "modules_to_save": ["embed"]}}, False),
        ("qlora", {}, True),
        ("dpo", {}, True),
        ("grpo", {}, True),
    ],
)
def test_base_model_probes_are_the_same_whether_measured_before_or_after_training(
    method, options, is_late, small, tmp_path
):
    module, kind, config = METHODS[method]
    early, late = collect_evidence(None, module, config | CONSTANT | options, tmp_path, small[kind])
    assert early["evidence"].first.general != early["evidence"].final.general
    assert late == early | {"is_late": is_late}


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout", [{"sharding": "parameters"}, {"sharding": "optimizer"}, {"pp": 2}, {"tp": 2}]
)
def test_base_model_probes_on_two_ranks_are_the_same_before_or_after_training(layout, noise, tmp_path):
    config = CONSTANT | {"parallel": layout}
    mesh = ParallelConfig(**layout).mesh(2)
    early, late = succeeded(pool(2).run(collect_evidence, "sft", config, tmp_path, noise, mesh=mesh))[0]
    assert late == early | {"is_late": True}


@pytest.mark.not_quick
@pytest.mark.parametrize("options", [{}, {"lora": {"rank": 4}}], ids=["full", "lora"])
def test_cpu_decoder_gives_same_sample_answers_and_leaves_weights_unchanged(
    options, noise, tmp_path, monkeypatch
):
    config = CONSTANT | options | {"num_steps": 2, "check_general_ability": False}
    with mock.patch.object(CpuDecoder, "states", autospec=True, side_effect=CpuDecoder.states) as states:
        plain = opened(run_job("sft", config, tmp_path / "plain", **noise))
        assert not states.called
        monkeypatch.setattr(probes, "_MIN_DECODER_PARAMETERS", 0)
        fast = opened(run_job("sft", config, tmp_path / "fast", **noise))
        assert states.called
    assert fast.state.extra["tuning"]["examples"] == plain.state.extra["tuning"]["examples"] != []
    torch.testing.assert_close(fast.tensors(), plain.tensors(), rtol=0, atol=0)


@pytest.mark.not_quick
def test_verdict_reports_overfitting_when_training_rows_are_memorized(noise, tmp_path):
    task = task_of(tmp_path / "sft", noise)
    config = CONSTANT | QUIET | {"num_steps": 40, "microbatch_tokens": 1024}
    outputs = run_task("sft", config, task)
    assert [each["step"] for each in metrics_of(outputs) if "heldout_loss" in each] == [*range(4, 41, 4)]
    assert "verfitting: the held-out loss was best" in opened(outputs).state.extra["tuning"]["verdict"]
    assert "--set jobs.sft.config.keep_best=true" in json.dumps(task.report.figures)


@pytest.mark.not_quick
def test_out_of_memory_while_generating_sample_answers_does_not_fail_the_job(noise, tmp_path):
    task = task_of(tmp_path, noise)
    with mock.patch.object(probes, "sample_part", side_effect=torch.OutOfMemoryError):
        tuning = opened(run_task("sft", {"num_steps": 1}, task)).state.extra["tuning"]
    assert "heldout" in tuning
    assert "No answers are shown" in json.dumps(task.report.figures)


@pytest.mark.not_quick
@pytest.mark.parametrize("model", [models.WordLevel({"+": 0}, "?"), models.BPE({"+": 0}, [])])
def test_general_ability_check_is_skipped_for_tokenizer_that_cannot_encode_english(model, noise, tmp_path):
    sums = tokenizers.Tokenizer(model)
    with mock.patch.object(Tokenizer, "encode_flat", lambda _, texts: Encoded.of(encode_texts(sums, texts))):
        task = task_of(tmp_path, noise)
        run_task("sft", {"num_steps": 1, "num_shown_answers": 0}, task)
    assert "General ability was not checked" in json.dumps(task.report.figures)


@pytest.mark.not_quick
def test_heldout_loss_works_when_objective_reads_more_examples_than_its_batch(noise, tmp_path, monkeypatch):
    objective = sft.objective
    monkeypatch.setattr(sft, "objective", lambda model, batch: objective(model, [*batch, *batch]))
    [record] = metrics_of(run_job("sft", QUIET | {"num_steps": 1}, tmp_path, **noise))
    assert record["heldout_loss"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("layout", [{"sharding": "parameters"}, {"pp": 2}])
def test_two_ranks_keep_the_same_best_step_and_verdict_as_one_rank(layout, noise, tmp_path):
    config = CONSTANT | {"num_steps": 60, "heldout_every_steps": 3, "dtype": "float64"}
    config |= {"keep_best": True, "early_stopping_patience": 2, "optimizer": {"eps": 1e-4}}
    one = opened(run_job("sft", config, tmp_path / "one", **noise))
    mesh = ParallelConfig(**layout).mesh(2)
    outputs = succeeded(
        pool(2).run(gradients, "sft", config | {"parallel": layout}, tmp_path / "two", noise, mesh=mesh)
    )
    two = opened(outputs[0][1])
    assert two.state.step == one.state.step < 50
    torch.testing.assert_close(two.tensors(), one.tensors(), rtol=0, atol=1e-8)
    for key in ("verdict", "examples"):
        assert two.state.extra["tuning"][key] == one.state.extra["tuning"][key]


def test_verdict_advises_raising_heldout_examples_when_heldout_rows_go_unmeasured():
    evidence = replace(worsened([1, 2], [1, 2]), num_train_rows=1000, num_heldout_rows=50)
    assert describe_details(evidence)[-1].endswith("--set jobs.sft.config.heldout_examples=50")
