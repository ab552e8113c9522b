"""The option ``--draft mtp`` with stored models: the formats, the reports and the errors."""

import functools
import itertools
import re
import subprocess
import sys
from dataclasses import replace

import pytest
import torch
import transformers
from fastapi.testclient import TestClient
from published_mtp import load_in_transformers, publish
from tools.lib import alignment_jobs as jobs

import tokenmill
from tokenmill.api.model_options import ModelLoadOptions
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.loading import load_model
from tokenmill.inference.ranks.model_ranks import open_ranks
from tokenmill.inference.resolving import resolve_model
from tokenmill.inference.speculative.drafts import load_draft
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, State
from tokenmill.serving.app import make_app
from tokenmill.serving.service import Service
from tokenmill.training.checkpointing.importing import write_checkpoint

PROMPT = tuple(range(3, 27))


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """A folder with a published GLM, and a Llama without MTP layers."""
    folder = tmp_path_factory.mktemp("models")
    jobs.write_model(folder / "llama")
    publish(folder / "glm", "glm", folder / "llama/tokenizer.json")
    return folder


def generate(batcher, num_new=12):
    text = batcher.add(TextRequest(name="", ids=PROMPT, max_new_tokens=num_new))
    while not text.finish_reason:
        batcher.step()
    return text.ids


@pytest.mark.slow_except("glm-folder")
@pytest.mark.parametrize("source", ["folder", "import"])
@pytest.mark.parametrize("case", ["glm", "deepseek"])
@torch.no_grad()
def test_draft_tokens_of_a_published_model_are_those_of_transformers(case, source, models, tmp_path):
    folder = tmp_path / "published"
    publish(folder, case, models / "llama/tokenizer.json")
    place = folder
    if source == "import":
        entry = "tokenmill.training.checkpointing.pretrained.run_import"
        jobs.run_job(entry, {}, tmp_path / "import", model=jobs.files(folder))
        [index] = (tmp_path / "import").rglob(INDEX_NAME)
        place = index.parent
    model = load_model(str(place), EngineConfig(), tokenizer=str(folder / "tokenizer.json"))
    assert not model.engine.model.mtp
    draft = load_draft("mtp", 1, model)
    drafted = {}
    guess = draft.guess

    def record(planned):
        [tokens] = guess(planned)
        drafted.update((planned[0].end, token) for token in tokens.ids)
        return [tokens]

    draft.guess = record
    ids = torch.tensor([[*PROMPT, *generate(Batcher(model.engine, draft=draft, clock=None))]])

    theirs = load_in_transformers(folder)
    assert torch.equal(theirs(ids).logits[0, len(PROMPT) - 1 : -1].argmax(-1), ids[0, len(PROMPT) :])
    mtp = transformers.modeling_layers.MtpModel.from_pretrained(theirs, device_map={"": "cpu"})
    hidden = theirs.model(ids).last_hidden_state[:, :-1]
    positions = torch.arange(hidden.shape[1])[None]
    rope = mtp.rotary_emb(hidden, positions)
    states = mtp.layers[0](mtp.embed_tokens(ids[:, 1:]), hidden, rope, None, positions, None)
    predicted = theirs.lm_head(states)[0].argmax(-1).tolist()  # position i predicts token i + 2
    assert len(drafted) > 5
    assert drafted == {index: predicted[index - 2] for index in drafted}


