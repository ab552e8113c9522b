"""Tests of models that run through transformers, compared with transformers itself.

``tools.compare.any_model`` covers every model type.
"""

import copy
import json
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import safetensors.torch
import torch
import transformers
from tools.compare.any_model.configs import build_small_model
from tools.lib import alignment_jobs as jobs
from tools.lib.runs import job_spec, write_yaml
from tools.lib.tasks import new_task, port
from training_programs import one_world, write_tokens
from typer.testing import CliRunner

import tokenmill
from tokenmill import cli
from tokenmill.alignment.adapters import read_adapter, read_saved, write_adapter
from tokenmill.alignment.configs import LoraConfig, ModelOptions
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.lora import adaptable_layers
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.reinforcement.sampling import build_policy_engine
from tokenmill.alignment.weights import Role
from tokenmill.config import allowed_code
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, FormatError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.decoding import Prompt
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.loading import load_model
from tokenmill.inference.requests import ScoreRequest
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.continued import changed_model
from tokenmill.models.huggingface.convert import HfModel, hf_files
from tokenmill.models.huggingface.router_losses import has_unbalanced_routers
from tokenmill.models.origins import KnownModel
from tokenmill.models.transformer import Transformer
from tokenmill.models.whole import published_files
from tokenmill.models.whole.published_config import describe_model
from tokenmill.models.whole.trace import list_block_kinds
from tokenmill.tokens.shards import TokenShard
from tokenmill.training.checkpointing.new_tokens import check_whole_tables
from tokenmill.training.first_step.check import check_workload
from tokenmill.training.optimization.optimizer_config import OptimizerConfig, ParameterRule
from tokenmill.training.optimization.rules import with_frozen_routers
from tokenmill.training.planning.checks import _describe_long_sequences
from tokenmill.training.recompute import block_runner

pytestmark = pytest.mark.filterwarnings(
    "ignore::UserWarning", "ignore::DeprecationWarning", "ignore::FutureWarning"
)
VOCAB_SIZE = 320
IDS = torch.randint(3, 300, (2, 30), generator=torch.Generator().manual_seed(0))
IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
PACKS = {
    "phi": True,  # its head has a bias
    "cohere2": True,  # a sliding window, and scaled logits
    "lfm2": False,  # convolutions
    "kimi_k25": True,  # latent attention, stacked experts and an encoder
    "llama4": False,  # its attention is chunked, which no window expresses
    "glm_moe_dsa": False,  # its attention is sparse
    "zamba2": False,  # shared blocks
}


@pytest.fixture(scope="module")
def publish(tmp_path_factory):
    """Returns the folder and the model of a type."""
    made = {}

    def get(name):
        if name not in made:
            made[name] = tmp_path_factory.mktemp(name), build_small_model(name, VOCAB_SIZE, 0)
            made[name][1].save_pretrained(made[name][0])
        return made[name]

    return get


def load(folder):
    published = HfModel(str(folder), "transformers")
    return Transformer.from_tensors(published.config, dict(published.tensors())).eval()


def export(model, folder, **options):
    folder.mkdir()
    for name, data in hf_files(
        model.config, model.state_dict().get, seq_len=64, dtype=torch.float32, **options
    ):
        (folder / name).write_bytes(data)
    return folder


def read_all(folder):
    return {
        name: value
        for path in folder.glob("*.safetensors")
        for name, value in safetensors.torch.load_file(path).items()
    }


@torch.no_grad()
def scores_of(model, ids):
    return model(input_ids=torch.tensor([ids]), use_cache=False).logits[0].log_softmax(-1)


