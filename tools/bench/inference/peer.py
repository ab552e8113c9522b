"""transformers' side of tools.bench.inference; runs with the peer's Python."""

import time
from importlib import import_module
from pathlib import Path

NUM_NEW = 64


def speed(model: str, threads: int, dtype: str) -> dict[str, float]:
    """Tokens per second of one text."""
    torch, transformers = map(import_module, ("torch", "transformers"))
    torch.set_num_threads(threads)
    path = Path(model)
    place, options = (str(path), {}) if path.is_dir() else (str(path.parent), {"gguf_file": path.name})
    loaded = transformers.AutoModelForCausalLM.from_pretrained(place, dtype=dtype, **options).eval()
    ids = torch.arange(100, 116)[None]
    loaded.generate(ids, do_sample=False, max_new_tokens=2)
    began = time.perf_counter()
    loaded.generate(ids, do_sample=False, min_new_tokens=NUM_NEW, max_new_tokens=NUM_NEW)
    return {"one text": NUM_NEW / (time.perf_counter() - began)}
