"""Tests of generation beyond the original context length of a LongRoPE model, against ``transformers``."""

from pathlib import Path

import pytest
import torch
import transformers

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.decoding import Prompt
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.speculative.drafts import ModelDraft, NgramDraft
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.models.transformer import Transformer

ORIGINAL, NUM_NEW = 40, 24
PROMPTS = [tuple((7 * length + 3 * place) % 61 for place in range(length)) for length in (36, 21, 40, 41, 5)]


@pytest.fixture(scope="module")
def theirs() -> transformers.Phi3ForCausalLM:
    config = transformers.Phi3Config(
        vocab_size=61,
        hidden_size=32,
        intermediate_size=48,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        max_position_embeddings=160,
        original_max_position_embeddings=ORIGINAL,
        rope_parameters={
            "rope_type": "longrope",
            "rope_theta": 500.0,
            "short_factor": [1.0, 1.0, 1.5, 2.0],
            "long_factor": [1.0, 4.0, 8.0, 16.0],
        },
        **{f"{name}_token_id": None for name in ("pad", "bos", "eos")},
    )
    model = transformers.Phi3ForCausalLM(config).eval()
    for number, parameter in enumerate(model.parameters()):
        torch.nn.init.normal_(parameter, 0.1, 0.4, generator=torch.Generator().manual_seed(number))
    return model


@pytest.fixture(scope="module")
def engine(theirs: transformers.Phi3ForCausalLM, tmp_path_factory: pytest.TempPathFactory) -> Engine:
    folder: Path = tmp_path_factory.mktemp("phi3")
    theirs.save_pretrained(folder)
    found = HfModel(str(folder))
    model = Transformer.from_tensors(found.config, dict(found.tensors()))
    return Engine(model, EngineConfig(dtype="float32", seq_len=160, batch_tokens=16))


@pytest.fixture(scope="module")
def wanted(theirs: transformers.Phi3ForCausalLM) -> list[tuple[int, ...]]:
    # Whole passes, since generate of transformers 5.5 goes wrong where the long factors begin.
    texts = [list(ids) for ids in PROMPTS]
    with torch.no_grad():
        for text in texts:
            for _ in range(NUM_NEW):
                text.append(int(theirs(torch.tensor([text]), use_cache=False).logits[0, -1].argmax()))
    return [tuple(text[-NUM_NEW:]) for text in texts]


def test_longrope_generation_beyond_the_original_context_matches_transformers(
    engine: Engine, wanted: list[tuple[int, ...]]
) -> None:
    prompts = [Prompt(name=str(number), ids=ids, num_shared=3) for number, ids in enumerate(PROMPTS)]
    found = engine.generate(prompts, max_new_tokens=NUM_NEW, sampling=SamplingConfig())
    assert [text.ids for [text] in found] == wanted


@pytest.mark.not_quick
@pytest.mark.parametrize("kind", ["none", "ngram", "model"])
def test_longrope_continuous_batching_with_drafts_matches_transformers(
    engine: Engine, wanted: list[tuple[int, ...]], kind: str
) -> None:
    draft = {"none": None, "ngram": NgramDraft(5), "model": ModelDraft(engine, 3)}[kind]
    batcher = Batcher(engine, draft=draft)
    for _ in range(2):  # the second time their beginnings are known, read in either way
        texts = []
        for number, ids in enumerate(PROMPTS):
            texts.append(batcher.add(TextRequest(name=str(number), ids=ids, max_new_tokens=NUM_NEW)))
            batcher.step()
        while batcher.num_growing or batcher.num_waiting:
            batcher.step()
        assert [tuple(text.ids) for text in texts] == wanted