@pytest.mark.slow_except("phi", "cohere2", "lfm2", "kimi_k25")
@pytest.mark.parametrize("name", PACKS)
def test_wrapped_transformers_model_matches_transformers_in_loss_gradients_and_decoding(name, publish):
    folder, theirs = publish(name)
    ours = load(folder)
    assert ours.config.transformers.attention == PACKS[name]
    loss = ours.loss(ours(IDS[:, :-1]), IDS[:, 1:])
    logits = theirs(input_ids=IDS[:, :-1], use_cache=False).logits
    expected = torch.nn.functional.cross_entropy(logits.mT, IDS[:, 1:], reduction="sum")
    assert loss.item() == pytest.approx(expected.item(), rel=1e-6)
    [gradient] = torch.autograd.grad(loss, ours.embed.weight)
    torch.testing.assert_close(
        gradient, torch.autograd.grad(expected, theirs.get_input_embeddings().weight)[0], atol=1e-4, rtol=1e-3
    )
    engine = Engine(ours, EngineConfig(device="cpu", seq_len=64, batch_tokens=16))
    prompts = [Prompt(name=str(size), ids=tuple(IDS[0, :size].tolist())) for size in (1, 25)]
    sampled = engine.generate(
        prompts, max_new_tokens=4, sampling=SamplingConfig(temperature=0), num_samples=2
    )
    for prompt, (text, forked) in zip(prompts, sampled, strict=True):
        scores = scores_of(theirs, [*prompt.ids, *text.ids[:-1]])[len(prompt.ids) - 1 :]
        assert text.ids == forked.ids == tuple(scores.argmax(-1).tolist())
        [[score]] = engine.loglikelihood([ScoreRequest(context=prompt.ids, continuations=(text.ids,))])
        assert score.logprob == pytest.approx(scores.amax(-1).sum().item(), abs=1e-4)


def test_export_of_a_wrapped_multimodal_model_restores_its_vision_encoder_tensors(
    publish, tmp_path, monkeypatch
):
    folder, theirs = publish("kimi_k25")
    ours = load(folder)
    assert not any("vision" in name for name, _ in ours.named_parameters())
    monkeypatch.setattr(published_files, "_MIN_OWN_GROUP_VALUES", 4000)
    exported = export(ours, tmp_path / "export", file_bytes=100_000)
    assert len(list(exported.glob("*.safetensors"))) > 1
    torch.testing.assert_close(read_all(exported), read_all(folder), rtol=0, atol=0)
    assert json.loads((exported / "config.json").read_text())["architectures"] == [type(theirs).__name__]


def test_export_of_a_wrapped_model_records_an_enlarged_vocabulary(publish, tmp_path):
    config = replace(load(publish("phi")[0]).config, vocab_size=VOCAB_SIZE + 3)
    again = transformers.AutoModelForCausalLM.from_pretrained(export(Transformer(config), tmp_path / "grown"))
    assert again.lm_head.bias.shape == (VOCAB_SIZE + 3,)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda tensors: tensors.pop("lm_head.bias"), r"files lack tensors(.|\n)*lm_head.bias"),
        (lambda tensors: tensors.update({"lm_head.bias": torch.zeros(3)}), "shape does not match"),
    ],
)
def test_wrapped_transformers_model_with_damaged_weights_is_rejected(change, message, publish, tmp_path):
    shutil.copytree(publish("phi")[0], tmp_path / "model")
    tensors = read_all(tmp_path / "model")
    change(tensors)
    safetensors.torch.save_file(tensors, tmp_path / "model/model.safetensors")
    with pytest.raises(FormatError, match=message):
        load(tmp_path / "model")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ({"model_type": "bert", "num_hidden_layers": 2}, "reads later tokens"),
        (
            {"model_type": "reformer", "is_decoder": True, "attn_layers": ["local"]},
            "fails in its backward pass",
        ),
        ({"model_type": "t5"}, "not a causal language model"),
        (
            {"model_type": "phi", "architectures": ["PhiForSequenceClassification"]},
            "not a causal language model",
        ),
        ({"model_type": "phi", "hidden_size": "wide"}, "transformers cannot run phi"),
        ({"model_type": "phi99"}, r"unknown family(.|\n)*upgrade transformers"),
    ],
)
def test_unsupported_transformers_config_is_rejected_with_the_reason(content, message):
    with pytest.raises(FormatError, match=message):
        describe_model(content, "config.json")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "packs", "window"),
    [
        ("cohere2", True, 4096),
        ("granitemoeshared", True, 0),
        ("nemotron_h", False, 0),
        ("llama4_text", False, 0),
    ],
)
def test_full_size_transformers_model_is_analysed_from_its_config_without_weights(name, packs, window):
    theirs = transformers.AutoConfig.for_model(name)
    config, _ = describe_model(json.loads(theirs.to_json_string(use_diff=False)), "config.json")
    assert (config.transformers.attention, config.sliding_window) == (packs, window)
    assert packs or config.transformers.cache
    with torch.device("meta"):
        assert config.num_parameters == transformers.AutoModelForCausalLM.from_config(theirs).num_parameters()
    assert len(list_block_kinds(config)) == config.num_layers


