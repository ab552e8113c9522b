"""Pretraining with multi-token prediction (MTP). test_parity.py has it in every parallel layout."""

import os
import sys
from dataclasses import replace

import pytest
import torch
import transformers
import tricky_models
from published_mtp import NUM_LAYERS, publish
from tools.lib import alignment_jobs as jobs
from tools.lib.parity_runs import MODELS, MTP_MODELS, TWO_RANKS
from tools.lib.ranks import pool, succeeded
from tools.lib.runs import write_yaml
from torch.nn import functional
from torch.utils.flop_counter import FlopCounterMode
from training_programs import MODEL, changed, one_world
from training_runs import metrics, one, two

import tokenmill
from tokenmill.config import allowed_code
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.planning.estimate import EstimateRequest, InputOrigin
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.inference.resolving import folder_of
from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.views import CheckpointView, ComputedTensor
from tokenmill.models.mtp_start import with_mtp_depth
from tokenmill.models.mtp_weights import with_mtp
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.data_parallel import finish_step
from tokenmill.tokens.files import load_tokenizer
from tokenmill.training.checkpointing.exporting import export_model
from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig
from tokenmill.training.loader import Batch
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.planning.checks import check_training

SEQ_LEN = 12
IDS = torch.randint(3, 60, (2, SEQ_LEN + 1), generator=torch.Generator().manual_seed(0))
BATCH = Batch(inputs=IDS[:, :-1], labels=IDS[:, 1:])
WEIGHT = 0.3


def build(config, world=None, parallel=None, dtype=torch.float64):
    parallel = parallel or ParallelConfig()
    return ParallelModel(
        config, world or one_world(), parallel, microbatch_size=2, seq_len=SEQ_LEN, dtype=dtype
    )


def backward(model, batch=BATCH, weight=WEIGHT):
    """Return the mean losses of the decoder and of each depth, and the gradients by name."""
    model.mtp_weight = weight
    total = model.backward([model.local(batch)], batch.num_valid)
    finish_step(model.buckets)
    losses = [float(loss) / batch.num_valid for loss in (total, *model.own_losses.values())]
    return losses, {name: gradient.clone() for name, gradient in model.buckets[-1].gradients.items()}


def load_oracle(folder, case, depth):
    """Return transformers' decoder and its MtpModel."""
    decoder = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    if case.startswith("qwen"):
        decoder.config.num_mtp_layers = depth
        decoder.config.mtp_layer_types = ["full_attention"] * depth
    else:
        layers = range(NUM_LAYERS, NUM_LAYERS + depth)
        decoder._keys_to_ignore_on_load_unexpected = [rf"model\.layers\.{layer}.*" for layer in layers]
    return decoder, transformers.modeling_layers.MtpModel.from_pretrained(decoder, device_map={"": "cpu"})


def oracle_losses(decoder, mtp, case):
    hidden = decoder.model(IDS[:, :-1]).last_hidden_state
    losses = [functional.cross_entropy(decoder.lm_head(hidden).transpose(1, 2), IDS[:, 1:])]
    for depth, layer in enumerate(mtp.layers):
        next_ids = IDS[:, depth + 1 : -1]
        positions = torch.arange(depth + 1, SEQ_LEN).expand(len(IDS), -1)
        if case.startswith(
            "qwen"
        ):  # forward_layer does not give its rotary embedding the three axes it needs
            rope = mtp.rotary_emb(hidden, positions.expand(3, -1, -1))
            hidden = layer(mtp.embed_tokens(next_ids), hidden[:, :-1], rope, None, positions, None)
        else:
            hidden = mtp.forward_layer(depth, hidden[:, :-1], positions, None, input_ids=next_ids)
        losses.append(functional.cross_entropy(mtp.shared_head(hidden).transpose(1, 2), IDS[:, depth + 2 :]))
    return losses


@pytest.mark.not_quick
@pytest.mark.slow_except("glm-2", "qwen-1")
@pytest.mark.parametrize(
    ("case", "depth"), [("glm", 1), ("glm", 2), ("deepseek", 1), ("qwen", 1), ("qwen_moe", 1)]
)
def test_mtp_losses_and_gradients_match_transformers(case, depth, tmp_path):
    jobs.write_model(tmp_path / "other")
    publish(tmp_path / "published", case, tmp_path / "other/tokenizer.json")
    entry = "tokenmill.training.checkpointing.pretrained.run_import"
    imported = jobs.run_job(entry, {}, tmp_path / "import", model=jobs.files(tmp_path / "published"))
    start = with_mtp_depth(tensor_files.open_pieces(imported["checkpoint"]), depth, seed=0)

    def export(checkpoint, name):
        options = ModelExportConfig(dtype="float32")
        export_model(options, checkpoint, load_tokenizer(imported["tokenizer"]), str(tmp_path / name))
        return tmp_path / name

    config = TransformerConfig(**start.state.model)
    if config.experts:
        config = replace(config, experts=replace(config.experts, balance_loss=0.0, z_loss=0.0))
    model = build(config, dtype=torch.float32)
    model.chunks[0].load_state_dict(start.tensors(), strict=False)
    losses, gradients = backward(model)

    decoder, mtp = load_oracle(tmp_path / "published" if depth == 1 else export(start, "deeper"), case, depth)
    expected = oracle_losses(decoder, mtp, case)
    (expected[0] + WEIGHT * torch.stack(expected[1:]).mean()).backward()
    assert losses == pytest.approx([loss.item() for loss in expected], abs=1e-5)

    # An export of the gradients in place of the weights gives them the names and the layout of transformers.
    tensors = {name: name for name in start.names}
    for name in model.buckets[0].rows:
        whole = gradients[name]
        tensors[f"model.{name}"] = ComputedTensor(
            shape=tuple(whole.shape), dtype=whole.dtype, read=lambda *_, whole=whole: whole
        )
    exported = load_oracle(export(CheckpointView(start, start.state, tensors), "gradients"), case, depth)
    ours = dict(torch.nn.ModuleList(exported).named_parameters())
    theirs = {name: value.grad for name, value in torch.nn.ModuleList([decoder, mtp]).named_parameters()}
    assert all(gradient.any() for name, gradient in theirs.items() if name.startswith("1."))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-5)


