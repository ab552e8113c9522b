"""A custom nn.Module as the whole model, against a plain loop on that module itself."""

import os
import pkgutil
import sys
from dataclasses import replace

import pytest
import torch
import tricky_models
from custom_training import config_of, train_with
from tools.lib.program import ROOT
from tools.lib.ranks import pool, succeeded
from tools.lib.runs import write_yaml
from torch.nn import functional
from training_programs import MODEL, one_world
from training_runs import metrics

import tokenmill
from tokenmill.alignment.configs import ModelOptions
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.model import ExampleModel, MeanLikelihood
from tokenmill.alignment.weights import Role
from tokenmill.config import allowed_code
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.decoding import Prompt
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.requests import ScoreRequest
from tokenmill.inference.resolving import folder_of
from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.parameters import _generator, initialise
from tokenmill.models.transformer import Transformer
from tokenmill.models.whole.rounded_buffers import check_rounded_buffers, check_stored_buffers
from tokenmill.models.whole.tensors import list_paths
from tokenmill.models.whole.trial import try_whole_model
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.tokens.shards import open_shards
from tokenmill.training.checkpointing.importing import write_checkpoint
from tokenmill.training.checkpointing.new_tokens import check_whole_tables
from tokenmill.training.loader import Loader
from tokenmill.training.parallel_config import ParallelConfig, check
from tokenmill.training.schedules.lr import learning_rate
from tokenmill.training.streams import TokenStream

EXAMPLES = {
    "values": "own_models.value_embeddings.ValueEmbeddings",
    "streams": "own_models.hyper_connections.HyperConnections",
    "looped": "own_models.looped.Looped",
    "multi-token": "own_models.multi_token.MultiToken",
}
KINDS = EXAMPLES | {"plain": "tricky_models.Plain"}
LAYOUTS = {
    "fsdp": {"sharding": "parameters", "recompute": "full"},
    "zero1": {"sharding": "optimizer"},
    "zero2": {"sharding": "gradients"},
}


@pytest.fixture(autouse=True)
def allowed(monkeypatch):
    monkeypatch.setattr(allowed_code, "_allowed", set(tricky_models.ALLOWED))


def sizes_of(kind, **options):
    return replace(MODEL, num_layers=3, module={"kind": kind, **options})


def build_plain(sizes, seed=0):
    """The user's class itself, constructed under the seed that follows from a run's; and our model."""
    ours = Transformer(sizes)
    initialise(ours, seed=seed)
    with torch.random.fork_rng():
        torch.manual_seed(_generator("", seed).initial_seed())
        module = pkgutil.resolve_name(sizes.module["kind"])(sizes)
    return module.double(), ours


def run_plain(module, ids):
    def attend(query, key, value):
        return functional.scaled_dot_product_attention(query, key, value, is_causal=True)

    more = () if isinstance(module, tricky_models.Plain) else (torch.arange(ids.shape[1]), attend)
    result = module(ids, *more)
    hidden, losses = result if isinstance(result, tuple) else (result, {})
    return module.head(hidden), losses


def train_plain(config, urls):
    """Return the weights after a loop over whole batches, and the own losses of its last step."""
    module, _ = build_plain(config.model, config.seed)
    weights = [each for each in module.parameters() if each.requires_grad]
    groups = [{"params": [each], "weight_decay": 0.1 * (each.dim() > 1)} for each in weights]
    optimizer = torch.optim.AdamW(groups, betas=(0.9, 0.95))
    stream = TokenStream(open_shards(urls), seq_len=config.seq_len, mask_document_starts=True)
    loader = Loader({"tokens": stream}, weights={"tokens": 1}, seed=config.seed)
    for step in range(1, config.num_steps + 1):
        batch = loader.batch(range((step - 1) * config.batch_size, step * config.batch_size))
        logits, losses = run_plain(module, batch.inputs)
        own = {name: each.sum() / (batch.labels != IGNORED).sum() for name, each in losses.items()}
        (
            functional.cross_entropy(logits.mT, batch.labels, ignore_index=IGNORED) + sum(own.values())
        ).backward()
        torch.nn.utils.clip_grad_norm_(weights, 1.0)
        for group in optimizer.param_groups:
            group["lr"] = learning_rate(config.learning_rates(), config.consumed_tokens(step))
        optimizer.step()
        optimizer.zero_grad()
    return module.state_dict(), own