def test_dynamic_rope_in_one_layer_type_limits_the_context_length(publish):
    content = json.loads((publish("gemma3_text")[0] / "config.json").read_text())
    content["rope_parameters"]["full_attention"] |= {"rope_type": "dynamic", "factor": 4.0}
    config, seq_len = describe_model(content, "config.json")
    assert config.learned_positions == seq_len == content["max_position_embeddings"]


@pytest.mark.slow_except("moshi")
@pytest.mark.parametrize("name", ["moshi", "gemma4_text", "deepseek_v4"])
def test_adding_tokens_is_rejected_for_a_model_whose_embedding_tables_cannot_grow(name, publish):
    check_whole_tables(HfModel(str(publish("phi")[0])).config)
    with pytest.raises(ConfigError, match="cannot add rows"):
        check_whole_tables(HfModel(str(publish(name)[0]), "transformers").config)


def test_export_command_keeps_the_vision_encoder_with_the_transformers_implementation(publish, tmp_path):
    folder = Path(shutil.copytree(publish("qwen3_vl")[0], tmp_path / "published"))
    shutil.copy(jobs.write_model(tmp_path)["tokenizer"][0].url, folder / "tokenizer.json")
    arguments = ["export", f"{folder}#implementation=transformers", str(tmp_path / "out")]
    done = CliRunner().invoke(cli.app, arguments)
    assert done.exit_code == 0
    assert "preprocessor_config.json" in done.output
    torch.testing.assert_close(read_all(tmp_path / "out"), read_all(folder), rtol=0, atol=0)
    with pytest.raises(ConfigError, match="does not apply to this model"):
        load_model(f"{folder}#split=train", EngineConfig())


def test_export_command_keeps_tensors_that_transformers_does_not_load(publish, tmp_path):
    folder = Path(shutil.copytree(publish("phi")[0], tmp_path / "published"))
    shutil.copy(jobs.write_model(tmp_path)["tokenizer"][0].url, folder / "tokenizer.json")
    others = {"value_head.weight": torch.randn(1, 8), "value_head.mask": torch.ones(2, dtype=torch.bool)}
    safetensors.torch.save_file(read_all(folder) | others, folder / "model.safetensors")
    imported = jobs.run_job(IMPORT, {}, tmp_path, model=jobs.files(folder))["checkpoint"]
    arguments = ["export", imported[0].url.rpartition("/")[0], str(tmp_path / "out")]
    done = CliRunner().invoke(cli.app, [*arguments, "--tokenizer", str(folder)])
    assert done.exit_code == 0, done.output
    torch.testing.assert_close(read_all(tmp_path / "out"), read_all(folder), rtol=0, atol=0)


@pytest.mark.parametrize("name", ["roberta", "openai-gpt"])
def test_kv_cache_is_disabled_for_models_whose_cache_is_absent_or_miscounts_padding(name, publish):
    assert HfModel(str(publish(name)[0])).config.transformers.cache == ""


