import random
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import numpy as np
import orjson
import pytest

from tokenmill.config.values import build
from tokenmill.data.dedup import lines
from tokenmill.data.dedup.lines import HashesConfig, LineFilterConfig, LineRepeatsConfig, LineRules
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.readers import read_documents
from tokenmill.data.words import normalise
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Piece, Task

Whole = Callable[..., tuple[Piece, ...]]
MakeTask = Callable[..., Task]
PortFiles = Callable[[Task, str], list[Path]]
Texts = list[list[tuple[str, str]]]
"""Files of documents: URL and text."""


@pytest.fixture
def run_all(
    tmp_path: Path, whole: Whole, make_task: MakeTask, port_files: PortFiles
) -> Callable[..., object]:
    """Runs the three jobs; gives the kept texts, the reasons of the others, and checksums of all outputs."""

    def run(
        texts: Texts,
        rules: LineRules,
        repeats: LineRepeatsConfig,
        *,
        num_shards: int = 1,
        apart: bool = False,
        name: str = "job",
        within: bool = True,
    ) -> tuple[dict[str, str], dict[str, str]]:
        paths = _write(tmp_path, texts)
        pieces = whole(*paths)
        shards = [[piece] for piece in pieces] if apart else [list(pieces)]
        tables: list[Path] = []
        for index, shard in enumerate(shards):
            task = make_task(f"{name}-hashes", shard=index, num_shards=len(shards), source=shard)
            lines.run_hashes(HashesConfig(lines=rules), task)
            tables += port_files(task, "hashes")
        tables.reverse()
        drops: list[Path] = []
        for index in range(num_shards):
            task = make_task(f"{name}-repeats", shard=index, num_shards=num_shards, hashes=whole(*tables))
            lines.run_repeats(repeats, task)
            drops += port_files(task, "repeats")
        kept: dict[str, str] = {}
        gone: dict[str, str] = {}
        for index, shard in enumerate(shards):
            task = make_task(
                f"{name}-filter", shard=index, num_shards=len(shards), documents=shard, repeats=whole(*drops)
            )
            lines.run_filter(LineFilterConfig(lines=rules, within_document=within), task)
            kept |= {d.id: d.text for d in read_documents(whole(*port_files(task, "documents")))}
            rejected = read_documents(whole(*port_files(task, "rejected")))
            gone |= {d.id: str(d.metadata["reason"]) for d in rejected}
        return kept, gone

    return run


def _write(folder: Path, texts: Texts) -> list[Path]:
    paths = []
    for index, documents in enumerate(texts):
        path = folder / f"in-{index}.jsonl"
        rows = [
            {"id": f"{index}/{place}", "url": url, "text": text}
            for place, (url, text) in enumerate(documents)
        ]
        path.write_bytes(b"".join(orjson.dumps(row) + b"\n" for row in rows))
        paths.append(path)
    return paths


def oracle(texts: Texts, rules: LineRules, repeats: LineRepeatsConfig) -> dict[str, str]:
    """The same by dictionaries of whole lines."""
    holders: dict[tuple[str, int, str], list[str]] = defaultdict(list)
    compared: dict[str, list[tuple[int, tuple[str, int, str]]]] = {}
    for index, documents in enumerate(texts):
        for place, (url, text) in enumerate(documents):
            name = f"{index}/{place}"
            scope = url.split("/")[2].removeprefix("www.") if rules.scope == "domain" else ""
            filled = [at for at, line_text in enumerate(text.split("\n")) if line_text.strip()]
            edge = rules.edge_lines
            compared[name] = []
            for at in sorted(set(filled[:edge] + filled[-edge:]) if edge else filled):
                line = " ".join(normalise(text.split("\n")[at], numbers=True).split())
                if len(line) >= rules.min_characters:
                    group = index // rules.group_files if rules.group_files else 0
                    compared[name].append((at, (scope, group, line)))
                    holders[scope, group, line].append(name)
    found = {}
    for index, documents in enumerate(texts):
        for place, (_, text) in enumerate(documents):
            name, removed, seen = f"{index}/{place}", set(), set()
            for at, compound in compared[name]:
                names = list(dict.fromkeys(holders[compound]))
                is_gone = len(names) >= repeats.min_documents and not (
                    repeats.keep_first and name == names[0]
                )
                if is_gone or compound in seen:
                    removed.add(at)
                seen.add(compound)
            rest = [line for at, line in enumerate(text.split("\n")) if at not in removed]
            found[name] = "\n".join(rest).strip("\n") if removed else text
    return {name: text for name, text in found.items() if text.strip()}


