"""``lora.target_modules`` selects the modules that PEFT selects, and PEFT loads the trained adapter."""

import functools
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch
import transformers
from alignment_ranks import gradients
from tools.compare.pretrained.families import FAMILIES, options_of
from tools.lib.alignment_jobs import files, run_job
from tools.lib.ranks import pool, succeeded
from training_programs import one_world

from tokenmill.alignment.adapters import build_adapter, check_layers
from tokenmill.alignment.configs import LoraConfig, TuningConfig
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.target_modules import check_targets, find_targets
from tokenmill.alignment.weights import Role
from tokenmill.doctor.recipe.random_inputs import UntrainedCheckpoint
from tokenmill.errors import ConfigError
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.huggingface.families import read_config, tensor_table
from tokenmill.models.stored import read_any_config
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.tokens.files import plain_name
from tokenmill.training.parallel_config import ParallelConfig

peft = pytest.importorskip("peft")
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")

IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
MERGE = "tokenmill.alignment.adapters.run_merge"
SHORT = {"num_steps": 2, "batch_size": 4, "learning_rate": 0.02, "heldout_examples": 0, "warmup_share": 0}
# As in PEFT, a list has ends of names, and a string is a regular expression.
PATTERNS = [
    "all-linear",
    ["q_proj", "v_proj", "c_attn", "kv_b_proj"],
    ["o_proj", "c_proj"],
    ["mlp.down_proj", "mlp.c_proj"],
    ["gate_proj", "up_proj", "c_fc"],
    ["1.self_attn.o_proj", "h.1.attn.c_proj", "proj"],
    ["model.layers.0.mlp.up_proj", "transformer.h.2.mlp.c_fc", "model.layers.2.self_attn.q_a_proj"],
    r".*\.(self_attn|attn)\.\w*(proj|attn|mqa)",
    r".*\.[02]\.(mlp|mlp\.shared_experts)\.(down_proj|c_proj)",
    r"^(?!.*\.0\.).*\.\d{1,2}\..*(k_proj|q_b_proj|c_attn)$",
]


def build_config(family):
    options = options_of(family) | {"vocab_size": 320, "initializer_range": 0.1, "pad_token_id": 0}
    if "vocab_size_per_layer_input" in options:
        options["vocab_size_per_layer_input"] = 320
    return transformers.AutoConfig.for_model(family.partition("-")[0], **options)


@functools.cache
def read_sizes(family):
    return read_config(build_config(family).to_dict(), where=family)[0]


def list_ours(family, patterns, **options):
    """Return the modules in the adapter of a model that is loaded for training."""
    lora = LoraConfig(
        rank=2, target_modules=(patterns,) if isinstance(patterns, str) else tuple(patterns), **options
    )
    source = UntrainedCheckpoint(read_sizes(family), torch.device("cpu"))
    [chunk] = ExampleModel(source, one_world(), TuningConfig(), Role(learns=True, lora=lora)).chunks
    factors = {name: value.detach() for name, value in chunk.named_parameters() if value.requires_grad}
    adapter = build_adapter(chunk.config, factors, lora, is_multimodal=False, base=None)
    return list_modules(safetensors.torch.load(adapter["adapter_model.safetensors"]))


def list_modules(tensors):
    return {name.removeprefix("base_model.model.").partition(".lora_")[0] for name in tensors}


def list_theirs(family, patterns):
    """Return the modules that PEFT adapts, apart from routed experts."""
    model = transformers.AutoModelForCausalLM.from_config(build_config(family))
    config = peft.LoraConfig(r=2, target_modules=patterns)
    if read_sizes(family).experts and isinstance(patterns, str) and patterns != "all-linear":
        # For such a model, PEFT 0.22 widens the matches of a regular expression to all blocks. Apply only
        # its rule, by passing the names that match.
        is_target = functools.partial(peft.tuners.tuners_utils.check_target_module_exists, config)
        config.target_modules = {name for name, _ in model.named_modules() if is_target(name)}
    modules = list_modules(peft.get_peft_model_state_dict(peft.get_peft_model(model, config)))
    return {name for name in modules if ".experts" not in name}


