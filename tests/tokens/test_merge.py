"""Merging token shards permutes documents by the seed alone, whatever the number of tasks."""

import hashlib
import io
import random
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tokenmill import storage
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task
from tokenmill.tokens import merge
from tokenmill.tokens.merge import ShardMergeConfig, run
from tokenmill.tokens.shards import ShardWriter, TokenShard

SHA256 = "ab" * 32


def written(path: Path, documents: list[list[int]], *, masks: bool = False) -> None:
    writer = ShardWriter(vocab_size=1000, tokenizer_sha256=SHA256, end_id=0)
    for document in documents:
        writer.add(document, [token % 2 == 1 for token in [*document, 0]] if masks else None)
    buffer = io.BytesIO()
    writer.write(buffer)
    path.write_bytes(buffer.getvalue())


def task_for(folder: Path, paths: list[Path], index: int = 0, num_shards: int = 1) -> Task:
    pieces = tuple(
        Piece(url=str(path), name=path.name, file_index=place, start=0, end=1, num_bytes=1)
        for place, path in enumerate(paths)
    )
    return Task(
        job=Job(name="merge", entry="tokenmill.tokens.merge.run"),
        shard=Shard(index=index, inputs={"tokens": pieces}),
        num_shards=num_shards,
        attempt="a0",
        job_url=str(folder),
    )


def merged(folder: Path, paths: list[Path], config: ShardMergeConfig, num_tasks: int = 1) -> dict[str, Path]:
    found: dict[str, Path] = {}
    for index in range(num_tasks):
        task = task_for(folder / str(index), paths, index, num_tasks)
        run(config, task)
        found |= {item["name"]: Path(task.job_url) / item["path"] for item in task.outputs}
    return found


def documents_in(files: dict[str, Path]) -> list[tuple[int, ...]]:
    shards = [TokenShard(str(files[name])) for name in sorted(files)]
    return [tuple(shard.document(i).tolist()) for shard in shards for i in range(len(shard))]


@pytest.fixture
def parts() -> list[list[list[int]]]:
    draw = random.Random(0)
    count = iter(range(1, 10_000))
    return [
        [[next(count) % 999 + 1 for _ in range(draw.randrange(12))] for _ in range(size)]
        for size in (50, 0, 1, 120)
    ]


@pytest.fixture
def paths(tmp_path: Path, parts: list[list[list[int]]]) -> list[Path]:
    found = [tmp_path / f"{number}.tokens" for number in range(len(parts))]
    for path, documents in zip(found, parts, strict=True):
        written(path, documents)
    return found


def ended(parts: list[list[list[int]]]) -> list[tuple[int, ...]]:
    return [(*document, 0) for part in parts for document in part]


def test_shard_merge_without_shuffling_keeps_document_order(
    tmp_path: Path, paths: list[Path], parts: list[list[list[int]]]
) -> None:
    config = ShardMergeConfig(
        target_tokens=100, chunk_tokens=20, shuffle_documents=False, shuffle_chunks=False
    )
    files = merged(tmp_path / "merged", paths, config)
    assert documents_in(files) == ended(parts)
    sizes = [TokenShard(str(files[name])).num_tokens for name in sorted(files)]
    assert len(sizes) > 5
    assert all(80 <= size <= 140 for size in sizes[:-1])
    assert sorted(files) == [f"tokens/{number:05d}.tokens" for number in range(len(sizes))]


@pytest.mark.not_quick
@pytest.mark.parametrize("num_tasks", [2, 3, 40])
def test_shard_merge_output_does_not_depend_on_task_count(
    tmp_path: Path, paths: list[Path], num_tasks: int
) -> None:
    config = ShardMergeConfig(target_tokens=100, chunk_tokens=20, seed=3)
    one = merged(tmp_path / "one", paths, config)
    many = merged(tmp_path / "many", paths, config, num_tasks)
    assert {name: path.read_bytes() for name, path in one.items()} == {
        name: path.read_bytes() for name, path in many.items()
    }


def test_shard_merge_shuffle_is_a_permutation_determined_by_the_seed(
    tmp_path: Path, paths: list[Path], parts: list[list[list[int]]]
) -> None:
    orders = []
    for number, seed in enumerate((1, 1, 2)):
        config = ShardMergeConfig(target_tokens=300, chunk_tokens=30, seed=seed)
        orders.append(documents_in(merged(tmp_path / f"m{number}", paths, config)))
        assert Counter(orders[-1]) == Counter(ended(parts))
    assert orders[0] == orders[1] != orders[2]
    assert orders[0] != ended(parts)


