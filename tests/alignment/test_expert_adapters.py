"""Adapters on routed experts agree with PEFT in both directions. Run with -s to see the differences."""

import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch
import transformers
from tools.compare.pretrained.families import options_of
from tools.lib.alignment_jobs import files, run_job
from training_programs import one_world
from typer.testing import CliRunner

from tokenmill.alignment import sft
from tokenmill.alignment.adapters import build_adapter
from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.weights import Role
from tokenmill.cli import app
from tokenmill.config import values
from tokenmill.errors import FormatError
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.tokens.files import load_tokenizer, plain_name

peft = pytest.importorskip("peft")

IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
MERGE = "tokenmill.alignment.adapters.run_merge"
FAMILIES = ["qwen3_moe", "mixtral", "deepseek_v3", "glm4_moe", "minimax_m2"]
WITHOUT_EXPERTS_IN_ALL_LINEAR = ["gpt_oss", "gemma4_text-experts", "qwen3_5_moe_text"]
STACKS = ["experts.gate_up_proj", "experts.down_proj"]
IDS = torch.randint(320, (4, 24), generator=torch.Generator().manual_seed(0))
SHORT = {"num_steps": 2, "batch_size": 4, "learning_rate": 0.02, "heldout_examples": 0, "warmup_share": 0}
LORA = {"rank": 4, "alpha": 8, "experts": True}
MAX_DIFFERENCE = 1e-4


class Base:
    """A small random model of a family, in transformers and imported."""

    def __init__(self, family, folder, tokenizer, vocab_size=320):
        torch.manual_seed(0)
        options = options_of(family) | {"vocab_size": vocab_size, "initializer_range": 0.1}
        config = transformers.AutoConfig.for_model(family.partition("-")[0], **options)
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder / "hf")
        for piece in tokenizer:
            shutil.copy(piece.url, folder / "hf" / plain_name(piece.name))
        self.folder = folder
        imported = run_job(IMPORT, {}, folder / "import", model=files(folder / "hf"))
        self.inputs = {"checkpoint": imported["checkpoint"], "tokenizer": tokenizer}

    def load(self):
        return transformers.AutoModelForCausalLM.from_pretrained(self.folder / "hf")

    def save_random_adapter(self, **options):
        model = peft.get_peft_model(self.load(), peft.LoraConfig(r=3, lora_alpha=5, **options))
        for name, parameter in model.named_parameters():
            if "lora_B" in name:
                parameter.data.normal_(std=0.1)
        model.save_pretrained(self.folder / "adapter")
        return model

    def merge(self):
        return run_job(
            MERGE, {}, self.folder / "merge", adapter=files(self.folder / "adapter"), **self.inputs
        )


@pytest.fixture
def tokenizer(small):
    return small["conversations"]["tokenizer"]


@torch.no_grad()
def assert_same_logprobs(label, base, theirs, outputs):
    source = open_pieces(outputs["checkpoint"])
    ours = Transformer.from_tensors(TransformerConfig(**source.state.model), source.tensors()).eval()
    expected = theirs.eval()(IDS).logits.log_softmax(-1)
    difference = float((ours.logits(ours(IDS)).log_softmax(-1) - expected).abs().max())
    effect = float((base.load()(IDS).logits.log_softmax(-1) - expected).abs().max())
    print(f"\n{label}: log-probabilities differ by {difference:.1e}; the adapter moves them by {effect:.1e}")
    assert effect > 100 * MAX_DIFFERENCE
    assert difference < MAX_DIFFERENCE


@pytest.mark.slow_except("mixtral")
@pytest.mark.parametrize("family", FAMILIES + WITHOUT_EXPERTS_IN_ALL_LINEAR)
def test_all_linear_adapter_from_peft_gives_the_logprobs_of_peft(family, tokenizer, tmp_path):
    base = Base(family, tmp_path, tokenizer)
    stacks = STACKS if family in WITHOUT_EXPERTS_IN_ALL_LINEAR else None
    theirs = base.save_random_adapter(target_modules="all-linear", target_parameters=stacks)
    assert any("experts.base_layer.lora_B" in name for name, _ in theirs.named_parameters())
    assert_same_logprobs(f"{family}, from PEFT", base, theirs, base.merge())


