"""CPU time of rank 0 for the index of a checkpoint: the 70B with AdamW's state on 512 ranks, FSDP with TP.

No tensor is made. Each rank's marker lists the boxes that it would write; rank 0 writes its own marker,
reads them all and writes the index, as in a save.

Results:

The program lists the 1.2 million boxes of a 70B with AdamW's state on 512 ranks (FSDP 128, TP 4). On a 2.0
GHz Xeon core, rank 0 needs 3.6 CPU seconds to collect them and write the index of 97 MB. Reading the index
takes 1.3 s.
"""

import gc
import sys
import time
from dataclasses import replace
from typing import Any

from tools.lib.program import machine, new_parser, new_row, peak_bytes, report, work_folder

from tokenmill.checkpoint import State, write_index
from tokenmill.checkpoint_index import INDEX_NAME, read_index
from tokenmill.models.parameter_shapes import block_pieces, end_pieces
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.parts import divide
from tokenmill.training.checkpointing.saving import ShardMarkers

MAX_SAVE_SECONDS = 10.0
"""A small part of the notice that a job gets before its time limit."""
DTYPES = {"model": "bfloat16"} | {f"optimizer.{kind}": "float32" for kind in ("first", "second", "master")}
GC_THRESHOLDS = (10_000, 10, 2**30)
"""Those of a rank on a GPU, which starts no full collection during a save."""
Shapes = dict[str, tuple[int, ...]]


def list_shapes(model: TransformerConfig, tp: int) -> Shapes:
    """Return the shape of each parameter on a tensor parallel rank."""
    shapes = {
        piece.name: piece.shape for piece in end_pieces(model, tp=tp, has_embedding=True, has_head=True)
    }
    for layer in range(model.num_layers):
        pieces = block_pieces(model, layer, tp=tp, ep=1)
        shapes |= {f"layers.{layer}.{piece.name}": piece.shape for piece in pieces}
    return shapes


def describe_shard(whole: Shapes, local: Shapes, rank: int, *, dp: int, tp: int) -> dict[str, Any]:
    """Return what ``write_shard`` returns on a rank."""
    dp_rank, tp_rank = divmod(rank, tp)
    file = f"shard-{rank:05d}.safetensors"
    tensors = {}
    for name, shape in local.items():
        if shape == whole[name] and tp_rank:  # the first tensor parallel rank owns the norms
            continue
        offset = [
            0 if size == full else tp_rank * size for size, full in zip(shape, whole[name], strict=True)
        ]
        start, end = divide(shape[0], dp, dp_rank)
        box = {"offset": [offset[0] + start, *offset[1:]], "shape": [end - start, *shape[1:]], "file": file}
        for prefix, dtype in DTYPES.items():
            tensors[f"{prefix}.{name}"] = {"dtype": dtype, "shape": list(whole[name]), "box": box}
    return {"file": file, "sha256": "0" * 64, "tensors": tensors}


def main() -> int:
    """Write the markers of the other ranks, then measure rank 0."""
    parser = new_parser(__doc__)
    parser.add_argument("--layers", type=int, default=80)
    parser.add_argument("--dp", type=int, default=128, help="ranks that shard the parameters")
    parser.add_argument("--tp", type=int, default=4)
    options = parser.parse_args()
    print(machine())
    gc.set_threshold(*GC_THRESHOLDS)
    model = replace(preset("llama-70b", 128_256), num_layers=options.layers)
    whole = list_shapes(model, 1)
    local = list_shapes(model, options.tp)
    world_size = options.dp * options.tp
    with work_folder() as folder:
        markers = ShardMarkers(str(folder), 1, world_size)
        for rank in range(1, world_size):
            markers.put(rank, describe_shard(whole, local, rank, dp=options.dp, tp=options.tp))
        started = time.process_time()
        markers.put(0, describe_shard(whole, local, 0, dp=options.dp, tp=options.tp))
        shards = markers.collect(timeout_seconds=1)
        collected = time.process_time()
        write_index(str(folder), State(step=1, consumed_tokens=1, model={}, extra={}), shards)
        del shards  # freeing them is part of a save
        written = time.process_time()
        save_bytes = peak_bytes()
        tensors = read_index(str(folder / INDEX_NAME))["tensors"]
        read = time.process_time()
        rows = [
            new_row("boxes", sum(len(entry["boxes"]) for entry in tensors.values()), ""),
            new_row("size of the index", (folder / INDEX_NAME).stat().st_size / 1e6, "MB", 1),
            new_row("markers", collected - started, "CPU s", 2),
            new_row("write_index", written - collected, "CPU s", 2),
            new_row("rank 0 at a save", written - started, "CPU s", 2, at_most=MAX_SAVE_SECONDS),
            new_row("peak memory of the save, with torch", save_bytes / 1e6, "MB", 0),
            new_row("read_index", read - written, "CPU s", 2),
        ]
    return report("checkpoint_index", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