@pytest.mark.slow_except("int8")
@pytest.mark.parametrize("option", ["int8", "int4", "bfloat16"])
def test_python_api_drafts_with_the_layers_of_a_checkpoint(option, models, tmp_path):
    model = Transformer(replace(preset("test", 512), hidden_size=64, num_mtp_layers=2))
    weights = [(f"model.{name}", value) for name, value in model.state_dict().items()]
    write_checkpoint(
        str(tmp_path), weights, State(step=0, consumed_tokens=0, model=plain(model.config), extra={}), 1 << 20
    )
    options = {"dtype" if option == "bfloat16" else "weights": option}
    load = functools.partial(
        tokenmill.load_model, tmp_path, tokenizer=models / "llama/tokenizer.json", **options
    )
    with load() as alone, load(draft="mtp", always_draft=True) as drafted:
        for sampling in ({}, {"temperature": 0.9, "seed": 4}):
            keywords = {"max_new_tokens": 12, **sampling}
            assert drafted.generate(["the cat", "a"], **keywords) == alone.generate(
                ["the cat", "a"], **keywords
            )
        assert alone.draft_acceptance_rate is None
        assert 0 <= drafted.draft_acceptance_rate <= 1
        assert not drafted._batcher.num_paused


@pytest.mark.slow
def test_adapter_drafts_with_the_layers_of_its_base_model(models, tmp_path):
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(r=2, target_modules=["q_proj"], init_lora_weights=False)
    peft.get_peft_model(load_in_transformers(models / "glm"), config).save_pretrained(tmp_path)
    with tokenmill.load_model(tmp_path) as alone, tokenmill.load_model(tmp_path, draft="mtp") as drafted:
        assert drafted.generate("the cat", max_new_tokens=8) == alone.generate("the cat", max_new_tokens=8)
        assert drafted.draft_acceptance_rate is not None


def test_server_counts_draft_tokens(models):
    model = load_model(str(models / "glm"), EngineConfig())
    batcher = Batcher(model.engine, draft=load_draft("mtp", 2, model), clock=None)
    with TestClient(make_app(Service(model, max_requests=2, batcher=batcher))) as client:
        client.post("/v1/completions", json={"prompt": "the cat", "max_tokens": 8, "temperature": 0})
        lines = client.get("/metrics").text.splitlines()
    assert batcher.num_proposed > 0
    assert f"tokenmill_draft_tokens_total {batcher.num_proposed}" in lines
    assert f"tokenmill_accepted_draft_tokens_total {batcher.num_guessed}" in lines


@pytest.mark.slow
def test_generate_prints_the_acceptance_rate(models):
    command = [
        sys.executable,
        "-m",
        "tokenmill.cli",
        "generate",
        models / "glm",
        "the cat",
        "--max-tokens",
        "9",
    ]
    alone, drafted = (
        subprocess.run([*command, *flags], capture_output=True, text=True, check=True)
        for flags in ([], ["--draft", "mtp", "--always-draft"])
    )
    assert drafted.stdout == alone.stdout
    assert re.search(r"; acceptance rate \d+% of \d+ draft tokens\n", drafted.stderr)


@pytest.mark.slow
def test_two_ranks_draft_and_pause_as_one_rank_does(models):
    load = functools.partial(
        ModelLoadOptions(threads=1, draft="mtp")._load_rank, resolve_model(str(models / "glm"))
    )
    results = []
    for tp in (1, 2):
        # Each step takes longer than the step before it, so drafting seems slower than the last plain step.
        clock = functools.partial(next, (2.0**tick for tick in itertools.count()))
        config = EngineConfig(tp=tp, dtype="float64", cache_tokens=256)
        with open_ranks(load, config) as ranks, ranks.batcher(max_rows=2, clock=clock) as batcher:
            results.append((generate(batcher, 100), batcher.num_proposed, batcher.num_guessed))
            assert 64 < batcher.num_paused < 95
    assert results[0] == results[1]


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("llama/model", {}, "no layers for multi-token prediction(.|\n)*--mtp-depth 1"),
        ("glm#implementation=transformers", {}, "only tokenmill's own decoder"),
        ("glm", {"draft_quantization": "int8"}, "no draft model to quantize"),
        ("glm", {"typical_acceptance": True}, "needs Medusa heads"),
    ],
)
def test_model_or_option_that_cannot_draft_with_mtp_is_refused(name, options, message, models):
    with pytest.raises(ConfigError, match=message):
        tokenmill.load_model(
            f"{models}/{name}", tokenizer=models / "glm/tokenizer.json", draft="mtp", **options
        )