def test_masked_documents_in_one_sequence_train_mtp_as_separate_sequences_do():
    model = build(MTP_MODELS["mtp tied"])
    inputs = IDS[:1, :-1].expand(2, -1)
    labels = IDS[:, 1:].clone()
    labels[0, 4] = IGNORED  # the first token of the second document
    labels[1] = IGNORED
    documents = (torch.arange(SEQ_LEN) >= 5).long().expand(2, -1)
    packed = backward(model, Batch(inputs=inputs, labels=labels, documents=documents))

    labels = torch.full_like(labels, IGNORED)
    labels[0, :4] = IDS[0, 1:5]
    labels[1, :7] = IDS[0, 6:]
    apart = backward(model, Batch(inputs=torch.stack([inputs[0], inputs[0].roll(-5)]), labels=labels))
    torch.testing.assert_close(packed, apart, rtol=0, atol=1e-12)


def measure_head_share(world, parallel):
    """Return the output layer's gradient per unit of MTP weight, for a tiny and for a large weight."""
    model = build(replace(MODELS["llama untied"], num_mtp_layers=1), world, parallel, torch.bfloat16)
    base, tiny, large = (backward(model, weight=weight)[1]["head.weight"] for weight in (0.0, 2**-12, 1.0))
    return (tiny - base) * 2**12, large - base


@pytest.mark.not_quick
@pytest.mark.slow_except("fsdp")
@pytest.mark.parametrize("layout", ["dp", "dp+zero1", "zero2", "fsdp", "tp"])
def test_bfloat16_training_keeps_the_mtp_share_of_the_head_gradient(layout):
    case = TWO_RANKS[layout]
    for tiny, large in succeeded(pool(2).run(measure_head_share, case.parallel, mesh=case.mesh)):
        assert (tiny - large).norm() < 0.01 * large.norm()


def test_parameter_and_flop_counts_include_mtp():
    config = replace(MODELS["llama untied"], num_mtp_layers=2)
    assert config.num_parameters == sum(value.numel() for value in Transformer(config).parameters())

    def count_matmul_flops(sizes):
        with FlopCounterMode(display=False) as counter:
            backward(build(sizes))
        counts = counter.get_flop_counts()["Global"]
        return (counts[torch.ops.aten.mm] + counts[torch.ops.aten.addmm]) / BATCH.inputs.numel()

    without = replace(config, num_mtp_layers=0)
    added_flops = config.flops_per_token(0) - without.flops_per_token(0)  # no length, so no attention scores
    assert count_matmul_flops(config) - count_matmul_flops(without) == added_flops


def last_checkpoint(folder):
    return tensor_files.open_folder(str(folder / "progress/step-000006"))


@pytest.mark.not_quick
def test_run_logs_each_depth_apart_and_resumes_in_another_layout(tmp_path, inputs):
    config = changed(model=replace(MODEL, tied_embeddings=False), mtp_depth=2, mtp_weight=WEIGHT)
    expected = metrics(one(tmp_path / "one", inputs, config), tmp_path / "one")
    without = metrics(one(tmp_path / "off", inputs, changed(model=config.model)), tmp_path / "off")
    assert expected[0]["loss"] == without[0]["loss"]
    assert expected[1]["loss"] != without[1]["loss"]
    assert "loss/mtp_1" not in without[0]

    assert two(tmp_path / "two", inputs, replace(config, parallel=ParallelConfig(pp=2)), rank1=3)[0].stopped
    resumed = two(tmp_path / "two", inputs, replace(config, parallel=ParallelConfig(cp=2)), attempt="a1")
    for record, wanted in zip(metrics(resumed[0], tmp_path / "two"), expected, strict=True):
        for key in ("loss", "loss/mtp_1", "loss/mtp_2"):
            assert record[key] == pytest.approx(wanted[key], rel=1e-10)
    assert record["heldout_loss"] == pytest.approx(wanted["heldout_loss"], rel=1e-10)
    weights = [last_checkpoint(tmp_path / name).tensors() for name in ("one", "two")]
    torch.testing.assert_close(*weights, rtol=0, atol=1e-9)


