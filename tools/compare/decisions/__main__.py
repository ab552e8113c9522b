"""Compare the decisions of our filters with datatrove's on the same documents, and list every difference.

    python -m tools.compare.decisions --peer PEER/bin/python  # datatrove==0.10.1, spacy, tokenizers<1
    python -m tools.compare.decisions --peer PEER/bin/python --input more.jsonl  # other documents as well

Documents come from tools/lib/corpus.py. A difference is shown with both reasons and both sides' counts.
Documents of more than ``--long`` characters have their own rows, over at most ``--most-long`` of them: the
peer takes a minute for some. Texts with CR LF, trailing blanks or no-break spaces also have their own rows,
without a limit: we normalise them before filtering, the peer does not.
"""

import argparse
import hashlib
import json
import platform
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from tools.compare.decisions.reasons import our_reason
from tools.lib.corpus import MIN_CHARACTERS, crawl_texts, english_texts, mostly_latin, quickstart_texts
from tools.lib.program import TOOLS, Row, new_parser, new_row, report, shared_data, work_folder

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.c4_bad_words import C4BadWords, C4BadWordsConfig
from tokenmill.data.filters.c4_quality import C4Paragraphs, C4ParagraphsConfig, C4Quality, C4QualityConfig
from tokenmill.data.filters.fineweb_quality import FineWebQuality, FineWebQualityConfig
from tokenmill.data.filters.gopher_quality import GopherQuality, GopherQualityConfig
from tokenmill.data.filters.gopher_repetition import GopherRepetition, GopherRepetitionConfig
from tokenmill.data.text.plain import plain
from tokenmill.data.words import lexicon

BAD_WORDS = ("hell", "damned", "naked", "bastard", "son of a bitch", "whore")
"""A short list for both, of words that occur in the texts."""
MAX_SHOWN = 200
NOT_PLAIN = "saved otherwise, "
"""Names the rows of texts that are not in plain form."""
MAX_CHARACTERS = 1_000_000
"""spaCy's max_length."""


def documents(options: argparse.Namespace) -> dict[str, list[dict[str, str]]]:
    """English documents of all sources in groups, by the name of their rows."""
    shared, cache = shared_data(), Path(options.cache)
    sources: dict[str, Iterator[tuple[str, str]]] = {"quickstart": quickstart_texts(cache)}
    if shared.is_dir():
        sources |= {"text": english_texts(shared), "crawl": crawl_texts(shared)}
    for number, path in enumerate(options.input):
        sources[f"input{number}"] = lines_of(path)
    usual: list[dict[str, str]] = []
    long: list[dict[str, str]] = []
    for source, texts in sources.items():
        english = (pair for pair in texts if len(pair[1]) >= MIN_CHARACTERS and mostly_latin(pair[1]))
        before = len(usual), len(long)
        for name, text in islice(english, options.most):
            value = {"id": f"{source}/{name}", "text": text.encode("utf-8", "replace").decode()}
            (long if len(text) > options.long else usual).append(value)
        print(f"{source:<12} {len(usual) - before[0]:>6} documents, {len(long) - before[1]} long ones")
    fit = [value for value in long if len(value["text"]) <= MAX_CHARACTERS]
    # which ones is decided by identity alone, so that no source and no length is preferred
    fit.sort(key=lambda value: hashlib.sha256(value["id"].encode()).digest())
    chosen = [value for value in fit if plain(value["text"]) is value["text"]][: options.most_long]
    print(f"usual {len(usual)}, {sum(len(value['text']) for value in usual) / 1e6:.1f} MB")
    lengths = sorted(len(value["text"]) for value in chosen) or [0]
    print(
        f"long ones {len(long)}, of which spaCy refuses {len(long) - len(fit)}; compared {len(chosen)}",
        end="",
    )
    print(f", {sum(lengths) / 1e6:.1f} MB, of {lengths[0]:,} to {lengths[-1]:,} characters")
    clean = [value for value in usual if plain(value["text"]) is value["text"]]
    others = [value for value in usual if plain(value["text"]) is not value["text"]]
    print(f"usual ones that are not in plain form: {len(others)}")
    return {"": clean, NOT_PLAIN: others, "long documents, ": chosen}


def lines_of(path: str) -> Iterator[tuple[str, str]]:
    """Documents of a JSON lines file."""
    with open(path, encoding="utf-8") as file:
        for number, line in enumerate(file):
            value = json.loads(line)
            yield str(value.get("id", number)), value["text"]


def our_filters(bad_words: str) -> dict[str, Filter]:
    """Ours, with their defaults."""
    return {
        "gopher_quality": GopherQuality(GopherQualityConfig()),
        "gopher_repetition": GopherRepetition(GopherRepetitionConfig()),
        "c4_quality": C4Quality(C4QualityConfig()),
        "c4_no_punctuation": C4Quality(C4QualityConfig(terminal_punctuation=False)),
        "c4_paragraphs": C4Paragraphs(C4ParagraphsConfig()),
        "c4_bad_words": C4BadWords(C4BadWordsConfig(lists={"en": bad_words})),
        "fineweb_quality": FineWebQuality(FineWebQualityConfig()),
    }


def our_decision(block: Filter, text: str) -> list[Any]:
    """Keep, reason, checksum of the text that is kept."""
    document = Document(id="", text=text)
    reason = block.judge(document) or ""
    digest = hashlib.sha256(document.text.encode("utf-8", "surrogatepass")).hexdigest()[:16]
    return [not reason, reason, "" if reason else digest]


