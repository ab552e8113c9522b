"""Write documents of ids with the code of Megatron-LM, datatrove and dolma: ``python FILE FOLDER``.

The folder has ``documents.json``, and gets ``tokens.bin``, ``tokens.ds`` and ``tokens.npy``.
"""

import importlib
import importlib.util
import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import torch


def import_alone(name: str) -> Any:
    """Import a module without its packages' ``__init__``, which import all of their dependencies."""
    parts = name.split(".")
    for end in range(1, len(parts)):
        package = ".".join(parts[:end])
        if (spec := importlib.util.find_spec(package)) is None:
            sys.exit(f"{package} is not installed; see python -m tools.compare.foreign_tokens --help")
        sys.modules.setdefault(package, importlib.util.module_from_spec(spec))
    return importlib.import_module(name)


def write_all(folder: Path) -> None:
    """Write the three formats."""
    documents = json.loads((folder / "documents.json").read_text())
    megatron = importlib.import_module("megatron.core.datasets.indexed_dataset")
    builder = megatron.IndexedDatasetBuilder(str(folder / "tokens.bin"), dtype=np.uint16)
    for ids in documents:
        builder.add_document(torch.tensor(ids), [len(ids)])
    builder.finalize(str(folder / "tokens.idx"))

    file = import_alone("datatrove.pipeline.tokens.tokenizer").TokenizedFile(str(folder), "tokens.ds")
    for ids in documents:
        file.write(ids, None)
    file.close()

    import_alone("dolma.core.loggers")
    dolma = import_alone("dolma.tokenizer.memmap_writer")
    capacity = 2 * sum(map(len, documents))
    with dolma.MemmapWriter(str(folder / "tokens"), np.dtype("uint16"), capacity) as writer:
        for number, ids in enumerate(documents):
            writer.write(dolma.TokenizerOutput.from_tokens(str(number), "manual", number, ids))


if __name__ == "__main__":
    write_all(Path(sys.argv[1]))
