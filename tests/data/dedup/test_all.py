"""The same cases for every deduplication method: the text that it must remove, and must keep."""

import json
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tokenmill.data.dedup import bloom, lines, minhash, sentences, substrings
from tokenmill.data.dedup.buckets import BucketsConfig, run_buckets
from tokenmill.data.dedup.clusters import ClustersConfig, run_clusters
from tokenmill.data.dedup.drop import DuplicateFilterConfig, run_filter
from tokenmill.data.dedup.exact import ExactConfig, run_hashes
from tokenmill.data.dedup.order import PriorityConfig
from tokenmill.data.document import Document
from tokenmill.data.readers import read_documents
from tokenmill.data.text.plain import plain
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.ledger import JobFolder

Step = tuple[Callable[[Any, Task], None], Any, str]
Deduplicate = Callable[..., list[Document]]
Left = Callable[..., list[str]]
FIRST = PriorityConfig(by="number", smallest=True)


def _signed(sign: Callable[[Any, Task], None], config: Any) -> list[Step]:
    return [
        (sign, config, "signatures"),
        (run_buckets, BucketsConfig(), "pairs"),
        (run_clusters, ClustersConfig(), "clusters"),
        (run_filter, DuplicateFilterConfig(), "documents"),
    ]


def steps(name: str, *, alike: bool = False) -> list[Step]:
    """Jobs of a deduplication: entry, config, port. The first document stays, and short rests do."""
    if name == "exact":
        return _signed(run_hashes, ExactConfig(priority=FIRST))
    if name == "minhash":
        return _signed(minhash.run_signatures, minhash.SignaturesConfig(numbers_alike=alike, priority=FIRST))
    if name == "lines":
        rules = lines.LineRules(numbers_alike=alike)
        return [
            (lines.run_hashes, lines.HashesConfig(lines=rules), "hashes"),
            (lines.run_repeats, lines.LineRepeatsConfig(), "repeats"),
            (lines.run_filter, lines.LineFilterConfig(), "documents"),
        ]
    if name == "sentences":
        return [
            (sentences.run_spans, sentences.SpansConfig(numbers_alike=alike), "spans"),
            (sentences.run_repeats, sentences.SpanRepeatsConfig(), "repeats"),
            (sentences.run_filter, sentences.SentenceFilterConfig(min_words=0, min_sentences=0), "documents"),
        ]
    if name == "substrings":
        return [
            (substrings.run_suffixes, substrings.SuffixesConfig(unit="bytes", min_length=30), "suffixes"),
            (substrings.run_repeats, substrings.SubstringsConfig(), "repeats"),
            (substrings.run_filter, substrings.SubstringFilterConfig(unit="bytes", min_words=0), "documents"),
        ]
    unit: Any = name.removeprefix("bloom_")
    small = bloom.BloomConfig(unit=unit, expected_items=10_000, false_positive_rate=1e-9, numbers_alike=alike)
    return [(bloom.run_filter, bloom.BloomFilterConfig(bloom=small), "documents")]


WHOLE = ["exact", "minhash", "bloom_ngrams", "bloom_document"]
ALL = [*WHOLE, "lines", "bloom_lines", "sentences", "substrings"]


@pytest.fixture
def deduplicate(
    tmp_path: Path,
    make_task: Callable[..., Task],
    whole: Callable[..., tuple[Piece, ...]],
    port_files: Callable[[Task, str], list[Path]],
) -> Deduplicate:
    """The documents that a deduplication keeps of some rows."""

    folders = count()

    def run(name: str, rows: Sequence[dict[str, Any]], **more: Any) -> list[Document]:
        path = tmp_path / "in.jsonl"
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        ports = {"documents": whole(path)}
        for number, (entry, config, port) in enumerate(steps(name, **more)):
            names = {
                "signatures": ["documents"],
                "pairs": ["signatures"],
                "clusters": ["pairs", "signatures"],
            }
            wanted = names.get(port) or (["documents"] if not number else [list(ports)[-1]])
            if port == "documents":
                wanted = list(dict.fromkeys(["documents", *wanted]))
            task = make_task(f"{next(folders)}", **{key: ports[key] for key in wanted})
            entry(config, task)
            ports[port] = whole(*port_files(task, port))
        return list(read_documents(ports["documents"]))

    return run


@pytest.fixture
def left(deduplicate: Deduplicate) -> Left:
    """Texts after deduplication; empty for a dropped document."""

    def run(name: str, texts: Sequence[str], **more: Any) -> list[str]:
        rows = [{"id": str(n), "text": text, "metadata": {"number": n}} for n, text in enumerate(texts)]
        kept = {document.id: document.text for document in deduplicate(name, rows, **more)}
        return [kept.get(str(number), "") for number in range(len(texts))]

    return run


