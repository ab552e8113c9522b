"""Recognize a partition's GPUs from SLURM's names for them, for the key ``hardware`` of a new site file.

SLURM knows only the GPU type and the node features that the administrators have chosen, such as
``nvidia_a100-sxm4-40gb``, or the type ``a100`` with the feature ``hbm40g``. ``site_probe`` calls this module.
"""

import re
from collections.abc import Iterable

from tokenmill.executors.references.named_files import load_hardware, named_files

_OTHER_VARIANTS = re.compile(r"pcie|nvl\b|\dg\.\d+gb")
"""Matches variants that have no hardware file: PCIe cards, and slices of a GPU (MIG)."""
_MEMORY_TOLERANCE = 0.05
"""The share by which a GPU's usable memory may differ from the gigabytes in its name."""


def list_matching_hardware(gpu_type: str, features: Iterable[str]) -> list[str]:
    """Return the hardware descriptions that fit a node's GPUs, the one with the least memory first.

    >>> list_matching_hardware("a100", []), list_matching_hardware("", ["A100", "hbm80g"])
    (['a100-40gb', 'a100-64gb', 'a100'], ['a100'])
    """
    labels = [label.lower() for label in (gpu_type, *features)]
    memory_by_name: dict[str, float] = {}
    for name in named_files("configs/hardware"):
        # The GPU type decides, if there is one. Both mi250 and mi250x name the MI250X.
        model = re.escape(name.partition("-")[0].removesuffix("x"))
        naming = [label for label in labels if re.search(rf"(?<![a-z0-9]){model}x?(?![a-z0-9])", label)]
        if name == "cpu" or not naming or (gpu_type and labels[0] not in naming):
            continue
        if any(_OTHER_VARIANTS.search(label) for label in naming):
            continue
        # Other features may give the memory of the host, so only those about GPUs are read.
        about_gpus = " ".join([*naming, *(label for label in labels if re.search("hbm|gpu|vram", label))])
        sizes = [int(number) for number in re.findall(r"(\d+)gb?(?![a-z])", about_gpus)]
        memory_bytes = load_hardware(name).memory_bytes
        if not sizes or any(abs(memory_bytes / 2**30 - size) <= _MEMORY_TOLERANCE * size for size in sizes):
            memory_by_name[name] = memory_bytes
    return sorted(memory_by_name, key=lambda name: (memory_by_name[name], name))