def assert_is_plain(folder, inputs, values):
    config = config_of(**values)
    ours = tensor_files.open_folder(str(folder)).tensors()
    theirs, losses = train_plain(config, inputs["tokens"])
    for name, paths in list_paths(config.model).items():
        expected = theirs[paths[0]]
        torch.testing.assert_close(ours[name].view_as(expected), expected, rtol=0, atol=1e-9, msg=name)
    return losses


@pytest.mark.slow_except("values-1-full", "streams-4-none", "multi-token-1-full", "plain-4-none")
@pytest.mark.parametrize(("microbatch_size", "recompute"), [(1, "full"), (4, "none")])
@pytest.mark.parametrize("name", KINDS)
def test_custom_model_matches_plain_loop_for_any_microbatch_size(
    name, microbatch_size, recompute, tmp_path, inputs
):
    values = {"model": plain(sizes_of(KINDS[name])), "microbatch_size": microbatch_size}
    values["parallel"] = {"recompute": recompute}
    outcome = train_with(0, str(tmp_path), inputs, values, 0, 1)
    losses = assert_is_plain(tmp_path / "progress/step-000004", inputs, values)
    logged = {key: value for key, value in metrics(outcome, tmp_path)[-1].items() if key.startswith("loss/")}
    assert logged == pytest.approx({f"loss/{key}": value.item() for key, value in losses.items()})


@pytest.mark.slow_except("looped-fsdp")
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("name", KINDS)
def test_custom_model_on_two_ranks_resumed_on_one_matches_plain_loop(name, layout, tmp_path, inputs):
    values = {"model": plain(sizes_of(KINDS[name])), "heldout_every_steps": 1}
    divided = values | {"parallel": LAYOUTS[layout], "microbatch_size": 1}
    arguments = (train_with, str(tmp_path), inputs, divided, 3, 2)
    assert succeeded(pool(2).each(tricky_models.allowing, *arguments))[0].stopped
    train_with(0, str(tmp_path), inputs, values, 0, 1)
    assert_is_plain(tmp_path / "progress/step-000004", inputs, values)


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_own_losses_of_custom_model_leave_out_padding_microbatches(layout, tmp_path, inputs):
    values = {"model": plain(sizes_of(EXAMPLES["multi-token"])), "parallel": LAYOUTS[layout]}
    values["microbatch_size"] = 4  # two microbatches for three ranks
    outcomes = succeeded(
        pool(3).each(tricky_models.allowing, train_with, str(tmp_path), inputs, values, 0, 3)
    )
    losses = assert_is_plain(tmp_path / "progress/step-000004", inputs, values)
    logged = metrics(outcomes[0], tmp_path)[-1]
    assert [logged[f"loss/{name}"] for name in losses] == pytest.approx(
        [loss.item() for loss in losses.values()]
    )


@pytest.mark.slow
def test_looped_custom_model_with_hybrid_sharding_matches_plain_loop(tmp_path, inputs):
    values = {"model": plain(sizes_of(EXAMPLES["looped"])), "microbatch_size": 1}
    values["parallel"] = {"sharding": "parameters", "shard_group_size": 2}
    succeeded(pool(4).each(tricky_models.allowing, train_with, str(tmp_path), inputs, values, 0, 4))
    assert_is_plain(tmp_path / "progress/step-000004", inputs, values)


