"""Quality and cost of the extractors, and equality of the trafilatura block with the package.

    python -m tools.compare.extraction  # ours, on the real data beside the checkout
    python -m tools.compare.extraction --peer PYTHON  # and what that environment has
    python -m tools.compare.extraction --extractor fast  # five minutes: trains it once for each fold
    python -m tools.compare.extraction --extractor  # the peers alone
    python -m tools.compare.extraction --before PYTHON  # and its time beside that of an earlier tokenmill

The score is a token F1 against annotated text; see tools/lib/extraction_pages.py. ``fast`` has learned from
these pages, so each is scored by models that were trained without its site; its time is that of the models in
the package. Its features and settings were chosen by such scores on the same folds. Nothing in
``best`` was fitted to this gold: its few thresholds are round numbers, chosen on newspaper, readability and
snippets. The scores on benchmark and daniel were seen meanwhile; they move by about a hundredth within the
range of thresholds that was tried.

trafilatura runs in four modes. On each set of pages, ``fast`` is compared with the mode that scores best.
"""

import contextlib
import json
import os
import platform
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

from tools.compare.extraction.peer import TRAFILATURA_MODES
from tools.lib.extraction_labels import label_pages
from tools.lib.extraction_pages import (
    MANUALS_CACHE,
    OTHER_TYPES,
    Page,
    page_scores,
    read_manuals,
    read_other_types,
    read_pages,
    set_scores,
)
from tools.lib.extraction_training import held_out_texts
from tools.lib.program import Row, new_parser, new_row, report, shared_data, timed_row

from tokenmill.config.values import Place
from tokenmill.data.document import Document
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.filters.language import Language, LanguageConfig
from tokenmill.data.filters.page_language import PageLanguage, PageLanguageConfig

HERE = Path(__file__).resolve().parent
OURS = ("trafilatura", "fast", "resiliparse", "article", "best")
PEERS = (*TRAFILATURA_MODES, "readability", "resiliparse")
MIN_SCORES = {"benchmark": 0.96, "daniel": 0.89}
MAX_MILLISECONDS = 40.0
MIN_SPEEDUP = 5.0
MAX_SLOWDOWN = 1.3
MIN_THREAD_SCORE, MIN_OTHER_SCORE = 0.78, 0.70
FIRST_VERSION_SCORES, MAX_LOSS = {"English": 0.956, "other languages": 0.926}, 0.005
"""By this program at 88484d0, on the same folds. The weights in the package have seen these articles."""
_PAGES_PER_TURN = 20


@dataclass(kw_only=True)
class Answers:
    """Texts that an extractor gave, and CPU seconds that it took."""

    texts: dict[str, str]
    seconds: float


