"""Properties that every pipeline block must have, tested for all blocks."""

import copy
import dataclasses
import json
import random
import re
import typing
from collections.abc import Callable, Mapping
from pathlib import Path
from textwrap import wrap
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from kenlm_package import need_kenlm
from tiny_encoder import tiny_encoder

from tokenmill.data.builtin_blocks import BLOCKS, BlockConfig
from tokenmill.data.classifiers.fasttext_training import FastTextWeights, ModelShape
from tokenmill.data.contamination.index import IndexedItem
from tokenmill.data.contamination.ngrams import write_ngram_index
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block
from tokenmill.data.filters.c4_quality import C4QualityConfig
from tokenmill.data.filters.classifier import LabelScore
from tokenmill.data.filters.robots_index import pack_answer, write_part
from tokenmill.data.formats.kept_rows import restore_row
from tokenmill.data.pipeline import PipelineConfig, run
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.selection.upsample import CopiesStep
from tokenmill.data.text.plain import plain
from tokenmill.data.words import lexicon, words_of
from tokenmill.data.words.chunks import ngram_hashes

Judged = dict[str, tuple[str, str, str]]

PROSE = (
    "The river runs past the old town, and in spring it floods the lower fields. People have built walls "
    "against it since the time of the first mill; some of them still stand. "
)
TEXTS = {
    "prose": "\n".join(
        f"{PROSE}It was year {year} of that story, with {year % 7} mills." for year in range(40)
    ),
    "blank": " \n\t\n ",
    "one_word": "word",
    "personal": "Write to ann@example.net, call +49 30 1234567, or ask 8.8.8.8. " * 5,
    "code": "#!/usr/bin/env python\nimport os\n\n\ndef run(path):\n    return os.listdir(path)\n" * 20,
    "list": "\n".join(f"• item {number} of the list" for number in range(60)),
    "repeats": "The same line again, and again.\n" * 80,
    "html": "<html><body><p>" + "A paragraph of a page with words in it. " * 40 + "</p></body></html>",
    "broken": "cafÃ© â€” naÃ¯ve &amp; \x1b[31mred\x1b[0m",
    "chinese": "河流经过老城，春天淹没低处的田野。人们从第一座磨坊时起就筑墙。" * 30,
    "surrogates": "a \ud800 b \udfff c. " * 40,
    "nul": "a\x00b \x07" * 40,
    "long_line": "word " * 40_000,
    "long_word": "x" * 200_000,
    "many_lines": "\n" * 100_000,
    "digits": "0123456789" * 20_000,
    "at_signs": "a@" * 50_000,
    "brackets": "[<{(" * 50_000,
    "dots": "." * 200_000,
    "escapes": "\\u00e9" * 20_000 + "0x00, " * 20_000,
}
DOCUMENTS = [
    Document(
        id=f"{name}.py",
        text=text,
        url=f"https://www.example.org/{name}",
        metadata={"path": f"src/{name}.py", "licence": "MIT"},
        position=index,
    )
    for index, (name, text) in enumerate({"empty": "", **TEXTS}.items())
]
SHORTENED = [dataclasses.replace(document, text=document.text[:10_000]) for document in DOCUMENTS]


FORMS: Mapping[str, Callable[[str], str]] = {
    "windows": lambda text: text.replace("\n", "\r\n"),
    "old_mac": lambda text: text.replace("\n", "\r"),
    "blanks_at_ends": lambda text: text.replace("\n", " \t\n") + " ",
    "blank_lines_with_blanks": lambda text: text.replace("\n\n", "\n \n").replace("\n\n", "\n\t\n"),
    "no_break": lambda text: text.replace(" ", "\u00a0"),
    "some_narrow_no_break": lambda text: text.replace("e ", "e\u202f"),
    "all": lambda text: text.replace("s ", "s\u00a0").replace("\n", "\u00a0 \r\n"),
}
"""Other ways to save the same text."""
SAVED = {
    "paragraphs": "\n\n".join([PROSE * 2 + f"Year {year} was long, and the mills ran." for year in range(9)]),
    "wrapped": "\n\n".join(["\n".join(wrap(f"{PROSE * 3}In {year} it was so.", 70)) for year in range(9)]),
    "lines": "\n".join([f"  {PROSE}It was year {year}, said the miller." for year in range(9)]),
    "menu": "\n".join(["Home", "Sign in", "1,024 likes", "Read more", "• • •", "{", "Terms of use"] * 3),
    "marks": "\n\n".join(
        [f"{PROSE}So it was [{year}].\n\n* * *\n\nLOUD {year}\nUse cookies" for year in range(9)]
    ),
    "twice": "\n\n".join([f"{PROSE.strip()}\n\nAnd again."] * 4),
    "code": "def run(path):\n\n    return path\n\n\n" * 30,
}