@pytest.mark.parametrize("family", ["llama", "gpt2", "deepseek_v3"])
def test_ten_patterns_select_the_modules_that_peft_selects(family):
    for patterns in PATTERNS:
        assert list_ours(family, patterns) == list_theirs(family, patterns), patterns


@pytest.mark.slow
@pytest.mark.parametrize("family", sorted(set(FAMILIES) - {"mamba2"}))
def test_all_linear_selects_the_modules_that_peft_selects_in_every_family(family):
    assert list_ours(family, "all-linear") == list_theirs(family, "all-linear")


@pytest.mark.slow
@pytest.mark.parametrize("patterns", ["all-linear", ["c_attn"], r".*\.1\..*\.c_proj"])
def test_a_model_that_transformers_runs_gets_the_modules_that_peft_selects(patterns):
    config = transformers.GPTBigCodeConfig(vocab_size=320, n_embd=32, n_layer=2, n_head=4, n_positions=64)
    sizes, _ = read_any_config(config.to_dict(), "config.json", "transformers")
    lora = LoraConfig(target_modules=(patterns,) if isinstance(patterns, str) else tuple(patterns))
    targets = find_targets(sizes, lora)
    ours = {name for name, (part,) in tensor_table(sizes).items() if part.name in targets}
    model = transformers.AutoModelForCausalLM.from_config(config)
    theirs = peft.get_peft_model(model, peft.LoraConfig(target_modules=patterns)).targeted_module_names
    assert ours == {f"{name}.weight" for name in theirs}
    assert check_layers(sizes, lora) == ()


def test_all_linear_leaves_out_what_peft_would_refuse():
    assert {name.rpartition(".")[2] for name in list_ours("mamba2", "all-linear")} == {"in_proj"}
    assert not any(name.endswith(".gate") for name in list_ours("mixtral", "all-linear", dropout=0.1))


def test_a_pattern_for_routed_experts_chooses_their_blocks():
    def list_blocks(pattern):
        return {
            name.split(".")[2] for name in list_ours("mixtral", pattern, experts=True) if ".experts" in name
        }

    assert list_blocks(r".*\.1\..*\.w[123]") == list_blocks(["1.mlp.experts.down_proj"]) == {"1"}
    assert list_blocks(["q_proj"]) == {"0", "1", "2"}


def test_a_multimodal_model_has_the_names_of_its_adapter():
    lora = LoraConfig(target_modules=(r".*language_model\.layers\.1\..*q_proj",))
    for is_multimodal in (True, None):
        targets = find_targets(read_sizes("llama"), lora, is_multimodal=is_multimodal)
        assert targets == {"layers.1.attention.query.weight"}
    with pytest.raises(ConfigError, match="no module"):
        check_targets(read_sizes("llama"), lora, is_multimodal=False)


@pytest.mark.parametrize(
    ("family", "options", "message"),
    [
        ("gpt2", {"target_modules": ("q_proj",)}, "c_attn, c_fc, c_proj"),
        ("llama", {"target_modules": ("query",)}, r"lora.layers=\[query\]"),
        ("llama", {"target_modules": ("q_proj", "lm_head")}, r"modules_to_save=\[head\]"),
        ("llama", {"target_modules": ("*_proj",)}, "regular expression"),
        ("llama", {"target_modules": ("q_proj",), "layers": ("key",)}, "both select"),
        ("qwen3_moe", {"target_modules": ("q_proj", "experts.down_proj")}, "add --lora-experts"),
        ("qwen3_moe", {"target_modules": ("gate",), "dropout": 0.1}, "--lora-dropout 0"),
    ],
)
def test_a_selection_that_cannot_be_trained_is_refused(family, options, message):
    with pytest.raises(ConfigError, match=message):
        check_layers(read_sizes(family), LoraConfig(**options))


