"""Adding tokens to a model: the new embedding rows, training with LoRA, and exports."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import gguf
import pytest
import safetensors.torch
import torch
import transformers
from gemma4_options import GEMMA4
from tools.lib.alignment_jobs import files, metrics_of, run_job, write_model, write_rows
from typer.testing import CliRunner

from tokenmill.alignment.adapter_card import build_card
from tokenmill.alignment.new_tokens import choose_tokenizer
from tokenmill.cli import app
from tokenmill.errors import ConfigError, FormatError, IdentityError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box, open_pieces
from tokenmill.models.presets import preset
from tokenmill.tokens.files import load_tokenizer, plain_name
from tokenmill.tokens.tokenizer import Tokenizer, train
from tokenmill.training.checkpointing.exporting import export_model
from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig

ADD = "tokenmill.training.checkpointing.new_tokens.run"
IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
MERGE = "tokenmill.alignment.adapters.run_merge"
NEW = {"tokens": [" riverstone"], "special_tokens": ["<|im_start|>"], "stop_tokens": ["<|im_end|>"]}
TEXTS = [text for texts in NEW.values() for text in texts]
LORA = {"rank": 2, "modules_to_save": ["embed", "head"]}
SHORT = {"num_steps": 2, "batch_size": 2, "learning_rate": 0.01, "heldout_examples": 0, "lora": LORA}
TIED = preset("test", 320)
MODELS = {
    "tied": TIED,
    "untied": replace(TIED, tied_embeddings=False),
    "gemma4": replace(TIED, **GEMMA4, embedding_factor=TIED.hidden_size**0.5),
}
TABLES = ("embed.weight", "head.weight", "embed.per_layer.embed.weight")


def weights(outputs):
    return open_pieces(outputs["checkpoint"]).tensors()


def write_base(folder, kind="untied", num_padding=0):
    """Write a model whose vocabulary has some more rows than its tokenizer has ids."""
    model = write_model(folder, MODELS[kind])
    state = open_pieces(model["checkpoint"]).state
    boxes = {
        f"model.{name}": Box.whole(torch.cat([value, value[:num_padding]]) if name in TABLES else value)
        for name, value in weights(model).items()
        if name != "head.weight" or kind == "untied"
    }
    state = replace(state, model={**state.model, "vocab_size": state.model["vocab_size"] + num_padding})
    url = str(folder / "padded")
    tensor_files.write_index(url, state, [tensor_files.write_shard(url, 0, boxes)])
    return model | {"checkpoint": files(folder / "padded")}


def prepare(folder, grown, kind="conversations"):
    rows = [{"prompt": f"say riverstone {number}", "completion": "a riverstone"} for number in range(4)]
    config = {"kind": kind, "chat_template": "chatml", "heldout_share": 0}
    inputs = {"rows": write_rows(folder / "rows.jsonl", rows), "tokenizer": grown["tokenizer"]}
    return grown | run_job("prepare", config, folder / "examples", **inputs)


@pytest.mark.parametrize(("kind", "num_padding"), [("tied", 0), ("untied", 2), ("untied", 5), ("gemma4", 0)])
def test_new_token_embeddings_are_means_of_their_pieces_and_other_weights_are_unchanged(
    kind, num_padding, tmp_path
):
    base = write_base(tmp_path, kind, num_padding)
    old = load_tokenizer(base["tokenizer"])
    expected = weights(base)
    for name in expected.keys() & TABLES:
        table = expected[name]
        means = torch.stack([table[old.encode(text)].mean(0) for text in TEXTS])
        expected[name] = torch.cat([table[: old.vocab_size], means, table[old.vocab_size + len(TEXTS) :]])
    grown = run_job(ADD, NEW, tmp_path / "add", **base)
    torch.testing.assert_close(weights(grown), expected)
    assert open_pieces(grown["checkpoint"]).state.model["vocab_size"] == len(expected["embed.weight"])


def test_extended_tokenizer_with_the_original_checkpoint_is_rejected(tmp_path):
    base = write_base(tmp_path, num_padding=8)
    grown = run_job(ADD, NEW, tmp_path / "add", **base)
    with pytest.raises(IdentityError, match="new_tokens"):
        run_job(ADD, {"tokens": ["<b>"]}, tmp_path / "again", **grown | {"checkpoint": base["checkpoint"]})
    with pytest.raises(IdentityError, match=r"new_tokens\.tokens"):
        run_job(
            "sft", SHORT, tmp_path / "sft", **prepare(tmp_path, grown) | {"checkpoint": base["checkpoint"]}
        )


def test_transformers_and_gguf_read_added_tokens_from_exported_model(tmp_path):
    base = write_base(tmp_path)
    grown = run_job(ADD, NEW, tmp_path / "add", **base)
    opened, tokenizer = open_pieces(grown["checkpoint"]), load_tokenizer(grown["tokenizer"])
    for kind in ("folder", "gguf"):
        export_model(ModelExportConfig(format=kind), opened, tokenizer, str(tmp_path / kind))
    ids = transformers.AutoTokenizer.from_pretrained(tmp_path / "folder").encode("".join(TEXTS))
    assert ids == list(range(tokenizer.vocab_size - len(TEXTS), tokenizer.vocab_size))
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "folder")
    torch.testing.assert_close(model.lm_head.weight[ids], weights(grown)["head.weight"][ids])
    assert ids[-1] in model.generation_config.eos_token_id
    fields = gguf.GGUFReader(tmp_path / "gguf/model.gguf").fields
    assert fields["tokenizer.ggml.tokens"].contents()[ids[0] :] == TEXTS
    kinds = [gguf.TokenType.USER_DEFINED, gguf.TokenType.CONTROL, gguf.TokenType.CONTROL]
    assert fields["tokenizer.ggml.token_type"].contents()[ids[0] :] == kinds
    imported = run_job(IMPORT, {}, tmp_path / "import", model=files(tmp_path / "folder"))
    with pytest.raises(ConfigError, match="embeddings untrained"):
        run_job("sft", SHORT | {"lora": {"rank": 2}}, tmp_path / "sft", **prepare(tmp_path, imported))


@pytest.mark.slow_except("untied-5")
@pytest.mark.parametrize(("kind", "num_padding"), [("tied", 0), ("untied", 5), ("gemma4", 0)])
def test_new_token_embeddings_train_with_lora_and_merge_into_the_original_model(kind, num_padding, tmp_path):
    base = write_base(tmp_path, kind, num_padding)
    first = run_job(ADD, NEW, tmp_path / "add", **base)
    # The pieces of this token are a new token and an old one.
    grown = run_job(ADD, {"tokens": [" riverstones"]}, tmp_path / "again", **first)
    trained = run_job("sft", SHORT, tmp_path / "sft", **prepare(tmp_path, grown))
    token_id = load_tokenizer(base["tokenizer"]).vocab_size
    for name in weights(base).keys() & TABLES[:2]:
        assert torch.dist(weights(trained)[name][token_id], weights(grown)[name][token_id]) > 0.01
    for place, model in enumerate([base, first, grown]):
        merged = run_job(MERGE, {}, tmp_path / f"merge{place}", adapter=trained["adapter"], **model)
        torch.testing.assert_close(weights(merged), weights(trained), rtol=0, atol=1e-6)
        ours, theirs = (load_tokenizer(each["tokenizer"]) for each in (merged, grown))
        assert (ours.sha256, ours.special.stop_ids) == (theirs.sha256, theirs.special.stop_ids)


def test_adapter_merge_keeps_added_stop_token_and_chat_template(tmp_path):
    base = run_job(ADD, {"special_tokens": ["<|im_end|>"]}, tmp_path / "base", **write_base(tmp_path))
    grown = run_job(ADD, {"stop_tokens": ["<|im_end|>"]}, tmp_path / "add", **base)
    inputs = prepare(tmp_path, grown)
    adapter = run_job("sft", SHORT, tmp_path / "sft", **inputs)["adapter"]
    expected = load_tokenizer(inputs["tokenizer"]).special
    assert len(expected.stop_ids) == len(load_tokenizer(base["tokenizer"]).special.stop_ids) + 1
    merged = run_job(MERGE, {}, tmp_path / "alone", adapter=adapter, **base)
    assert load_tokenizer(merged["tokenizer"]).special.stop_ids == expected.stop_ids
    (tmp_path / "export").mkdir()
    for piece in (*adapter, *inputs["tokenizer"]):
        shutil.copy(piece.url, tmp_path / "export" / plain_name(piece.name))
    merged = run_job(MERGE, {}, tmp_path / "exported", adapter=files(tmp_path / "export"), **base)
    assert load_tokenizer(merged["tokenizer"]).special == expected


def test_adapter_merge_refuses_stop_token_missing_from_base_model(tmp_path):
    base = write_base(tmp_path)
    examples = run_job(
        "prepare",
        {"kind": "conversations", "chat_template": "plain", "heldout_share": 0},
        tmp_path / "examples",
        rows=write_rows(tmp_path / "rows.jsonl", [{"prompt": "say", "completion": "river"}] * 4),
        tokenizer=base["tokenizer"],
    )
    adapter = run_job("sft", SHORT, tmp_path / "sft", **base | examples)["adapter"]
    (tmp_path / "export").mkdir()
    for piece in (*adapter, *run_job(ADD, NEW, tmp_path / "add", **base)["tokenizer"]):
        shutil.copy(piece.url, tmp_path / "export" / plain_name(piece.name))
    with pytest.raises(IdentityError, match="lacks the adapter's stop tokens"):
        run_job(MERGE, {}, tmp_path / "merge", adapter=files(tmp_path / "export"), **base)


def test_exported_adapter_lists_new_tokens_and_rejects_base_with_conflicting_ids(tmp_path):
    base = write_base(tmp_path)
    grown = run_job(ADD, NEW, tmp_path / "add", **base)
    trained = run_job("sft", SHORT, tmp_path / "sft", **prepare(tmp_path, grown))
    words = [str(Path(trained["adapter"][0].url).parent), str(tmp_path / "out"), "--format", "adapter"]
    CliRunner().invoke(app, ["export", *words, "--tokenizer", str(tmp_path / "tokenizer.json")])
    listed = tmp_path / "out/new_tokens.json"
    assert [token["content"] for token in json.loads(listed.read_text())] == TEXTS
    other = run_job(ADD, {"tokens": ["<b>"]}, tmp_path / "other", **base)
    with pytest.raises(IdentityError, match="would get different ids"):
        run_job(MERGE, {}, tmp_path / "a", adapter=files(listed.parent), **other)
    listed.write_text("[1]")
    with pytest.raises(FormatError, match="list of tokens is damaged"):
        run_job(MERGE, {}, tmp_path / "b", adapter=files(listed.parent), **base)


def test_adapter_records_hub_base_model_only_if_base_weights_are_unmodified(tmp_path):
    # Import a model from a folder that is laid out like a snapshot in the Hub's cache.
    base = write_base(tmp_path)
    commit = "a" * 40
    snapshot = tmp_path / "models--team--small/snapshots" / commit
    tokenizer = load_tokenizer(base["tokenizer"])
    export_model(ModelExportConfig(), open_pieces(base["checkpoint"]), tokenizer, str(snapshot))
    imported = run_job(IMPORT, {}, tmp_path / "import", model=files(snapshot))

    # An adapter trained on it records the repository and the commit, although tokens were added.
    inputs = prepare(tmp_path, run_job(ADD, NEW, tmp_path / "add", **imported))
    trained = run_job("sft", SHORT, tmp_path / "sft", **inputs)
    folder = Path(trained["adapter"][0].url).parent
    options = json.loads((folder / "adapter_config.json").read_text())
    assert (options["base_model_name_or_path"], options["revision"]) == ("team/small", commit)
    assert f"team/small@{commit}" in CliRunner().invoke(app, ["generate", str(folder), "a"]).output

    # The model card shows how to load that base, with another class if the adapter is of a multimodal model.
    content = {path.name: path.read_bytes() for path in folder.iterdir()}
    card = build_card(content, "adapter").decode()
    assert "base_model: team/small\n" in card
    assert f'AutoModelForCausalLM.from_pretrained("team/small", revision="{commit}")' in card
    assert "resize_token_embeddings" in card
    tensors = {"base_model.model.model.language_model.layers.0.mlp.up_proj.lora_A.weight": torch.ones(1)}
    content["adapter_model.safetensors"] = safetensors.torch.save(tensors)
    assert b"AutoModelForImageTextToText.from_pretrained" in build_card(content, "adapter")

    # An adapter trained on fine-tuned or merged weights records no base.
    merged = run_job(MERGE, {}, tmp_path / "merge", adapter=trained["adapter"], **imported)
    for place, changed in enumerate([trained, merged]):
        again = run_job(
            "sft", SHORT, tmp_path / f"sft{place}", **inputs | {"checkpoint": changed["checkpoint"]}
        )
        config = Path(again["adapter"][0].url).with_name("adapter_config.json")
        assert "base_model_name_or_path" not in json.loads(config.read_text())


@pytest.mark.parametrize("saved", [[], ["embed"]])
def test_lora_config_that_leaves_new_token_embeddings_frozen_is_rejected(saved, tmp_path):
    inputs = prepare(tmp_path, run_job(ADD, NEW, tmp_path / "add", **write_base(tmp_path)))
    with pytest.raises(ConfigError, match=r"modules_to_save=\[embed, head\]"):
        run_job("sft", SHORT | {"lora": {"modules_to_save": saved}}, tmp_path / "sft", **inputs)


@pytest.mark.slow
def test_rl_uses_the_model_with_added_tokens_as_its_kl_reference(tmp_path):
    inputs = prepare(tmp_path, run_job(ADD, NEW, tmp_path / "add", **write_base(tmp_path)), "prompts")
    rewards = [{"kind": "function", "function": "tools.lib.alignment_jobs.vowels"}]
    config = SHORT | {"batch_size": 8, "max_new_tokens": 6, "beta": 0.1, "rewards": rewards}
    outputs = run_job("tokenmill.alignment.reinforcement.on_policy.run", config, tmp_path / "rl", **inputs)
    first, second = (abs(record["kl"]) for record in metrics_of(outputs)[-2:])
    assert first < 1e-5 < second


def test_adapter_is_refused_if_its_template_writes_a_token_without_an_embedding():
    base = train(["a b"], vocab_size=260)
    backend = base.backend()
    backend.add_special_tokens(["<turn>"])
    own = Tokenizer(backend.to_str().encode(), files={"chat_template.jinja": b"<turn>{{ messages }}"})
    with pytest.raises(IdentityError, match="<turn>"):
        choose_tokenizer(base, own, base.vocab_size)
