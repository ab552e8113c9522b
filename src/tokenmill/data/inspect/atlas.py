"""A job that draws a map of a corpus, with documents as points and labelled clusters.

    documents ──sample──> words ──TF-IDF, truncated SVD──> vectors ──k-means──> clusters ──> words
                                                              └──t-SNE──> points of the map

By default the vectors come from latent semantic analysis. With ``vectors_key``, they are embeddings of any
other model, taken from the documents' metadata. Each cluster is labelled with its distinguishing words.

Deerwester et al. 1990, "Indexing by latent semantic analysis". Van der Maaten and Hinton 2008, "Visualizing
data using t-SNE". The labels use class-based TF-IDF: Grootendorst 2022, arXiv 2203.05794, section 3.3.
"""

import hashlib
import heapq
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt
import orjson

from tokenmill.base.extras import optional
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.document import Document
from tokenmill.data.groups import domain_of
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.reporting import page
from tokenmill.run_folder.reporting.markup import Html, tag

Vectors = npt.NDArray[np.float32]
_EXCERPT_CHARACTERS = 240
_LABEL_WORDS = 5
_MAX_TERMS = 50_000
_MAP_SIZE = 1000.0
"""The width and height of the map, in SVG units."""
_HUES = 360
_STYLE = Html("""<style>
.map { width: 100%; height: auto; background: var(--card); border: 1px solid var(--line);
  border-radius: 12px }
.map circle { opacity: .75 } .map text { font: 600 13px system-ui, sans-serif; fill: var(--ink);
  paint-order: stroke; stroke: var(--card); stroke-width: 4px; text-anchor: middle }
</style>""")


@dataclass(frozen=True, kw_only=True)
class AtlasConfig:
    """Options of the corpus map."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options."""
    num_documents: int = 5000
    """Maximum number of documents on the map. They are sampled by a hash of their id."""
    num_clusters: int = 0
    """Number of clusters. 0 means the square root of half the number of documents, from 2 to 60."""
    num_dimensions: int = 64
    """Dimensions of the vectors computed from words."""
    vectors_key: str = ""
    """Metadata key of each document's embedding, a list of numbers.

    If empty, vectors are computed from the documents' words.
    """
    perplexity: float = 30.0
    """Effective number of neighbours of a point (t-SNE)."""
    seed: int = 1
    """Random seed of the clustering and of the map's layout."""


@dataclass(frozen=True, kw_only=True)
class Atlas:
    """A map of D documents, with their positions and clusters."""

    documents: Sequence[Document]
    """The D documents, in their order in the input."""
    points: npt.NDArray[np.float64]
    """[D, 2]: positions, each coordinate from 0 to 1."""
    clusters: npt.NDArray[np.int64]
    """[D]: the cluster of each document. Cluster 0 is the largest."""
    labels: Sequence[str]
    """The distinguishing words of each cluster."""


@role("inspection")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("map",)))
def run(config: AtlasConfig, task: Task) -> None:
    """Draw the map of the documents. The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: a number is not positive.
        InputError: there are too few documents, or one has no embedding.
    """
    if min(config.num_documents, config.num_dimensions, config.perplexity) <= 0 or config.num_clusters < 0:
        raise ConfigError(
            "the settings of the corpus map must be positive", where=task.job.name, got=str(config)
        )
    account = account_of(task)
    documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    atlas = make_atlas(sample(documents, config.num_documents), config)
    with task.output("map/map.html") as file:
        file.write(html_of(atlas).encode())
    with task.output("map/points.jsonl") as file:
        file.write(b"".join(orjson.dumps(row, option=orjson.OPT_APPEND_NEWLINE) for row in _rows(atlas)))
    report_reading(task, account)
    sizes = np.bincount(atlas.clusters, minlength=len(atlas.labels))
    rows = [(label, int(size)) for label, size in zip(atlas.labels, sizes, strict=True)]
    task.report.bars("Clusters", unit="documents", rows=rows)
    task.counters.add("map/documents", len(atlas.documents))


def sample(documents: Iterable[Document], most: int) -> list[Document]:
    """Return the ``most`` documents whose ids have the smallest hashes, in their input order."""
    heap: list[tuple[int, int, Document]] = []
    for document in documents:
        add_to_sample(heap, document, most)
    return sorted((document for _, _, document in heap), key=lambda document: document.key)


def add_to_sample(heap: list[tuple[int, int, Document]], document: Document, size: int) -> None:
    """Offer a document to a heap that keeps the ``size`` documents with the smallest id hashes."""
    digest = hashlib.blake2b(document.id.encode("utf-8", "replace"), digest_size=8).digest()
    # The values are negated, so that the top of the min-heap is the document with the largest hash.
    entry = (-int.from_bytes(digest, "big"), -document.key, document)
    if len(heap) < size:
        heapq.heappush(heap, entry)
    elif entry[:2] > heap[0][:2]:
        heapq.heapreplace(heap, entry)