def our_values(text: str) -> dict[str, float]:
    """Statistics that the rules use, as we count them."""
    words = lexicon().words(text)
    lines = [line.strip() for line in text.splitlines()]
    return {
        "words": len(words),
        "characters_of_words": int(words.lengths.sum()),
        "alphabetic_words": words.alphabetic,
        "sentences": sum(lexicon().words(line).num_sentences for line in lines if line),
    }


def peer_answers(python: str, sample: Sequence[dict[str, str]], folder: Path, *more: str) -> list[Any]:
    """The peer's decisions, from two processes."""
    running = []
    for part in range(2):
        path = folder / f"documents-{part}.jsonl"
        path.write_text("".join(json.dumps(value) + "\n" for value in sample[part::2]), encoding="utf-8")
        command = [
            python,
            str(TOOLS / "compare/decisions/peer.py"),
            str(path),
            str(folder / "bad_words"),
            *more,
        ]
        output = path.with_suffix(".out").open("w+")
        running.append((subprocess.Popen(command, stdout=output), output))
    answers: dict[str, Any] = {}
    for process, output in running:
        if process.wait():
            raise SystemExit(f"the peer failed with exit code {process.returncode}")
        output.seek(0)
        answers |= {value["id"]: value for value in map(json.loads, output)}
    return [answers[value["id"]] for value in sample]


def compare(group: str, sample: Sequence[dict[str, str]], python: str, folder: Path) -> list[Row]:
    """Rows of agreement over one group of documents, and the differences printed."""
    (folder / "bad_words").write_text("\n".join(BAD_WORDS) + "\n")
    theirs = peer_answers(python, sample, folder)
    agree: dict[str, Counter[str]] = {}
    differing: dict[str, list[str]] = {}
    for name, block in our_filters(str(folder / "bad_words")).items():
        agree[name] = Counter()
        for value, answer in zip(sample, theirs, strict=True):
            ours, (keep, reason, digest) = our_decision(block, value["text"]), answer["decisions"][name]
            peer = [keep, our_reason(reason), digest]
            agree[name].update(decision=ours[0] == peer[0], reason=ours[:2] == peer[:2], text=ours == peer)
            agree[name]["kept"] += keep
            if ours != peer:
                differing.setdefault(value["id"], []).append(f"{name}: ours {show(ours)}, peer {show(peer)}")
    explain(sample, differing, python, folder)
    return rows_of(group, agree, len(sample))


def show(decision: list[Any]) -> str:
    """A decision in words."""
    return f"kept, text {decision[2]}" if decision[0] else str(decision[1])


def explain(
    sample: Sequence[dict[str, str]], differing: dict[str, list[str]], python: str, folder: Path
) -> None:
    """Print every difference with what both count in the document."""
    chosen = [value for value in sample if value["id"] in differing][:MAX_SHOWN]
    print(f"documents with a difference: {len(differing)}")
    if not chosen:
        return
    for value, answer in zip(chosen, peer_answers(python, chosen, folder, "values"), strict=True):
        ours, peer = our_values(value["text"]), answer["values"]
        causes = [f"{key} {ours[key]} against {peer[key]}" for key in ours if ours[key] != peer[key]]
        print(f"  {value['id']}: {'; '.join(differing[value['id']])}")
        print(f"    {', '.join(causes) or 'both count the same words and sentences'}")


def rows_of(group: str, agree: dict[str, Counter[str]], total: int) -> list[Row]:
    """One row for each filter and kind of agreement, named for the group of documents."""
    rows: list[Row] = []
    for name, counts in agree.items():
        for kind in ("decision", "reason", "text"):
            share = counts[kind] / max(total, 1)
            min_share = 0.0 if group == NOT_PLAIN else 0.99
            work, differing = f"{group}{name}: same {kind}", total - counts[kind]
            rows.append(
                new_row(work, share, "share of documents", 6, differing=differing, at_least=min_share)
            )
        shares = ", ".join(
            f"{kind} {counts[kind] / max(total, 1):.4%}" for kind in ("decision", "reason", "text")
        )
        print(f"{group}{name:<18} kept by the peer {counts['kept']:>6} of {total}; the same {shares}")
    return rows


def main() -> int:
    """Compare and print."""
    parser = new_parser(__doc__)
    parser.add_argument("--peer", required=True, help="Python with datatrove and spacy")
    parser.add_argument("--input", nargs="*", default=[], help="JSON lines with a text")
    parser.add_argument("--most", type=int, default=100_000, help="documents of each source (%(default)s)")
    parser.add_argument(
        "--long", type=int, default=30_000, help="characters above which one is long (%(default)s)"
    )
    parser.add_argument("--most-long", type=int, default=200, help="long documents in all (%(default)s)")
    parser.add_argument("--cache", default=".cache/bench-data", help="cache of inputs (%(default)s)")
    options = parser.parse_args()
    code = (
        "from importlib.metadata import version as v; print('datatrove', v('datatrove'), 'spacy', v('spacy'))"
    )
    peer = subprocess.run(
        [options.peer, "-c", code], capture_output=True, text=True, check=True
    ).stdout.strip()
    print(f"Python {platform.python_version()}; peer: {peer}")
    with work_folder() as folder:
        groups = documents(options).items()
        rows = [
            row for group, sample in groups if sample for row in compare(group, sample, options.peer, folder)
        ]
    return report("compare_decisions", rows, allow_empty=True)


if __name__ == "__main__":
    sys.exit(main())