def every_second(document: Document) -> bool:
    return document.position % 2 == 0


def _word_list(folder: Path, weight: str = "\t2.5") -> str:
    path = folder / "words.txt"
    path.write_text(f"# a list\nriver{weight}\nold town\n")
    return str(path)


def _index(folder: Path) -> str:
    path = folder / "items.ngrams"
    words = lexicon().words("in spring it floods the lower fields").normal_hashes
    ngrams = np.sort(ngram_hashes(words, 4))
    with path.open("wb") as file:
        items = [IndexedItem(task="rivers", id="1", text="in spring")]
        write_ngram_index(file, ngrams, np.zeros(len(ngrams), np.uint32), items, ngram_words=4)
    return str(path)


def _classifier(folder: Path) -> str:
    draw = np.random.default_rng(1)
    weights = FastTextWeights(
        shape=ModelShape(dim=4, num_buckets=50),
        words=[(b"the", 9), (b"river", 2), (b"</s>", 1)],
        labels=[("good", 5), ("bad", 4)],
        rows=draw.normal(size=(53, 4)).astype(np.float32),
        outputs=draw.normal(size=(2, 4)).astype(np.float32),
    )
    path = folder / "model.bin"
    with path.open("wb") as file:
        weights.write(file)
    return str(path)


def _language_model(folder: Path) -> str:
    need_kenlm()
    words = ("<unk>", "<s>", "</s>", "the", "river", "town")
    lines = "".join(f"{-1 - index / 9:.4f}\t{word}\t0\n" for index, word in enumerate(words))
    pairs = "-0.5\tthe river\n-0.6\told town\n".replace("old", "the")
    path = folder / "model.arpa"
    path.write_text(f"\\data\\\nngram 1=6\nngram 2=2\n\n\\1-grams:\n{lines}\n\\2-grams:\n{pairs}\n\\end\\\n")
    return str(path)


def _frequencies(folder: Path) -> str:
    path = folder / "unigrams.csv"
    path.write_text("word,count\nthe,100\nriver,2\ntown,1\n")
    return str(path)


def _robots_index(folder: Path) -> str:
    path = folder / "robots.arrow"
    with path.open("wb") as file:
        write_part(file, pa.table({"key": [1], "answer": [pack_answer([])]}), 0, 1)
    return str(path)


SETTINGS: Mapping[str, Callable[[Path, Path], dict[str, Any]]] = {
    "c4_bad_words": lambda folder, _: {"lists": {"en": _word_list(folder, weight="")}},
    "classifier": lambda folder, _: {"model_path": _classifier(folder), "unit": "sentence"},
    "consent": lambda *_: {"unrecorded": "keep"},
    "decontaminate": lambda folder, _: {"index_path": _index(folder)},
    "encoder": lambda folder, _: {"model_path": tiny_encoder(folder / "encoder"), "batch_tokens": 1},
    "language": lambda _, shared: {"model_path": str(shared / "lid/lid.176.ftz")},
    "lambda": lambda *_: {"function": f"{__name__}.every_second"},
    "page_language": lambda _, shared: {"model_path": str(shared / "lid/lid.176.ftz")},
    "perplexity": lambda folder, _: {"model_path": _language_model(folder), "max_perplexity": 5000},
    "regex": lambda *_: {"pattern": r"(?i)\briver\b"},
    "robots_txt": lambda folder, _: {"index_files": (_robots_index(folder),)},
    "sample": lambda *_: {"share": 0.5},
    "split": lambda *_: {"max_characters": 1_000_000},  # what is split is no longer one document
    "stochastic": lambda *_: {"score_key": "score"},
    "toxic_words": lambda folder, _: {"list_path": _word_list(folder)},
    "unigram": lambda folder, _: {"table_path": _frequencies(folder)},
    "where": lambda *_: {"condition": "id >= 'l'"},
}
"""Required options of each block."""


def kind_of(config: type) -> str:
    return str(next(item.default for item in dataclasses.fields(config) if item.name == "kind"))