def test_lora_skips_layers_whose_adapters_would_get_no_gradient(publish):
    """Jamba's Mamba layers read the weight of dt_proj themselves."""
    names = {name.rpartition(".")[2] for name in adaptable_layers(load(publish("jamba")[0]))}
    assert {"q_proj", "in_proj", "x_proj", "up_proj"} <= names
    assert not names & {"dt_proj", "out_proj", "router"}


def test_wrapped_model_rejects_model_changes_and_freezes_routers_that_no_rule_names(publish):
    config = load(publish("jamba")[0]).config
    assert with_frozen_routers(OptimizerConfig(), config).rules[0].frozen
    named = OptimizerConfig(rules=(ParameterRule(names="router"),))
    assert with_frozen_routers(named, config) == named
    with pytest.raises(ConfigError, match="cannot be changed by a training"):
        changed_model(config, {"model_changes": {"num_heads": 8}})


@pytest.mark.parametrize(
    ("content", "has_experts"),
    [
        ({"ffn_config": {"moe_num_experts": 16, "moe_loss_weight": 0.05}}, True),
        ({"ffn_config": {"moe_num_experts": 16}, "router_aux_loss_coef": 0.05}, True),
        ({"num_specialists": 16, "router_aux_loss_coef": 0.05}, True),
        ({"num_local_experts": 0, "router_aux_loss_coef": 0.05}, False),
    ],
)
def test_experts_are_found_anywhere_in_the_transformers_config(content, has_experts, publish):
    config = HfModel(str(publish("phi")[0])).config
    kind = replace(config.transformers, config=json.dumps({"model_type": "dbrx"} | content))
    assert has_unbalanced_routers(replace(config, transformers=kind)) == has_experts


@pytest.mark.parametrize(
    ("content", "limit"),
    [
        ({"model_type": "mpt", "d_model": 32, "n_heads": 2, "n_layers": 1, "max_seq_len": 128}, 0),
        ({"model_type": "gpt2", "n_embd": 32, "n_head": 2, "n_layer": 1, "n_positions": 64}, 64),
        ({"model_type": "gptj", "n_embd": 64, "n_head": 1, "n_layer": 1, "n_positions": 96}, 96),
    ],
)
def test_context_length_is_limited_only_by_a_real_position_embedding_table(content, limit):
    """MPT has no such table, but here its MLP is as wide as its context is long."""
    config, _ = describe_model(content | {"vocab_size": VOCAB_SIZE}, "config.json")
    assert config.learned_positions == limit


def test_activation_recomputation_works_for_transformers_blocks_that_fill_a_cache(publish):
    folder, theirs = publish("xlm")
    ours = load(folder)
    ours.loss(ours(IDS[:, :-1], through=block_runner("full")), IDS[:, 1:]).backward()
    logits = theirs(input_ids=IDS[:, :-1]).logits
    loss = torch.nn.functional.cross_entropy(logits.mT, IDS[:, 1:], reduction="sum")
    [expected] = torch.autograd.grad(loss, theirs.get_input_embeddings().weight)
    torch.testing.assert_close(ours.embed.weight.grad, expected, atol=1e-4, rtol=1e-3)


def test_log_says_why_a_transformers_model_keeps_its_own_attention(caplog):
    content = {"model_type": "bloom", "hidden_size": 16, "n_head": 2, "n_layer": 1, "vocab_size": 77}
    with caplog.at_level("INFO", "tokenmill.models"):
        describe_model(content, "config.json")
    assert "bloom keeps its own attention: " in caplog.text


def test_long_sequence_warning_does_not_suggest_rope_theta_for_a_wrapped_model(publish):
    start = KnownModel(where="model", sizes=plain(HfModel(str(publish("phi")[0])).config), seq_len=64)
    [warning] = _describe_long_sequences(start, 128, "jobs.train.config")
    assert "rope_theta" not in warning


