"""Optimizers of real packages, callbacks' gradients and edits, and the EMA, against loops in plain torch."""

import functools
import json
import re
from dataclasses import replace

import pytest
import torch
from custom_training import Swap, config_of, plain_torch, train_with, unit_rows
from tools.lib.ranks import pool, succeeded
from torch.optim import swa_utils
from training_programs import MODEL, one_world, task_for
from training_runs import files, metrics

from tokenmill.config.values import plain
from tokenmill.errors import ConfigError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.training.learner import build_learner
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.optimization.table import entry_of
from tokenmill.training.planning.memory import memory_of
from tokenmill.training.planning.spec import build_spec
from tokenmill.training.trainer import ports_of_training
from tokenmill.training.training_data import open_data, open_pieces
from tokenmill.training.training_loop import train

FREE = {"optimizer": {"kind": "schedulefree.AdamWScheduleFree"}}
ALL = FREE | {
    "model": plain(replace(MODEL, tied_embeddings=True)),
    "callbacks": [{"kind": "custom_training.UnitRows"}],
    "ema_decay": 0.7,
}
LAYOUTS = {
    "fsdp": {"sharding": "parameters"},
    "tp": {"tp": 2},
    "zero1": {"sharding": "optimizer"},
    "zero2": {"sharding": "gradients"},
    "replicas": {"sharding": "none"},
    "pp": {"pp": 2},
}
assert_equal = functools.partial(torch.testing.assert_close, rtol=0, atol=1e-9)


def run(folder, inputs, values, *, stop_after=0, parallel=None):
    if parallel is None:
        return train_with(0, str(folder), inputs, values, stop_after, 1)
    values = values | {"parallel": parallel, "microbatch_size": 1}
    return succeeded(pool(2).each(train_with, str(folder), inputs, values, stop_after, 2))[0]


def weights(folder, name="step-000004"):
    return tensor_files.open_folder(str(folder / "progress" / name)).tensors()


def heldout_loss(folder, inputs, values, tensors):
    """The held-out loss of given weights, in a model with the built-in optimizer and nothing else."""
    config = config_of(model=values["model"])
    data = open_data(config, task_for(str(folder), inputs), open_pieces)
    learner = build_learner(config, data.model, one_world(), data.loader)
    for name, parameter in learner.model.chunks[0].named_parameters():
        parameter.data.copy_(tensors.get(name, tensors["embed.weight"]))
    return learner.evaluate(data.heldout, config.heldout_sequences)


@pytest.mark.slow_except("Remembering")
@pytest.mark.parametrize(
    "optimizer",
    [
        {"kind": "custom_training.Remembering"},
        {"kind": "pytorch_optimizer.ScheduleFreeRAdam", "options": {"betas": [0.9, 0.99]}},
        {"kind": "pytorch_optimizer.MADGRAD"},
    ],
    ids=lambda optimizer: optimizer["kind"].rpartition(".")[2],
)
def test_third_party_optimizer_matches_plain_torch_loop_across_a_resume(optimizer, tmp_path, inputs):
    values = {
        "optimizer": optimizer,
        "num_steps": 8,
        "schedule": {"peak_learning_rate": 0.01, "warmup_steps": 2},
    }
    assert run(tmp_path, inputs, values, stop_after=6).stopped
    run(tmp_path, inputs, values)
    assert_equal(weights(tmp_path, "step-000008"), plain_torch(config_of(**values), inputs["tokens"]))


def test_optimizer_that_needs_param_group_keys_gets_them_from_group_options():
    config = OptimizerConfig(kind="pytorch_optimizer.Muon", applies_to="hidden_matrices")
    with pytest.raises(ConfigError, match=r"`use_muon` must be set[\s\S]*optimizer.group_options"):
        entry_of(config)
    assert entry_of(replace(config, group_options={"use_muon": True})).needs_whole


def test_optimizer_that_sums_across_parameters_is_refused():
    with pytest.raises(ConfigError, match="using other parameters"):
        entry_of(OptimizerConfig(kind="pytorch_optimizer.DAdaptAdam"))


@pytest.mark.parametrize("applies_to", ["all", "hidden_matrices"])
def test_optimizer_with_slight_cross_parameter_dependence_is_still_refused(applies_to):
    config = OptimizerConfig(kind="pytorch_optimizer.Ranger21", options={"num_iterations": 100})
    with pytest.raises(ConfigError, match="using other parameters"):
        entry_of(replace(config, applies_to=applies_to))


