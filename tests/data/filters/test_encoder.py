"""The ``encoder`` block: scores compared with transformers, errors, and the import of its model."""

import json
from pathlib import Path

import pytest
import torch
import transformers
import yaml
from tiny_encoder import tiny_encoder
from tools.lib.tasks import new_task, port

from tokenmill import recipes
from tokenmill.data import encoders, pipeline
from tokenmill.data.document import Document
from tokenmill.data.filters.encoder import EncoderClassifier, EncoderConfig
from tokenmill.data.filters.model_languages import languages_in, model_card
from tokenmill.data.trained import encoder_files
from tokenmill.errors import ConfigError, FormatError, InputError

TEXTS = ["the mill " * 5, "", "buy now " * 99, "the town " * 4 + "mill", "x" * 300 + " river town" * 30]


def scored(folder, texts=TEXTS, metadata=None, **options):
    block = EncoderClassifier(EncoderConfig(model_path=str(folder), **options))
    documents = (
        Document(id=str(n), text=text, metadata=dict(metadata or {})) for n, text in enumerate(texts)
    )
    return [document.metadata["score"] for document in block.run(documents)], block.tally


@pytest.mark.parametrize(
    ("family", "length", "query"), [("bert", 32, "the river"), ("distilbert", 32, ""), ("roberta", 31, "")]
)
def test_encoder_block_scores_match_unbatched_transformers(tmp_path, family, length, query):
    folder = tiny_encoder(tmp_path, family)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    options = {"truncation": True, "max_length": length, "return_tensors": "pt"}
    with torch.no_grad():
        inputs = [tokenizer(*([[query], [text]] if query else [text]), **options) for text in TEXTS]
        wanted = [model(**item).logits.item() for item in inputs]
    scores, tally = scored(folder, query=query)
    assert len(set(scores)) == len(TEXTS)
    assert scores == pytest.approx(wanted, abs=1e-4)
    assert tally.events == {"truncated": 2}


@pytest.mark.parametrize(
    ("family", "options", "is_packed"),
    [
        *[(family, {}, True) for family in ("bert", "distilbert", "roberta", "xlm-roberta", "camembert")],
        ("electra", {"embedding_size": 8, "hidden_act": "relu"}, True),
        ("bert", {"output_hidden_states": True}, True),
        ("bert", {"is_decoder": True}, False),
        ("mpnet", {}, False),
    ],
)
def test_encoder_uses_packed_layers_for_supported_models_with_the_same_logits(
    tmp_path, family, options, is_packed
):
    folder = Path(tiny_encoder(tmp_path, family, **options))
    plain = transformers.AutoModelForSequenceClassification.from_pretrained(folder)
    with torch.no_grad():
        for name, weight in plain.named_parameters():
            if name.endswith("bias"):  # they begin as zeros
                weight.copy_(torch.arange(len(weight)).sin())
    (folder / "model.safetensors").unlink()  # plain maps it, and safetensors 0.5 would write in place
    plain.save_pretrained(folder)
    tokenizer, texts = (
        transformers.AutoTokenizer.from_pretrained(folder),
        [*TEXTS[:2], *TEXTS[3:4], "buy " * 9],
    )
    wanted = [plain(**tokenizer(text, return_tensors="pt")).logits.item() for text in texts]
    model = encoders.SequenceClassifier(folder, encoders.EncoderOptions(), where="")
    assert model.is_packed == is_packed
    assert model.logits(texts)[:, 0] == pytest.approx(wanted, abs=1e-4)
    if is_packed:
        model._packed.has_padding = True  # as on a GPU
        assert model.logits(texts)[:, 0] == pytest.approx(wanted, abs=1e-4)


def test_encoder_block_filters_by_label_score_thresholds(tmp_path):
    folder = tiny_encoder(tmp_path, num_labels=3)
    rows, _ = scored(folder)
    assert scored(folder, dtype="bfloat16")[0][0] == pytest.approx(rows[0], abs=0.05)
    assert sum(rows[0].values()) == pytest.approx(1, abs=1e-5)
    ordered = sorted(row["LABEL_1"] for row in rows)
    kept, tally = scored(folder, label="LABEL_1", min_score=ordered[2], max_score=ordered[3])
    assert sorted(kept) == ordered[2:4]
    assert tally.dropped == {"low_score": 2, "high_score": 1}
    for options in ({"label": "good"}, {"min_score": 0.5}):
        with pytest.raises(ConfigError, match="LABEL_0, LABEL_1"):
            scored(folder, **options)


