"""Write the model card of an exported adapter, which shows how to load the adapter with PEFT.

``adapter_export`` calls this module when it exports or uploads an adapter.
"""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import PurePath
from typing import Any

from tokenmill import storage
from tokenmill.alignment.adapters import CONFIG_NAME, WEIGHTS_NAME
from tokenmill.alignment.new_tokens import TOKENS_NAME
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.reporting.markdown import escape_markdown
from tokenmill.tokens.special import parse_companion
from tokenmill.training.checkpointing import model_card

_BASE_KEY = "base_model_name_or_path"
_CUSTOM_BLOCKS = b'"base_model.model.layers.'
"""Prefix of the tensor names in the adapter of a custom module.

A model of transformers has another prefix, because a decoder module wraps its blocks.
"""
_QLORA = """

The adapter was trained by QLoRA, on weights that were rounded to NF4. To get the trained model, load the base
with `quantization_config=BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")`, or merge the
adapter with `tokenmill run merge-adapter`."""
_QLORA_EXPERTS = """

The adapter was trained by QLoRA, on weights that were rounded to NF4. bitsandbytes does not round the routed
experts, so merge the adapter with `tokenmill run merge-adapter` to get the trained model."""
_RESIZE = """\
if len(tokenizer) > model.get_input_embeddings().num_embeddings:  # the adapter has new tokens
    model.resize_token_embeddings(len(tokenizer))
"""


def build_card(
    files: Mapping[str, bytes],
    where: str,
    tuning: Mapping[str, Any] | None = None,
    *,
    is_upload: bool = False,
    has_defaults: bool = False,
) -> bytes:
    """Return the ``README.md`` for an adapter.

    Args:
        files: the contents of the adapter's files, by file name.
        where: the adapter's location, for error messages.
        tuning: the record of the model's fine-tuning history.
        is_upload: leave the paths of local folders out of the card.
        has_defaults: the chat template applies the system prompt and options used in training.

    Raises:
        FormatError: the adapter is damaged.
    """
    # Name the base model. An upload must not reveal a local path.
    options = parse_companion(CONFIG_NAME, files[CONFIG_NAME], where)
    name = str(options.get(_BASE_KEY) or "")
    base = "" if is_upload and PurePath(name).is_absolute() else name
    arguments = json.dumps(base or "BASE_MODEL", ensure_ascii=False)
    if revision := options.get("revision"):
        arguments += f", revision={json.dumps(revision)}"

    # Write the example code that loads the adapter.
    loader = "AutoModelForImageTextToText" if _is_multimodal(files[WEIGHTS_NAME]) else "AutoModelForCausalLM"
    subject = f"`{base}`" if base else "BASE_MODEL, a Hugging Face folder of the model that it was trained on"
    resize = _RESIZE if TOKENS_NAME in files else ""
    usage = f"""```python
from peft import PeftModel
from transformers import {loader}, AutoTokenizer

tokenizer = AutoTokenizer.from_pretrained("{model_card.PLACE}")
model = {loader}.from_pretrained({arguments})
{resize}model = PeftModel.from_pretrained(model, "{model_card.PLACE}")
```"""
    if _CUSTOM_BLOCKS in _read_header(files[WEIGHTS_NAME]):
        subject = "a custom module, which transformers cannot load"
        usage = "Merge it into the checkpoint that it was trained on: `tokenmill recipes merge-adapter`."

    # Describe the base model, which may itself be fine-tuned or merged.
    history = Tuning.from_record(tuning, where)
    summary = f"A LoRA adapter for {subject}."
    metadata: dict[str, Any] = {"library_name": "peft", "tags": ["lora"]}
    if history.before_adapter().stages or history.merge_of:
        base_description = escape_markdown(history.without_private().before_adapter().describe())
        summary += f" That is {base_description}, which the adapter does not include."
        metadata["base_model"] = None  # or the Hub would offer it as an adapter of the published model
    else:
        history = replace(history, base_name=name, base_revision=str(revision or ""))
    if history.nf4_dtype:
        usage += _QLORA_EXPERTS if options.get("target_parameters") else _QLORA
    usage += model_card.describe_prompt(history, has_defaults=has_defaults)
    return model_card.build_card(summary, usage, metadata, history)


def drop_local_base(config: bytes, where: str) -> bytes:
    """Return an adapter's config for an upload, without the base model's name if that is a local path."""
    options = parse_companion(CONFIG_NAME, config, where)
    if not PurePath(str(options.get(_BASE_KEY) or "")).is_absolute():
        return config
    return storage.dump_json({**options, _BASE_KEY: None}, indent=2)


def _is_multimodal(weights: bytes) -> bool:
    """Return whether the header of a safetensors file names the decoder of a multimodal model."""
    return b".language_model." in _read_header(weights)


def _read_header(weights: bytes) -> bytes:
    """Return the JSON header of a safetensors file, whose first 8 bytes give the header's length."""
    return weights[8 : 8 + int.from_bytes(weights[:8], "little")]