def test_shuffling_only_chunks_keeps_documents_of_a_chunk_in_order(
    tmp_path: Path, paths: list[Path], parts: list[list[list[int]]]
) -> None:
    config = ShardMergeConfig(chunk_tokens=100, shuffle_documents=False, seed=1)
    order = documents_in(merged(tmp_path / "merged", paths, config))
    before = ended(parts)
    place = {document: index for index, document in enumerate(before) if before.count(document) == 1}
    known = [place[document] for document in order if document in place]
    steps = np.diff(known)
    assert (steps > 0).mean() > 0.8
    assert known != sorted(known)


def test_shard_merge_keeps_loss_masks_aligned_with_token_ids(
    tmp_path: Path, paths: list[Path], parts: list[list[list[int]]]
) -> None:
    written(paths[0], parts[0], masks=True)
    files = merged(tmp_path / "merged", paths, ShardMergeConfig(chunk_tokens=10, seed=5))
    shard = TokenShard(str(files["tokens/00000.tokens"]))
    shard.verify()
    masked = {(*document, 0) for document in parts[0]} - set(ended(parts[1:]))
    whole = set(ended(parts[1:])) - {(*document, 0) for document in parts[0]}
    start = 0
    for index in range(len(shard)):
        ids, end = tuple(shard.document(index).tolist()), int(shard.ends[index])
        counted = shard.counted(start, end)
        assert counted is not None
        if ids in masked:
            assert counted.tolist() == [token % 2 == 1 for token in ids]
        if ids in whole:
            assert counted.all()
        start = end


def test_merging_an_empty_shard_writes_one_empty_shard(tmp_path: Path) -> None:
    written(tmp_path / "a.tokens", [])
    files = merged(tmp_path / "merged", [tmp_path / "a.tokens"], ShardMergeConfig(), 3)
    assert {name: len(TokenShard(str(path))) for name, path in files.items()} == {"tokens/00000.tokens": 0}


def test_shard_merge_does_not_split_document_longer_than_target_size(tmp_path: Path) -> None:
    written(tmp_path / "a.tokens", [[1] * 500, [2], [3]])
    config = ShardMergeConfig(
        target_tokens=100, chunk_tokens=1, shuffle_documents=False, shuffle_chunks=False
    )
    files = merged(tmp_path / "merged", [tmp_path / "a.tokens"], config)
    assert sorted(files) == ["tokens/00000.tokens", "tokens/00001.tokens"]
    assert len(documents_in(files)) == 3


def test_shard_merge_config_refuses_zero_target_tokens() -> None:
    with pytest.raises(ConfigError, match="out of range"):
        ShardMergeConfig(target_tokens=0)


def outputs_of(task: Task) -> tuple[Piece, ...]:
    return tuple(
        Piece(
            url=f"{task.job_url}/{item['path']}", name=item["name"], file_index=0, start=0, end=1, num_bytes=1
        )
        for item in task.outputs
    )


def order_of(folder: Path, paths: list[Path], config: ShardMergeConfig) -> tuple[Piece, ...]:
    """Outputs of the job of the order, after two shards of the job of the chunks."""
    chunks: tuple[Piece, ...] = ()
    for index, part in enumerate((paths[:2], paths[2:])):
        task = task_for(folder / "chunks", part, index, 2)
        merge.run_chunks(config, task)
        chunks += outputs_of(task)
    task = replace(task_for(folder / "order", []), shard=Shard(index=0, inputs={"chunks": chunks}))
    merge.run_order(config, task)
    return outputs_of(task)


def in_order(
    folder: Path, paths: list[Path], config: ShardMergeConfig, order: tuple[Piece, ...], num_tasks: int = 1
) -> dict[str, bytes]:
    """Outputs of the first task."""
    task = task_for(folder, paths, 0, num_tasks)
    task.shard = Shard(index=0, inputs={**task.shard.inputs, "order": order})
    run(replace(config, order="order"), task)
    return {piece.name: Path(piece.url).read_bytes() for piece in outputs_of(task)}


def test_merged_token_shards_match_golden_hash(
    tmp_path: Path, paths: list[Path], parts: list[list[list[int]]]
) -> None:
    """The files of a seed are those that earlier releases wrote."""
    written(paths[0], parts[0], masks=True)
    files = merged(tmp_path / "merged", paths, ShardMergeConfig(target_tokens=100, chunk_tokens=20, seed=3))
    digest = hashlib.sha256(b"".join(files[name].read_bytes() for name in sorted(files))).hexdigest()
    assert digest == "24d38d65fc14435bce4de1629365829505b7c527d01cc08f46731df76fc95fee"