def test_a_name_that_the_family_lacks_is_reported():
    [warning] = check_layers(read_sizes("phi3"), LoraConfig(target_modules=("q_proj", "o_proj")))
    assert "matches q_proj" in warning
    assert "qkv_proj" in warning


def import_base(family, inputs, folder):
    """Return a random model in transformers, and the inputs of a job that trains it."""
    torch.manual_seed(0)
    base = transformers.AutoModelForCausalLM.from_config(build_config(family)).eval()
    base.save_pretrained(folder / "hf")
    for piece in inputs["tokenizer"]:
        shutil.copy(piece.url, folder / "hf" / plain_name(piece.name))
    imported = run_job(IMPORT, {}, folder / "import", model=files(folder / "hf"))
    return base, inputs | {"checkpoint": imported["checkpoint"]}


@pytest.mark.slow_except("deepseek_v3")
@pytest.mark.parametrize(
    ("family", "pattern"),
    [
        ("deepseek_v3", "all-linear"),
        ("llama", r".*\.1\..*_proj"),
        ("gpt2", r".*\.[02]\..*\.c_(attn|fc)"),
        ("gemma4_text", "all-linear"),
        ("qwen3_5_moe_text", "all-linear"),
    ],
    ids=["deepseek_v3", "llama", "gpt2", "gemma4_text", "qwen3_5_moe_text"],
)
def test_peft_loads_the_adapter_and_gives_the_logits_of_the_trained_model(family, pattern, small, tmp_path):
    base, inputs = import_base(family, small["conversations"], tmp_path)
    trained = run_job(
        "sft", SHORT | {"lora": {"rank": 2, "target_modules": [pattern]}}, tmp_path / "sft", **inputs
    )

    folder = Path(trained["adapter"][0].url).parent
    stored = safetensors.torch.load_file(folder / "adapter_model.safetensors")
    assert all(factor.any() for factor in stored.values())
    theirs = peft.PeftModel.from_pretrained(base, folder)
    assert peft.get_peft_model_state_dict(theirs).keys() == stored.keys()
    source = open_pieces(trained["checkpoint"])
    ours = Transformer.from_tensors(TransformerConfig(**source.state.model), source.tensors()).eval()
    ids = torch.arange(24)[None]
    with torch.no_grad():
        torch.testing.assert_close(ours.logits(ours(ids)), theirs(ids).logits, rtol=0, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["deepseek_v3", "gemma4_text"])
@pytest.mark.parametrize("layout", [{"tp": 2}, {"sharding": "parameters"}], ids=["tp", "fsdp"])
def test_adapters_on_replicated_matrices_learn_the_same_on_two_ranks(family, layout, small, tmp_path):
    _, inputs = import_base(family, small["conversations"], tmp_path)
    lora = {"rank": 2, "target_modules": ["all-linear"]}
    config = SHORT | {"dtype": "float64", "nf4": True, "optimizer": {"eps": 0.1}, "lora": lora}
    alone = run_job("sft", config, tmp_path / "alone", **inputs)
    mesh = ParallelConfig(**layout).mesh(2)
    ranks = pool(2).run(gradients, "sft", config | {"parallel": layout}, tmp_path / "sft", inputs, mesh=mesh)
    _, together = succeeded(ranks)[0]
    expected, found = (safetensors.torch.load_file(job["adapter"][0].url) for job in (alone, together))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-10)
    # QLoRA leaves these matrices unquantized, and so must a merge.
    merged = run_job(MERGE, {"nf4": True}, tmp_path / "merge", adapter=alone["adapter"], **inputs)
    weights = (open_pieces(job["checkpoint"]).tensors() for job in (merged, alone))
    torch.testing.assert_close(*weights, rtol=0, atol=1e-6, check_dtype=False)