def test_encoder_block_rejects_a_model_without_a_head_or_with_bad_weights(tmp_path):
    with pytest.raises(InputError, match="would be random"):
        scored(tiny_encoder(tmp_path / "bare", has_head=False))
    folder = Path(tiny_encoder(tmp_path / "model"))
    (folder / "model.safetensors").write_bytes(b"cut")
    with pytest.raises(FormatError, match="cannot load"):
        scored(folder)
    (folder / "model.safetensors").unlink()
    with pytest.raises(InputError, match="not a model folder"):
        scored(folder)


def test_encoder_block_rejects_or_counts_documents_in_a_language_the_model_lacks(tmp_path):
    folder = tiny_encoder(tmp_path)
    (tmp_path / "README.md").write_text(model_card(["en"]))
    with pytest.raises(InputError, match="different language"):
        scored(folder, ["mill"] * 20, {"language": "de"})
    _, tally = scored(folder, ["mill"] * 20, {"language": "de"}, max_other_language_share=1)
    assert tally.events["other_language"] == 20
    assert scored(folder, ["mill"])[1].events["language_not_checked"] == 1
    assert scored(folder, ["mill"] * 20, {"language": "eng_Latn"})[1].events == {"truncated": 0}
    assert "other_language" not in scored(folder, ["the mill " * 50] * 20)[1].events
    for text, metadata in (("mill", {"language": "deu"}), ("die Mühle " * 50, {})):
        with pytest.raises(InputError, match="different language"):
            scored(folder, [text] * 7, metadata)
    with pytest.raises(ConfigError, match="unknown language"):
        scored(folder, languages=("german",))
    assert languages_in("---\nlanguage: no\n---\n") == ("no",)
    assert languages_in("---\nlanguage: [multilingual, en]\n---\n") == ()


def test_encoder_block_in_a_pipeline_reads_an_imported_model(tmp_path):
    folder = Path(tiny_encoder(tmp_path / "model"))
    importer = new_task(tmp_path / "import", model=sorted(folder.iterdir()))
    encoder_files.run_import(encoder_files.EncoderImportConfig(), importer)
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": TEXTS[0]}) + "\n")
    task = new_task(tmp_path / "score", documents=[tmp_path / "a.jsonl"], model=port(importer, "model"))
    pipeline.run(pipeline.PipelineConfig(blocks=(EncoderConfig(model_path="input:model"),)), task)
    assert port(task, "documents")
    assert scored(port(importer, "model")[0])[0] == scored(folder)[0]


@pytest.mark.parametrize("path", ["team/scorer", "${inputs.scorer}", "input:model"])
def test_encoder_model_named_on_the_hub_gets_an_import_job(hub, tmp_path, path):
    hub.commit("team/scorer", {"config.json": b"{}", "model.safetensors": b"weights"})
    (tmp_path / "a.jsonl").write_text('{"text": "a"}\n')
    inputs = {"texts": str(tmp_path / "a.jsonl")} | ({"scorer": "team/scorer"} if "input" in path else {})
    job = {
        "entry": "tokenmill.data.pipeline.run",
        "inputs": {"documents": "texts"} | ({"model": "scorer"} if path == "input:model" else {}),
        "config": {"blocks": [{"kind": "encoder", "model_path": path}]},
    }
    (tmp_path / "r.yaml").write_text(yaml.safe_dump({"name": "r", "inputs": inputs, "jobs": {"score": job}}))
    recipe = recipes.load_recipe(str(tmp_path / "r.yaml"))
    importer, score = recipe.in_order()
    assert recipe.inputs[importer.inputs["model"]][0].startswith("hf://team/scorer")
    key = score.config["blocks"][0]["model_path"].removeprefix("input:")
    assert score.inputs[key] == f"{importer.name}.model"
