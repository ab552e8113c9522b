"""The recipe dclm, from a crawl to token shards."""

import gzip
import random
from collections import Counter

import pytest

from tokenmill import recipes
from tokenmill.backends.local import LocalExecutor
from tokenmill.config.values import Place, build
from tokenmill.data.builtin_blocks import BLOCKS
from tokenmill.data.document import Document
from tokenmill.data.pipeline import PipelineConfig
from tokenmill.executors.control.driver import run_recipe
from tokenmill.operations.report import collect


def paragraph(letters, seed):
    """Eighty words of some letters, which pass the filters."""
    chance = random.Random(seed)
    return "the " + " ".join("".join(chance.choices(letters, k=5)) for _ in range(77)) + " with that."


def write_crawl(path, pages):
    with gzip.open(path, "wb") as file:
        for number, paragraphs in enumerate(pages):
            page = "".join(f"<p>{text}</p>" for text in paragraphs)
            body = f"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n<html><body>{page}</body></html>"
            head = (
                f"WARC/1.0\r\nWARC-Type: response\r\nWARC-Record-ID: <urn:page:{number}>\r\n"
                f"WARC-Date: 2024-01-01T00:00:00Z\r\nWARC-Target-URI: https://mill.test/{number}\r\n"
                f"Content-Type: application/http; msgtype=response\r\nContent-Length: {len(body)}\r\n\r\n"
            )
            file.write(f"{head}{body}\r\n\r\n".encode())


def write_classifier(path, **examples):
    fasttext = pytest.importorskip("fasttext")
    lines = [f"__label__{label} {text}\n" for label, texts in examples.items() for text in texts]
    path.with_suffix(".txt").write_text("".join(lines) * 50)
    # with fewer threads, fastText leaves part of its matrix uninitialised
    options = {"dim": 8, "epoch": 50, "lr": 1.0, "thread": 12, "verbose": 0}
    fasttext.train_supervised(str(path.with_suffix(".txt")), **options).save_model(str(path))


def test_dclm_filter_keeps_comments_and_alt_text_and_cleans_lines_like_dclm():
    post, answer = paragraph("abcde", 0), paragraph("abcde", 1)
    html = (
        f'<html><body><p>{post} https://mill.org/a</p><p><img alt="An old wheel"></p><p>3 likes</p>'
        f'<p>12 34</p><p>UK 1999</p><p>Sign-in for news</p><div class="comments"><p>{answer}</p></div>'
    )
    job = next(job for job in recipes.load_recipe("dclm", need_inputs=False).jobs if job.name == "filter")
    documents = iter([Document(id="a", text=html)])
    for block in build(PipelineConfig, job.config, Place("dclm")).blocks:
        if block.kind not in ("url", "language"):
            documents = BLOCKS[type(block)](block).run(documents)
    [kept] = documents
    lines = [post, "An old wheel", "12 34", "UK 1999", "for news", answer]
    assert list(filter(None, kept.text.splitlines())) == lines


@pytest.mark.slow
def test_dclm_recipe_drops_one_page_per_filter_and_removes_a_duplicate_paragraph(tmp_path):
    first, second, third = (paragraph("abcde", seed) for seed in range(3))
    poor, foreign = paragraph("mnopq", 3), paragraph("vwxyz", 4)
    pages = [[first, second], [second, first], [third, first], [poor], [foreign], [first[:120]]]
    write_crawl(tmp_path / "a.warc.gz", pages)
    write_classifier(tmp_path / "lid.bin", en=[first, second, third, poor], de=[foreign])
    write_classifier(tmp_path / "quality.bin", hq=[first, second, third], cc=[poor])
    inputs = {"crawl": "a.warc.gz", "language_model": "lid.bin", "classifier": "quality.bin"}
    values = [f"inputs.{name}={tmp_path / file}" for name, file in inputs.items()]
    recipe = recipes.load_recipe("dclm", [*values, "jobs.tokenizer.config.vocab_size=300"])
    run_recipe(recipe, str(tmp_path / "run"), LocalExecutor())
    report = collect(str(tmp_path / "run"))
    blocks = [block for row in report["funnel"] for block in row["blocks"]]
    dropped = Counter({block["name"]: sum(count for _, count in block["dropped"]) for block in blocks})
    assert +dropped == {"language": 1, "gopher_quality": 1, "bloom": 1, "classifier": 1}
    jobs = {job["name"]: job["counters"] for job in report["jobs"]}
    assert [count for name, count in jobs["dedup"].items() if name.endswith("lines_removed")] == [1]
    assert jobs["tokens"]["train_documents"] + jobs["tokens"]["heldout_documents"] == 2
