"""The inputs of the workloads, made from real text. Each is written once, into a folder of its own."""

import csv
import functools
import gzip
import json
import lzma
import math
import random
import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, cycle, islice
from pathlib import Path
from typing import Any

import openpyxl
import orjson
import pyarrow as pa
import pyarrow.parquet as pq
import pypdfium2
from fastwarc.warc import ArchiveIterator, WarcRecordType
from tools.bench.workloads.runner import Bench
from tools.compare.harness import model_folder
from tools.lib.program import shared_data

from tokenmill.recipes.sample_data.warc import Page, response_record

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NUM_FILES = 10
HTML_MANUALS = ("postgresql-doc-15", "python-django-doc", "sqlite3-doc", "python3.11-doc", "git-doc")
MIN_PAGE_BYTES = 500
PDF_PAGES = 100
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ '<|im_start|>' + message.role + '\\n' }}"
    "{% if message.role == 'assistant' %}{% generation %}{{ message.content }}"
    "{% for call in message.tool_calls or [] %}"
    '{{ \'<tool_call>\\n{"name": "\' + call.function.name + \'", "arguments": \' }}'
    "{{ call.function.arguments | tojson }}{{ '}\\n</tool_call>' }}{% endfor %}"
    "{{ '<|im_end|>' }}{% endgeneration %}{% else %}{{ message.content + '<|im_end|>' }}{% endif %}"
    "{{ '\\n' }}{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)
"""ChatML with tool calls. transformers needs the blocks ``generation`` for its loss mask."""


def stored(write: Callable[..., None]) -> Callable[..., Path]:
    """Turn ``write(folder, *arguments)`` into ``obtain(bench, *arguments)``, which returns the folder."""

    @functools.wraps(write)
    def obtain(bench: Bench, *arguments: object) -> Path:
        names = [write.__name__, *(value.name if isinstance(value, Path) else value for value in arguments)]
        folder = bench.inputs / "-".join(map(str, names))
        mark = Path(f"{folder}.written")
        if not mark.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            write(folder, *arguments)
            mark.touch()
        return folder

    return obtain


@functools.cache
def read_rows(name: str) -> list[dict[str, Any]]:
    """Return the rows of a compressed file of the test data."""
    decompress = lzma.decompress if name.endswith(".xz") else gzip.decompress
    return list(map(orjson.loads, decompress((shared_data() / name).read_bytes()).splitlines()))


