from collections.abc import Callable
from pathlib import Path

import pytest

from tokenmill.config.values import build
from tokenmill.data.document import Document, DocumentWriter
from tokenmill.data.readers import read_documents
from tokenmill.data.selection.prompts import (
    Audience,
    PromptFormat,
    PromptsConfig,
    cut,
    prompts_of,
    run_prompts,
)
from tokenmill.data.selection.topic_jobs import TopicsConfig, run_topics
from tokenmill.data.selection.topics import TopicsShape
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Piece, Task

Whole = Callable[..., tuple[Piece, ...]]
MakeTask = Callable[..., Task]
PortFiles = Callable[[Task, str], list[Path]]

SEED = Document(id="s1", text="About {topic} and {extract}. Boats sail.", url="https://a.org/1")
LABELS = ["harbour sail", "flour oven"]


def test_seed_document_gives_one_prompt_per_allowed_audience_and_format_pair() -> None:
    config = PromptsConfig(prompts_per_seed=0)
    prompts = list(prompts_of(SEED, 0, LABELS, config))
    assert len(prompts) == len(config.pairs()) == 14
    assert len({prompt.id for prompt in prompts}) == len({prompt.text for prompt in prompts}) == len(prompts)
    first = prompts[0]
    assert "Subject: harbour, sail." in first.text
    assert "About {topic} and {extract}. Boats sail." in first.text  # what an extract holds is not filled in
    assert first.url == SEED.url
    assert first.metadata["seed_id"] == "s1"
    assert first.metadata["topic_label"] == "harbour sail"
    pairs = {(prompt.metadata["audience"], prompt.metadata["format"]) for prompt in prompts}
    assert ("experts", "story") not in pairs
    assert ("experts", "how_to") in pairs


def test_audience_and_format_pairs_are_sampled_deterministically_per_seed_document() -> None:
    few = PromptsConfig(prompts_per_seed=3)
    chosen = []
    for number in range(200):
        seed = Document(id=f"s{number}", text="Some words.")
        prompts = list(prompts_of(seed, 1, LABELS, few))
        assert prompts == list(prompts_of(seed, 1, LABELS, few))
        assert len(prompts) == 3
        chosen += [(prompt.metadata["audience"], prompt.metadata["format"]) for prompt in prompts]
    assert len(set(chosen)) == 14
    more = PromptsConfig(prompts_per_seed=4)
    fewer_ids = {prompt.id for prompt in prompts_of(SEED, 1, LABELS, few)}
    assert fewer_ids < {prompt.id for prompt in prompts_of(SEED, 1, LABELS, more)}


def test_seed_document_with_no_topic_or_an_excluded_topic_gives_no_prompts() -> None:
    assert list(prompts_of(SEED, -1, LABELS, PromptsConfig())) == []
    left_out = PromptsConfig(left_out_words=("oven",))
    assert list(prompts_of(SEED, 1, LABELS, left_out)) == []
    assert len(list(prompts_of(SEED, 0, LABELS, left_out))) == 3


@pytest.mark.parametrize(
    ("text", "most", "wanted"),
    [
        ("", 10, ""),
        ("  short ", 10, "short"),
        ("One. Two three four", 12, "One. Two"),
        ("One two. Three four", 12, "One two."),
        ("河流经过老城。春天淹没低处", 9, "河流经过老城。"),
        ("x" * 30, 10, "x" * 10),
    ],
)
def test_cut_shortens_text_at_a_sentence_or_word_boundary_when_possible(
    text: str, most: int, wanted: str
) -> None:
    assert cut(text, most) == wanted


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"template": "{format} {audience}"}, "lacks a required placeholder"),
        ({"formats": []}, "do not match"),
        ({"formats": [{"name": "a", "request": "b", "audiences": ["nobody"]}]}, "do not match"),
    ],
)
def test_invalid_prompts_config_raises_config_error(values: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        build(PromptsConfig, values, "recipe.yaml")


def test_custom_audience_format_and_template_are_used_in_prompts() -> None:
    config = PromptsConfig(
        audiences=(Audience(name="cooks", request="Write for cooks."),),
        formats=(PromptFormat(name="card", request="Write a card."),),
        template="{audience} {format} {extract}",
    )
    assert [p.text for p in prompts_of(SEED, 0, LABELS, config)] == [
        f"Write for cooks. Write a card. {SEED.text}"
    ]


def test_topics_and_prompts_jobs_write_reproducible_prompts_for_every_seed_document(
    tmp_path: Path, whole: Whole, make_task: MakeTask, port_files: PortFiles
) -> None:
    path = tmp_path / "seeds.jsonl.zst"
    with path.open("wb") as file:
        writer = DocumentWriter(file)
        for number in range(40):
            words = ["harbour sail anchor", "flour oven dough"][number % 2]
            writer.write(Document(id=str(number), text=f"{words} and more."))
        writer.close()
    task = make_task("topics", documents=whole(path))
    run_topics(TopicsConfig(shape=TopicsShape(num_topics=2, max_document_share=0.6)), task)
    topics = whole(*port_files(task, "topics"))
    assert task.counters.values["topics/topics"] == 2
    sums = []
    for attempt in ("a0", "a1"):
        task = make_task("prompts", attempt=attempt, documents=whole(path), topics=topics)
        run_prompts(PromptsConfig(), task)
        sums.append([output["sha256"] for output in task.outputs])
    assert sums[0] == sums[1]
    prompts = list(read_documents(whole(*port_files(task, "documents")[-1:])))
    assert len(prompts) == task.counters.values["prompts/prompts"] == 120
    assert {prompt.metadata["topic"] for prompt in prompts} == {0, 1}
    assert len(task.report.figures[-1]["items"]) == 6
    with pytest.raises(InputError, match="no topics"):
        run_prompts(PromptsConfig(), make_task("none", documents=whole(path), topics=()))