def test_lora_adapter_that_saves_the_output_head_includes_its_bias(publish, tmp_path):
    folder, theirs = publish("phi")
    pieces = jobs.run_job(IMPORT, {}, tmp_path / "import", model=jobs.files(folder))["checkpoint"]
    base = tensor_files.open_pieces(pieces)
    ours = load(folder)
    layer = "layers.0.self_attn.q_proj"
    num_rows, num_columns = ours.get_submodule(layer).weight.shape
    learned = {f"{layer}.lora_a": torch.ones(2, num_columns), f"{layer}.lora_b": torch.zeros(num_rows, 2)}
    learned |= {"embed.weight": ours.embed.weight.data, "head.weight": ours.head_weight.data.mul_(2)}
    task = new_task(tmp_path)
    write_adapter(
        task, ours.config, learned, LoraConfig(rank=2, modules_to_save=("embed", "head")), base=base
    )
    adapter = next(iter(port(task, "adapter"))).parent
    adapted = pytest.importorskip("peft").PeftModel.from_pretrained(copy.deepcopy(theirs), adapter).eval()
    torch.testing.assert_close(adapted(input_ids=IDS).logits, ours.logits(ours(IDS)), atol=1e-4, rtol=0)
    assert read_adapter(jobs.files(adapter), ours.config).keys() == {f"{layer}.weight"}
    assert torch.equal(
        read_saved(jobs.files(adapter), ours.config)["other.lm_head.bias"], theirs.lm_head.bias
    )


def test_checkpoint_with_tensor_names_of_another_transformers_version_is_rejected(publish):
    config = load(publish("phi")[0]).config
    older = replace(config.transformers, names="00000000", version="5.1.0")
    with pytest.raises(FormatError, match=r"transformers==5\.1\.0"):
        Transformer(replace(config, transformers=older))


@pytest.mark.parametrize(
    ("job", "config", "message"),
    [
        ("sft", {"parallel": {"tp": 2}}, "does not support tensor parallelism"),
        ("sft", {"parallel": {"pp": 2}}, "does not support pipeline parallelism"),
        ("export", {"format": "gguf"}, "cannot be written as GGUF"),
        ("export", {"dtype": "nf4"}, "as a quantized"),
    ],
)
def test_options_that_a_wrapped_model_does_not_support_fail_before_any_job_runs(
    job, config, message, publish, tmp_path
):
    folder = tmp_path / "published"
    shutil.copytree(publish("lfm2")[0], folder)
    shutil.copy(jobs.write_model(tmp_path)["tokenizer"][0].url, folder / "tokenizer.json")
    rows = jobs.write_rows(tmp_path / "rows.jsonl", jobs.ROWS)[0].url
    inputs = {"inputs.model": str(folder)} | (
        {"inputs.conversations": rows, "jobs.sft.resources.tasks": 2} if job == "sft" else {}
    )
    overrides = inputs | {f"jobs.{job}.config.{key}": value for key, value in config.items()}
    with pytest.raises(tokenmill.TokenmillError, match=message):
        tokenmill.run(job, str(tmp_path / "run"), overrides, executor="processes", quiet=True)
    assert not list(tmp_path.glob("run/jobs/*/logs/*"))


_REMOTE_CODE = """
from transformers import PhiConfig, PhiForCausalLM
from pathlib import Path
Path({mark!r}).touch()
class MineConfig(PhiConfig):
    model_type = "mine"
class MineForCausalLM(PhiForCausalLM):
    config_class = MineConfig
"""