STORY = (
    "The ferry left the harbour before the fog came in.\nNobody on the pier saw the captain that morning."
    "\n\nTwo gulls followed the boat as far as the lighthouse. Then they turned back to the market."
)
FORMS = {
    "windows": STORY.replace("\n", "\r\n"),
    "old_mac": STORY.replace("\n", "\r"),
    "blanks_at_ends": STORY.replace("\n", " \t\n") + " ",
    "blank_line_with_a_blank": STORY.replace("\n\n", "\n \n"),
    "no_break": STORY.replace(" ", "\u00a0"),
    "narrow_no_break": STORY.replace("the ", "the\u202f"),
}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ALL)
def test_dedup_removes_a_copy_that_differs_only_in_whitespace_or_line_endings(left: Left, name: str) -> None:
    assert left(name, [STORY, *FORMS.values()]) == [STORY] + [""] * len(FORMS)
    for text in FORMS.values():
        assert left(name, [text, STORY]) == [text, ""]


@pytest.mark.parametrize("name", ["lines", "bloom_lines", "sentences", "substrings"])
def test_dedup_keeps_the_original_whitespace_of_the_remaining_text(left: Left, name: str) -> None:
    own = "A new\u00a0page \r\nbegins with words of its own. It has a second sentence, too.\r\n"
    more = "\r\n\t\r\nIt ends  with\u00a0others."
    found = left(name, [STORY, f"{own}{FORMS['windows']}{more}"])
    assert found[0] == STORY
    assert found[1].startswith(own.rstrip())
    assert found[1].endswith(more.strip())
    assert "gulls" not in found[1]
    assert "\n" not in found[1].replace("\r\n", "")


def converse(*texts: str) -> list[dict[str, str]]:
    roles = ["system", "user", "assistant"]
    return [{"role": role, "content": text} for role, text in zip(roles, texts, strict=True)]


@pytest.mark.parametrize("name", ALL)
def test_dedup_cuts_repeated_text_from_the_chat_messages_that_contain_it(
    deduplicate: Deduplicate, name: str
) -> None:
    first, second = STORY.split("\n\n")
    before = "Quick, a new page begins with words of its own!"
    after = "Zero others follow them at the end of this page."
    chats = [converse(STORY, first, second), converse(STORY, f"{before}\n{first}", f"{second}\n{after}")]
    chats.append(converse(STORY, first, second))
    rows = [{"text": chat, "number": number} for number, chat in enumerate(chats)]
    kept = [document.metadata["text"] for document in deduplicate(name, rows)]
    assert kept[0] == chats[0]
    assert len(kept) == 2
    stripped = [{**message, "content": message["content"].strip()} for message in kept[1]]
    assert stripped == (chats[1] if name in WHOLE else converse(STORY, before, after))


@pytest.mark.parametrize("name", ["exact", "minhash"])
def test_conversations_with_different_images_are_not_duplicates(deduplicate: Deduplicate, name: str) -> None:
    question = {"type": "text", "text": STORY}
    parts = [[question, {"type": "image", "url": url}] for url in ("a.png", "b.png", "a.png")]
    rows = [{"text": [{"role": "user", "content": parts[number]}], "number": number} for number in range(3)]
    assert [document.metadata["number"] for document in deduplicate(name, rows)] == [0, 1]


@pytest.mark.parametrize("name", ["exact", "minhash"])
def test_conversations_with_different_system_prompts_are_not_duplicates(
    deduplicate: Deduplicate, name: str
) -> None:
    chats = [converse(f"Label the {topic}.", STORY, "No.") for topic in ("spam", "satire", "spam")]
    rows = [{"text": chat, "number": number} for number, chat in enumerate(chats)]
    assert [document.metadata["number"] for document in deduplicate(name, rows)] == [0, 1]


def test_signatures_that_ignore_system_prompts_are_continued_but_never_mixed_with_newer_ones(
    tmp_path: Path,
    make_task: Callable[..., Task],
    whole: Callable[..., tuple[Piece, ...]],
    port_files: Callable[[Task, str], list[Path]],
) -> None:
    def sign(job: str, text: Any, shard: int = 0) -> tuple[Task, Path]:
        (tmp_path / "in.jsonl").write_text(json.dumps({"text": text}) + "\n")
        task = make_task(job, shard=shard, num_shards=2, documents=whole(tmp_path / "in.jsonl"))
        run_hashes(ExactConfig(), task)
        return task, port_files(task, "signatures")[0]

    def count_matches(signatures: Path) -> float:
        task = make_task(
            f"pairs-{len(list(tmp_path.iterdir()))}", signatures=whole(signatures), index=whole(old)
        )
        run_buckets(BucketsConfig(index="index"), task)
        return task.counters.values["buckets/matches"]

    # Make the file of 0.8: the hash of the turns alone, and zeros in place of the header's rule.
    chat = converse("Be brief.", STORY, "No.")
    old_task, old = sign("old", chat[1:])
    old.write_bytes(old.read_bytes()[:20] + bytes(4) + old.read_bytes()[24:])
    JobFolder(old_task.job_url).commit({"shard": 0, "outputs": old_task.outputs})

    assert count_matches(sign("old", chat, shard=1)[1]) == 1
    assert count_matches(sign("plain", chat[1:])[1]) == 1
    with pytest.raises(FormatError, match="leave out system prompts"):
        count_matches(sign("new", chat)[1])