@pytest.mark.slow
@pytest.mark.parametrize("name", EXAMPLES)
def test_custom_model_training_matches_plain_loop_after_a_rank_is_killed(name, tmp_path, inputs, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    values = {"model": plain(sizes_of(EXAMPLES[name])), "parallel": LAYOUTS["fsdp"], "microbatch_size": 1}
    callbacks = [{"kind": "tricky_models.KillOnce", "mark": str(tmp_path / "killed")}]
    job = {"entry": "tokenmill.training.trainer.run", "inputs": {"tokens": "tokens"}, "layout": "gang"}
    job |= {"config": plain(config_of(**values)) | {"callbacks": callbacks}, "resources": {"tasks": 2}}
    recipe = {"name": name, "inputs": {"tokens": inputs["tokens"]}, "jobs": {"train": job}}
    path = write_yaml(tmp_path / "recipe.yaml", recipe)
    tokenmill.run(str(path), str(tmp_path / "run"), executor="processes", quiet=True)
    assert (tmp_path / "killed").exists()
    assert_is_plain(folder_of(f"{tmp_path}/run:train.checkpoint", "checkpoint"), inputs, values)


@pytest.mark.parametrize("name", KINDS)
def test_engine_decoding_and_scoring_of_custom_model_match_its_plain_forward(name):
    module, ours = build_plain(sizes_of(KINDS[name]))
    engine = Engine(ours, EngineConfig(device="cpu", dtype="float64"))
    prompts = [Prompt(name=str(size), ids=tuple(range(1, size))) for size in (2, 5, 20)]
    texts = engine.generate(prompts, max_new_tokens=5, sampling=SamplingConfig(temperature=0), num_samples=2)
    for prompt, (text, second) in zip(prompts, texts, strict=True):
        logits, _ = run_plain(module.eval(), torch.tensor([[*prompt.ids, *text.ids[:-1]]]))
        scores = logits[0, len(prompt.ids) - 1 :].log_softmax(-1)
        assert text.ids == second.ids == tuple(scores.argmax(-1).tolist())
        [[score]] = engine.loglikelihood([ScoreRequest(context=prompt.ids, continuations=(text.ids,))])
        assert score.logprob == pytest.approx(scores.amax(-1).sum().item(), abs=1e-9)


@pytest.mark.slow_except("values", "multi-token")
@pytest.mark.parametrize("name", KINDS)
def test_valid_custom_models_pass_validation_without_warnings(name):
    assert try_whole_model(sizes_of(KINDS[name]), 32) == ()


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        ("Plain", {"fault": "leak"}, "reads later tokens"),
        ("Plain", {"fault": "leak in training"}, r"reads later tokens(.|\n)*in training mode"),
        ("Plain", {"fault": "leak in evaluation"}, r"reads later tokens(.|\n)*in evaluation mode"),
        ("Plain", {"fault": "dropout"}, "draws random numbers"),
        ("Plain", {"fault": "seldom random"}, "draws random numbers"),
        ("Plain", {"fault": "seldom random in Python"}, "draws random numbers"),
        ("Plain", {"fault": "random constant"}, r"random buffer(.|\n)*noise"),
        ("Plain", {"fault": "random attribute"}, r"random buffer or attribute(.|\n)*projection"),
        ("Plain", {"fault": "sparse attribute"}, r"random buffer or attribute(.|\n)*projection"),
        ("Plain", {"fault": "scaled parameter"}, r"is not a parameter(.|\n)*scale"),
        ("Plain", {"fault": "batch"}, "reads later tokens|other sequences"),
        ("Plain", {"fault": "counts"}, r"changes its own tensors(.|\n)*calls"),
        ("Plain", {"fault": "reads a block"}, r"outside the call(.|\n)*layers.0.own.bias"),
        ("Plain", {"fault": "raises"}, r"raised KeyError(.|\n)*tricky_models.py line"),
        ("Plain", {"fault": "mean"}, "not have one value per position"),
        ("Plain", {"fault": "logits"}, "does not return hidden states"),
        ("Plain", {"fault": "count"}, "an nn.ModuleList of 3 blocks"),
        ("Plain", {"fault": "untied"}, "ties its head differently"),
        ("Plain", {"falt": "none"}, r"falt(.|\n)*fault"),
        ("Plain", {"fault": 3}, "fault"),
        ("Plain", {"fault": "frozen embedding"}, r"freezes its embedding(.|\n)*optimizer.rules"),
        ("Plain", {"fault": "hook"}, "has a hook on a parameter"),
        ("Plain", {"fault": "derived buffer"}, "makes a buffer from a parameter"),
        ("InPlace", {}, "with `state` than without"),
        ("Preallocated", {}, "with `state` than without"),
        ("EarlyHook", {}, "has a hook on a parameter"),
        ("FirstRow", {}, "when sequences are packed"),
        ("Packing", {}, "when sequences are packed"),
        ("Forgetful", {}, "with `state` than without"),
        ("Global", {}, "when its blocks are recomputed"),
        ("KillOnce", {}, "is not an nn.Module"),
    ],
)
def test_faulty_custom_models_are_refused(kind, options, message):
    with pytest.raises(ConfigError, match=message):
        try_whole_model(sizes_of(f"tricky_models.{kind}", **options), 32)


