"""Rows with ``input_ids`` and ``labels``."""

import json
import random

import pytest

import tokenmill
from tests.support.chat_models import TEMPLATES, family
from tokenmill.alignment.rows import RowEncoder
from tokenmill.alignment.tokenized_rows import LABELLED_PADDING_NOTE, UNUSED_IDS_WARNING
from tokenmill.tokens.chat.row_formats import RowError


@pytest.fixture
def encoder():
    return RowEncoder(family(next(iter(TEMPLATES))), as_chat=True, max_tokens=200)


@pytest.mark.parametrize(
    ("columns", "prompt", "answer", "mask"),
    [
        ({}, [5], [6, 7, 8, 9], []),
        ({"labels": [-100, -100, 7, -100, 9]}, [5, 6], [7, 8, 9], [1, 0, 1]),
        ({"labels": "[5, 6, 7, -100, -100]"}, [5], [6, 7], []),
        ({"attention_mask": [0, 1, 1, 1, 0]}, [6], [7, 8], []),
        ({"completion_mask": [0, 0, 1, 1, 1], "assistant_masks": [0, 1, 1, 1, 0]}, [5, 6], [7, 8], []),
    ],
)
def test_pretokenized_input_ids_are_used_unchanged(encoder, columns, prompt, answer, mask):
    [example] = encoder.conversations({"input_ids": [5, 6, 7, 8, 9], **columns})
    assert (example.prompt, example.answers[0].ids, list(example.answers[0].mask)) == (prompt, answer, mask)
    assert not encoder.unused
    assert not encoder.notes


@pytest.mark.parametrize(
    ("row", "detail"),
    [
        ({"input_ids": [5, 100_000]}, "input_ids has 100000"),
        ({"input_ids": [5, -100]}, "input_ids has -100"),
        ({"input_ids": [[5, 6]]}, "not a list of whole numbers"),
        ({"input_ids": []}, "the row is empty"),
        ({"input_ids": [5] * 201}, "max_tokens is 200"),
        ({"input_ids": [5, 6, 7], "labels": [6, 7, -100]}, "not shifted"),
        ({"input_ids": [5, 6, 7], "labels": [5, 6]}, "labels has 2 values"),
        ({"input_ids": [5, 6, 7], "labels": [5, -100, -100]}, "no token after the first"),
        ({"input_ids": [5, 6, 7], "attention_mask": [1, 0, 1]}, "padding goes at the ends"),
        ({"input_ids": [5, 6, 7], "attention_mask": [1, 2, 2]}, "only 0 and 1"),
    ],
)
def test_malformed_pretokenized_row_raises_row_error_with_details(encoder, row, detail):
    with pytest.raises(RowError, match=detail):
        encoder.conversations(row)


def test_encoder_notes_ignored_input_ids_and_labels_on_padding(encoder):
    texts = {"prompt": "Hi", "completion": "Hello"}
    assert encoder.conversations({**texts, "input_ids": [5, 6]}) == encoder.conversations(texts)
    encoder.conversations({"input_ids": [5, 6, 0], "labels": [5, 6, 0], "attention_mask": [1, 1, 0]})
    assert list(encoder.notes) == [UNUSED_IDS_WARNING, LABELLED_PADDING_NOTE]


@pytest.mark.not_quick
@pytest.mark.slow_except("parquet")
@pytest.mark.parametrize("form", ["parquet", "csv", "jsonl", "dataset"])
def test_sft_loss_on_pretokenized_rows_matches_transformers(form, tmp_path, monkeypatch):
    pytest.importorskip("transformers")
    datasets = pytest.importorskip("datasets")
    import torch

    from tests.support.object_models import build_model, save_model

    monkeypatch.chdir(tmp_path)

    # Make padded rows whose labels mask the first two tokens and one in the middle.
    chance = random.Random(0)
    rows = []
    for length in range(8, 16):
        ids = [chance.randrange(2, 258) for _ in range(length)]
        labels = [-100, -100, *ids[2:4], -100, *ids[5:]]
        padding = 16 - length
        rows.append(
            {
                "input_ids": ids + [0] * padding,
                "labels": labels + [-100] * padding,
                "attention_mask": [1] * length + [0] * padding,
            }
        )

    # Provide the rows as a Dataset and in each file format.
    dataset = datasets.Dataset.from_list(rows)
    dataset.to_parquet("rows.parquet")
    dataset.to_json("rows.jsonl")
    dataset.to_pandas().map(lambda cell: json.dumps(cell.tolist())).to_csv("rows.csv", index=False)
    data = dataset.with_format("torch") if form == "dataset" else f"rows.{form}"

    # The loss of the first step, over all rows, equals the loss of the transformers model.
    model = save_model("model", template=None)
    options = {"steps": 1, "batch_size": 8, "validation_share": 0, "executor": "local", "quiet": True}
    run = tokenmill.run("sft", "run", model=model, data=data, **options)
    expected = build_model()(**{name: torch.tensor([row[name] for row in rows]) for name in rows[0]}).loss
    [loss] = [row["loss"] for row in run.metrics() if row["step"] == 1]
    assert loss == pytest.approx(expected.item(), rel=1e-4)
