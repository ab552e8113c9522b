"""Check that the frozen losses match TRL's, and that adapters can be exchanged with PEFT.

    python -m venv PEER && PEER/bin/pip install trl==1.20.0 peft bitsandbytes
    pip install --no-deps --target OLDER trl==1.12.0      # the last release with PPO
    python -m tools.compare.alignment --peer PEER/bin/python --older OLDER

The tests compare our losses with tests/alignment/trl_numbers.json; --freeze rewrites that file.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import transformers
from tools.compare.pretrained.families import FAMILIES, options_of
from tools.lib.alignment_jobs import Files, files, run_job, small_inputs, write_model
from tools.lib.program import ROOT, new_parser, new_row, report, work_folder

from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.huggingface.families import read_config
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig

sys.modules["fla"] = None  # type: ignore[assignment]  # transformers would use its GPU kernels on a CPU

HERE = Path(__file__).resolve().parent
FROZEN = ROOT / "tests/alignment/trl_numbers.json"
CASES = ("llama", "llama nf4", "qwen2", "qwen3", "gemma2", "phi3", "phi3 nf4", "phi3 some", "glm4")
"""Family; with NF4, or with adapters on some layers alone."""


def train_adapter(folder: Path, conversations: dict[str, Files]) -> tuple[dict[str, Files], Files]:
    """Write a model for the peer and train an adapter; returns the model, and the same with the adapter."""
    family = folder.name.split()[0]
    options = options_of(family) | {"hidden_size": 64, "intermediate_size": 128}  # whole blocks of NF4
    theirs = getattr(transformers, f"{FAMILIES[family][0]}Config")(**options)
    model = write_model(folder, read_config(theirs.to_dict(), where=family)[0])
    exported = run_job(
        "tokenmill.training.checkpointing.pretrained.run_export",
        {"dtype": "float32"},
        folder / "export",
        **model,
    )
    lora = {"rank": 4, "alpha": 8, "layers": ["query", "value"] if "some" in folder.name else []}
    config = {
        "lora": lora,
        "nf4": "nf4" in folder.name,
        "num_steps": 3,
        "batch_size": 4,
        "learning_rate": 0.01,
    }
    trained = run_job("sft", config, folder / "sft", **conversations | model)
    for name, pieces in (("base", exported["model"]), ("ours", trained["adapter"])):
        (folder / name).symlink_to(Path(pieces[0].url).parent)
    return model, trained["checkpoint"]


def adapter_rows(folder: Path, model: dict[str, Files], trained: Files) -> Iterator[dict[str, Any]]:
    """Differences of logits, both ways."""
    entry, config = "tokenmill.alignment.adapters.run_merge", {"nf4": "nf4" in folder.name}
    merged = run_job(entry, config, folder / "merge", adapter=files(folder / "theirs"), **model)["checkpoint"]
    peer = torch.load(folder / "logits.pt")
    for name, what, pieces in (
        ("ours", "our adapter in PEFT", trained),
        ("theirs", "PEFT's adapter here", merged),
    ):
        source = open_pieces(pieces)
        own = Transformer.from_tensors(TransformerConfig(**source.state.model), source.tensors())
        logits = own.logits(own(torch.arange(3, 35)[None])).detach()
        assert (peer[name] - peer["plain"]).abs().max() > 0.01, "the adapter changes nothing"
        yield new_row(
            f"{folder.name}, {what}", float((logits - peer[name]).abs().max()), "logits", at_most=1e-5
        )


def is_close(frozen: Any, fresh: Any) -> bool:
    """Compare to 1e-7: TRL computes ORPO in float32, whose last bit depends on the processor."""
    if frozen == fresh:  # also texts
        return True
    try:
        torch.testing.assert_close(frozen, fresh, rtol=0, atol=1e-7)
    except (AssertionError, TypeError):
        return False
    return True


def main() -> int:
    """Compare; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--peer", required=True, help="Python with trl, peft and bitsandbytes")
    parser.add_argument("--older", required=True, help="folder with TRL 1.12")
    parser.add_argument("--freeze", action="store_true", help="replace the frozen numbers")
    options = parser.parse_args()
    with work_folder() as work:
        conversations = small_inputs(work)["conversations"]
        trained = {case: train_adapter(work / case, conversations) for case in CASES}
        subprocess.run([options.peer, HERE / "peer.py", work, options.older], check=True)
        if options.freeze:
            shutil.copy(work / FROZEN.name, FROZEN)
        frozen, fresh = (json.loads(path.read_text()) for path in (FROZEN, work / FROZEN.name))
        changed = sum(not is_close(frozen.get(case), values) for case, values in fresh.items())
        rows = [new_row("frozen numbers that differ from TRL's", changed, "cases", at_most=0)]
        rows += [each for case in CASES for each in adapter_rows(work / case, *trained[case])]
    return report("compare_alignment", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