def main() -> int:
    """Score all extractors; print a table and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("--extractor", nargs="*", choices=OURS, default=OURS, help="which of ours")
    parser.add_argument("--data", default=str(shared_data()), help="folder of the real data (%(default)s)")
    parser.add_argument("--manuals", default=MANUALS_CACHE, help="cache of the manuals (%(default)s)")
    parser.add_argument("--folds", type=int, default=5, help="trainings of fast (%(default)s)")
    parser.add_argument("--peer", default="", help="Python of an environment with other extractors")
    parser.add_argument("--peers", nargs="*", choices=PEERS, default=PEERS, help="which of theirs")
    parser.add_argument("--before", default="", help="Python of an environment with an earlier tokenmill")
    options = parser.parse_args()
    pages = list(read_pages(Path(options.data)))
    if "fast" in options.extractor or options.peers:
        pages += read_manuals(Path(options.manuals))
    pages += read_other_types(Path(options.data))
    print(f"{len(pages)} pages; Python {platform.python_version()}, {os.cpu_count()} x {platform.machine()}")
    print(", ".join(f"{name} {version(name)}" for name in ("trafilatura", "resiliparse", "lxml")))
    rows: list[Row] = []
    peers: dict[str, Answers] = {}
    answers = {name: ours(name, pages) for name in options.extractor}
    if "fast" in answers:
        rows.append(lost_to_page_language(answers["fast"], pages))
        answers["fast"].texts = held_out_texts(label_pages(pages), options.folds)
        rows += [time_beside(options.before, pages)] if options.before else []
    for name, results in answers.items():
        rows += show(f"ours: {name}", results, pages, has_limits=name == "best")
    for name in options.peers:
        peer = theirs(name, pages, options.peer or sys.executable)
        if peer is None:
            continue
        show(f"peer: {name}", peer, pages)
        peers[name] = peer
        if name == "trafilatura precision" and "trafilatura" in answers:
            rows.append(equality(answers["trafilatura"], peer))
    modes = {name: peer for name, peer in peers.items() if name in TRAFILATURA_MODES}
    if modes:
        show_best_modes(modes, pages)
    if modes and "fast" in answers:
        rows += fast_rows(answers["fast"], modes, pages)
    rows += type_rows(answers["fast"], peers, pages) if "fast" in answers else []
    return report("extraction_score", rows, table=True, allow_empty=True)


def ours(name: Any, pages: Sequence[Page]) -> Answers:
    """Texts of our block, with the time of the process that works for it."""
    block = Extract(ExtractConfig(extractor=name))
    block.judge(Document(id="", text="<p>warm</p>"))
    block.tally.seconds = 0.0
    texts = {page.id: "" for page in pages}
    texts |= {document.id: document.text for document in block.run(map(_document, pages))}
    for reason, count in block.tally.dropped.items():
        print(f"ours: {name}: {count} pages dropped: {reason}")
    return Answers(texts=texts, seconds=block.tally.seconds)


def _document(page: Page) -> Document:
    return Document(id=page.id, text=page.html)


def lost_to_page_language(answers: Answers, pages: Sequence[Page]) -> Row:
    """Row of the English pages and the others that the block ``page_language`` drops."""
    LanguageConfig().check_files(Place("language"))
    before, after = PageLanguage(PageLanguageConfig()), Language(LanguageConfig())
    verdicts = [
        (after.judge(Document(id="", text=answers.texts.get(page.id, ""))), before.judge(_document(page)))
        for page in pages
    ]
    english = [early for late, early in verdicts if late is None]
    others = [early for late, early in verdicts if late is not None]
    lost, spared = sum(map(bool, english)), f"{sum(map(bool, others))} of {len(others)}"
    work = "English pages that page_language drops"
    return new_row(work, lost, "pages", of=len(english), others_dropped=spared, at_most=len(english) // 200)


def split_articles(pages: Sequence[Page]) -> dict[str, list[Page]]:
    """Return the articles in English, and those in other languages."""
    return {
        "English": [page for page in pages if page.language == "en" and page.group != "snippets"],
        "other languages": [page for page in pages if page.language not in ("", "en")],
    }


def find_best_mode(modes: Mapping[str, Answers], pages: Sequence[Page]) -> tuple[str, float]:
    """Return the mode with the highest F1 on some pages, and that F1."""
    scores = {}
    for name, answers in modes.items():
        whole = all_scores(answers.texts, pages)
        scores[name] = statistics.mean(whole) if whole else set_scores(answers.texts, pages)["snippets"][0]
    return max(scores.items(), key=lambda item: item[1])


def show_best_modes(modes: Mapping[str, Answers], pages: Sequence[Page]) -> None:
    """Print trafilatura's best mode for each set of pages."""
    sets = split_articles(pages)
    sets["no articles"] = [page for page in pages if page.group in OTHER_TYPES]
    for page in pages:
        sets.setdefault(page.group, []).append(page)
    print("peer: the best mode for each set")
    for name, chosen in sets.items():
        mode, score = find_best_mode(modes, chosen)
        print(f"    {name:<20} {score:.4f}  ({mode})")


def fast_rows(answers: Answers, modes: Mapping[str, Answers], pages: Sequence[Page]) -> list[Row]:
    """Rows of ``fast`` against trafilatura's fastest mode, and against its best one on articles."""
    speedup = min(peer.seconds for peer in modes.values()) / answers.seconds
    rows = [new_row("fast, times trafilatura's speed", speedup, "times", 1, at_least=MIN_SPEEDUP)]
    for work, chosen in split_articles(pages).items():
        mode, _ = find_best_mode(modes, chosen)
        mine, other = (all_scores(side.texts, chosen) for side in (answers, modes[mode]))
        gains = [first - second for first, second in zip(mine, other, strict=True)]
        error = round(statistics.stdev(gains) / len(gains) ** 0.5, 4)
        theirs_mean, unit = round(statistics.mean(other), 4), f"mean of {len(mine)} pages"
        limit = max(theirs_mean, round(FIRST_VERSION_SCORES[work] - MAX_LOSS, 4))
        rows.append(
            new_row(
                f"fast, F1, {work}",
                statistics.mean(mine),
                unit,
                4,
                at_least=limit,
                trafilatura=theirs_mean,
                mode=mode,
                error_of_gain=error,
            )
        )
    return rows