def test_cloned_buffers_and_frozen_copies_in_custom_model_start_equal_to_their_source():
    _, ours = build_plain(sizes_of("tricky_models.Anchored"), seed=5)
    tensors = ours.state_dict()
    assert torch.equal(tensors["other.start"], tensors["other.shift"])
    assert torch.equal(tensors["other.teacher.weight"], tensors["other.student.weight"])


@pytest.mark.parametrize("fault", ["plain tensor", "sparse constant"])
def test_custom_model_with_unregistered_tensor_gets_register_buffer_warning(fault):
    [warning] = try_whole_model(sizes_of("tricky_models.Plain", fault=fault), 12)
    assert "register_buffer('mask', …, persistent=False)" in warning


def test_custom_model_buffer_that_bfloat16_would_round_is_refused():
    with pytest.raises(ConfigError, match=r"Rotating\.inv_freq"):
        check_rounded_buffers(sizes_of("tricky_models.Rotating"), "")
    check_rounded_buffers(sizes_of("tricky_models.ExactlyRotating"), "")


def test_stored_model_may_have_rounded_buffers_only_if_it_was_trained_with_them():
    state = State(step=1, consumed_tokens=1, model=plain(sizes_of("tricky_models.Rotating")), extra={})
    check_stored_buffers(replace(state, extra={"config": {"dtype": "bfloat16"}}), "")
    with pytest.raises(ConfigError, match="would round"):
        check_stored_buffers(replace(state, extra={"config": {"dtype": "float32"}}), "")


def test_sft_trains_auxiliary_losses_on_the_scored_tokens_of_each_example(tmp_path):
    sizes = sizes_of(KINDS["multi-token"])
    _, ours = build_plain(sizes)
    state = State(step=0, consumed_tokens=0, model=plain(sizes), extra={})
    weights = {f"model.{name}": value for name, value in ours.state_dict().items()}
    source = write_checkpoint(str(tmp_path), weights.items(), state, 10**9)
    model = ExampleModel(source, one_world(), ModelOptions(dtype="float64"), Role(learns=True))
    examples = [Example([1, 2, 3], [Answer([4, 5, 6, 7, 8])]), Example([9, 8], [Answer([7, 6, 5, 4, 3, 2])])]
    packed = model.run(examples, MeanLikelihood(11), learn=True)["loss/second_token"]
    assert model.buckets[0].gradients["other.second_head.weight"].any()
    apart = [
        model.run([example], MeanLikelihood(11), learn=True)["loss/second_token"] for example in examples
    ]
    assert packed == pytest.approx(sum(apart))


def test_recomputation_of_large_custom_model_is_checked_at_small_width_or_warned_about():
    with pytest.raises(ConfigError, match="when its blocks are recomputed"):
        try_whole_model(replace(sizes_of("tricky_models.Global"), hidden_size=768, vocab_size=50_000), 12)
    sizes = replace(sizes_of("tricky_models.FixedVocabulary"), hidden_size=64, vocab_size=600_000)
    [warning] = try_whole_model(sizes, 12)
    assert "recomputation were not checked" in warning


def test_causality_violation_is_detected_in_custom_model_too_large_to_allocate():
    sizes = replace(sizes_of("tricky_models.Plain", fault="leak"), hidden_size=4096, vocab_size=100_000)
    with pytest.raises(ConfigError, match="reads later tokens"):
        try_whole_model(sizes, 16)


@pytest.mark.parametrize("axis", ["tp", "pp", "cp", "ep"])
def test_custom_model_refuses_unsupported_parallelism_axes(axis):
    with pytest.raises(ConfigError, match=f"does not support .* parallelism(.|\n)*{axis}=1"):
        check(ParallelConfig(**{axis: 2}), sizes_of(EXAMPLES["looped"]), seq_len=16, num_microbatches=())


def test_custom_model_refuses_selective_recomputation():
    with pytest.raises(ConfigError, match=r"selective(.|\n)*recompute=full"):
        check(
            ParallelConfig(recompute="selective"),
            sizes_of(EXAMPLES["looped"]),
            seq_len=16,
            num_microbatches=(),
        )


