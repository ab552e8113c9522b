"""Compare generated texts with transformers': alone, in a batch, and split across ranks.

    python -m tools.compare.generation SmolLM2-135M-Instruct.Q4_1.gguf --peer PEER/bin/python

Greedy continuations of the beginnings of paragraphs in docs/, in float32. Then sampled ones with a seed,
alone and under continuous batching. Two tokens may tie up to rounding: where texts differ, the difference of
the logits is shown.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import torch
from tools.compare.generation.own import Texts, alone, by_gang, together
from tools.lib import ranks
from tools.lib.manual_pages import list_written_pages
from tools.lib.program import ROOT, Row, new_parser, new_row, report, work_folder

from tokenmill.checkpoint import Box, State, write_index, write_shard
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.loading import LoadedModel, load_model
from tokenmill.parallel.mesh import Mesh

HERE = Path(__file__).resolve().parent
LENGTHS = (5, 9, 17, 33)
"""Tokens of the prompts."""


def prompts_of(loaded: LoadedModel, count: int) -> Texts:
    """Beginnings of paragraphs, of a few lengths."""
    pages = list_written_pages(ROOT / "docs")
    parts = [part for page in pages for part in page.read_text(encoding="utf-8").split("\n\n")]
    encoded = [ids for part in parts if len(ids := loaded.tokenizer.encode(part)) >= LENGTHS[-1]]
    return [ids[: LENGTHS[number % len(LENGTHS)]] for number, ids in enumerate(encoded[:count])]


def of_ranks(engine: Engine, folder: Path, mesh: Mesh, prompts: Texts, num_new: int) -> Texts:
    """Texts of ranks that divide layers or heads."""
    if not folder.exists():
        folder.mkdir()
        boxes = {f"model.{name}": Box.whole(value) for name, value in engine.model.state_dict().items()}
        extra = {"config": {"seq_len": engine.seq_len}}
        state = State(step=1, consumed_tokens=1, model=vars(engine.model.config), extra=extra)
        write_index(str(folder), state, [write_shard(str(folder), 0, boxes)])
    ranks.SECONDS = 3600.0
    pool = ranks.Ranks(mesh.world_size)
    try:
        results = ranks.succeeded(pool.run(by_gang, str(folder), prompts, num_new, mesh=mesh))
    finally:
        pool.close()
    assert all(texts == results[0] for texts in results), "ranks answer differently"
    first: Texts = results[0]
    return first


def of_peer(peer: str, model: str, prompts: Texts, num_new: int, folder: Path) -> Texts:
    """Texts of transformers."""
    (folder / "job.json").write_text(json.dumps({"model": model, "prompts": prompts, "num_new": num_new}))
    subprocess.run([peer, str(HERE / "peer.py"), str(folder)], check=True)
    result: Texts = json.loads((folder / "texts.json").read_text())
    return result


@torch.inference_mode()
def gap(engine: Engine, prompt: Sequence[int], one: Sequence[int], other: Sequence[int]) -> float:
    """Difference of the model's logits at the first token where two texts differ."""
    index = next(index for index, pair in enumerate(zip(one, other, strict=True)) if pair[0] != pair[1])
    states = engine.model(torch.tensor([[*prompt, *one[:index]]]))
    scores = engine.model.logits(states[0, -1])
    return abs(float(scores[one[index]] - scores[other[index]]))


def main() -> int:
    """Compare, print a table and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("model", help="a GGUF file or a Hugging Face folder")
    parser.add_argument("--peer", required=True, help="Python of an environment with transformers")
    parser.add_argument("--prompts", type=int, default=200, help="number of prompts (%(default)s)")
    parser.add_argument("--new-tokens", type=int, default=16, help="of each text (%(default)s)")
    options = parser.parse_args()
    loaded, num_new = load_model(options.model, EngineConfig()), options.new_tokens
    engine, prompts = loaded.engine, prompts_of(loaded, options.prompts)
    greedy, sampled = SamplingConfig(), SamplingConfig(temperature=1.0, top_p=0.95, seed=7)
    rows: list[Row] = []

    def compare(name: str, ours: Texts, theirs: Texts) -> None:
        wrong = [each for each in zip(prompts, ours, theirs, strict=False) if each[1] != each[2]]
        gaps = [gap(engine, *each) for each in wrong]
        print(f"{name}: {len(wrong)} of {len(ours)} differ {[f'{each:.1g}' for each in gaps]}", flush=True)
        rows.append(new_row(name, len(wrong), f"of {len(ours)}", at_most=0))

    with work_folder() as folder:
        theirs = of_peer(options.peer, options.model, prompts, num_new, folder)
        works: dict[str, Callable[[], Texts]] = {
            "likeliest texts, alone": partial(alone, engine, prompts, num_new, greedy),
            "likeliest texts, among others": partial(together, engine, prompts, num_new, greedy),
        }
        for label, mesh in (("tp 2", Mesh(tp=2)), ("pp 2", Mesh(pp=2))):
            divided = partial(of_ranks, engine, folder / "model", mesh, prompts, num_new)
            works[f"likeliest texts, {label}"] = divided
        for name, work in works.items():
            compare(name, work(), theirs)
    some = prompts[: len(prompts) // 4]
    several = together(engine, prompts, num_new, sampled)[: len(some)]
    compare("drawn texts, alone and among others", alone(engine, some, num_new, sampled), several)
    return report("compare_generation", rows)


if __name__ == "__main__":
    sys.exit(main())