def type_rows(answers: Answers, peers: Mapping[str, Answers], pages: Sequence[Page]) -> list[Row]:
    """Rows of ``fast`` on each type of page that is no article, and on all of them."""
    rows = []
    for types in (*((name,) for name in OTHER_TYPES), OTHER_TYPES):
        chosen = [page for page in pages if page.group in types]
        others: dict[str, Any] = {
            name: round(statistics.mean(all_scores(peer.texts, chosen)), 3) for name, peer in peers.items()
        }
        limit = MIN_THREAD_SCORE if types == ("forum",) else MIN_OTHER_SCORE if len(types) > 1 else 0
        work = f"fast, F1, {'all that are no articles' if len(types) > 1 else types[0]}"
        score = statistics.mean(all_scores(answers.texts, chosen))
        rows.append(new_row(work, score, f"mean of {len(chosen)} pages", 3, at_least=limit, **others))
    return rows


def time_beside(python: str, pages: Sequence[Page]) -> Row:
    """Row of the CPU time of ``fast`` beside an earlier one's; they take turns, so both see the same load."""
    seconds = [0.0, 0.0]
    with contextlib.ExitStack() as stack:
        commands = ([each, str(HERE / "peer.py"), "fast"] for each in (sys.executable, python))
        pipe = subprocess.PIPE
        sides = [
            stack.enter_context(subprocess.Popen(each, stdin=pipe, stdout=pipe, text=True))
            for each in commands
        ]
        for side in sides:
            _time_pages(side, pages[:_PAGES_PER_TURN])  # it loads the kernels
        for start in range(0, len(pages), _PAGES_PER_TURN):
            for number, side in enumerate(sides):
                seconds[number] += _time_pages(side, pages[start : start + _PAGES_PER_TURN])
    now, before = (1e3 * each / len(pages) for each in seconds)
    ratio = round(now / before, 3)
    return timed_row(
        "fast, CPU a page", now, "ms", 2, peer=round(before, 2), ratio=ratio, at_most=MAX_SLOWDOWN
    )


def _time_pages(process: Any, pages: Sequence[Page]) -> float:
    seconds = 0.0
    for page in pages:
        print(json.dumps({"id": page.id, "html": page.html}), file=process.stdin, flush=True)
        seconds += json.loads(process.stdout.readline())["seconds"]
    return seconds


def all_scores(texts: Mapping[str, str], pages: Sequence[Page]) -> list[float]:
    """F1 of each page with a whole text."""
    return [
        score for name, scores in page_scores(texts, pages).items() if " " not in name for score in scores
    ]


def theirs(name: str, pages: Sequence[Page], python: str) -> Answers | None:
    """Texts of another package; None and a note if it is not there."""
    command = [python, str(HERE / "peer.py"), name]
    lines = "".join(json.dumps({"id": page.id, "html": page.html}) + "\n" for page in pages)
    done = subprocess.run(command, input=lines, capture_output=True, text=True, check=False)
    if done.returncode:
        print(f"peer: {name}: skipped: {(done.stderr.strip().splitlines() or ['?'])[-1]}")
        return None
    results = list(map(json.loads, done.stdout.splitlines()))
    return Answers(
        texts={value["id"]: value["text"].strip() for value in results},
        seconds=sum(value["seconds"] for value in results),
    )


def show(title: str, answers: Answers, pages: Sequence[Page], *, has_limits: bool = False) -> list[Row]:
    """Print an extractor's scores and cost; returns rows if it has limits."""
    means = set_scores(answers.texts, pages)
    cost = answers.seconds / max(len(pages), 1) * 1e3
    print(f"{title:<30} {cost:6.2f} ms of CPU a page")
    for name, (mean, count) in means.items():
        print(f"    {name:<20} {mean:.4f}  ({count} pages)")
    return limit_rows(means, cost) if has_limits else []


def limit_rows(means: Mapping[str, tuple[float, int]], cost: float) -> list[Row]:
    """Rows of the scores and the cost of ``best``."""
    rows = []
    for name, limit in MIN_SCORES.items():
        mean, count = means.get(name, (0.0, 0))
        rows.append(new_row(f"best, token F1 on {name}", mean, f"mean of {count} pages", 4, at_least=limit))
    return [*rows, timed_row("best, CPU a page", cost, "ms", 2, at_most=MAX_MILLISECONDS)]


def equality(answers: Answers, peer: Answers) -> dict[str, Any]:
    """Row of the pages on which the trafilatura block differs from the package, in an own environment."""
    differing = [name for name, text in peer.texts.items() if answers.texts.get(name) != text]
    for name in differing[:10]:
        print(f"  trafilatura differs: {name}")
    work = "trafilatura block other than the package"
    return new_row(work, len(differing), "pages", of=len(peer.texts), at_most=0)


if __name__ == "__main__":
    sys.exit(main())