def test_custom_model_that_shares_head_weight_matches_plain_loop_without_tied_option(tmp_path, inputs):
    values = {"model": plain(replace(sizes_of("tricky_models.SharedHead"), tied_embeddings=False))}
    train_with(0, str(tmp_path), inputs, values, 0, 1)
    assert_is_plain(tmp_path / "progress/step-000004", inputs, values)


@pytest.mark.slow
def test_data_dependent_block_calls_work_with_zero1_but_are_refused_with_fsdp(tmp_path, inputs):
    values = {"model": plain(sizes_of("tricky_models.Routed")), "microbatch_size": 1}
    train_with(0, str(tmp_path / "one"), inputs, values, 0, 1)
    arguments = (train_with, str(tmp_path / "two"), inputs, values | {"parallel": LAYOUTS["zero1"]}, 0, 2)
    succeeded(pool(2).each(tricky_models.allowing, *arguments))
    one, two = (
        tensor_files.open_folder(str(tmp_path / name / "progress/step-000004")) for name in ("one", "two")
    )
    torch.testing.assert_close(two.tensors(), one.tensors(), rtol=0, atol=1e-9)
    arguments = (train_with, str(tmp_path / "fsdp"), inputs, values | {"parallel": LAYOUTS["fsdp"]}, 0, 2)
    results = pool(2).each(tricky_models.allowing, *arguments)
    assert any("calls different blocks depending on" in str(each) for each in results)


@pytest.mark.slow
def test_fsdp_refuses_on_all_ranks_when_they_call_different_numbers_of_blocks(tmp_path, inputs):
    values = {"model": plain(sizes_of("tricky_models.EarlyExit")), "parallel": LAYOUTS["fsdp"]}
    results = pool(2).each(tricky_models.allowing, train_with, str(tmp_path), inputs, values, 0, 2)
    assert all("calls different blocks depending on" in str(each) for each in results)


def test_custom_model_accepts_new_tokens_even_if_hidden_size_equals_vocab_size():
    sizes = sizes_of(EXAMPLES["looped"])
    check_whole_tables(replace(sizes, vocab_size=sizes.hidden_size))


def test_custom_model_refuses_option_that_only_built_in_blocks_support():
    with pytest.raises(ConfigError, match=r"tokenmill's own blocks(.|\n)*qk_norm"):
        replace(sizes_of(EXAMPLES["looped"]), qk_norm="head")


def test_already_imported_model_class_still_requires_allow_module_flag():
    with pytest.raises(ConfigError, match=r"--allow-module torch\.nn"):
        Transformer(sizes_of("torch.nn.Linear"))


def test_active_parameter_count_of_looped_model_includes_every_loop():
    once, thrice = (sizes_of(EXAMPLES["looped"], num_loops=count) for count in (1, 3))
    module, _ = build_plain(once)
    assert once.num_parameters == sum(each.numel() for each in module.parameters())
    matrices = sum(each.numel() for each in module.layers.parameters())
    assert thrice.num_active_parameters == 3 * matrices + module.head.weight.numel()


def test_each_example_custom_model_has_at_most_100_lines_including_shared_blocks():
    folder = ROOT / "tests/examples/own_models/own_models"
    shared = len((folder / "blocks.py").read_text().splitlines())
    for kind in EXAMPLES.values():
        assert shared + len((folder / f"{kind.split('.')[1]}.py").read_text().splitlines()) <= 100


@pytest.mark.parametrize("recompute", ["none", "full"])
def test_moe_router_losses_are_not_double_counted_with_recomputation(recompute, tmp_path, inputs):
    """A router that is even has a balance loss of 1 in each block, and a z-loss of ln² of its experts."""
    experts = ExpertsConfig(num_experts=4, num_active=4, intermediate_size=8, balance_loss=0.01, z_loss=0.1)
    values = {"model": plain(replace(MODEL, experts=experts)), "parallel": {"recompute": recompute}}
    outcome = train_with(0, str(tmp_path), inputs, values | {"mask_document_starts": False}, 0, 1)
    first = metrics(outcome, tmp_path)[0]
    assert first["loss/balance"] == pytest.approx(2 * 0.01, rel=1e-5)
    assert first["loss/router_z"] == pytest.approx(2 * 0.1 * 1.386**2, rel=0.05)