@pytest.fixture(params=BLOCKS, ids=kind_of)
def block_config(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    """The config of a block of one kind."""
    config, kind = request.param, kind_of(request.param)
    shared = request.getfixturevalue("shared_data") if kind.endswith("language") else tmp_path
    needed = {
        item.name
        for item in dataclasses.fields(config)
        if item.default is dataclasses.MISSING and item.default_factory is dataclasses.MISSING
    }
    settings = SETTINGS[kind](tmp_path, shared) if kind in SETTINGS else {}
    assert needed <= set(settings), f"SETTINGS needs an example of {kind}"
    return config(**settings)


@pytest.fixture
def make(block_config: Any) -> Callable[[], Block]:
    """Makes a fresh block of one kind."""
    return lambda: BLOCKS[type(block_config)](block_config)


def judged(block: Block, documents: list[Document]) -> Judged:
    """Verdict, text and metadata of every document; also checks that none is lost."""
    found: Judged = {}
    numbers = {document.id: len(found) for document in documents}

    def on_drop(document: Document, name: str, reason: str) -> None:
        assert re.fullmatch(r"[a-z0-9_]{1,64}", reason), f"{name}: {reason!r} is no word"
        assert document.id not in found
        found[document.id] = (reason, document.text, json.dumps(document.metadata, sort_keys=True))

    block.on_drop = on_drop
    for document in block.run(iter(copy.deepcopy(documents))):
        assert document.id not in found
        found[document.id] = ("", document.text, json.dumps(document.metadata, sort_keys=True))
    tally = block.tally
    assert set(found) == set(numbers)
    assert tally.documents_in == len(documents)
    assert tally.documents_out + sum(tally.dropped.values()) == len(documents)
    return found


def test_block_registry_matches_the_config_union_and_configs_are_frozen() -> None:
    assert set(BLOCKS) == set(typing.get_args(BlockConfig))
    kinds = [kind_of(config) for config in BLOCKS]
    assert len(set(kinds)) == len(kinds)
    for config in BLOCKS:
        assert dataclasses.fields(config)[0].name == "kind"
        assert "__delattr__" in vars(config), "a config is frozen"


def test_block_result_for_a_document_does_not_depend_on_other_documents(make: Callable[[], Block]) -> None:
    reference = judged(make(), SHORTENED)
    assert judged(make(), SHORTENED[::-1]) == reference
    mixed = SHORTENED.copy()
    random.Random(1).shuffle(mixed)
    block = make()
    assert judged(block, mixed[:9]) | judged(make(), mixed[9:]) == reference
    alone = make()
    assert judged(alone, [SHORTENED[1]]).items() <= reference.items()


def test_block_result_does_not_depend_on_line_endings_or_whitespace_form(make: Callable[[], Block]) -> None:
    """The same reason and metadata; what is left of the text differs in line ends and blanks alone."""
    documents = [Document(id=f"{name}.py", text=text) for name, text in SAVED.items()]
    shown = re.compile('"contaminated_ngram": "[^"]*"')  # as it was saved
    wanted = judged(make(), documents)
    for form, save in FORMS.items():
        saved = [Document(id=document.id, text=save(document.text)) for document in documents]
        for name, (reason, text, metadata) in judged(make(), saved).items():
            assert reason == wanted[name][0], (form, name)
            assert shown.sub("", metadata) == shown.sub("", wanted[name][2]), (form, name)
            assert plain(text) == wanted[name][1], (form, name)


def test_blocks_preserve_document_id_url_and_position(make: Callable[[], Block]) -> None:
    documents = copy.deepcopy(DOCUMENTS)
    before = {document.id: (document.url, document.position, document.file_index) for document in documents}
    for document in make().run(iter(documents)):
        assert before[document.id] == (document.url, document.position, document.file_index)
        assert isinstance(document.text, str)


def test_cached_words_are_recomputed_after_a_block_changes_the_text(make: Callable[[], Block]) -> None:
    for document in make().run(iter(copy.deepcopy(DOCUMENTS[:12]))):
        assert len(words_of(document)) == len(lexicon().words(document.text))


CELL_TEXTS = [
    (f"{PROSE}\nThe first question.", f"{PROSE * 3}\n\nThe first answer.\n"),
    (
        f"Write to ann@kettlefirm.de about the cafÃ© [1].\nSign in\n{PROSE * 2}\n* * *",
        f"HOME\n{PROSE * 4}\nMy key is AKIAIOSFODNN7EXAMPLA, and the town has two mills.",
    ),
    (TEXTS["html"], TEXTS["html"].replace("page", "book")),
    (TEXTS["code"], TEXTS["repeats"]),
]
"""The two text cells of each row."""
SYSTEM = "Be brief."
SHAPES: Mapping[str, tuple[tuple[str, ...], Callable[[str, str], dict[str, Any]]]] = {
    "one_column": (("body",), lambda first, second: {"body": f"{first}\n{second}"}),
    "several": (("title", "body"), lambda first, second: {"title": first, "body": second}),
    "messages": (
        ("messages",),
        lambda first, second: {
            "messages": [
                {"role": "system", "content": SYSTEM},
                {"role": "user", "content": first, "name": "guest"},
                {"role": "assistant", "content": second},
            ]
        },
    ),
    "sharegpt": (
        ("conversations.value",),
        lambda first, second: {
            "conversations": [
                {"from": "human", "value": first},
                {"from": "gpt", "value": second, "weight": 1},
            ]
        },
    ),
}
"""The text columns of each shape of row, and a function that makes them of two texts."""


def shout(document: Document) -> None:
    document.text = document.text.replace("river", "RIVER")


REWRITING_OPTIONS: Mapping[str, dict[str, Any]] = {
    "by_language": {"filters": {"en": (C4QualityConfig(),)}},
    "classifier": {"keep": (LabelScore(label="good", min_score=0.5),)},
    "decontaminate": {"action": "mask", "replacement": "[MASK]"},
    "extract": {"extractor": "fast", "only_html": True},
    "lambda": {"function": f"{__name__}.shout"},
    "secrets": {"action": "replace"},
    "split": {"max_characters": 500},
    "web_lines": {"max_flagged_share": 1.0},
}
"""The options that some blocks need to change a text."""
EDITING_LINES = frozenset(
    ("by_language", "c4_quality", "citations", "classifier", "decontaminate", "extract", "split")
) | {"symbol_lines", "web_lines"}
"""Blocks that change texts without declaring it by ``rewrite_unit``. The test fails if one is missing."""
COPYING = {"upsample": {"steps": (CopiesStep(at_least=1, copies=2),)}}


def take_texts(row: dict[str, Any]) -> list[str]:
    """Return the texts of a row in any shape, and leave all else in the row."""
    messages = row.get("messages") or row.get("conversations")
    if messages is None:
        return [row.pop(name) for name in ("title", "body") if name in row]
    spoken = [message for message in messages if message.get("role") != "system"]
    return [message.pop("content" if "role" in message else "value") for message in spoken]


def list_words(text: str) -> set[str]:
    return set(re.findall(r"\w+", text))


@pytest.mark.not_quick
def test_blocks_change_only_the_text_cells_of_rows_of_any_shape(
    block_config, tmp_path, whole, make_task, port_files
):
    kind = block_config.kind
    block_config = dataclasses.replace(block_config, **(REWRITING_OPTIONS | COPYING).get(kind, {}))
    is_rewriting = BLOCKS[type(block_config)](block_config).rewrite_unit != "line" or kind in EDITING_LINES
    words_by_shape = {}
    for shape, (columns, build_cells) in SHAPES.items():
        # Run the block on the same texts in each shape of row.
        others = {
            "tags": ["a", {"b": None}],
            "language": "en",
            "score": 0.5,
            "path": "a.py",
            "licence": "MIT",
        }
        rows = [
            {"id": f"row{number}", "number": number, **build_cells(*texts), **others}
            for number, texts in enumerate(CELL_TEXTS)
        ]
        path = tmp_path / f"{shape}.jsonl"
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        task = make_task(shape, source=whole(path))
        task.job.config["writer"] = {}
        reader = ReaderConfig(text_key=columns[0], more_text_keys=columns[1:])
        run(PipelineConfig(reader=reader, blocks=(block_config,)), task)
        kept = list(read_documents(whole(*port_files(task, "documents"))))
        rejected = list(read_documents(whole(*port_files(task, "rejected"))))
        assert {restore_row(document)["number"] for document in kept + rejected} == set(range(len(rows)))

        # Every cell without text is unchanged, and no word moves to another cell.
        num_rewritten = 0
        for document in kept + rejected:
            row = restore_row(document)
            given = copy.deepcopy(rows[row["number"]])
            assert list(row)[: len(given)] == list(given), "added columns come last"
            row = {name: row[name] for name in given}
            old_texts = take_texts(given)
            new_texts = take_texts(row)
            all_words = list_words(" ".join(old_texts))
            assert document.text == "\n".join(filter(None, new_texts))
            if kind in ("split", *COPYING):
                row["id"] = given["id"]
            if kind == "split" and len(new_texts) < len(old_texts):  # a part lacks the messages outside it
                column = columns[0].partition(".")[0]
                assert all(message in given[column] for message in row.pop(column))
                del given[column]
            else:
                for old_text, new_text in zip(old_texts, new_texts, strict=True):
                    moved = list_words(new_text) & all_words - list_words(old_text)
                    assert not moved, "words have moved to another cell"
            assert row == given
            num_rewritten += new_texts != old_texts and document in kept
        assert bool(num_rewritten) == is_rewriting, (
            f"{num_rewritten} rows of the shape {shape} were rewritten"
        )
        words_by_shape[shape] = [document.text.split() for document in kept]

    # All shapes give the same words.
    if kind != "extract":  # the one column holds two pages
        assert all(words == words_by_shape["one_column"] for words in words_by_shape.values())