@pytest.mark.slow
def test_adapter_folder_is_a_model_that_generates_the_text_of_peft(tokenizer, tmp_path):
    vocabulary = load_tokenizer(tokenizer)
    base = Base("qwen3_moe", tmp_path, tokenizer, vocabulary.vocab_size)
    theirs = base.save_random_adapter(target_modules="all-linear").eval()
    ids = torch.tensor([vocabulary.encode("say river")])
    expected = theirs.generate(input_ids=ids, max_new_tokens=8, do_sample=False)[0, ids.shape[1] :]
    words = [
        "generate",
        str(tmp_path / "adapter"),
        "say river",
        "--max-new-tokens=8",
        "--temperature=0",
        "--plain",
    ]
    done = CliRunner().invoke(app, words)
    assert done.exit_code == 0, done.output
    assert len(expected) == 8
    assert vocabulary.decode(expected.tolist()).strip() in done.stdout


VARIANTS = {
    "rsLoRA": {"target_modules": "all-linear", "use_rslora": True},
    "only gate and up": {"target_modules": [], "target_parameters": STACKS[:1]},
    "only down": {"target_modules": [], "target_parameters": STACKS[1:]},
    "patterns": {
        "target_modules": [],
        "target_parameters": [*STACKS, "mlp.gate.weight"],
        "rank_pattern": {"1.mlp.experts.down_proj": 5, "gate.weight": 1},
        # PEFT matches the names of parameters, so the patterns for modules have no effect.
        "alpha_pattern": {"gate": 50, "experts": 50, "0.mlp.gate.weight": 9, "2.mlp.experts.gate_up_proj": 2},
    },
}


@pytest.mark.filterwarnings("ignore:The following alpha_pattern keys did not match")
@pytest.mark.slow_except("patterns")
@pytest.mark.parametrize("variant", VARIANTS)
def test_ranks_and_scales_of_expert_adapters_follow_peft(variant, tokenizer, tmp_path):
    base = Base("qwen3_moe", tmp_path, tokenizer)
    assert_same_logprobs(variant, base, base.save_random_adapter(**VARIANTS[variant]), base.merge())


@pytest.mark.slow
def test_adapter_of_transformers_4_with_a_module_for_each_expert_gives_the_logprobs_of_peft(
    tokenizer, tmp_path
):
    base = Base("mixtral", tmp_path, tokenizer)
    tensors = {}
    for name, weight in safetensors.torch.load_file(tmp_path / "hf/model.safetensors").items():
        if ".block_sparse_moe." in name:
            module = f"base_model.model.{name.removesuffix('.weight')}"
            tensors[f"{module}.lora_A.weight"] = 0.1 * torch.randn(3, weight.shape[1])
            tensors[f"{module}.lora_B.weight"] = 0.1 * torch.randn(weight.shape[0], 3)
    peft.LoraConfig(r=3, target_modules=["gate", "w1", "w2", "w3"]).save_pretrained(tmp_path / "adapter")
    safetensors.torch.save_file(tensors, tmp_path / "adapter/adapter_model.safetensors")
    theirs = peft.PeftModel.from_pretrained(base.load(), tmp_path / "adapter")
    assert_same_logprobs("transformers 4", base, theirs, base.merge())


@pytest.mark.slow
def test_adapter_for_another_number_of_experts_is_refused(tokenizer, tmp_path):
    base = Base("qwen3_moe", tmp_path, tokenizer)
    base.save_random_adapter(target_modules="all-linear")
    path = tmp_path / "adapter/adapter_model.safetensors"
    tensors = safetensors.torch.load(path.read_bytes())
    key = "base_model.model.model.layers.0.mlp.experts.lora_A.weight"
    safetensors.torch.save_file(tensors | {key: tensors[key][:9]}, path)
    with pytest.raises(FormatError, match=r"do not fit the model(.|\n)*experts\.lora_A\.weight \[9, 16\]"):
        base.merge()


