"""Outputs of a model in transformers; run by tools.compare.pretrained with the peer's Python.

PEER/bin/python tools/compare/pretrained/peer.py FOLDER    # job.json in it -> logits.npy, answers.json
"""

import json
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

np, torch, transformers = map(import_module, ("numpy", "torch", "transformers"))


def model_location(path: Path) -> tuple[str, dict[str, str]]:
    """Folder and options with which transformers finds a model."""
    return (str(path), {}) if path.is_dir() else (str(path.parent), {"gguf_file": path.name})


def greedy(model: Any, prompt: Sequence[int], new_tokens: int) -> list[int]:
    """The likeliest continuation, without a cache."""
    ids = list(prompt)
    for _ in range(new_tokens):
        ids.append(int(model(torch.tensor([ids])).logits[0, -1].argmax()))
    return ids[len(prompt) :]


def encode(tokenizer: Any, texts: Sequence[str]) -> list[list[int]]:
    """Ids without special tokens."""
    return [tokenizer.encode(text, add_special_tokens=False).ids for text in texts]


def text_ids(job: Mapping[str, Any], folder: str, options: Mapping[str, str]) -> dict[str, Any]:
    """Ids of texts; where the reader drops a rule on digits also those without it."""
    if not job["texts"]:
        return {"text_ids": [], "plain_ids": None}
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder, **options).backend_tokenizer
    tokenizer.encode_special_tokens = True  # as text, which is how tokenmill reads them in a document
    plain = encode(tokenizer, job["texts"])
    if job["rule"] != "smollm":
        return {"text_ids": plain, "plain_ids": None}
    rules = import_module("tokenizers.pre_tokenizers")
    parts = [rules.Digits(individual_digits=True), rules.ByteLevel(add_prefix_space=False)]
    tokenizer.pre_tokenizer = rules.Sequence(parts)
    return {"text_ids": encode(tokenizer, job["texts"]), "plain_ids": plain}


def main() -> int:
    """Answer a job."""
    here = Path(sys.argv[1])
    job = json.loads((here / "job.json").read_text())
    folder, options = model_location(Path(job["model"]))
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, **options).eval()
    if hasattr(model.config, "num_attention_heads"):
        model.set_attn_implementation("eager")
    with torch.no_grad():
        logits = model(torch.tensor(job["ids"])).logits
        texts = [greedy(model, prompt, job["new_tokens"]) for prompt in job["prompts"]]
    np.save(here / "logits.npy", logits.numpy())
    versions = f"transformers {transformers.__version__}, torch {torch.__version__}"
    answers = {"greedy": texts, "versions": versions, **text_ids(job, folder, options)}
    (here / "answers.json").write_text(json.dumps(answers))
    return 0


if __name__ == "__main__":
    sys.exit(main())