def make_atlas(documents: Sequence[Document], config: AtlasConfig) -> Atlas:
    """Compute the clusters, positions and cluster labels of documents.

    Raises:
        InputError: fewer than four documents have text, or a document has no embedding.
    """
    usable = [document for document in documents if document.text.strip()]
    if len(usable) < 4:
        raise InputError(
            "there are too few documents to draw a corpus map",
            expected="at least 4 with text",
            got=str(len(usable)),
        )
    word_counts, words = _count_words(usable)
    if config.vectors_key:
        vectors = _read_embeddings(usable, config.vectors_key)
    else:
        vectors = _lsa_vectors(word_counts, config)
    clusters = _find_clusters(vectors, config)
    points = _project_to_plane(vectors, config)
    labels = _label_clusters(word_counts, words, clusters)
    return Atlas(documents=usable, points=points, clusters=clusters, labels=labels)


def _count_words(documents: Sequence[Document]) -> tuple[Any, Sequence[str]]:
    """Return the sparse word counts, with the shape [D, terms], and the words of the columns."""
    text = optional("sklearn.feature_extraction.text", "maps")
    # In a larger sample, ignore words that are in fewer than 3 documents, or in more than half of them.
    is_small = len(documents) < 100
    counter = text.CountVectorizer(
        stop_words="english",
        max_features=_MAX_TERMS,
        min_df=1 if is_small else 3,
        max_df=1.0 if is_small else 0.5,
    )
    try:
        counts = counter.fit_transform([document.text for document in documents])
    except ValueError as error:
        raise InputError("the documents have no words in common", got=str(error)) from error
    return counts, counter.get_feature_names_out()


def _lsa_vectors(counts: Any, config: AtlasConfig) -> Vectors:
    """Return unit-length vectors from latent semantic analysis, with the shape [D, dimensions]."""
    text = optional("sklearn.feature_extraction.text", "maps")
    decomposition = optional("sklearn.decomposition", "maps")
    weights = text.TfidfTransformer(sublinear_tf=True).fit_transform(counts)
    dimensions = min(config.num_dimensions, min(weights.shape) - 1)
    reduced = decomposition.TruncatedSVD(max(dimensions, 1), random_state=config.seed).fit_transform(weights)
    return _normalise(np.asarray(reduced, np.float32))


def _read_embeddings(documents: Sequence[Document], key: str) -> Vectors:
    """Return the embeddings in the documents' metadata, scaled to unit length."""
    for document in documents:
        if not isinstance(document.metadata.get(key), list):
            raise InputError(
                "a document has no embedding", where=document.id, expected=f"a list under {key!r}"
            )
    return _normalise(np.array([document.metadata[key] for document in documents], np.float32))


def _normalise(vectors: Vectors) -> Vectors:
    lengths = np.linalg.norm(vectors, axis=1, keepdims=True)
    return np.asarray(vectors / np.maximum(lengths, 1e-12), np.float32)


def _find_clusters(vectors: Vectors, config: AtlasConfig) -> npt.NDArray[np.int64]:
    """Cluster the vectors with k-means, and number the clusters from the largest."""
    cluster = optional("sklearn.cluster", "maps")
    num_clusters = config.num_clusters or min(60, max(2, int((len(vectors) / 2) ** 0.5)))
    kmeans = cluster.KMeans(min(num_clusters, len(vectors)), n_init=3, random_state=config.seed)
    assignments = kmeans.fit_predict(vectors)

    # Renumber the clusters by descending size. Clusters of equal size keep their order.
    sizes = np.bincount(assignments)
    by_size = np.lexsort((np.arange(len(sizes)), -sizes))
    new_numbers = np.empty(len(sizes), np.int64)
    new_numbers[by_size] = np.arange(len(sizes))
    return np.asarray(new_numbers[assignments])


def _project_to_plane(vectors: Vectors, config: AtlasConfig) -> npt.NDArray[np.float64]:
    """Project the vectors to two dimensions with t-SNE, and scale each coordinate to the range 0 to 1."""
    manifold = optional("sklearn.manifold", "maps")
    perplexity = min(config.perplexity, (len(vectors) - 1) / 3)
    initialization = "pca" if vectors.shape[1] > 1 else "random"
    tsne = manifold.TSNE(2, perplexity=perplexity, init=initialization, random_state=config.seed)
    points = np.asarray(tsne.fit_transform(vectors), np.float64)
    low = points.min(axis=0)
    high = points.max(axis=0)
    return np.asarray((points - low) / np.maximum(high - low, 1e-12))