def made(seed: int) -> Texts:
    chance = random.Random(seed)
    pool = [
        f"Line {chance.choice('abcde') * 3} of {chance.choice(['12', '7,5', 'Café', 'cafe'])}!"
        for _ in range(14)
    ]
    pool += ["", "  ", "Own", "yes."]

    def text() -> str:
        return "\n".join(["Start", *(chance.choice(pool) for _ in range(chance.randint(0, 9)))])

    return [
        [
            (f"https://{chance.choice(['www.a.org', 'a.org', 'b.net'])}/{n}", text())
            for n in range(chance.randint(1, 6))
        ]
        for _ in range(4)
    ]


@pytest.mark.not_quick
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(
    ("rules", "repeats"),
    [
        (LineRules(), LineRepeatsConfig()),
        (LineRules(group_files=2, min_characters=5), LineRepeatsConfig()),
        (LineRules(scope="domain", edge_lines=2), LineRepeatsConfig(min_documents=3, keep_first=False)),
        (LineRules(edge_lines=1), LineRepeatsConfig(min_documents=2, keep_first=False)),
    ],
)
def test_line_dedup_matches_a_plain_python_implementation(
    seed: int,
    rules: LineRules,
    repeats: LineRepeatsConfig,
    run_all: Callable[..., tuple[dict[str, str], dict[str, str]]],
) -> None:
    texts = made(seed)
    wanted = oracle(texts, rules, repeats)
    kept, gone = run_all(texts, rules, repeats)
    assert kept == wanted
    assert set(gone.values()) <= {"too_little_left"}
    assert not set(kept) & set(gone)
    assert run_all(texts, rules, repeats, num_shards=3, apart=True, name="apart") == (kept, gone)


def test_line_dedup_keeps_indentation_and_blank_lines_of_the_remaining_text(
    run_all: Callable[..., tuple[dict[str, str], dict[str, str]]],
) -> None:
    texts: Texts = [[("", "Top\n\n  Indented: 1\nend")], [("", "Top\n\n  indented  1\n\nnew")]]
    kept, _ = run_all(texts, LineRules(), LineRepeatsConfig())
    assert kept == {"0/0": "Top\n\n  Indented: 1\nend", "1/0": "new"}


def test_line_dedup_can_keep_lines_repeated_within_one_document(
    run_all: Callable[..., tuple[dict[str, str], dict[str, str]]],
) -> None:
    texts: Texts = [[("", "a\nb\na")]]
    assert run_all(texts, LineRules(), LineRepeatsConfig(), name="one")[0] == {"0/0": "a\nb"}
    assert run_all(texts, LineRules(), LineRepeatsConfig(), within=False, name="two")[0] == {"0/0": "a\nb\na"}


def test_per_domain_line_dedup_skips_documents_without_a_domain() -> None:
    document = Document(id="a", text="Top\nBody")
    assert list(lines.line_hashes(document, LineRules(scope="domain"))) == []
    assert lines.domain_of("http://[bad/") == ""


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (LineRules, {"min_characters": 0}),
        (LineRules, {"edge_lines": -1}),
        (LineRules, {"group_files": -1}),
    ],
)
def test_line_dedup_rejects_out_of_range_options(kind: type, values: dict[str, object]) -> None:
    with pytest.raises(ConfigError, match="out of range"):
        build(kind, values, "recipe.yaml")


def test_line_dedup_rejects_min_documents_below_two(make_task: MakeTask) -> None:
    task = make_task("repeats", hashes=())
    with pytest.raises(ConfigError, match="min_documents is too small"):
        lines.run_repeats(LineRepeatsConfig(min_documents=1), task)


def test_line_dedup_counts_and_samples_dropped_lines_for_the_report(
    whole: Whole, make_task: MakeTask, tmp_path: Path
) -> None:
    block = lines.DropLines(LineFilterConfig(), np.empty((0, 2), np.uint64))
    assert isinstance(block, Filter)
    assert block.judge(Document(id="a", text="x y\nX Y\nx, y")) is None
    assert block.shown == {"X Y": 1, "x, y": 1}
    assert block.tally.events == {"lines_dropped": 2}
