"""The split of a data set that a file's name states."""

import re
from collections.abc import Iterable

from tokenmill.storage import paths

__all__: list[str] = []

SPLIT_WORDS = {
    "train": ("train", "training"),
    "validation": ("validation", "valid", "dev", "val"),
    "test": ("test", "testing", "eval", "evaluation"),
}
"""Words in the names of splits, as Hugging Face's ``datasets`` knows them."""


def find_split(name: str) -> str:
    """Return the split by a word in the name of a file or its nearest folder; empty if it is unknown."""
    for part in reversed(name.lower().split("/")):
        words = set(re.findall("[a-z]+", part))
        for split, known in SPLIT_WORDS.items():
            if words.intersection(known):
                return split
    return ""


def find_untrained(names: Iterable[str]) -> set[str]:
    """Return the files of test and validation splits, if they are beside those of a training split."""
    splits = {name: find_split(name) for name in names if not paths.is_description(name)}
    if "train" not in splits.values():
        return set()
    return {name for name, split in splits.items() if split in ("validation", "test")}
