"""A program's command, and the small inputs that it names in braces; none is downloaded."""

import functools
import json
import shlex
import string
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from tools.lib.program import ROOT, TOKENMILL, TOOLS, shared_data
from tools.lib.steps import Program, list_modules, list_scripts

SPECIAL_TOKENS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
TEMPLATE = (
    "{% for message in messages %}"
    "<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
WIDTH = 64
NUM_LAYERS = 2


def build_command(program: Program, folder: Path, peers: Path | None, *, make: bool = True) -> list[str]:
    """Return Python's arguments for a program, with paths in place of names; ``make`` writes the inputs."""
    places = {name: folder / file for name, (file, _) in INPUTS.items()}
    places |= {"root": ROOT, "python": Path(sys.executable), "shared": shared_data().parent.resolve()}
    places |= {"data": shared_data().resolve(), "peers": (peers or Path("PEERS")).resolve()}
    places["work"] = folder / program.file_name / "work"
    for _, name, _, _ in string.Formatter().parse(program.arguments):
        if make and name in INPUTS:
            _obtain(name, folder)
    words = [word.format_map(places) for word in shlex.split(f"{program.command} {program.arguments}")]
    if "/" in program.tool:
        return [f"-mtools.{program.tool.replace('/', '.')}", *words]
    return words if program.command else [str(TOOLS / program.tool), *words]


@functools.cache
def _obtain(name: str, folder: Path) -> Path:
    file, write = INPUTS[name]
    write(folder / file)
    return folder / file


def _read_paragraphs() -> list[str]:
    """Return English prose that, unlike the manual, stays the same from commit to commit."""
    paragraphs = (ROOT / "LICENSE").read_text(encoding="utf-8").split("\n\n")
    return [" ".join(text.split()) for text in paragraphs if len(text.split()) > 20]


def _write_mypy_paths(path: Path) -> None:
    """List the files of the tools for mypy."""
    paths = sorted(TOOLS.glob("null_cuda/*.py"))  # found at run time, so no program imports them
    paths += sorted(list_modules().values())
    folder = ROOT / ".cache/programs"
    folder.mkdir(parents=True, exist_ok=True)
    for program in list_scripts():
        link = folder / program.replace("/", "-")
        if not link.is_symlink():
            link.symlink_to(f"../../{program}")
        paths.append(link)
    path.write_text("".join(f"{each}\n" for each in paths), encoding="utf-8")


def _write_scripts(path: Path) -> None:
    path.write_text("\n".join(list_scripts()), encoding="utf-8")


def _write_prompts(path: Path) -> None:
    path.write_text("".join(f"{text[:80]}\n" for text in _read_paragraphs()[:4]), encoding="utf-8")


def _write_template(path: Path) -> None:
    path.mkdir()
    answer = "{{ message.content }}<|im_end|>"
    marked = f"{{% generation %}}{answer}{{% endgeneration %}}"
    either = f"{{% if message.role == 'assistant' %}}{marked}{{% else %}}{answer}{{% endif %}}{{{{ '' }}}}"
    (path / "chatml.jinja").write_text(TEMPLATE)
    (path / "chatml_training.jinja").write_text(TEMPLATE.replace(answer, either))


def _write_crawl(path: Path) -> None:
    path.mkdir()
    for archive in sorted(shared_data().resolve().glob("crawl-data/**/*.warc.gz"))[:2]:
        (path / archive.name).symlink_to(archive)


def _write_tokenizer(path: Path) -> int:
    """Write a byte-level BPE with a chat template; returns its number of ids."""
    from tokenizers import ByteLevelBPETokenizer

    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(_read_paragraphs(), 512, show_progress=False, special_tokens=SPECIAL_TOKENS)
    tokenizer.save(str(path / "tokenizer.json"))
    settings = dict(zip(("pad_token", "bos_token", "eos_token"), SPECIAL_TOKENS, strict=True))
    settings |= {"tokenizer_class": "GPT2Tokenizer", "chat_template": TEMPLATE}
    (path / "tokenizer_config.json").write_text(json.dumps(settings))
    return int(tokenizer.get_vocab_size())


def _write_model(path: Path) -> None:
    """Write a Llama with random weights; by numpy, since importing transformers takes seconds."""
    import numpy as np
    from safetensors.numpy import save_file

    path.mkdir()
    vocab_size = _write_tokenizer(path)
    config = {
        "model_type": "llama",
        "architectures": ["LlamaForCausalLM"],
        "vocab_size": vocab_size,
        "hidden_size": WIDTH,
        "intermediate_size": WIDTH,
        "num_hidden_layers": NUM_LAYERS,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
        "max_position_embeddings": 8192,
        "rms_norm_eps": 1e-5,
        "tie_word_embeddings": False,
        "bos_token_id": 1,
        "eos_token_id": 2,
    }
    (path / "config.json").write_text(json.dumps(config))
    num_rows = {"model.embed_tokens": vocab_size, "lm_head": vocab_size}
    norms = ["model.norm"]
    for layer in (f"model.layers.{index}" for index in range(NUM_LAYERS)):
        num_rows |= {f"{layer}.self_attn.{name}_proj": WIDTH for name in "qkvo"}
        num_rows |= {f"{layer}.mlp.{name}_proj": WIDTH for name in ("gate", "up", "down")}
        norms += [f"{layer}.input_layernorm", f"{layer}.post_attention_layernorm"]
    random = np.random.default_rng(0)
    weights = {name: random.normal(0, 0.1, (count, WIDTH)) for name, count in num_rows.items()}
    weights |= {name: np.ones(WIDTH) for name in norms}
    tensors = {f"{name}.weight": values.astype(np.float32) for name, values in weights.items()}
    save_file(tensors, path / "model.safetensors", {"format": "pt"})


def _write_gguf(path: Path) -> None:
    subprocess.run([TOKENMILL, "export", _obtain("model", path.parent), path, "--quiet"], check=True)


def _write_run(path: Path) -> None:
    job = {"entry": "tokenmill.data.pipeline.run", "inputs": {"source": "texts"}}
    recipe = {
        "name": "small",
        "inputs": {"texts": str(_obtain("prompts", path.parent))},
        "jobs": {"read": job},
    }
    path.with_suffix(".yaml").write_text(json.dumps(recipe))
    subprocess.run([TOKENMILL, "run", path.with_suffix(".yaml"), "--run-dir", path, "--quiet"], check=True)


INPUTS: dict[str, tuple[str, Callable[[Path], None]]] = {
    "mypy_paths": ("mypy_paths.txt", _write_mypy_paths),
    "scripts": ("scripts.txt", _write_scripts),
    "prompts": ("prompts.txt", _write_prompts),
    "templates": ("templates", _write_template),
    "crawl": ("crawl", _write_crawl),
    "model": ("model", _write_model),
    "gguf": ("model.gguf", _write_gguf),
    "run": ("run", _write_run),
}
"""Name in braces -> its file, and the function that writes it."""
