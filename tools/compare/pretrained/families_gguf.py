"""GGUF files of small models, as llama.cpp's own converter makes them; run by tools.compare.pretrained.

PEER/bin/python families_gguf.py LLAMA_CPP FOLDER…    # FOLDER/safetensors -> FOLDER/gguf

LLAMA_CPP is a checkout of llama.cpp. The files have no tokenizer: the converter knows those of published
models alone, by a hash.
"""

import sys
from importlib import import_module
from pathlib import Path

CHECKOUT = Path(sys.argv[1])
sys.path[:0] = [str(CHECKOUT / "gguf-py"), str(CHECKOUT)]
torch, gguf, conversion = map(import_module, ("torch", "gguf", "conversion"))
base = import_module("conversion.base")


def convert(directory: Path) -> None:
    """Write the model of a folder with ``safetensors`` as GGUF."""
    source, target = directory / "safetensors", directory / "gguf" / "model.gguf"
    target.parent.mkdir()
    options = base.ModelBase.load_hparams(source, False)
    architecture = base.get_model_architecture(options, base.ModelType.TEXT)
    kind = conversion.get_model_class(architecture, mmproj=False)
    kind.set_vocab = lambda _: None
    if architecture.startswith("Qwen3_5"):  # as --no-mtp: the small models have no such block
        kind.no_mtp = True
    with torch.inference_mode():
        kind(source, gguf.LlamaFileType.ALL_F32, target).write()


def main() -> int:
    """Convert all folders."""
    for directory in map(Path, sys.argv[2:]):
        try:
            convert(directory)
        except (KeyError, ValueError, TypeError, AttributeError, NotImplementedError) as error:
            print(f"{directory.name}: llama.cpp's converter fails: {error!r}", file=sys.stderr)
    print(f"gguf {getattr(gguf, '__version__', 'of llama.cpp')}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