@pytest.mark.slow_except("gpt_oss")
@pytest.mark.parametrize("family", FAMILIES + WITHOUT_EXPERTS_IN_ALL_LINEAR)
def test_peft_loads_our_adapter_and_gives_the_logprobs_of_the_trained_model(
    family, small, tokenizer, tmp_path
):
    base = Base(family, tmp_path, tokenizer)
    trained = run_job("sft", SHORT | {"lora": LORA}, tmp_path / "sft", **small["conversations"] | base.inputs)
    folder = Path(trained["adapter"][0].url).parent
    theirs = peft.PeftModel.from_pretrained(base.load(), folder)
    stored = safetensors.torch.load_file(folder / "adapter_model.safetensors")
    assert peft.get_peft_model_state_dict(theirs).keys() == stored.keys()
    assert all(factor.any() for name, factor in stored.items() if ".experts." in name)
    assert_same_logprobs(f"{family}, to PEFT", base, theirs, trained)


@pytest.mark.slow_except("deepseek_v3")
@pytest.mark.parametrize("family", FAMILIES + WITHOUT_EXPERTS_IN_ALL_LINEAR)
def test_ten_training_steps_have_the_losses_of_peft(family, tokenizer, tmp_path):
    base = Base(family, tmp_path, tokenizer)
    optimizer = {"weight_decay": 0.0, "max_gradient_norm": 1e30, "eps": 1e-6, "beta1": 0.9, "beta2": 0.99}
    # Qwen3.5 fuses query, key and value. PEFT would train the whole B of that module, not three blocks of it.
    layers = ["output", "gate", "up", "down", "router", "score"] if family == "qwen3_5_moe_text" else []
    options = {
        "lora": LORA | {"layers": layers},
        "learning_rate": 3e-3,
        "schedule": "constant",
        "optimizer": optimizer,
    }
    config = values.build(TuningConfig, options | {"dtype": "float32"}, "config")
    source = open_pieces(base.inputs["checkpoint"])
    ours = ExampleModel(source, one_world(), config, Role(learns=True, lora=config.lora))
    updater = Updater(ours, config, 10)

    # PEFT starts from our random A.
    factors = {name: value.detach() for name, value in ours.chunks[0].named_parameters() if ".lora_" in name}
    (tmp_path / "start").mkdir()
    for name, data in build_adapter(
        ours.config, factors, config.lora, is_multimodal=False, base=None
    ).items():
        (tmp_path / "start" / name).write_bytes(data)
    theirs = peft.PeftModel.from_pretrained(base.load(), tmp_path / "start", is_trainable=True)
    learning = [parameter for parameter in theirs.parameters() if parameter.requires_grad]
    adam = torch.optim.AdamW(learning, lr=3e-3, betas=(0.9, 0.99), eps=1e-6, weight_decay=0.0)

    batch = [Example(row[:1], [Answer(row[1:])]) for row in IDS.tolist()]
    losses, expected = [], []
    for step in range(1, 11):
        losses.append(updater.update(step, ours.run(*sft.objective(ours, batch), learn=True))["loss"])
        loss = torch.nn.functional.cross_entropy(
            theirs(IDS).logits[:, :-1].flatten(0, 1), IDS[:, 1:].flatten()
        )
        loss.backward()
        adam.step()
        adam.zero_grad()
        expected.append(loss.item())
    difference = max(abs(loss - other) for loss, other in zip(losses, expected, strict=True))
    print(f"\n{family}: loss {losses[0]:.4f} to {losses[-1]:.4f}, within {difference:.1e} of PEFT")
    assert losses[-1] < losses[0] - 0.1
    assert difference < MAX_DIFFERENCE
