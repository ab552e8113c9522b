"""Readers, shard plans, estimates and the manual agree on every format, because they share its record."""

import json
import os
import pkgutil
import re
from pathlib import Path
from typing import get_args

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import zstandard

import tokenmill
from tokenmill.api import unsplittable_files
from tokenmill.recipes import load_recipe
from tokenmill.run_folder.listing.file_formats import FILE_FORMATS, FORMAT_BY_EXTENSION, Format, is_splittable
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.training.planning.text_size import estimate_file_tokens

MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "input-files.md"


def test_every_format_option_value_has_one_registry_entry_with_a_reader():
    assert sorted(record.name for record in FILE_FORMATS) == sorted(set(get_args(Format)) - {"auto"})
    assert all(callable(pkgutil.resolve_name(record.reader)) for record in FILE_FORMATS)
    assert sum(len(record.extensions) for record in FILE_FORMATS) == len(FORMAT_BY_EXTENSION)


@pytest.mark.parametrize("record", FILE_FORMATS, ids=lambda record: record.name)
def test_file_format_entry_refers_only_to_its_own_extensions(record):
    assert {find_type(f"a{ending}").format for ending in record.splittable} <= {record.name}
    assert {*record.streamed, *record.also_beside_documents} <= set(record.extensions)


def test_manual_lists_every_supported_file_extension():
    listed = set(re.findall(r"`\.(\w+)`", MANUAL.read_text()))
    assert set(FORMAT_BY_EXTENSION) <= listed


@pytest.mark.parametrize("extension", ["arrow", "feather", "ipc", "ARROW"])
def test_every_arrow_file_extension_is_splittable_and_estimated_the_same_way(tmp_path, extension):
    path = tmp_path / f"rows.{extension}"
    path.write_bytes(b"x" * 40_000)
    (tmp_path / "rows.jsonl").write_bytes(b"x" * 40_000)
    assert is_splittable(path.name)
    assert estimate_file_tokens([str(path)]) == estimate_file_tokens([str(tmp_path / "rows.jsonl")]) > 0


def pack_with_long_window(data):
    options = zstandard.ZstdCompressionParameters.from_level(3, window_log=31, enable_ldm=True)
    compressor = zstandard.ZstdCompressor(compression_params=options).compressobj()
    return compressor.compress(data) + compressor.flush()


def test_jsonl_zst_with_a_2_gb_window_is_read(tmp_path):
    texts = ["My tomatoes have black spots", "The night train was on time"]
    frames = [pack_with_long_window(json.dumps({"text": text}).encode() + b"\n") for text in texts]
    assert zstandard.get_frame_parameters(frames[0]).window_size == 1 << 31
    path = tmp_path / "posts.jsonl.zst"
    path.write_bytes(b"".join(frames))
    assert [document.text for document in tokenmill.read_documents(str(path))] == texts


def test_wet_archive_with_a_2_gb_zstd_window_is_read(tmp_path):
    head = b"WARC/1.0\r\nWARC-Type: conversion\r\nWARC-Target-URI: http://a.example/\r\nContent-Length: 5\r\n"
    path = tmp_path / "pages.wet.zst"
    path.write_bytes(pack_with_long_window(head + b"Content-Type: text/plain\r\n\r\nHello\r\n\r\n"))
    assert [document.text for document in tokenmill.read_documents(str(path))] == ["Hello"]


def warn_of(path, *settings):
    recipe = load_recipe("dedup", [f"inputs.documents={path}", *settings])
    return unsplittable_files.describe_unsplittable_files(recipe, recipe.jobs, "")


@pytest.mark.parametrize(
    ("name", "num_bytes", "reason"),
    [
        ("a.csv", 132_000_000, "this kind of file cannot be split"),
        ("a.jsonl.gz", 45_000_000, "this kind of file cannot be split"),
        ("a.jsonl.zst", 132_000_000, "only the zstd files of tokenmill"),
        ("a.xml.gz", 132_000_000, "this compression cannot be split"),
        ("a.csv", 5_000_000, ""),
        ("a.jsonl", 132_000_000, ""),
        ("a.pdf", 132_000_000, ""),
    ],
)
def test_the_plan_warns_of_a_large_file_that_cannot_be_split(tmp_path, name, num_bytes, reason):
    path = tmp_path / name
    path.touch()
    os.truncate(path, num_bytes)  # a sparse file, which takes no space
    warnings = warn_of(path)
    assert [name in line and reason in line for line in warnings] == ([True] if reason else [])


@pytest.mark.parametrize(("rows_per_group", "num_warnings"), [(1000, 1), (100, 0)])
def test_plan_warns_about_a_large_parquet_file_with_a_single_row_group(
    tmp_path, monkeypatch, rows_per_group, num_warnings
):
    monkeypatch.setattr(unsplittable_files, "MIN_LARGE_BYTES", 0)
    path = tmp_path / "a.parquet"
    pq.write_table(pa.table({"text": [f"Row {n}" for n in range(1000)]}), path, row_group_size=rows_per_group)
    warnings = warn_of(path, "jobs.signatures.sharding.target_bytes=1000")
    assert sum("one row group" in line for line in warnings) == num_warnings
