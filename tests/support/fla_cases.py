"""fla-core's scans against the recurrence in float64, document by document; prints deviations as JSON.

It runs in Triton's interpreter, which only a fresh process can choose.
"""

import itertools
import json
import sys
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

import torch
from tools.lib.triton_interpreter import allow_libraries, speed_up

from tokenmill.kernels import gated_delta, ssd
from tokenmill.kernels.libraries.checks import LibraryCheck, measure_deviation

LENGTH = 150
STARTS = {"whole": ([], []), "documents": ([5, 6, 7, 64, 149], [0, 100])}
"""First positions of documents in each of two sequences."""


def delta(function, query, key, value, rate, beta, *others):
    return function(query, key, value, -0.05 * rate.sigmoid(), beta.sigmoid(), *others)


def mamba(function, x, dt, b, c, a, *others):
    return function(x, 0.05 * dt.sigmoid(), -a.exp(), b, c, *others)


def build_check(call, kernel, recurrence, shapes, starts):
    resets = torch.tensor([[place in own for place in range(LENGTH)] for own in starts])

    def by_document(*inputs):
        *parts, initial = (each.double() for each in inputs)
        outputs, finals = [], []
        for row, own in enumerate(starts):
            for first, end in itertools.pairwise(sorted({0, *own, LENGTH})):
                pieces = (each[row, None, first:end] if each.dim() > 1 else each for each in parts)
                output, final = call(recurrence, *pieces, None if first in own else initial[row, None])
                outputs.append(output[0])
            finals.append(final)
        return torch.cat(outputs).unflatten(0, (-1, LENGTH)), torch.cat(finals)

    return LibraryCheck(
        name="",
        kernel=lambda *inputs: call(kernel, *inputs, resets if resets.any() else None),
        reference=by_document,
        shapes=shapes,
    )


def main():
    speed_up()
    allow_libraries()
    keys, values, heads = (2, LENGTH, 2, 16), (2, LENGTH, 4, 24), (2, LENGTH, 4)
    checks = {}
    for name, starts in STARTS.items():
        functions = delta, gated_delta.gated_delta_fla, gated_delta.gated_delta_reference
        shapes = [keys, keys, values, heads, heads, (2, 4, 16, 24)]
        checks[f"Gated DeltaNet, {name}"] = build_check(*functions, shapes, starts)
        shapes = [values, heads, keys, keys, (4,), (2, 4, 24, 16)]
        checks[f"Mamba-2, {name}"] = build_check(mamba, ssd.ssd_fla, ssd.ssd_reference, shapes, starts)
    cpu = torch.device("cpu")
    found = {
        name: measure_deviation(replace(each, dtype=torch.float32), cpu) for name, each in checks.items()
    }
    print(json.dumps(found))


if __name__ == "__main__":
    main()
