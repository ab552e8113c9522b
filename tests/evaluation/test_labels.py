"""``choose_labels`` against transformers' log-likelihoods and scikit-learn's metrics."""

import json
from dataclasses import replace

import pytest
import torch
from chat_models import chat_tokenizer
from sklearn.metrics import accuracy_score, f1_score
from tools.lib.alignment_jobs import write_rows

import tokenmill
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.scoring import _encode_item
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.items import whole_file
from tokenmill.evaluation.tasks.manager import TaskManager

LABELS = ("card", "card lost", "fee")
ROWS = [{"prompt": f"ticket {number * 37}", "completion": LABELS[number % 5 % 3]} for number in range(10)]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
    "{{ 'assistant: ' if add_generation_prompt }}"
)


def read_items(path, rows, limit=0, **options):
    write_rows(path, rows)
    manager = TaskManager("", {}, {}, (), (), ConversationsConfig(choose_labels=True, **options))
    return manager, list(manager.read(whole_file(str(path)), limit))


def test_labels_come_from_the_whole_file_despite_a_limit_or_shards(tmp_path):
    path = tmp_path / "tickets.jsonl"
    manager, [first] = read_items(path, ROWS, limit=1)
    start = path.read_bytes().rindex(b"{")
    [last] = TaskManager("", {}, {}, (), (), ConversationsConfig(choose_labels=True)).read(
        replace(whole_file(str(path)), start=start)
    )
    assert first.choices == last.choices == LABELS
    assert manager.conversation_metrics == {"tickets": "accuracy_raw"}


@pytest.mark.parametrize("answers", [["yes", "yes"], ["yes", "two\nlines"], ["yes", "long " * 30]])
def test_answers_that_are_not_labels_are_refused(tmp_path, answers):
    with pytest.raises(InputError, match=r"(?s)not labels.*omit --choose-labels"):
        read_items(tmp_path / "a.jsonl", [{"prompt": "Why?", "completion": answer} for answer in answers])


def test_chosen_labels_cannot_have_a_judge():
    with pytest.raises(ConfigError, match="omit --choose-labels"):
        ConversationsConfig(choose_labels=True, judge="number")


@pytest.mark.parametrize(("rows", "has_end"), [(ROWS, True), (ROWS[1:3], False)])
def test_plain_labels_get_an_end_token_only_if_one_starts_another(tmp_path, rows, has_end):
    _, [item, *_] = read_items(tmp_path / "a.jsonl", rows, as_chat=False)
    tokenizer = chat_tokenizer(TEMPLATE)
    scored = [tokenizer.decode(ids) for _, ids in _encode_item(tokenizer, item, as_chat=False)]
    assert scored == [
        choice + (tokenizer.token(tokenizer.end_id) if has_end else "") for choice in item.choices
    ]
    assert item.choices[-1] == " fee"


@pytest.mark.not_quick
def test_probabilities_equal_transformers_and_metrics_equal_scikit_learn(tmp_path):
    transformers = pytest.importorskip("transformers")
    own = chat_tokenizer(TEMPLATE)
    (tmp_path / "tokenizer.json").write_bytes(own.data)
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_file=str(tmp_path / "tokenizer.json"),
        eos_token=own.token(own.end_id),
        chat_template=TEMPLATE,
    )
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer), eos_token_id=own.end_id, initializer_range=0.3, **sizes
    )
    model = transformers.LlamaForCausalLM(config).eval()
    model.save_pretrained(tmp_path / "model")
    tokenizer.save_pretrained(tmp_path / "model")
    write_rows(tmp_path / "tickets.jsonl", ROWS)

    evaluation = tokenmill.evaluate(
        {"base": tmp_path / "model"},
        tasks=str(tmp_path / "tickets.jsonl"),
        choose_labels=True,
        system="Route it.",
        output_items=tmp_path / "items.jsonl",
        run_dir=tmp_path / "run",
        executor="local",
        quiet=True,
    )

    def score(question, label):
        turns = {"system": "Route it.", "user": question, "assistant": label}
        text = tokenizer.apply_chat_template(
            [{"role": role, "content": content} for role, content in turns.items()], tokenize=False
        )
        ids = torch.tensor(tokenizer(text, add_special_tokens=False).input_ids)
        # The prompt's likelihood is the same for all labels, so the softmax removes it.
        logprobs = model(ids[None]).logits[0, :-1].double().log_softmax(-1)
        return logprobs.gather(1, ids[1:, None]).sum().item()

    items = [json.loads(line) for line in (tmp_path / "items.jsonl").read_text().splitlines()]
    for row, item in zip(ROWS, items, strict=True):
        expected = torch.tensor([score(row["prompt"], label) for label in LABELS]).log_softmax(0)
        found = torch.tensor([item[f"base_probability_{label}"] for label in LABELS]).log()
        torch.testing.assert_close(found, expected, atol=1e-3, rtol=0)
        assert item["base_answer"] == LABELS[expected.argmax()]
    pairs = [row["completion"] for row in ROWS], [item["base_answer"] for item in items]
    metrics = {row["metric"]: row["value"] for row in evaluation.rows}
    assert metrics["accuracy_raw"] == pytest.approx(accuracy_score(*pairs))
    assert metrics["macro_f1"] == pytest.approx(f1_score(*pairs, average="macro"))
