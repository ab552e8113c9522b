"""Build prompts for synthetic text from seed documents, their topics, audiences and formats.

    seeds ──topic_jobs.run_topics──> topics ──run_prompts──> prompts, as documents
     all                                        per shard

A seed document that has a topic becomes prompts that ask for a text on that topic, for an audience, in a
format. A prompt is a document with its topic, audience and format as metadata, so the jobs for documents work
on it. An inference job then generates the texts.

The method is from Ben Allal et al. 2024, "Cosmopedia: how to create large-scale synthetic data for
pre-training". There, web samples clustered by topic are conditioned on audience (young children, high-school
and college students, researchers) and format (textbooks, blog posts, stories, how-to articles). The wording
of the prompts is tokenmill's own.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b

from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_report import excerpt
from tokenmill.data.document import Document, batched
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.selection.topic_jobs import topics_of
from tokenmill.data.selection.topics import Topics
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.writers import PortWriter
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload

_BATCH = 256
_MAX_SHOWN = 6
_SENTENCE_ENDS = (". ", "! ", "? ", ".\n", "。")


@dataclass(frozen=True, kw_only=True)
class Audience:
    """Intended readers of a text."""

    name: str
    """The audience's name, which is stored in each prompt's metadata."""
    request: str
    """The sentence of the prompt that asks to write for this audience."""


@dataclass(frozen=True, kw_only=True)
class PromptFormat:
    """Type of text to ask for."""

    name: str
    """The format's name, which is stored in each prompt's metadata."""
    request: str
    """The opening sentence of the prompt, which asks for this type of text."""
    audiences: tuple[str, ...] = ()
    """Names of the audiences that this format suits. If empty, it suits all of them."""


AUDIENCES = (
    Audience(
        name="children", request="Write for children of about eight years: short sentences, no terms of art."
    ),
    Audience(
        name="school", request="Write for high-school students who meet the subject for the first time."
    ),
    Audience(
        name="college", request="Write for college students: precise, with derivations where they help."
    ),
    Audience(
        name="experts", request="Write for people who work in the field; do not explain what they know."
    ),
    Audience(name="general", request="Write for curious readers without any training in the subject."),
)
FORMATS = (
    PromptFormat(
        name="textbook", request="Write a chapter of a textbook.", audiences=("school", "college", "experts")
    ),
    PromptFormat(
        name="blog_post", request="Write a blog post in a voice of its own.", audiences=("general", "experts")
    ),
    PromptFormat(
        name="how_to", request="Write a how-to article with numbered steps, and say why each step is there."
    ),
    PromptFormat(
        name="story", request="Write a story in which the subject matters.", audiences=("children", "general")
    ),
    PromptFormat(
        name="dialogue",
        request="Write a talk between a teacher and a pupil.",
        audiences=("children", "school"),
    ),
)
TEMPLATE = """{format}
{audience}

Subject: {topic}.
Take the extract below as the place to begin, not as a text to retell; leave out advertising and navigation.

Extract:
{extract}
"""


@dataclass(frozen=True, kw_only=True)
class PromptsConfig:
    """Options of prompt generation."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Options for reading the seed documents."""
    topics: str = "topics"
    """Name of the input with the topics."""
    audiences: tuple[Audience, ...] = AUDIENCES
    """The audiences that prompts can ask to write for."""
    formats: tuple[PromptFormat, ...] = FORMATS
    """The types of text that prompts can ask for."""
    template: str = TEMPLATE
    """Prompt with the placeholders ``{format}``, ``{audience}``, ``{topic}`` and ``{extract}``."""
    prompts_per_seed: int = 3
    """Number of audience and format pairs for each seed, chosen by a hash of its id. 0 uses all pairs."""
    extract_characters: int = 1200
    """Maximum characters of the seed document in a prompt. The extract ends at a sentence or a word."""
    left_out_words: tuple[str, ...] = ()
    """No prompts are made for a topic whose label contains one of these words."""

    def __post_init__(self) -> None:
        missing = [part for part in ("{format}", "{audience}", "{extract}") if part not in self.template]
        if missing:
            raise ConfigError(
                "the prompt template lacks a required placeholder",
                where="prompts.template",
                got=" ".join(missing),
            )
        known = {audience.name for audience in self.audiences}
        unknown = sorted({name for kind in self.formats for name in kind.audiences} - known)
        if unknown or not self.pairs():
            raise ConfigError(
                "the audiences that the formats name do not match the configured audiences",
                where="prompts",
                expected=" ".join(sorted(known)),
                got=" ".join(unknown) or "no pair of a format and an audience",
            )

    def pairs(self) -> list[tuple[Audience, PromptFormat]]:
        """Return every pair of an audience and a format that suits it."""
        return [
            (audience, kind)
            for audience in self.audiences
            for kind in self.formats
            if not kind.audiences or audience.name in kind.audiences
        ]


