"""Small models of every family, as transformers makes and reads them; run by tools.compare.pretrained.

PEER/bin/python families_peer.py FOLDER make    # job.json -> FOLDER/theirs/FAMILY/FORM, scores
PEER/bin/python families_peer.py FOLDER read    # FOLDER/exports/FAMILY -> scores, ids
"""

import copy
import json
import shutil
import sys
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

sys.modules["fla"] = None  # type: ignore[assignment]  # transformers would use its GPU kernels on a CPU
np, torch, transformers, safetensors = map(
    import_module, ("numpy", "torch", "transformers", "safetensors.torch")
)
ENDS = {"bos_token_id": None, "pad_token_id": None}


def scores(model: Any, job: Mapping[str, Any]) -> Any:
    """Scores of the job's ids, and the likeliest continuation of the first of them, as the model is loaded.

    ``eager`` are the scores with attention written out, which the model keeps from then on.
    """
    if getattr(model.config, "attn_logit_softcapping", None):  # the default attention ignores the cap
        model.set_attn_implementation("eager")
    text = job["ids"][0][: job["num_prompt"]]
    with torch.no_grad():
        logits = model(torch.tensor(job["ids"])).logits.numpy()
        for _ in range(job["num_new"]):
            text = [*text, int(model(torch.tensor([text])).logits[0, -1].argmax())]
        if hasattr(model.config, "num_attention_heads"):
            model.set_attn_implementation("eager")
        eager = model(torch.tensor(job["ids"])).logits.numpy()
    return {"logits": logits, "eager": eager, "greedy": np.array(text[job["num_prompt"] :])}


def exact_scores(model: Any, job: Mapping[str, Any]) -> Any:
    """Scores in float64 throughout, also where the model's code asks for float32."""
    softmax = torch.nn.functional.softmax
    model.set_experts_implementation("eager")
    with (
        patch.object(torch.Tensor, "float", torch.Tensor.double),
        patch.object(torch.nn.functional, "softmax", lambda x, dim=-1, dtype=None: softmax(x, dim=dim)),
        torch.no_grad(),
    ):
        return model.double()(torch.tensor(job["ids"])).logits.numpy()


def offset_in_qwen3_5(name: str) -> float:
    """Shift of a vector drawn around one to its usual size: norms add one, and time steps are small."""
    if name.endswith("norm.weight") and "linear_attn" not in name:
        return -1.0
    return -4.0 if name.endswith("dt_bias") else 0.0


def with_gradients(model: Any, job: Mapping[str, Any]) -> Any:
    """A copy of the model whose weights are the gradients of its mean loss on the job's ids."""
    model, ids = copy.deepcopy(model), torch.tensor(job["ids"])
    logits = model(ids[:, :-1], use_cache=False).logits
    torch.nn.functional.cross_entropy(logits.flatten(0, 1), ids[:, 1:].flatten()).backward()
    for parameter in model.parameters():
        parameter.data = parameter.grad
    return model


def randomize(model: Any) -> None:
    """Draw all weights, since the zeros and ones of an initialization would hide a mistake."""
    for parameter_name, parameter in model.named_parameters():
        is_vector = parameter_name.endswith(("bias", "norm.weight", "norm_f.weight", ".D"))
        draw = torch.nn.init.uniform_ if is_vector else torch.nn.init.normal_
        draw(parameter, *((0.5, 1.5) if is_vector else (0.0, 0.1)))
        if model.config.model_type.startswith("qwen3_5"):
            parameter.data += offset_in_qwen3_5(parameter_name)
    for buffer_name, buffer in model.named_buffers():
        if buffer_name.endswith("correction_bias"):
            torch.nn.init.uniform_(buffer, -0.1, 0.1)
        elif buffer_name.endswith("layer_scalar"):
            torch.nn.init.uniform_(buffer, 0.5, 1.5)


def make(folder: Path, job: Mapping[str, Any]) -> None:
    """Write a model of every family in every form."""
    for name, (architecture, options) in job["families"].items():
        torch.manual_seed(sum(name.encode()))
        config_class: Any = getattr(transformers, f"{architecture}Config", None)
        config_class = getattr(transformers, f"{architecture}TextConfig", config_class)
        config = config_class(**{**ENDS, "eos_token_id": job["end_id"], **options})
        model = transformers.AutoModelForCausalLM.from_config(config).eval()
        randomize(model)
        directory = folder / "theirs" / name
        model.save_pretrained(directory / "safetensors")
        model.save_pretrained(directory / "divided", max_shard_size="30KB")
        (directory / "pytorch").mkdir()
        shutil.copy(directory / "safetensors" / "config.json", directory / "pytorch")
        kept = safetensors.load_file(directory / "safetensors" / "model.safetensors")
        torch.save(kept, directory / "pytorch" / "pytorch_model.bin")
        for form in directory.iterdir():
            for file in (folder / "tokenizer").iterdir():
                shutil.copy(file, form)
        found = scores(model, job)
        with_gradients(model, job).save_pretrained(directory / "gradients")
        np.savez(directory / "scores.npz", **found, exact=exact_scores(model, job))


def read(folder: Path, job: Mapping[str, Any]) -> None:
    """Load the exports as a user of transformers would."""
    results = {}
    for name in job["families"]:
        if name.partition("-")[0] not in transformers.CONFIG_MAPPING:  # a later family
            continue
        path = folder / "exports" / name
        model = transformers.AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32).eval()
        tokenizer = transformers.AutoTokenizer.from_pretrained(path)
        np.savez(folder / f"{name}.npz", **scores(model, job))
        ends = [model.generation_config.eos_token_id, model.config.eos_token_id, tokenizer.eos_token_id]
        results[name] = {"ids": [tokenizer(text)["input_ids"] for text in job["texts"]], "ends": ends}
    (folder / "read.json").write_text(json.dumps(results))


def main() -> int:
    """Make models, or read exports."""
    folder = Path(sys.argv[1])
    job = json.loads((folder / "job.json").read_text())
    {"make": make, "read": read}[sys.argv[2]](folder, job)
    print(f"transformers {transformers.__version__}, torch {torch.__version__}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
