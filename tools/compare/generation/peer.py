"""transformers' side of tools.compare.generation: FOLDER/job.json -> FOLDER/texts.json."""

import json
import sys
from importlib import import_module
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from tools.compare.pretrained.peer import model_location


def main() -> int:
    """Generate greedily, batching prompts of equal length so that nothing is padded."""
    torch, transformers = map(import_module, ("torch", "transformers"))
    folder = Path(sys.argv[1])
    job = json.loads((folder / "job.json").read_text())
    path, options = model_location(Path(job["model"]))
    model = transformers.AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32, **options).eval()
    model.generation_config.eos_token_id = None  # an end is a token like others here
    outputs: dict[int, list[int]] = {}
    for length in sorted(set(map(len, job["prompts"]))):
        indices = [number for number, ids in enumerate(job["prompts"]) if len(ids) == length]
        ids = torch.tensor([job["prompts"][number] for number in indices])
        greedy = {"do_sample": False, "max_new_tokens": job["num_new"]}
        texts = model.generate(ids, attention_mask=torch.ones_like(ids), **greedy)
        outputs.update(zip(indices, texts[:, length:].tolist(), strict=True))
    (folder / "texts.json").write_text(json.dumps([outputs[number] for number in range(len(outputs))]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
