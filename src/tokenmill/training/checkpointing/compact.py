"""Reduce the disk space that imported models take.

``importing`` uses two techniques from this module. Matrices that 16 bits represent exactly are stored in 16
bits, and files that another run has already imported become hard links. The checkpoint's index still says
float32, and ``Checkpoint.read`` returns float32, so every reader computes the same bits.
"""

from dataclasses import replace
from typing import Any

import torch

from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box, Checkpoint
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.quota.sharing import share_file

_ROWS_PER_SLICE = 1024


def write_compact_shard(folder_url: str, rank: int, boxes: dict[str, Box]) -> dict[str, Any]:
    """Like ``tensor_files.write_shard``, but store float32 matrices in 16 bits where that is lossless.

    The entries of ``boxes`` are replaced one by one, so that no second copy is held in memory.
    """
    narrowed = []
    for name, box in boxes.items():
        if box.values.dtype != torch.float32 or box.values.ndim < 2:
            continue
        for dtype in (torch.bfloat16, torch.float16):
            values = box.values.to(dtype)
            if _are_equal(values, box.values):
                boxes[name] = replace(box, values=values)
                narrowed.append(name)
                break
    entry = tensor_files.write_shard(folder_url, rank, boxes)
    for name in narrowed:
        entry["tensors"][name]["dtype"] = "float32"
    return entry


def _are_equal(narrow: torch.Tensor, wide: torch.Tensor) -> bool:
    """Return whether two matrices are equal, comparing in slices since an embedding may take gigabytes."""
    slices = zip(torch.split(narrow, _ROWS_PER_SLICE), torch.split(wide, _ROWS_PER_SLICE), strict=True)
    return all(torch.equal(narrow_rows.float(), wide_rows) for narrow_rows, wide_rows in slices)


def share_shards(task: Task, written: Checkpoint) -> None:
    """Replace weight files by hard links to identical files of other jobs.

    These jobs may belong to this run, or to another run in the same parent folder.
    """
    for name, url in written.files.items():
        sha256 = written.sha256_of(name)
        if not sha256:
            continue
        if linked_path := share_file(url, task.job_url, sha256):
            task.log.info("%s is shared with %s", name, linked_path)
