"""Load an export of every built-in family with the code in vLLM's wheel, with and without MTP layers.

    pip download --no-deps vllm==0.36.0
    python -m tools.compare.vllm_loader vllm-0.36.0-*.whl --work FOLDER

It needs no GPU. The wheel is unpacked as for ``tools.compare.vllm_protocol``. vLLM's own model classes and
weight loader then read each export (peer.py), which checks the names and the shapes of the tensors. No model
is run. As a control, vLLM must refuse an export whose MTP layers are among the listed tensors.
"""

import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import torch
import transformers
from tools.compare.pretrained.families import FAMILIES, options_of
from tools.compare.vllm_protocol.__main__ import install
from tools.lib.program import exit_on_sigterm, new_parser, new_row, report, work_folder

from tokenmill.models.huggingface.convert import hf_files
from tokenmill.models.huggingface.families import read_config
from tokenmill.models.huggingface.weight_files import INDEX_NAME
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig

PEER = Path(__file__).with_name("peer.py")
DEPTHS = (0, 1, 2)


def read_sizes(family: str) -> TransformerConfig:
    """Return the config of a small model of a family."""
    config = transformers.AutoConfig.for_model(family.partition("-")[0], **options_of(family))
    return read_config(config.to_dict(), where=family)[0]


def write_export(folder: Path, sizes: TransformerConfig) -> None:
    """Export a model whose weights are zero."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    weights = {name: torch.zeros_like(value) for name, value in Transformer(sizes).state_dict().items()}
    for name, data in hf_files(sizes, weights.__getitem__, seq_len=256, dtype=torch.bfloat16):
        (folder / name).write_bytes(data)


def write_exports(work: Path, families: Sequence[str]) -> Iterator[tuple[str, Path]]:
    """Export each family with each number of MTP layers, and yield a label and the folder."""
    for family in families:
        sizes = read_sizes(family)
        for depth in DEPTHS if sizes.mamba is None else (0,):  # MTP needs attention
            folder = work / f"{family}-{depth}"
            write_export(folder, replace(sizes, num_mtp_layers=depth))
            yield f"{family}, MTP depth {depth}", folder


def main() -> int:
    """Run, print the rows and the JSON document; returns the exit code."""
    families = list(FAMILIES)
    parser = new_parser(__doc__)
    parser.add_argument("wheel", type=Path, help="a wheel of vLLM")
    parser.add_argument("--work", type=Path, help="a folder, which is kept (default: a temporary one)")
    parser.add_argument("--families", nargs="+", choices=families, default=families, metavar="NAME")
    options = parser.parse_args()
    exit_on_sigterm()
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    with work_folder(options.work) as work:
        command = shlex.split(install(options.wheel, work, PEER))
        exports = dict(write_exports(work / "exports", options.families))
        control = work / "exports" / "control"
        write_export(control, replace(read_sizes("qwen3"), num_mtp_layers=1))
        (control / INDEX_NAME).unlink()  # vLLM now reads all safetensors files
        results = work / "results.json"
        with (work / "peer.log").open("w") as log:
            folders = [*exports.values(), control]
            subprocess.run([*command, results, *folders], stdout=log, stderr=log, check=True)
        errors = json.loads(results.read_text())
        rows = []
        for label, folder in exports.items():
            error = errors[str(folder)]
            rows.append(new_row(f"{label}: {error[:200] or 'loads'}", int(not error), "", at_least=1))
        is_refused = "no module or parameter named" in errors[str(control)]
        rows.append(new_row("qwen3 with its MTP layers listed is refused", int(is_refused), "", at_least=1))
        return report("vllm_loader", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
