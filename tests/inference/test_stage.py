"""A model divided among ranks answers as a whole one does, on every rank."""

import weakref
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch
from gemma4_options import GEMMA4
from nccl_programs import under_nccl
from stage_programs import answers, by_gang
from tools.lib.ranks import pool, succeeded
from trained import TrainedModel

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.stage import load_stage
from tokenmill.models.checkpoint.tensor_files import Box, open_pieces, write_index, write_shard
from tokenmill.models.parameters import initialise
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.files.checkpoint_index import State


@pytest.mark.slow_except("tp-tied", "tp-uneven-heads", "pp-own-head", "pp-hybrid")
@pytest.mark.parametrize(
    "options",
    [
        {"tied_embeddings": True},
        {"tied_embeddings": False},
        {"num_heads": 9, "num_kv_heads": 3, "attention_sinks": True},
        {"mamba": {"num_heads": 4, "head_dim": 4, "state_size": 4}, "attention_layers": (0,)},
        {
            "delta_net": {"num_heads": 4, "num_key_heads": 1, "key_dim": 6, "value_dim": 4},
            "attention_layers": (1,),
            "attention_gate": True,
        },
        GEMMA4,
        {"norm_kind": "layer", "gated_mlp": False, "learned_positions": 128, "mlp_bias": True},
    ],
    ids=["tied", "own-head", "uneven-heads", "hybrid", "delta-net", "gemma4", "gpt"],
)
@pytest.mark.parametrize("axis", ["tp", "pp"])
def test_model_sharded_over_two_ranks_scores_and_generates_like_the_whole_model(
    axis: str, options: dict, tmp_path: Path
) -> None:
    config = replace(preset("test", vocab_size=131), **options)
    model = Transformer(config)
    initialise(model, seed=2)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(3)
    boxes = {f"model.{name}": Box.whole(value) for name, value in model.state_dict().items()}
    state = State(step=1, consumed_tokens=1, model=asdict(config), extra={"config": {"seq_len": 128}})
    write_index(str(tmp_path), state, [write_shard(str(tmp_path), 0, boxes)])

    scores, *texts = answers(Engine(model, EngineConfig(dtype="float64", batch_tokens=64, seq_len=128)))
    gang = succeeded(pool(2).run(under_nccl, by_gang, str(tmp_path), {axis: 2}, mesh=Mesh(**{axis: 2})))
    assert gang[0] == gang[1]
    found, *written = gang[0]
    assert written == texts
    for ours, theirs in zip(scores, found, strict=True):
        assert [score.is_greedy for score in ours] == [score.is_greedy for score in theirs]
        expected = pytest.approx([score.logprob for score in theirs], abs=1e-10)
        assert [score.logprob for score in ours] == expected


def test_loading_a_model_stage_keeps_at_most_one_earlier_tensor_in_host_memory(
    trained_model: TrainedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint, tensors, num_alive = open_pieces(trained_model.checkpoint), [], []
    read = checkpoint.read

    def record(name: str, **box: tuple[int, ...]) -> torch.Tensor:
        num_alive.append(sum(tensor() is not None for tensor in tensors))
        value = read(name, **box)
        tensors.append(weakref.ref(value))
        return value

    monkeypatch.setattr(checkpoint, "read", record)
    world = World(rank=0, mesh=Mesh(), device=torch.device("meta"), store=None, timeout_seconds=0)
    stage = load_stage(checkpoint, world, torch.float32)
    assert all(parameter.is_meta for parameter in stage.model.parameters())
    assert len(num_alive) == len(checkpoint.names)
    assert max(num_alive) <= 1
