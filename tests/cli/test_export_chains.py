"""The prompt and a multimodal model's processor survive repeated import, training and export."""

import json
import shutil
from pathlib import Path

import pytest
import transformers
from tools.lib.alignment_jobs import write_rows
from tools.lib.chat_checkpoints import tokenmill, write_model

from tokenmill.recipes.draft import RecipeDraft
from tokenmill.recipes.job_defaults import write_new_defaults

TEMPLATE = (
    "{% for m in messages %}[{{ m.role }}]{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for part in m.content %}{{ part.text or '<|head|>' }}{% endfor %}{% endif %}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)
USER = {"role": "user", "content": "Hi"}


@pytest.fixture(autouse=True)
def exported(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_model(tmp_path, TEMPLATE, "First", {})
    tokenmill("export", "checkpoint", "first")


def tune(model, system, *flags):
    start = [{"role": "system", "content": system}] if system else []
    write_rows(Path("rows.jsonl"), [{"messages": [*start, USER, {"role": "assistant", "content": "Yes"}]}])
    settings = [f"inputs.model={model}", "inputs.conversations=rows.jsonl"]
    settings += ["jobs.sft.config+={num_steps: 1, lora: {rank: 2}}"]
    words = ["sft", "--run-dir", "run", "--executor", "local", *(f"--set={each}" for each in settings)]
    planned = tokenmill("plan", *words, *flags)
    tokenmill("run", *words, *flags)
    return " ".join(planned.split())


def prompt_in(folder):
    return transformers.AutoTokenizer.from_pretrained(folder).apply_chat_template([USER], tokenize=False)


def publish_gemma():
    names = {"boi_token": "<|head|>", "eoi_token": "<|body|>", "image_token": "<|im_start|>"}
    tokenizer = transformers.AutoTokenizer.from_pretrained("tokenizer", extra_special_tokens=names)
    images = transformers.Gemma3ImageProcessorPil(size={"height": 8, "width": 8})
    processor = transformers.Gemma3Processor(images, tokenizer, chat_template=TEMPLATE, image_seq_length=4)
    processor.save_pretrained("gemma")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.Gemma3Config(
        text_config=sizes
        | {"vocab_size": len(tokenizer), "num_key_value_heads": 1, "head_dim": 8, "query_pre_attn_scalar": 8},
        vision_config=sizes | {"image_size": 8, "patch_size": 4},
        mm_tokens_per_image=4,
        image_token_index=tokenizer.image_token_id,
    )
    transformers.Gemma3ForConditionalGeneration(config).save_pretrained("gemma")
    Path("gemma/LICENSE").write_bytes(b"\xa9 Authors")
    Path("gemma/wandb_config.json").write_text("{}")


def encode_image(folder):
    from PIL import Image  # the environment of the quick tests lacks it

    processor = transformers.AutoProcessor.from_pretrained(folder)
    chat = [{"role": "user", "content": [{"type": "image", "image": Image.new("RGB", (9, 9))}]}]
    inputs = processor.apply_chat_template(chat, tokenize=True, return_dict=True, return_tensors="pt")
    assert processor.decode(inputs["input_ids"][0]).startswith("[system]Second<|im_end|>[user]")
    return inputs


@pytest.mark.slow_except("replaced")
@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("model", "system", "flags", "expected"),
    [
        pytest.param("first", "Second", [], "[system]Second<|im_end|>", id="replaced"),
        pytest.param("first.gguf", "", [], "[system]First<|im_end|>", id="inherited"),
        pytest.param("first.gguf", "", ["--no-trained-prompt"], "", id="declined"),
    ],
)
def test_exports_default_to_the_system_prompt_of_the_second_fine_tuning(model, system, flags, expected):
    tokenmill("export", "first", "first.gguf")
    tokenmill("run", "export", "--model", model, "--run-dir", "job", "--executor", "local")
    assert prompt_in("job/latest/export/model") == "[system]First<|im_end|>[user]Hi<|im_end|>"
    tune(model, system, *flags)
    for kind in ("folder", "adapter"):
        tokenmill("export", "run", kind, "--format", kind)
        assert prompt_in(kind) == f"{expected}[user]Hi<|im_end|>"
        if "First" not in expected:
            assert "First" not in Path(kind, "tokenizer_config.json").read_text()


def test_export_job_gets_prompt_defaults_and_exact_tokenizer():
    jobs = {"out": {"entry": "tokenmill.training.checkpointing.pretrained.run_export"}}
    draft = write_new_defaults(RecipeDraft(jobs=jobs, inputs={}, place="recipe"))
    assert draft.jobs["out"]["config"] == {"prompt_defaults": "template", "exact_tokenizer": True}


@pytest.mark.slow_except("False")
@pytest.mark.not_quick
@pytest.mark.parametrize("has_old_template", [False, True])
def test_fine_tuned_vision_language_model_is_exported_with_its_processor(has_old_template):
    publish_gemma()
    if has_old_template:
        Path("gemma/chat_template.json").write_text(json.dumps({"chat_template": TEMPLATE + "."}))
    tune("gemma#implementation=transformers", "Second")
    shutil.rmtree("gemma")
    assert ("keeps its own chat template" in tokenmill("export", "run", "out")) == has_old_template
    model = transformers.AutoModelForImageTextToText.from_pretrained("out")
    assert model(**encode_image("out")).logits.isfinite().all()
    assert Path("out/LICENSE").read_bytes() == b"\xa9 Authors"
    assert not Path("out/wandb_config.json").exists()


@pytest.mark.not_quick
def test_built_in_family_is_exported_with_its_image_encoder_unless_the_format_cannot_hold_it():
    publish_gemma()
    assert "encoders" not in tune("gemma", "Second")
    assert "warning" not in tokenmill("export", "run", "whole")
    model, info = transformers.AutoModelForImageTextToText.from_pretrained("whole", output_loading_info=True)
    assert not info["missing_keys"] | info["unexpected_keys"]
    assert model(**encode_image("whole")).logits.isfinite().all()
    assert "leaves out the vision encoder" in " ".join(
        tokenmill("export", "run", "out.gguf", "--dtype", "float32").split()
    )
    tokenmill("export", "run", "adapter", "--format", "adapter")
    encode_image("adapter")
