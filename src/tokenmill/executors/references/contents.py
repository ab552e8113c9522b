"""Find the inputs of a recipe that ``references.edits`` checks for changes, and hash their data."""

import hashlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from tokenmill import storage
from tokenmill.executors.references.finder import input_home
from tokenmill.run_folder.files.paths import parse_job_path
from tokenmill.run_folder.files.places import replace_paths, split_move
from tokenmill.run_folder.graph import content_key, source_of
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.option_files import find_option_files
from tokenmill.run_folder.jobs.ports import MODEL_INPUTS, RESUME_INPUT, TOKENIZER_INPUTS
from tokenmill.run_folder.listing import samples
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.listing.repositories import commit_of
from tokenmill.run_folder.listings import InputListing
from tokenmill.run_folder.reading import (
    read_first_paths,
)

LARGE = "large"
"""Placeholder for the digest of an input that is too large to hash, or remote."""
SHIPPED_FILES = frozenset(
    [
        "data/quickstart_sources.yaml",
        "data/rubrics/educational.txt",
        "data/url_lists/README.md",
        "data/url_lists/domains.txt",
        "data/url_lists/hard_words",
        "data/url_lists/soft_words",
        "data/url_lists/substrings",
        "evaluation/capitals.yaml",
        "evaluation/school.yaml",
        "evaluation/sums.yaml",
    ]
)
"""The shipped inputs below ``configs``, which an upgrade may change and which never count as edits.

They are listed by name because users of a checkout add their own files to that folder.
"""


_InputKind = Literal["data", "model", "adapter", "tokenizer", "option"]


@dataclass(frozen=True)
class GivenInput:
    """A recipe input that consists of paths or URLs, or a local file that a job's option names."""

    name: str
    """The subject of messages, such as "inputs.rows"."""
    paths: tuple[str, ...]
    kind: _InputKind


def find_inputs(recipe: Recipe, run_url: str) -> tuple[dict[str, GivenInput], list[GivenInput]]:
    """Return the inputs to check for edits by key, and the inputs that are exempt from this check.

    Samples, shipped files and the checkpoints of a training job are exempt.
    """
    job_inputs = [(key, source) for job in recipe.jobs for key, source in job.inputs.items()]
    first_paths = read_first_paths(run_url)
    compared: dict[str, GivenInput] = {}
    exempt = []
    for name in dict.fromkeys(source for _, source in job_inputs if source in recipe.inputs):
        job_input_names = {
            key for key, source in job_inputs if recipe.inputs.get(source) == recipe.inputs[name]
        }
        source = source_of(recipe, name)
        paths = tuple(path for part in (source, *source.parts) for path in part.paths) if source else ()
        if not paths:
            continue
        given = GivenInput(f"inputs.{name}", paths, _find_kind(job_input_names))
        # Checkpoints change without an edit: training adds new ones, and `gc` removes their optimizer state.
        holds_weights = given.kind == "model" or job_input_names & {"checkpoints", RESUME_INPUT}
        if (holds_weights and any(map(parse_job_path, paths))) or all(map(_is_shipped, paths)):
            exempt.append(given)
        else:
            compared.setdefault(content_key(replace_paths(paths, first_paths)), given)
    for job in recipe.jobs:
        for path, option in find_option_files(job).items():
            if os.path.exists(storage.local_path(path)) and not _is_shipped(path):
                given = GivenInput(f"the {option} of the job {job.name}", (path,), "option")
                compared.setdefault(content_key([replace_paths(path, first_paths)]), given)
    return compared, exempt


def _find_kind(keys: set[str]) -> _InputKind:
    """Return the kind of an input, given the names under which jobs read it."""
    if keys.intersection(MODEL_INPUTS):
        return "model"
    if "adapter" in keys:
        return "adapter"
    return "tokenizer" if keys.issubset(TOKENIZER_INPUTS) else "data"


def _is_shipped(path: str) -> bool:
    """Return whether a path names a sample, or only shipped files of this installation or of another."""
    if path.startswith(samples.SCHEME):
        return True
    home, configs, _ = path.rpartition("/configs/")
    if not configs or not (home == str(input_home()) or os.path.isdir(f"{home}/configs/recipes")):
        return False
    return all(file.url.removeprefix(f"{home}/configs/") in SHIPPED_FILES for file in list_input(path))


def digest_content(listing: InputListing, run_url: str) -> str:
    """Return the digest of the names and bytes of an input's files.

    Returns ``LARGE`` for an input that is not hashed, and "" if the files are gone or unreadable.
    """
    # Missing files are not an error here. A job that still needs them reports that itself.
    if not listing.files:
        return ""
    if not listing.is_small:
        return LARGE
    # Jobs skip the unreadable files in a folder of documents, so edits of the readable ones must still count.
    checksums = listing.hash_files()
    checkouts = [file for file in listing.files if commit_of(file.version)]
    if not checksums and not checkouts:
        return ""
    digest = hashlib.sha256()
    first_paths = read_first_paths(run_url)
    moves = [split_move(first_paths[path], path) for path in listing.paths if path in first_paths]
    for checkout in checkouts:
        digest.update(os.fsencode(f"{_path_before_move(checkout.url, moves)}\0{checkout.version}"))
    for url in (file.url for file in listing.files if file.url in checksums):
        digest.update(os.fsencode(_path_before_move(url, moves)) + b"\0" + bytes.fromhex(checksums[url]))
    return digest.hexdigest()


def _path_before_move(path: str, moves: Sequence[tuple[str, str]]) -> str:
    """Return the path that a file had before its folder was moved, since a move is not an edit."""
    for old, new in moves:
        if path.startswith(f"{new}/"):
            return old + path.removeprefix(new)
    return path
