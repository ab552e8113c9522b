"""The peer's tokenisation and merge, for tools/bench/data/tokens; runs with the peer's Python."""

import shutil
from pathlib import Path

import numpy as np
from datatrove.data import Document
from datatrove.pipeline.readers import JsonlReader
from datatrove.pipeline.tokens import DocumentTokenizer, DocumentTokenizerMerger
from datatrove.pipeline.tokens.tokenizer import TokenizedFile
from tools.bench.data.frame import Stopwatch


def job(path: str, num_bytes: int, tokenizer: str, folder: str) -> dict[str, float]:
    """Reader and tokenizer, not shuffled; the tokenizer is loaded before."""
    shutil.rmtree(folder, ignore_errors=True)
    step = DocumentTokenizer(
        str(Path(folder) / "tokens"), tokenizer_name_or_path=tokenizer, shuffle_documents=False
    )
    list(step.run([Document(text="The first wörds.", id="0")], 1, 2) or [])
    reader = JsonlReader(str(Path(path).parent), glob_pattern=Path(path).name)
    with Stopwatch() as watch:
        list(step.run(reader.run(None, 0, 1), 0, 1) or [])
    return watch.figures(num_bytes=num_bytes, tokens=step.stats["tokens"].total)


def merge(folder: str, seed: int) -> dict[str, float]:
    """Documents of each file shuffled, as the tokenizer does at its end; then all files into one."""
    plain, shuffled, target = (Path(folder) / name for name in ("peer", "peer-shuffled", "peer-merged"))
    for place in (shuffled, target):
        shutil.rmtree(place, ignore_errors=True)
    draw, files = np.random.default_rng(seed), []
    for number, path in enumerate(sorted(plain.glob("*.ds"))):
        file = TokenizedFile(str(shuffled), f"{number:05d}_unshuffled.bin", save_index=False)
        ends = np.fromfile(plain / f"{path.name}.index", "<u8").tolist()
        file.write_bytes(path.read_bytes(), ends)
        file.close()
        files.append(file)
    step = DocumentTokenizerMerger(
        str(shuffled), str(target), "merged", seed=seed, save_final_metadata=False, progress=False
    )
    with Stopwatch() as watch:
        for number, file in enumerate(files):
            file.copy("tokens", draw.permutation(len(file.doc_ends)), rank=number).close()
        step.run(None, 0, 1)
    return watch.figures(num_bytes=sum(path.stat().st_size for path in target.glob("*.ds")))