def test_optimizer_options_may_include_arguments_of_its_base_class():
    OptimizerConfig(kind="pytorch_optimizer.SOAP", options={"defaults": {}})


@pytest.mark.slow_except("fsdp")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_weights_gradients_and_ema_with_weight_editing_callback_match_plain_torch(layout, tmp_path, inputs):
    averaged, seen = [], []

    def after_step(model, gradients):
        for name, value in model.named_parameters():
            if re.search(r"mlp\.down|embed", name):
                value.copy_(unit_rows(name, value))
        parameters = torch.nn.ParameterList(model.parameters())
        if not averaged:
            averaged.append(
                swa_utils.AveragedModel(parameters, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.7))
            )
        averaged[0].update_parameters(parameters)
        seen.append({f"UnitRows/{name}": float(each.square().sum()) for name, each in gradients.items()})

    expected = plain_torch(config_of(**ALL), inputs["tokens"], after_step)
    average = dict(zip(expected, averaged[0].module, strict=True))
    assert run(tmp_path, inputs, ALL, stop_after=2).stopped
    outcome = run(tmp_path, inputs, ALL, parallel=LAYOUTS[layout])
    assert_equal(weights(tmp_path), expected)
    assert_equal(weights(tmp_path, "ema"), average)
    assert "ema/index.json" in [each["name"] for each in outcome.outputs]
    last = metrics(outcome, tmp_path)[-1]
    assert {key: last[key] for key in last if key.startswith("UnitRows/")} == pytest.approx(
        seen[-1], rel=1e-9
    )
    for key, tensors in {"heldout_loss": expected, "heldout_loss/ema": average}.items():
        assert last[key] == pytest.approx(heldout_loss(tmp_path / "judge", inputs, ALL, tensors), abs=1e-9)


def test_bfloat16_weight_edits_resume_bitwise_regardless_of_evaluation_frequency(tmp_path, inputs):
    values = ALL | {"dtype": "bfloat16", "heldout_every_steps": 1}
    assert run(tmp_path / "parts", inputs, values, stop_after=1).stopped
    run(tmp_path / "parts", inputs, values)
    run(tmp_path / "straight", inputs, values | {"heldout_every_steps": 4, "checkpoint_every_steps": 4})
    shard = "shard-00000.safetensors"
    assert files(tmp_path / "parts", 4)[shard] == files(tmp_path / "straight", 4)[shard]
    opened = tensor_files.open_folder(str(tmp_path / "parts/progress/step-000004"))
    norms = opened.read("optimizer.training.layers.0.mlp.down.weight").norm(dim=-1)
    assert_equal(norms, torch.ones_like(norms), atol=1e-6)


class Reader:
    every_steps = 4

    def __call__(self, step, model):
        self.weights = {name: each.detach().clone() for name, each in model.chunks[0].named_parameters()}
        return {}


def test_in_training_evaluation_sees_the_same_weights_as_the_final_checkpoint(tmp_path, inputs):
    hook = Reader()
    train(config_of(**FREE), task_for(str(tmp_path), inputs), hook=hook)
    assert_equal(hook.weights, weights(tmp_path) | {"head.weight": hook.weights["embed.weight"]}, atol=0)


def test_custom_optimizer_resumes_from_checkpoint_of_earlier_release(tmp_path, inputs):
    values = {"optimizer": {"kind": "own_ideas.training.Lion"}}
    assert run(tmp_path, inputs, values, stop_after=2).stopped
    folder = tmp_path / "progress/step-000002"
    opened = tensor_files.open_folder(str(folder))
    old = {name: opened.read(name).clone() for name in opened.names if "changed_values" not in name}
    assert len(old) < len(opened.names)
    boxes = {
        name: tensor_files.Box(values=each, offset=(0,) * each.dim(), global_shape=tuple(each.shape))
        for name, each in old.items()
    }
    (folder / INDEX_NAME).unlink()
    tensor_files.write_index(str(folder), opened.state, [tensor_files.write_shard(str(folder), 0, boxes)])
    run(tmp_path, inputs, values)
    assert_equal(weights(tmp_path), plain_torch(config_of(**values), inputs["tokens"]))