def test_remote_model_code_runs_only_when_allowed_and_is_copied_into_the_export(
    publish, tmp_path, monkeypatch
):
    # Give a published model its own code, which leaves a file behind when it is imported.
    source, theirs = publish("phi")
    folder = Path(shutil.copytree(source, tmp_path / "model"))
    (folder / "mine.py").write_text(_REMOTE_CODE.format(mark=str(tmp_path / "ran")))
    classes = {"AutoConfig": "mine.MineConfig", "AutoModelForCausalLM": "mine.MineForCausalLM"}
    content = json.loads((folder / "config.json").read_text()) | {"model_type": "mine", "auto_map": classes}
    (folder / "config.json").write_text(json.dumps(content))

    # Without permission, loading fails and the code does not run.
    monkeypatch.setattr(allowed_code, "_allowed", set())
    with pytest.raises(ConfigError, match=r"--allow-module transformers_modules\.mine"):
        HfModel(str(folder))
    assert not (tmp_path / "ran").exists()

    # With permission, the model has the right logits and its export includes the code.
    allowed_code.allow_imports(["transformers_modules.mine"])
    ours = load(folder)
    torch.testing.assert_close(ours.logits(ours(IDS)), theirs(IDS).logits)
    assert (export(ours, tmp_path / "export") / "mine.py").read_text() == (folder / "mine.py").read_text()

    # Building the model from its config needs the permission too.
    allowed_code._allowed.clear()
    with pytest.raises(ConfigError, match="not allowed"):
        Transformer(ours.config)

    # So does `tokenmill export`, whose error names the flag.
    shutil.copy(jobs.write_model(tmp_path)["tokenizer"][0].url, tmp_path / "export/tokenizer.json")
    arguments = ["export", str(tmp_path / "export"), str(tmp_path / "out")]
    assert "--allow-module transformers_modules.mine" in CliRunner().invoke(cli.app, arguments).output
    done = CliRunner().invoke(cli.app, [*arguments, "--allow-module", "transformers_modules.mine"])
    assert done.exit_code == 0, done.output
    assert (tmp_path / "out/mine.py").exists()


@pytest.mark.slow
def test_fresh_process_loads_a_wrapped_model_on_cpu_with_hub_kernels_disabled(publish):
    """The tests hide fla, whose kernels transformers would call with tensors of the CPU."""
    program = (
        "import os, sys; from tokenmill.models.huggingface.convert import HfModel\n"
        "print(HfModel(sys.argv[1]).config.transformers.cache, os.environ['USE_HUB_KERNELS'])"
    )
    output = subprocess.check_output([sys.executable, "-c", program, publish("qwen3_next")[0]], text=True)
    assert output.split() == ["counts", "NO"]


@pytest.mark.slow_except("kimi_k25")
@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["kimi_k25", "zamba2"])
def test_kernel_check_on_a_wrapped_model_fixes_expert_routing_and_finds_a_faulty_norm(
    name, publish, tmp_path, monkeypatch
):
    imported = jobs.run_job(IMPORT, {}, tmp_path, model=jobs.files(publish(name)[0]))["checkpoint"]
    model = ExampleModel(tensor_files.open_pieces(imported), one_world(), ModelOptions(), Role(learns=True))
    example = Example(IDS[0, :4].tolist(), [Answer(IDS[1, :8].tolist())])
    work = replace(model._build_workload([example], 1, learn=True, is_fused=False), accumulates=True)
    rsqrt = torch.rsqrt

    def choose_otherwise(scores, *arguments, **options):
        return (-scores if is_on("wide_matmul") else scores).topk(*arguments, **options)

    monkeypatch.setattr(torch, "topk", choose_otherwise)
    verdict = check_workload(work)
    assert (verdict.outcome, "wide_matmul" in verdict.used) == ("passed", name == "kimi_k25")
    monkeypatch.setattr(torch, "rsqrt", lambda values: rsqrt(values) * (1.01 if is_on("norm") else 1))
    assert check_workload(work).off == ("norm",)


