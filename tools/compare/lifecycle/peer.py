"""transformers, PEFT, bitsandbytes and GPTQModel as judges; run by tools.compare.lifecycle.

Reads one request a line, ``[FUNCTION, OPTIONS]`` in JSON, and answers each with a line: ``{"value": …}`` or
``{"error": …}``. Scores are passed as files of NumPy.
"""

import json
import os
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module, metadata
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from tools.compare.pretrained.families_peer import np, randomize, torch, transformers

MAX_PARAMETERS = 20_000_000


def versions(packages: Sequence[str]) -> dict[str, str]:
    """Return the version of each package that is installed."""
    found = {}
    for name in packages:
        try:
            found[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            continue
    return found


def make(case: Mapping[str, Any], dtype: str, end_id: int, folder: str) -> None:
    """Write a random model as its makers would publish it."""
    torch.manual_seed(sum(case["name"].encode()))
    pad_id = end_id if case["wrapper"] else None  # Gemma 4 puts it in the place of images
    ends = {"bos_token_id": None, "pad_token_id": pad_id, "eos_token_id": end_id}
    config = transformers.AutoConfig.for_model(case["model_type"], **ends, **case["options"])
    auto_class = transformers.AutoModelForCausalLM
    if case["wrapper"]:
        config = transformers.AutoConfig.for_model(
            case["wrapper"],
            text_config=config,
            tie_word_embeddings=getattr(config, "tie_word_embeddings", False),
            **case["encoders"],
        )
        auto_class = transformers.AutoModelForImageTextToText
    with torch.device("meta"):
        if (size := auto_class.from_config(config).num_parameters()) > MAX_PARAMETERS:
            raise ValueError(f"the model has {size:,} parameters")
    model = auto_class.from_config(config)
    randomize(model)
    for module in model.modules():
        # These add one to their weights, and larger weights amplify the rounding of bfloat16.
        if type(module).__name__ in ("Gemma2RMSNorm", "Gemma3RMSNorm"):
            module.weight.data -= 1
    model.to(getattr(torch, dtype)).save_pretrained(folder)


def _load(folder: str) -> Any:
    """Load a folder by the class that its config names; a tensor that is missing or unused is an error."""
    config = json.loads(Path(folder, "config.json").read_text())
    options = {"dtype": "auto", "device_map": "cpu"} if "quantization_config" in config else {}
    model, info = getattr(transformers, config["architectures"][0]).from_pretrained(
        folder,
        **{"dtype": torch.float32, **options},
        attn_implementation="eager",  # the default ignores the cap of Gemma's attention scores
        output_loading_info=True,
    )
    if faults := {key: sorted(map(str, names))[:3] for key, names in info.items() if names}:
        raise ValueError(f"tensors do not fit the class: {faults}")
    for module in model.modules():
        # This kernel of bitsandbytes, which only some CPUs get, fails unless a matrix has 32 n rows.
        if getattr(module, "support_avx512bf16_for_cpu", False) and module.out_features % 32:
            module.support_avx512bf16_for_cpu = False
    return model


def score(folders: Sequence[str], adapter: str, sequences: Sequence[Sequence[int]], path: str) -> None:
    """Save the log-probabilities [tokens, vocabulary] of sequences, under the folders' mean weights."""
    model, *others = map(_load, folders)
    if others:
        states = [each.state_dict() for each in (model, *others)]
        model.load_state_dict({name: sum(each[name] for each in states) / len(states) for name in states[0]})
    if adapter and Path(adapter, "new_tokens.json").exists():  # as the manual says
        num_ids = len(transformers.AutoTokenizer.from_pretrained(adapter))
        if num_ids > model.get_input_embeddings().num_embeddings:
            model.resize_token_embeddings(num_ids)
    if adapter:
        model = import_module("peft").PeftModel.from_pretrained(model, adapter)
    model.eval()
    with torch.no_grad():
        logits = [model(input_ids=torch.tensor([ids]), use_cache=False).logits[0] for ids in sequences]
    np.savez(path, *(each.float().log_softmax(-1).numpy() for each in logits))


def describe(folder: str, text: str) -> dict[str, Any]:
    """Return what a user of a folder gets beside its weights."""
    config = transformers.AutoConfig.from_pretrained(folder).get_text_config()
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    messages = [{"role": "user", "content": text}]
    return {
        "family": {"qwen2_5_vl_text": "qwen2", "qwen3_vl_text": "qwen3"}.get(
            config.model_type, config.model_type
        ),
        "context length": getattr(config, "max_position_embeddings", None),
        "end token": [config.eos_token_id, tokenizer.eos_token_id],
        "ids of a text": tokenizer(text, add_special_tokens=False)["input_ids"],
        "chat template": tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True),
    }


def describe_tokens(folder: str, text: str) -> list[int]:
    """Return the ids of a text under a folder's tokenizer."""
    return list(transformers.AutoTokenizer.from_pretrained(folder).encode(text, add_special_tokens=False))


def main() -> int:
    """Answer requests until the input ends."""
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # the libraries print
    torch.set_num_threads(1)
    transformers.logging.disable_progress_bar()
    functions: list[Callable[..., Any]] = [versions, make, score, describe, describe_tokens]
    by_name = {function.__name__: function for function in functions}
    for line in sys.stdin:
        name, options = json.loads(line)
        try:
            answer = {"value": by_name[name](**options)}
        except Exception as error:  # whatever a judge raises is its verdict
            traceback.print_exc()
            answer = {"error": " ".join(f"{type(error).__name__}: {error}".split())[:500]}
        print(json.dumps(answer), file=answers, flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