@role("documents")
@ports(lambda config: Ports(needs=(config.reader.input, config.topics), gives=("documents",)))
@workload(lambda _: Workload(seconds_per_gb=2000, max_shard_bytes=256_000_000))
def run_prompts(config: PromptsConfig, task: Task) -> None:
    """Turn each seed document of the shard into prompts for synthetic text.

    Raises:
        InputError: there are no topics.
    """
    topics = topics_of(task, config.topics)
    account = account_of(task)
    seeds = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    num_seeds = 0
    num_prompts = 0
    shown: list[dict[str, str]] = []
    with PortWriter(task, "documents") as output:
        for seed, topic in _with_topics(seeds, topics):
            prompts = list(prompts_of(seed, topic, topics.labels, config))
            num_seeds += 1
            num_prompts += len(prompts)
            for prompt in prompts:
                output.write(prompt)
            if prompts and len(shown) < _MAX_SHOWN:
                shown.append(excerpt(prompts[0], ""))
    report_reading(task, account)
    task.counters.add("prompts/seeds", num_seeds)
    task.counters.add("prompts/prompts", num_prompts)
    task.report.texts("Prompts", items=shown)


def _with_topics(seeds: Iterator[Document], topics: Topics) -> Iterator[tuple[Document, int]]:
    for batch in batched(seeds, _BATCH):
        yield from zip(batch, topics.of(batch).tolist(), strict=True)


def prompts_of(
    seed: Document, topic: int, labels: Sequence[str], config: PromptsConfig
) -> Iterator[Document]:
    """Yield the prompts for one seed document.

    ``topic`` is an index into ``labels``. It is negative if the seed has no topic, and then there are no
    prompts.
    """
    if topic < 0 or not set(config.left_out_words).isdisjoint(labels[topic].split()):
        return
    subject = ", ".join(labels[topic].split())
    for audience, prompt_format in _choose_pairs(seed.id, config):
        parts = {
            "format": prompt_format.request,
            "audience": audience.request,
            "topic": subject,
            "extract": cut(seed.text, config.extract_characters),
        }
        yield Document(
            id=f"{seed.id}#{audience.name}-{prompt_format.name}",
            text=_fill(config.template, parts),
            url=seed.url,
            source=seed.source,
            metadata={
                "seed_id": seed.id,
                "topic": topic,
                "topic_label": labels[topic],
                "audience": audience.name,
                "format": prompt_format.name,
            },
        )


def _choose_pairs(seed_id: str, config: PromptsConfig) -> list[tuple[Audience, PromptFormat]]:
    """Choose a seed's audience and format pairs by a hash of its id, keeping the config's order."""
    pairs = config.pairs()
    if not config.prompts_per_seed:
        return pairs

    def rank(index: int) -> bytes:
        audience, prompt_format = pairs[index]
        name = f"{seed_id}#{audience.name}-{prompt_format.name}".encode("utf-8", "surrogatepass")
        return blake2b(name, digest_size=8).digest()

    chosen_indices = sorted(range(len(pairs)), key=rank)[: config.prompts_per_seed]
    return [pairs[index] for index in sorted(chosen_indices)]


def _fill(template: str, parts: dict[str, str]) -> str:
    """Substitute placeholders in one pass, so that braces inside a part are left alone."""
    return re.sub(r"\{(\w+)\}", lambda match: parts.get(match[1], match[0]), template)


def cut(text: str, most: int) -> str:
    """Shorten a text to at most ``most`` characters, ending at a sentence or else at a word.

    A sentence end is used only if it keeps at least half of the allowed length.

    >>> cut("One sentence. Another one that is long", 20), cut("Short.", 20)
    ('One sentence.', 'Short.')
    """
    text = text.strip()
    if len(text) <= most:
        return text
    head = text[:most]
    end = max(head.rfind(mark) + 1 for mark in _SENTENCE_ENDS)
    if end < most // 2:
        end = max(head.rfind(" "), head.rfind("\n"))
    return head[:end].rstrip() if end > 0 else head