@pytest.mark.not_quick
@pytest.mark.parametrize(("documents", "chunks"), [(True, True), (False, True), (True, False)])
def test_shard_merge_with_precomputed_order_gives_identical_files(
    tmp_path: Path,
    paths: list[Path],
    parts: list[list[list[int]]],
    monkeypatch: pytest.MonkeyPatch,
    documents: bool,
    chunks: bool,
) -> None:
    written(paths[3], parts[3], masks=True)
    config = ShardMergeConfig(
        target_tokens=100, chunk_tokens=20, seed=3, shuffle_documents=documents, shuffle_chunks=chunks
    )
    wanted = {name: path.read_bytes() for name, path in merged(tmp_path / "own", paths, config).items()}
    for name, value in (("_WINDOW_CHUNKS", 7), ("_LOCAL_GAP", 9), ("_MAX_READ", 50), ("_LOCAL_BATCH", 45)):
        monkeypatch.setattr(merge, name, value)
    assert in_order(tmp_path / "merged", paths, config, order_of(tmp_path, paths, config)) == wanted


def test_merge_task_opens_only_the_input_shards_it_needs(tmp_path: Path, paths: list[Path]) -> None:
    config = ShardMergeConfig(target_tokens=100, chunk_tokens=20, shuffle_chunks=False)
    wanted = merged(tmp_path / "own", paths, config)["tokens/00000.tokens"].read_bytes()
    order = order_of(tmp_path, paths, config)
    for path in paths[1:]:
        path.unlink()
    assert in_order(tmp_path / "merged", paths, config, order, 1000) == {"tokens/00000.tokens": wanted}


def test_shard_merge_with_precomputed_order_handles_empty_input(tmp_path: Path, paths: list[Path]) -> None:
    config, empty = ShardMergeConfig(), paths[1:2]
    wanted = {name: path.read_bytes() for name, path in merged(tmp_path / "own", empty, config).items()}
    assert in_order(tmp_path / "merged", empty, config, order_of(tmp_path, empty, config)) == wanted


def test_shard_merge_refuses_mismatched_or_damaged_precomputed_order(
    tmp_path: Path, paths: list[Path]
) -> None:
    config = ShardMergeConfig()
    order = order_of(tmp_path, paths, config)
    with pytest.raises(ConfigError, match=r"different settings[\s\S]*seed 1[\s\S]*seed 0"):
        in_order(tmp_path / "a", paths, replace(config, seed=1), order)
    with pytest.raises(ConfigError, match="other token shards"):
        in_order(tmp_path / "b", paths[1:], config, order)
    with pytest.raises(InputError, match="does not hold the order files"):
        in_order(tmp_path / "c", paths, config, order[:1])
    Path(order[0].url).write_bytes(b"short")
    with pytest.raises(FormatError, match="fewer than 3 chunks"):
        in_order(tmp_path / "d", paths, config, order)
    with paths[2].open("wb") as file:
        ShardWriter(vocab_size=999, tokenizer_sha256=SHA256, end_id=0).write(file)
    with pytest.raises(ConfigError, match="different tokenizers"):
        order_of(tmp_path / "e", paths, config)


def test_shard_merge_from_object_store_gives_same_files_as_from_local_disk(
    tmp_path: Path, paths: list[Path]
) -> None:
    config = ShardMergeConfig(target_tokens=100, chunk_tokens=20, seed=3)
    wanted = {name: path.read_bytes() for name, path in merged(tmp_path / "local", paths, config).items()}
    task = task_for(tmp_path / "remote", paths)
    pieces = tuple(replace(piece, url=f"memory:/{piece.url}") for piece in task.inputs("tokens"))
    for piece, path in zip(pieces, paths, strict=True):
        storage.write_atomic(piece.url, path.read_bytes())
    task.shard = Shard(index=0, inputs={"tokens": pieces})
    run(config, task)
    assert {piece.name: Path(piece.url).read_bytes() for piece in outputs_of(task)} == wanted


@pytest.mark.parametrize("dtype", [np.uint16, np.uint32, np.bool_])
@pytest.mark.parametrize("gap", [0, 1 << 16])
def test_gather_returns_short_and_long_documents_in_the_given_order(dtype: type, gap: int) -> None:
    rng = np.random.default_rng(0)
    lengths = rng.permutation(np.arange(1, 1100))  # every size below and around the limit of the bulk copy
    ends = np.cumsum(lengths)
    values = rng.integers(2 if dtype is np.bool_ else 60_000, size=ends[-1]).astype(dtype)
    values.flags.writeable = False  # like a mapped shard
    spans = rng.permutation(np.column_stack([ends - lengths, ends]))[:1000]
    gathered = merge._gather(lambda start, end: values[start:end], spans, gap)
    assert np.array_equal(gathered, np.concatenate([values[start:end] for start, end in spans]))
