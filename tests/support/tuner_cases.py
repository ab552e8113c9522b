"""Every configuration of every autotuned kernel, in Triton's interpreter, which otherwise takes the first.

A program: it prints the configurations that the package declares, those that were launched, and rows as in
triton_cases.py. A new tuned kernel is among the declared ones at once, and needs a launch in ``compare_all``.
"""

import importlib
import json
import re
import sys
from pathlib import Path
from unittest import mock

import torch
import triton

import tokenmill
from tokenmill.kernels import jit

PACKAGE = Path(tokenmill.__file__).parent


def import_tuned_kernels():
    """Return name -> autotuner and all its configurations. None of their modules may be imported yet."""
    found = {}
    real = jit.tuned

    def tuned(configs, key):
        def decorate(kernel):
            tuner = real(configs, key)(kernel)
            found[f"{kernel.fn.__module__}.{kernel.fn.__name__}"] = tuner, configs
            return tuner

        return decorate

    num_written = 0
    with mock.patch.object(jit, "tuned", tuned):
        for path in PACKAGE.rglob("*.py"):
            if uses := re.findall(r"^@.*(tuned|autotune)\(", path.read_text(), re.MULTILINE):
                num_written += len(uses)
                importlib.import_module(".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts))
    assert len(found) == num_written
    return found


def compare_all(compare, label):
    """Use sizes at which even the largest blocks are whole, masked, and cut by the end."""
    from tokenmill.kernels import attention, grouped_mm
    from tokenmill.kernels.attention_masks import document_spans

    spans = document_spans(torch.arange(3).repeat_interleave(torch.tensor([20, 1, 379]))[None])
    capped = attention.ScoreOptions(soft_cap=1.5)
    ends = torch.tensor([0, 150, 151, 300], dtype=torch.int32)
    compare.gradients(
        f"{label}, after a prefix",
        [compare.draw(1, 2, 171, 16), compare.draw(1, 1, 300, 16), compare.draw(1, 1, 300, 16)],
        attention.attention_triton,
        attention.attention_reference,
    )
    with mock.patch.object(attention, "use_triton", return_value=True):
        compare.gradients(
            f"{label}, documents and soft cap",
            [compare.draw(1, 1, 400, 24) for _ in range(3)],
            lambda *inputs: attention.attention(*inputs, spans, capped),
            lambda *inputs: attention.attention_reference(*inputs, spans.mask(400), capped),
        )
    compare.gradients(
        f"{label}, experts",
        [compare.draw(300, 72), compare.draw(4, 136, 72)],
        lambda *inputs: grouped_mm.grouped_mm_triton(*inputs, ends),
        lambda *inputs: grouped_mm.grouped_mm_reference(*inputs, ends),
    )


def main():
    kernels = import_tuned_kernels()
    sys.path.insert(0, str(Path(__file__).parents[2]))
    importlib.import_module("tools.lib.triton_interpreter").speed_up()
    compare = importlib.import_module("triton_cases").Comparison("cpu", ["float32", "float16"])
    torch.use_deterministic_algorithms(True)  # what a kernel leaves unwritten is then NaN
    declared = [(name, index) for name, (_, configs) in kernels.items() for index in range(len(configs))]
    launched = set()
    for turn in sorted({index for _, index in declared}):
        for name, (tuner, configs) in kernels.items():
            index = min(turn, len(configs) - 1)
            blocks = {key: value for key, value in configs[index].items() if key.isupper()}
            tuner.configs = [triton.Config(blocks, pre_hook=lambda _, key=(name, index): launched.add(key))]
        compare_all(compare, f"configuration {turn}")
    print(json.dumps({"declared": sorted(declared), "launched": sorted(launched), "rows": compare.rows}))


if __name__ == "__main__":
    main()