@pytest.mark.slow
def test_killed_run_resumed_in_another_layout_matches_undisturbed_run(tmp_path, inputs, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    monkeypatch.setattr(allowed_code, "_allowed", set(tricky_models.ALLOWED))
    config = changed(model=replace(MTP_MODELS["mtp hybrid"], vocab_size=MODEL.vocab_size))
    one(tmp_path / "one", inputs, config)

    def run(parallel, **resources):
        callbacks = [{"kind": "tricky_models.KillOnce", "mark": str(tmp_path / "killed")}]
        options = {"callbacks": callbacks, "parallel": parallel, "save_in_background": False}
        job = {"entry": "tokenmill.training.trainer.run", "inputs": {"tokens": "tokens"}, "layout": "gang"}
        job |= {"config": plain(config) | options, "resources": {"tasks": 2, **resources}}
        recipe = {"name": "mtp", "inputs": {"tokens": inputs["tokens"]}, "jobs": {"train": job}}
        path = write_yaml(tmp_path / "recipe.yaml", recipe)
        tokenmill.run(str(path), str(tmp_path / "run"), executor="processes", quiet=True)

    with pytest.raises(TokenmillError):
        run({"pp": 2}, max_attempts=1, max_lost=1)
    assert (tmp_path / "killed").exists()
    assert [path.name for path in (tmp_path / "run").rglob("step-*")] == ["step-000002"]
    run({"ep": 2, "sharding": "parameters"})
    logs = "".join(path.read_text() for path in (tmp_path / "run").rglob("*.log"))
    assert "after step 2" in logs
    resumed = tensor_files.open_folder(str(folder_of(f"{tmp_path}/run:train.checkpoint", "checkpoint")))
    expected = last_checkpoint(tmp_path / "one")
    torch.testing.assert_close(resumed.tensors(), expected.tensors(), rtol=0, atol=1e-9)


@pytest.mark.not_quick
def test_run_from_a_checkpoint_adds_continues_or_carries_mtp_layers(tmp_path, inputs, caplog):
    def train_on(start, name, **options):
        files = sorted(map(str, (tmp_path / start / "progress/step-000006").iterdir()))
        one(tmp_path / name, inputs | {"checkpoint": files}, changed(model=None, **options))
        return last_checkpoint(tmp_path / name)

    one(tmp_path / "plain", inputs)
    added = train_on("plain", "added", mtp_depth=2, keep_initial=True).tensors("model.mtp.")
    assert "so they are initialized randomly" in caplog.text
    caplog.clear()
    continued = train_on("added", "continued").tensors("model.mtp.")
    assert "initialized randomly" not in caplog.text
    assert not any(torch.equal(continued[name], value) for name, value in added.items())
    carried = train_on("added", "carried", mtp_depth=0)
    assert not carried.tensors("model.mtp.")
    torch.testing.assert_close(with_mtp(carried).tensors("model.mtp."), added, rtol=0, atol=0)
    with pytest.raises(ConfigError, match="--mtp-depth 2"):
        train_on("carried", "shallower", mtp_depth=1)


def test_new_mtp_layers_have_the_initial_values_of_a_new_model(tmp_path):
    stored = tensor_files.open_pieces(jobs.write_model(tmp_path, MODELS["moe"])["checkpoint"])
    view = with_mtp_depth(stored, 1, seed=0)
    expected = Transformer(TransformerConfig(**view.state.model)).mtp.state_dict()
    torch.testing.assert_close(view.tensors("model.mtp."), expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mtp_depth": -1}, "mtp_depth"),
        ({"mtp_depth": 1, "mtp_weight": 0.0}, "mtp_weight"),
        ({"mtp_weight": 0.3}, "multi-token prediction is off"),
        ({"mtp_depth": 16}, "sequences are too short"),
        ({"mtp_depth": 1, "model": MODELS["mamba"]}, "only recurrent layers"),
        ({"mtp_depth": 1, "model": replace(MODEL, module={"kind": "own_models.Llama"})}, "own blocks"),
    ],
)
def test_plan_refuses_mtp_options_that_cannot_work(options, message):
    with pytest.raises(ConfigError, match=message):
        check_training(changed(**options), EstimateRequest(num_tasks=1, hardware=load_hardware("h100")))


def test_plan_of_a_run_with_a_time_budget_checks_the_mtp_options():
    origins = {"size": InputOrigin(job="size")}
    request = EstimateRequest(num_tasks=1, hardware=load_hardware("h100"), origins=origins)
    for depth in (0, 1):
        warnings = check_training(changed(mtp_depth=depth), request).warnings
        assert sum("more time and memory than its budget" in warning for warning in warnings) == depth
    with pytest.raises(ConfigError, match="multi-token prediction is off"):
        check_training(changed(mtp_weight=0.3), request)
