"""Parsers of token files and recipes. A damaged one is read, or refused with a message."""

import io
import json
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from tools.lib.fuzzing.generators import PROSE, Target, repeat, split_fragments

from tokenmill.config import yaml_values
from tokenmill.recipes.loading import find_recipe, recipe_of_values
from tokenmill.tokens.foreign import Declaration
from tokenmill.tokens.megatron import write_index
from tokenmill.tokens.shards import ShardWriter, open_shard
from tokenmill.tokens.tokenizer import Tokenizer, train

_IDS = np.array([5, 6, 0, 7, 8, 9, 0], "<u2")
_DECLARED = Declaration(vocab_size=300, tokenizer_sha256="0" * 64, end_id=0)
_YAML = split_fragments(
    "[¦]¦{¦}¦: ¦- ¦? ¦&a ¦*a¦&a [*a]¦<<: ¦!!int ¦!!float "
    "¦!!bool ¦!!timestamp ¦!!binary ¦!!set ¦!!pairs ¦!a ¦|¦#¦---"
    "¦\n  ¦0x¦1e999¦.nan¦~¦${inputs.a}¦${jobs.a}¦+=¦\\U00110000"
)


def _token_files(folder: Path, name: str, example: bytes, others: Mapping[str, bytes]) -> Target:
    """Return the target for the file ``name``; the first of the intact ``others``, if any, holds the ids."""
    numbers = iter(range(1 << 62))

    def parse(data: bytes) -> None:
        number = next(numbers)  # mapped files are remembered by their paths
        files = {folder / f"{number}{suffix}": content for suffix, content in {**others, name: data}.items()}
        try:
            for path, content in files.items():
                path.write_bytes(content)
            shard = open_shard(str(next(iter(files))), _DECLARED)
            documents = [shard.document(index) for index in range(min(len(shard), 10))]
            shard.verify()
            assert all((ids < shard.vocab_size).all() for ids in documents)
            if name == ".tokens":  # only this format has a checksum
                assert np.array_equal(np.concatenate(documents), _IDS)
        finally:
            for path in files:
                path.unlink()

    return Target(
        parse=parse, examples=[example], fragments=split_fragments("(¦)¦{¦[¦'''¦()¦b"), may_refuse=True
    )


def shards(folder: Path) -> Target:
    """A token shard that passes its check has the ids that were written."""
    writer = ShardWriter(vocab_size=300, tokenizer_sha256="0" * 64, end_id=0)
    writer.add([5, 6])
    writer.add([7, 8, 9], [True, False, True])
    file = io.BytesIO()
    writer.write(file)
    return _token_files(folder, ".tokens", file.getvalue(), {})


def npy(folder: Path) -> Target:
    """Token files of NumPy and OLMo."""
    file = io.BytesIO()
    np.save(file, _IDS)
    return _token_files(folder, ".npy", file.getvalue(), {})


def megatron(folder: Path) -> Target:
    """The index of Megatron's token files."""
    file = io.BytesIO()
    write_index(file, np.array([3, 4]), code=8, item_bytes=2)
    return _token_files(folder, ".idx", file.getvalue(), {".bin": _IDS.tobytes()})


def datatrove(folder: Path) -> Target:
    """The index of datatrove's token files."""
    return _token_files(folder, ".ds.index", np.array([3, 7], "<u8").tobytes(), {".ds": _IDS.tobytes()})


def tokenizer_config(folder: Path) -> Target:
    """The files beside a tokenizer.json."""
    vocabulary = train([PROSE], vocab_size=260).data
    example = {
        "eos_token": {"content": "<|endoftext|>"},
        "bos_token": "<|endoftext|>",
        "add_bos_token": True,
        "eos_token_id": [0],
        "chat_template": [{"name": "default", "template": "{{ messages }}"}],
        "response_template": {},
    }

    def parse(data: bytes) -> None:
        Tokenizer(vocabulary, files={"chat_template.jinja": data})
        Tokenizer(vocabulary, files={"tokenizer_config.json": data, "config.json": data}).companions()

    examples = [json.dumps(example).encode()]
    return Target(parse=parse, examples=examples, fragments=[b"["], may_refuse=True, is_json=True)


def _multiply_aliases(num_bytes: int) -> bytes:
    """Return lines that each name the one before four times: one more for twice the size."""
    lines = [f"a{n + 1}: &a{n + 1} [{f'*a{n}, ' * 4}]\n" for n in range(num_bytes.bit_length() - 4)]
    return ("a0: &a0 [1]\n" + "".join(lines)).encode()


def yaml(folder: Path) -> Target:
    """A text as a YAML file, and as ``--set``."""
    values = yaml_values.parse_yaml("a: {b: [{kind: c}, 2]}", "example")

    def parse(data: bytes) -> None:
        text = data.decode(errors="surrogateescape")  # as Python decodes arguments
        yaml_values.override(values, [text if "=" in text else f"a={text}"])
        if "=" not in text:
            yaml_values.parse_yaml(text, "example")

    return Target(
        parse=parse,
        examples=[b"a: &a {b: [1, 2.5, true]}\nc:\n  <<: *a\n  d: 'e'\n", b"a.b.0.d=[1, x]", b"a+={e: 1}"],
        fragments=_YAML,
        may_refuse=True,
        shapes={"aliases": _multiply_aliases, "nesting": repeat(b"a: ", b"[")},
    )


def recipes(folder: Path) -> Target:
    """Shipped recipes with wrong values."""

    def parse(data: bytes) -> None:
        text = data.decode(errors="replace").replace("NaN", ".nan").replace("Infinity", ".inf")
        recipe_of_values(yaml_values.parse_yaml(text, "example"), need_inputs=False)

    mappings = [yaml_values.load_yaml(find_recipe(name)).mapping for name in ("web", "quickstart")]
    examples = [json.dumps(mapping).encode() for mapping in mappings]
    return Target(parse=parse, examples=examples, fragments=_YAML, may_refuse=True, is_json=True)