def write_rows(path: Path, rows: Iterable[dict[str, Any]]) -> Path:
    """Write rows in the format that the file's name gives."""
    rows = list(rows)
    cells = chain([list(rows[0])], (list(row.values()) for row in rows))
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path, row_group_size=max(len(rows) // 10, 1000))
    elif path.suffix == ".csv":
        with path.open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows(cells)
    elif path.suffix == ".xlsx":
        workbook = openpyxl.Workbook()
        for values in cells:
            workbook.active.append(values)
        workbook.save(path)
    else:
        path.write_bytes(b"".join(orjson.dumps(row) + b"\n" for row in rows))
    return path


@functools.cache
def read_novels() -> str:
    """Return about 50 MB of English prose."""
    text = "\n".join(row["text"] for row in read_rows("text/novels/train.jsonl.xz"))
    return text.replace("\u2060", "").replace("\ufeff", "").replace("\u200a", " ")


@functools.cache
def list_sentences(max_characters: int) -> list[str]:
    """Return the sentences of the novels and of WikiText."""
    text = "\n".join([read_novels(), *(row["text"] for row in read_rows("text/wikitext2_valid.jsonl.gz"))])
    return [
        sentence for sentence in re.findall(r"[^.!?]+[.!?]+", text) if 30 < len(sentence) < max_characters
    ]


def list_passages(num_passages: int) -> list[str]:
    """Return consecutive passages of 3 kB from the novels."""
    text = read_novels()
    starts = islice(cycle(range(0, len(text) - 3000, 3000)), num_passages)
    return [text[start : start + 3000] for start in starts]


@stored
def corpus(folder: Path, num_rows: int, length: str, ending: str, copy_every: int) -> None:
    """Write ten files of ``long`` rows (3 kB) or ``short`` ones (150 bytes), with near copies at intervals.

    Their sentences are in a random order. A crawl's vocabulary is larger, so these rows favour word caches.
    """
    sentences = list_sentences(600 if length == "long" else 120)
    rng = random.Random(0)
    for number in range(min(NUM_FILES, num_rows // 3)):
        rows: list[dict[str, Any]] = []
        for index in range(max(num_rows // NUM_FILES, 3)):
            if copy_every and index % copy_every == copy_every - 1:
                text = rng.choice(rows)["text"] + " Share"
            else:
                count = 3 + int(rng.lognormvariate(2.6, 0.85)) if length == "long" else 2
                text = "".join(rng.choices(sentences, k=count)).strip()
            rows.append({"id": f"{number}-{index}", "text": text})
            if length == "long":
                url = f"https://site{rng.randrange(5000)}.example/{index}"
                rows[-1] |= {"url": url, "dump": "2026-47", "score": rng.random()}
        write_rows(folder / f"{number}.{ending}", rows)


@stored
def huge_rows(folder: Path, num_rows: int) -> None:
    """Write rows of 10 MB as rows.jsonl."""
    sentences = list_sentences(600)
    rng = random.Random(0)
    rows = ({"text": "".join(rng.choices(sentences, k=100_000))[:10_000_000]} for _ in range(num_rows))
    write_rows(folder / "rows.jsonl", rows)


@stored
def prose(folder: Path, num_rows: int, quotes: str) -> None:
    """Write passages as rows.jsonl: ``original``, or in ASCII but for ``straight`` or ``curly`` quotes."""
    texts = list_passages(num_rows)
    if quotes != "original":
        straighten = str.maketrans("\u2018\u2019\u201c\u201d\u2014", "''\"\"-")
        texts = [text.translate(straighten).encode("ascii", "ignore").decode() for text in texts]
    if quotes == "curly":
        curl = str.maketrans("'\"", "\u2019\u201d")
        texts = [re.sub(r'(?<!\S)"', "\u201c", text).translate(curl) for text in texts]
    write_rows(folder / "rows.jsonl", ({"id": str(n), "text": text} for n, text in enumerate(texts)))


@stored
def tickets(folder: Path, num_rows: int, ending: str) -> None:
    """Write a table with 150 bytes of text in a row, and e-mail addresses in another column."""
    sentences = (" ".join(sentence.split()) for sentence in list_sentences(250) if len(sentence) > 80)
    rows = (
        {"id": f"t{n}", "text": text, "url": f"https://site{n % 200}.example/{n}", "score": n % 5}
        | {"contact": f"ann{n}@mail.org" if n % 20 == 0 else f"desk {n % 7}"}
        for n, text in enumerate(islice(cycle(sentences), num_rows))
    )
    write_rows(folder / f"rows.{ending}", rows)


@stored
def exam(folder: Path, num_rows: int) -> None:
    """Write 100 questions as exam.jsonl, and passages as rows.jsonl. Some passages hold a question."""
    problems = read_rows("eval/gsm8k_train_first2000.jsonl.gz")[:100]
    choices = {"choices": ["yes", "no"], "answer": 0}
    write_rows(folder / "exam.jsonl", ({"question": row["question"], **choices} for row in problems))
    texts = list_passages(num_rows)
    for number, problem in zip(range(1, num_rows, 20), problems[:50], strict=False):
        texts[number] = f"{texts[number][:1500]}\n{problem['question']}\n{texts[number][1500:]}"
    write_rows(folder / "rows.jsonl", ({"id": str(n), "text": text} for n, text in enumerate(texts)))


@stored
def trigrams(folder: Path) -> None:
    """Write a model for KenLM as model.arpa. Only its speed means anything."""
    texts = [text.lower().split() for text in list_passages(300)]
    orders = [
        Counter(" ".join(words[at : at + n]) for words in texts for at in range(len(words) - n + 1))
        for n in (1, 2, 3)
    ]
    orders[0].update(["<s>", "</s>", "<unk>"])
    lines = ["\\data\\", *(f"ngram {n}={len(counts)}" for n, counts in enumerate(orders, 1))]
    for n, counts in enumerate(orders, 1):
        total = counts.total()
        backoff = "\t-0.4" if n < len(orders) else ""
        lines += ["", f"\\{n}-grams:"]
        lines += [f"{math.log10(count / total):.3f}\t{gram}{backoff}" for gram, count in counts.items()]
    (folder / "model.arpa").write_text("\n".join([*lines, "", "\\end\\", ""]), encoding="utf-8")


@stored
def conversations(folder: Path, num_rows: int, num_exchanges: int, has_tools: bool) -> None:
    """Write conversations as rows.jsonl. With tools, every second exchange is a call and its result."""
    pairs = read_rows("alignment/preferences.jsonl.gz")
    rng = random.Random(0)
    rows = []
    for _ in range(num_rows):
        messages: list[dict[str, Any]] = []
        for index, pair in enumerate(rng.sample(pairs, num_exchanges)):
            role = "tool" if has_tools and index % 2 else "user"
            messages.append({"role": role, "content": pair["prompt"].strip()})
            messages.append({"role": "assistant", "content": pair["chosen"].strip() or "Yes."})
            if has_tools and index % 2 == 0:
                function = {"name": "search", "arguments": {"query": pair["prompt"][:60]}}
                messages[-1]["tool_calls"] = [{"type": "function", "function": function}]
        rows.append({"messages": messages})
    write_rows(folder / "rows.jsonl", rows)


@stored
def tiny_model(folder: Path) -> None:
    """Write a random model of 1.6 million parameters with SmolLM2's tokenizer and a template for tools."""
    import transformers  # deferred: it takes seconds

    ignored = shutil.ignore_patterns("*.safetensors")
    shutil.copytree(model_folder(MODEL), folder, ignore=ignored, dirs_exist_ok=True)
    config = json.loads((folder / "config.json").read_text())
    config |= {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1}
    config |= {"num_attention_heads": 1, "num_key_value_heads": 1}
    model: Any = transformers.LlamaForCausalLM(transformers.LlamaConfig(**config))
    model.bfloat16().save_pretrained(folder)
    settings = json.loads((folder / "tokenizer_config.json").read_text())
    settings["chat_template"] = re.sub(r"{% (end)?generation %}", "", CHAT_TEMPLATE)
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "marked.txt").write_text(CHAT_TEMPLATE)


@stored
def debian_package(folder: Path, name: str) -> None:
    """Unpack a package from Debian, without installing it."""
    subprocess.run(["apt-get", "download", "-qq", name], cwd=folder, check=True)
    subprocess.run(["dpkg", "-x", *folder.glob("*.deb"), folder], check=True)


@stored
def pdf_files(folder: Path, num_pages: int, package: Path) -> None:
    """Write the first pages of R's manuals, as files of at most a hundred pages."""
    manuals = [pypdfium2.PdfDocument(path) for path in sorted(package.glob("usr/share/R/**/R-*.pdf"))]
    parts = [(manual, first) for manual in manuals for first in range(0, len(manual), PDF_PAGES)]
    for number, (manual, first) in enumerate(cycle(parts)):
        if not num_pages:
            return
        pages = list(range(first, len(manual)))[: min(PDF_PAGES, num_pages)]
        part = pypdfium2.PdfDocument.new()
        part.import_pages(manual, pages)
        part.save(folder / f"{number:04}.pdf")
        num_pages -= len(pages)


def _read_crawled_pages() -> Iterator[tuple[str, bytes]]:
    for path in sorted(shared_data().glob("crawl-data/**/*.warc.gz")):
        with path.open("rb") as file:
            for record in ArchiveIterator(file, record_types=WarcRecordType.response):
                yield str(record.headers["WARC-Target-URI"]), record.reader.read()


def _read_manual_pages(bench: Bench) -> Iterator[tuple[str, bytes]]:
    for name in HTML_MANUALS:
        root = debian_package(bench, name)
        for path in sorted(root.rglob("*.html")):
            if not path.is_symlink() and path.stat().st_size >= MIN_PAGE_BYTES:
                yield f"https://{name.replace('.', '-')}.invalid/{path.relative_to(root)}", path.read_bytes()


def obtain_crawl(bench: Bench, num_pages: int, *, is_mixed: bool = True) -> list[Path]:
    """Return WARC files of distinct pages from the crawl's 1,215.

    A mixed crawl also draws from WCXB's 388 pages. Beyond those, Debian's manuals fill it up.
    """

    def crawl(folder: Path, *_: object) -> None:
        pages = list(_read_crawled_pages())
        if is_mixed:
            rows = read_rows("page_types/pages.jsonl.xz")
            pages += [(row["url"], row["html_latin1"].encode("latin-1")) for row in rows]
        random.Random(0).shuffle(pages)
        pages = list(islice(chain(pages, _read_manual_pages(bench)), num_pages))
        records = [response_record(Page(url=url, html=html, seconds=0, source="")) for url, html in pages]
        num_files = min(NUM_FILES, math.ceil(num_pages / 160))
        for number in range(num_files):
            (folder / f"{number}.warc.gz").write_bytes(b"".join(records[number::num_files]))

    return sorted(stored(crawl)(bench, num_pages, is_mixed).iterdir())