def _label_clusters(word_counts: Any, words: Sequence[str], clusters: npt.NDArray[np.int64]) -> list[str]:
    """Label each cluster with the words that are frequent in it and rare in other clusters."""
    num_clusters = int(clusters.max()) + 1
    # [clusters, words]: how often each word occurs in each cluster.
    cluster_counts = np.stack(
        [np.asarray(word_counts[clusters == cluster].sum(axis=0)).ravel() for cluster in range(num_clusters)]
    )
    # Class-based TF-IDF: a word's share of its cluster, times log(1 + mean cluster size / the word's count).
    words_per_cluster = np.maximum(cluster_counts.sum(axis=1, keepdims=True), 1)
    corpus_counts = np.maximum(cluster_counts.sum(axis=0), 1)
    weights = cluster_counts / words_per_cluster * np.log1p(words_per_cluster.mean() / corpus_counts)
    top_words = np.argsort(-weights, axis=1, kind="stable")[:, :_LABEL_WORDS]
    return [
        " ".join(str(words[index]) for index in indices if weights[cluster, index] > 0) or "(no words)"
        for cluster, indices in enumerate(top_words)
    ]


def _rows(atlas: Atlas) -> Iterable[dict[str, Any]]:
    """Yield the line of ``points.jsonl`` for each document."""
    for index, document in enumerate(atlas.documents):
        cluster = int(atlas.clusters[index])
        yield {
            "id": document.id,
            "url": document.url,
            "x": round(float(atlas.points[index, 0]), 4),
            "y": round(float(atlas.points[index, 1]), 4),
            "cluster": cluster,
            "label": atlas.labels[cluster],
        }


def html_of(atlas: Atlas) -> Html:
    """Render the map as an HTML page, where hovering over a point shows its document."""
    sizes = np.bincount(atlas.clusters, minlength=len(atlas.labels))
    note = (
        f"{len(atlas.documents):,} documents, {len(atlas.labels)} clusters; nearby points are "
        "documents with similar words; hover over a point to read the start of its document"
    )
    header = tag("header", tag("p.kicker", "tokenmill"), tag("h1", "Map of the corpus"), tag("p.quiet", note))
    shapes = [_render_point(atlas, index) for index in range(len(atlas.documents))]
    # Only the 40 largest clusters get a label on the map.
    shapes += [_name(atlas, cluster) for cluster in range(min(len(atlas.labels), 40))]
    box = f"-20 -20 {_MAP_SIZE + 40:.0f} {_MAP_SIZE + 40:.0f}"
    parts = [_STYLE, header, tag("svg.map", *shapes, viewBox=box, role="img")]
    rows = [
        [label, int(size), _format_top_domains(atlas, index)]
        for index, (label, size) in enumerate(zip(atlas.labels, sizes, strict=True))
    ]
    parts.append(page.card("Clusters", page.table(["words", "documents", "largest domains"], rows)))
    return page.full_page("Map of the corpus · tokenmill", parts)


def _colour(cluster: int) -> str:
    return f"hsl({cluster * 137.508 % _HUES:.0f} 60% 52%)"  # the golden angle keeps neighbours apart


def _render_point(atlas: Atlas, index: int) -> Html:
    """Return a document's point as an SVG circle, with the start of its text as a tooltip."""
    document = atlas.documents[index]
    cluster = int(atlas.clusters[index])
    x, y = (atlas.points[index] * _MAP_SIZE).tolist()
    text = f"{document.url or document.id}\n{atlas.labels[cluster]}\n\n{document.text[:_EXCERPT_CHARACTERS]}"
    return tag("circle", tag("title", text), cx=f"{x:.1f}", cy=f"{y:.1f}", r="3.5", fill=_colour(cluster))


def _name(atlas: Atlas, cluster: int) -> Html:
    """Return a cluster's first two words as SVG text at the cluster's median position."""
    x, y = (np.median(atlas.points[atlas.clusters == cluster], axis=0) * _MAP_SIZE).tolist()
    words = " ".join(atlas.labels[cluster].split()[:2])
    return tag("text", words, x=f"{x:.1f}", y=f"{y:.1f}")


def _format_top_domains(atlas: Atlas, cluster: int) -> str:
    """Format a cluster's three most frequent domains with their counts."""
    members = np.flatnonzero(atlas.clusters == cluster).tolist()
    counts = Counter(domain_of(atlas.documents[index].url) for index in members)
    best = sorted(counts.items(), key=lambda item: (-item[1], item[0]))[:3]
    return ", ".join(f"{domain or 'unknown'} {count:,}" for domain, count in best)
