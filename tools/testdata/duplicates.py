"""Real near-duplicates with their exact similarity, which is computed without any code of tokenmill."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import combinations
from pathlib import PurePath

from tools.testdata.records import Files, Row, take_sample, to_lines
from tools.testdata.sources import Repository, Sources
from tools.testdata.texts import read_wikitext, read_xquad

SHINGLE_WORDS = 5
MIN_JACCARD = 0.1
MAX_SINGLE_CHARACTERS = 20_000


def make_duplicates(sources: Sources) -> Files:
    """Yield the documents, labels and similar pairs of both sets."""
    for name, read in {"rustdocs": _read_rust_book, "code_django": _read_django}.items():
        rows = list(read(sources))
        yield f"dedup/{name}_pairs_exact_jaccard5.jsonl.gz", to_lines(find_pairs(rows))
        documents = [{"id": row["id"], "text": row.pop("text")} for row in rows]
        yield f"dedup/{name}_docs.jsonl.gz", to_lines(documents)
        yield f"dedup/{name}_labels.jsonl.gz", to_lines(rows)


def _read_rust_book(sources: Sources) -> Iterator[Row]:
    """Yield revisions of the book's chapters among unrelated texts; a few occur twice."""
    repository = sources.repository("rust-lang/book")
    singles = [*read_wikitext(sources), *read_xquad(sources)]
    candidates = [
        {"cluster": f"single:{row['id']}", "date": None, "text": row["text"][:MAX_SINGLE_CHARACTERS]}
        for row in singles
    ]
    for date, name, blob in _list_revisions(repository):
        candidates.append({"cluster": f"rust-lang+book:{name}", "date": date, "blob": blob})
    for number, row in enumerate(take_sample("rustdocs", candidates)):
        if "blob" in row:
            row["text"] = repository.git("cat-file", "blob", row["blob"]).decode()
        yield {"id": f"rustdocs-{number:05d}", **row}


def _list_revisions(repository: Repository) -> list[tuple[str, str, str]]:
    """Return the date, the file name and the blob of every change to a Markdown file, sorted."""
    commits = repository.git("rev-list", "--no-merges", repository.commit).decode()
    # Unlike git log, diff-tree ignores the user's settings.
    changes = repository.git("diff-tree", "--stdin", "-r", "--root", "--format=%cI", stdin=commits).decode()
    revisions = set()
    date = ""
    for line in changes.splitlines():
        if line[:1].isdigit():
            date = line.replace("Z", "+00:00")  # versions of git differ
        elif line.endswith(".md"):
            fields, path = line.split("\t")
            revisions.add((date, PurePath(path).name, fields.split()[3]))
    return sorted(revisions)


def _read_django(sources: Sources) -> Iterator[Row]:
    """Yield the same modules in two releases."""
    candidates = []
    for version in ("4.2.16", "5.1.2"):
        with sources.wheel(f"Django-{version}") as wheel:
            for path in sorted(path for path in wheel.namelist() if path.endswith(".py")):
                text = wheel.read(path).decode()
                candidates.append({"cluster": f"django:{path}", "version": version, "text": text})
    for number, row in enumerate(take_sample("django", candidates)):
        yield {"id": f"djangover-{number:04d}", **row}


def find_pairs(rows: list[Row]) -> Iterator[Row]:
    """Yield the pairs of documents whose sets of shingles have a Jaccard index of at least MIN_JACCARD."""
    sizes = {}
    holders = defaultdict(list)
    for row in rows:
        words = re.findall(r"\w+", row["text"].lower())
        shingles = set(zip(*(words[start:] for start in range(SHINGLE_WORDS)), strict=False))
        sizes[row["id"]] = len(shingles)
        for shingle in shingles:
            holders[shingle].append(row["id"])
    shared = Counter(pair for ids in holders.values() for pair in combinations(ids, 2))
    for (first, second), count in sorted(shared.items()):
        jaccard = count / (sizes[first] + sizes[second] - count)
        if jaccard >= MIN_JACCARD:
            yield {"a": first, "b": second, "jaccard": round(jaccard, 4)}