@pytest.mark.parametrize("dim", [0, 1])
def test_callback_that_permutes_weights_directly_is_refused_with_its_source_line(dim, tmp_path, inputs):
    values = {"callbacks": [{"kind": "custom_training.Swap", "dim": dim}], "dtype": "bfloat16"}
    line = Swap.before_update.__code__.co_firstlineno
    with pytest.raises(ConfigError, match=rf"up.weight directly[\s\S]*line {line}, step 1 "):
        run(tmp_path, inputs, values)


@pytest.mark.parametrize(("kind", "count"), [("schedulefree.AdamWScheduleFree", 1), ("adamw", 0)])
def test_weight_edit_that_does_not_affect_final_weights_warns_once(kind, count, tmp_path, inputs, caplog):
    run(tmp_path, inputs, {"optimizer": {"kind": kind}, "callbacks": [{"kind": "custom_training.UnitRows"}]})
    assert caplog.text.count("The edit does not apply") == count


@pytest.mark.parametrize("how", ["filled", "assigned", "gathered"])
def test_callback_that_modifies_parameter_without_edit_weights_is_refused(how, tmp_path, inputs):
    values = {"callbacks": [{"kind": "custom_training.DirectEdit", "how": how}]}
    with pytest.raises(ConfigError, match=r"changes norm.weight directly[\s\S]*step.edit_weights"):
        run(tmp_path / "one", inputs, values)
    values |= {"parallel": LAYOUTS["fsdp"], "microbatch_size": 1}
    for error in pool(2).each(train_with, str(tmp_path / "two"), inputs, values, 0, 2):
        assert "changes norm.weight directly" in str(error)


@pytest.mark.slow_except("fsdp")
@pytest.mark.parametrize("layout", ["fsdp", "zero2", "pp"])
def test_callback_can_read_full_weights_in_every_parallel_layout(layout, tmp_path, inputs):
    values = {"callbacks": [{"kind": "custom_training.WholeReader"}], "num_steps": 2}
    last = metrics(run(tmp_path, inputs, values, parallel=LAYOUTS[layout]), tmp_path)[-1]
    norm = weights(tmp_path, "step-000002")["embed.weight"].norm()
    assert [last["WholeReader/whole"], last["WholeReader/summed"]] == pytest.approx([float(norm)] * 2)


def test_example_callback_from_manual_normalizes_rows_and_logs_gradient_norms(tmp_path, inputs):
    last = metrics(run(tmp_path, inputs, {"callbacks": [{"kind": "own_ideas.training.UnitRows"}]}), tmp_path)[
        -1
    ]
    norms = [value for key, value in last.items() if key.startswith("UnitRows/")]
    assert float(torch.tensor(norms).norm()) == pytest.approx(last["gradient_norm"])
    assert weights(tmp_path)["layers.0.mlp.down.weight"].norm(dim=-1).sub(1).abs().max() < 1e-12


def test_weight_edit_pattern_that_matches_no_parameter_is_refused(tmp_path, inputs):
    with pytest.raises(ConfigError, match="matches no parameter"):
        run(tmp_path, inputs, {"callbacks": [{"kind": "custom_training.UnitRows", "names": "nothing"}]})


@pytest.mark.parametrize("applies_to", ["all", "hidden_matrices"])
def test_planned_optimizer_memory_includes_ema_and_second_copy_of_weights(applies_to):
    config = config_of(optimizer=FREE["optimizer"] | {"applies_to": applies_to}, ema_decay=0.9)
    held = build_learner(config, MODEL, one_world(), None).checkpoint_tensors()
    [stage] = memory_of(build_spec(config, MODEL, is_gpu=False).layout(1, is_gpu=False))
    assert stage.memory.optimizer == sum(each.values.nbytes for each in held if "optimizer." in each.name)


def test_ema_adds_config_keys_and_output_only_when_enabled():
    assert not re.search("ema_decay|group_options", json.dumps(plain(config_of())))
    assert set(ports_of_training(config_of(ema_decay=0.9)).gives) - set(
        ports_of_training(config_of()).gives
    ) == {"ema"}


class SeldomRandom(torch.optim.SGD):
    def step(self, closure=None):
        if torch.rand(()) < 0.995:
            super().step(closure)


@pytest.mark.parametrize("seed", range(4))
def test_optimizer_with_rare_randomness_is_refused_for_any_seed(seed):
    torch.manual_seed(seed)
    before = torch.get_rng_state()
    with pytest.raises(ConfigError, match="gives a different result each time"):
        entry_of(OptimizerConfig(kind=f"{__name__}.SeldomRandom"))
    assert torch.equal(before, torch.get_rng_state())