TABLES = {
    "tides": [
        "\n".join(f"{h:02}:{(h * 7 + late) % 60:02} | {2.1 + h * 37 % 11 / 10:.1f}" for h in range(12))
        for late in (0, 5)
    ],
    "prices": [
        "\n".join(
            f"{fish} was {price + n}.50 a kilo."
            for n, fish in enumerate(["Herring", "Cod", "Plaice", "Eel"] * 3)
        )
        for price in (3, 27)
    ],
    "telephones": [
        "\n".join(f"{who} 030 {start + n * 7919}" for n, who in enumerate(["Ann", "Ben", "Cleo", "Dan"] * 3))
        for start in (1234567, 7654321)
    ],
    "arabic": ["\n".join(f"السعر {chr(0x660 + n)}{chr(0x660 + d)}" for n in range(9)) for d in (2, 5)],
}


@pytest.mark.parametrize("name", ALL)
@pytest.mark.parametrize("table", TABLES)
def test_tables_that_differ_only_in_numbers_are_not_duplicates(left: Left, name: str, table: str) -> None:
    first, second = TABLES[table]
    assert left(name, [first, second]) == [first, second]


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["minhash", "bloom_ngrams", "bloom_document", "lines", "sentences"])
def test_numbers_alike_option_makes_texts_differing_only_in_numbers_duplicates(left: Left, name: str) -> None:
    first, second = TABLES["prices"]
    assert left(name, [first, second], alike=True)[1] == ""
    wide = first.translate(str.maketrans("0123456789", "０１２３４５６７８９"))
    assert left(name, [first, wide]) == [first, ""]


SHORT = ["Read on.", "Gate 12", "Gate 13", "*** !", "—", "读", "", "   "]


@pytest.mark.parametrize("name", [*WHOLE, "sentences"])
def test_dedup_removes_exact_copies_of_short_texts(left: Left, name: str) -> None:
    found = left(name, SHORT + SHORT)
    assert found[:6] == SHORT[:6]
    assert found[8:14] == [""] * 6


CHINESE = (
    "河流经过老城，春天淹没低处的田野。人们从第一座磨坊时起就筑墙，有些墙至今还在。"
    "渡船在雾气到来之前离开了港口。那天早上码头上没有人看见船长。两只海鸥跟着船一直飞到灯塔。"
)
THAI = (
    "เรือข้ามฟากออกจากท่าเรือก่อนที่หมอกจะมาถึง เช้าวันนั้นไม่มีใครบนท่าเรือเห็นกัปตัน "
    "นกนางนวลสองตัวบินตามเรือไปไกลถึงประภาคาร แล้วพวกมันก็บินกลับไปที่ตลาด"
)
OTHERS = {
    CHINESE: "图书馆星期一关门。孩子们可以借三本书。请在门口把伞放好，谢谢大家的合作。",
    THAI: "ห้องสมุดปิดวันจันทร์ เด็กยืมหนังสือได้สามเล่ม กรุณาวางร่มไว้ที่ประตู",
}


@pytest.mark.parametrize("text", OTHERS, ids=["chinese", "thai"])
def test_dedup_handles_scripts_without_spaces_with_no_language_tag(left: Left, text: str) -> None:
    near = text[:-3] + text[-1]
    assert left("minhash", [text, near, OTHERS[text]]) == [text, "", OTHERS[text]]
    assert left("bloom_ngrams", [text, near, OTHERS[text]]) == [text, "", OTHERS[text]]
    both, twice = f"{OTHERS[text]}\n{text}", f"{OTHERS[text]}\n{OTHERS[text]}"
    assert left("sentences", [text, both, twice]) == [text, OTHERS[text], ""]


def test_sentence_dedup_keeps_sentences_that_occur_only_once(left: Left) -> None:
    """A sentence without words, as the mark of a point, makes two spans that overlap equal."""
    points = (
        "The house opens at nine.\n\n#. Take the kettle. Fill it up.\n\n#. Weigh the leaves. Pour slowly."
        "\n\nGuests arrive at noon."
    )
    dots = "Wait for it. ... Here it comes. ... There it goes. ... Gone."
    song = "Row the boat. Row it well. Sing along. Row the boat. Row it well. Down the stream."
    assert left("sentences", [points, dots, song]) == [points, dots, song]
    assert left("sentences", [points, f"{points} Bring a cup."]) == [points, "Bring a cup."]


def test_plain_normalizes_whitespace_and_line_ending_variants_to_the_same_text() -> None:
    assert {plain(text) for text in FORMS.values()} == {STORY}