@pytest.mark.parametrize("name", ["cohere2", "lfm2"])
def test_wrapped_policy_model_scores_answers_with_a_shared_prompt_like_transformers(name, publish, tmp_path):
    folder, theirs = publish(name)
    source = tensor_files.open_pieces(
        jobs.run_job(IMPORT, {}, tmp_path, model=jobs.files(folder))["checkpoint"]
    )
    policy = ExampleModel(source, one_world(), ModelOptions(), Role(learns=True, lora=LoraConfig(rank=2)))
    prompt, first, second = IDS[0, :12].tolist(), IDS[1, :9].tolist(), IDS[1, 20:].tolist()
    found = policy.outputs(
        [Example(prompt, [Answer(first), Answer(second)]), Example(second, [Answer(first)])]
    )
    engine = build_policy_engine(policy)
    for ours, (context, answer) in zip(
        found, [(prompt, first), (prompt, second), (second, first)], strict=True
    ):
        expected = scores_of(theirs, context + answer[:-1])[len(context) - 1 :][range(len(answer)), answer]
        torch.testing.assert_close(ours.float(), expected, atol=1e-4, rtol=0)
        [[score]] = engine.loglikelihood(
            [ScoreRequest(context=tuple(context), continuations=(tuple(answer),))]
        )
        assert score.logprob == pytest.approx(expected.sum().item(), abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cohere2", "lfm2"])
def test_every_alignment_method_gets_nonzero_gradients_on_a_wrapped_model(name, publish, tmp_path):
    inputs = jobs.small_inputs(tmp_path)
    model = jobs.run_job(IMPORT, {}, tmp_path / "import", model=jobs.files(publish(name)[0]))
    for method in ("qlora", "dpo", "grpo", "ppo", "reward model"):
        entry, kind, options = jobs.METHODS[method]
        options = options | {"device": "cpu", "num_steps": 2, "batch_size": 4, "learning_rate": 1e-3}
        given = {key: inputs[kind][key] for key in ("tokenizer", "examples")}
        options |= {"rewards": [jobs.VOWELS]} if "rewards" in options else {}
        result = jobs.run_job(entry, options, tmp_path / f"tuned-{method}", **given, **model)
        norms = [each["gradient_norm"] for each in jobs.metrics_of(result) if "gradient_norm" in each]
        assert len(norms) == 2
        assert min(norms) > 0


@pytest.mark.slow
def test_continued_pretraining_of_a_wrapped_model_reports_the_same_loss_as_transformers(publish, tmp_path):
    folder, theirs = publish("cohere2")
    tokens = write_tokens(tmp_path / "a.tokens", seed=1, num_documents=45, vocab_size=VOCAB_SIZE)
    config = {"seq_len": 16, "batch_size": 4, "microbatch_size": 2, "num_steps": 3, "heldout_sequences": 999}
    config |= {"heldout_input": "tokens"}
    inputs = {"checkpoint": "model", "tokens": "tokens"}
    train = {"entry": "tokenmill.training.trainer.run", "layout": "gang", "resources": {"tasks": 1}}
    train |= {"inputs": inputs, "config": config | {"schedule": {"warmup_steps": 1}}}
    both = {
        "train": train,
        "export": job_spec(IMPORT.replace("import", "export"), {"checkpoint": "train.checkpoint"}),
    }
    recipe = {"name": "on", "inputs": {"model": str(folder), "tokens": tokens}, "jobs": both}
    run = tokenmill.run(
        str(write_yaml(tmp_path / "on.yaml", recipe)), str(tmp_path / "run"), executor="local", quiet=True
    )
    trained = type(theirs).from_pretrained(tmp_path / "run/latest/export/model")
    shard = TokenShard(tokens)
    windows = [shard.read(start, start + 17).tolist() for start in range(0, shard.num_tokens - 16, 16)]
    losses = torch.cat([-scores_of(trained, ids[:-1])[range(16), ids[1:]] for ids in windows])
    assert run.metrics("train")[-1]["heldout_loss"] == pytest.approx(losses.mean().item(), abs=1e-5)
    assert not torch.equal(trained.lm_head.weight, theirs.lm_head.weight)
