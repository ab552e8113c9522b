"""Fine-tuning works for model families whose checkpoint layout differs from Llama's."""

import pytest
import torch
import transformers
from tools.compare.pretrained.families import options_of
from tools.lib.alignment_jobs import run_job, write_model

from tokenmill.errors import ConfigError
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.huggingface.families import read_config

SHORT = {"num_steps": 2, "batch_size": 4, "learning_rate": 0.01, "heldout_examples": 0}


def model_of(family, folder, **options):
    theirs = transformers.AutoConfig.for_model(family.partition("-")[0], **options_of(family) | options)
    return write_model(folder, read_config(theirs.to_dict(), where=family)[0])


@pytest.mark.slow_except("gpt2", "gemma4_text")
@pytest.mark.parametrize("family", ["gpt2", "gpt_neox", "gemma4_text", "gemma4_text-experts"])
def test_merged_adapter_equals_trained_model_for_non_llama_families(family, small, tmp_path):
    model = model_of(family, tmp_path)
    trained = run_job(
        "sft", SHORT | {"lora": {"rank": 2}}, tmp_path / "sft", **small["conversations"] | model
    )
    entry = "tokenmill.alignment.adapters.run_merge"
    merged = run_job(entry, {}, tmp_path / "merge", adapter=trained["adapter"], **model)
    got, want = (open_pieces(each["checkpoint"]).tensors() for each in (merged, trained))
    torch.testing.assert_close(got, want)


def test_example_longer_than_learned_position_embeddings_is_rejected(small, tmp_path):
    model = model_of("gpt2", tmp_path, max_position_embeddings=4)
    with pytest.raises(ConfigError, match=r"no position embeddings(.|\n)*config\.max_tokens=4"):
        run_job("sft", SHORT, tmp_path / "sft", **small["conversations"] | model)
