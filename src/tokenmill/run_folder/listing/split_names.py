"""Infers a data set's splits from the names of its files and folders.

``splits_by_name`` follows the rules of Hugging Face's ``datasets``. The other functions use looser rules to
keep test and validation files out of training data.

Source: huggingface.co/docs/hub, page datasets-file-names-and-splits.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from tokenmill.storage import paths

SPLIT_WORDS = {
    "train": ("train", "training"),
    "validation": ("validation", "valid", "dev", "val"),
    "test": ("test", "testing", "eval", "evaluation"),
}
"""The words by which Hugging Face's ``datasets`` recognizes each split in a name."""
HELDOUT_SPLITS = ("validation", "test")
Splits = dict[str, list[str]]
"""The paths or path patterns of each split, by the split's name."""
# The name of a shard on the Hub, such as data/train-00000-of-00004.parquet.
_SHARDED = re.compile(r"data/([^/]+)-\d{5}-of-\d{5}[^/]*\.[^/]*")
_KEYWORDS = {split: "|".join(words) for split, words in SPLIT_WORDS.items()}
_SEPARATOR = "[-._ 0-9/]"
_MAX_NAMED = 4


def splits_by_name(known: Sequence[str]) -> Splits:
    """Assign paths to splits by the Hub's shard names, else by folder names, else by file names.

    If no name shows a split, all files are in the split train.

    >>> splits_by_name(["data/dev-00000-of-00001.parquet", "train.parquet"])
    {'dev': ['data/dev-00000-of-00001.parquet']}
    >>> splits_by_name(["my_train1.csv", "dev.csv", "contest.csv"])
    {'train': ['my_train1.csv'], 'validation': ['dev.csv']}
    """
    sharded: Splits = {}
    for path in known:
        if match := _SHARDED.fullmatch(path):
            sharded.setdefault(match[1], []).append(path)
    by_folder = _by_keyword({path: f"/{path.rpartition('/')[0]}/" for path in known})
    by_file = _by_keyword({path: f"/{path.rpartition('/')[2]}" for path in known})
    return sharded or by_folder or by_file or {"train": list(known)}


def _by_keyword(names: Mapping[str, str]) -> Splits:
    """Return the splits whose keywords occur between separators in the paths.

    ``names`` maps each path to the part of it that is searched.
    """
    splits = {
        split: [path for path, name in names.items() if re.search(f"{_SEPARATOR}({words}){_SEPARATOR}", name)]
        for split, words in _KEYWORDS.items()
    }
    return {split: split_paths for split, split_paths in splits.items() if split_paths}


def find_split(name: str) -> str:
    """Return the split that a word in the file's name, or else in the nearest folder's, indicates.

    Returns "" if no part of the path has such a word.
    """
    for part in reversed(name.lower().split("/")):
        words = set(re.findall("[a-z]+", part))
        for split, split_words in SPLIT_WORDS.items():
            if words.intersection(split_words):
                return split
    return ""


def find_untrained(names: Iterable[str]) -> set[str]:
    """Return the test and validation files among ``names``, or none if there is no training file."""
    splits = {name: find_split(name) for name in names if not paths.is_description(name)}
    if "train" not in splits.values():
        return set()
    return {name for name, split in splits.items() if split in HELDOUT_SPLITS}


def find_beside_training(known: Sequence[str]) -> set[str]:
    """Return the test and validation paths whose file or folder has a sibling named for training.

    This also finds the splits of several data sets within one folder.

    >>> sorted(find_beside_training(["news/Train.csv", "news/Test.csv", "forum/dev-list.jsonl"]))
    ['news/Test.csv']
    """
    # For each folder, the paths below each of its children that is named after a split.
    splits_by_folder: dict[tuple[str, ...], dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for path in known:
        components = tuple(path.split("/"))
        for depth, component in enumerate(components):
            if split := find_split(component):
                splits_by_folder[components[:depth]][split].append(path)
    with_training = (splits for splits in splits_by_folder.values() if "train" in splits)
    return {path for splits in with_training for name in HELDOUT_SPLITS for path in splits[name]}


def join_file_names(names: Collection[str]) -> str:
    """Format the first few file names and the number of the remaining ones, for a message."""
    rest = f" and {len(names) - _MAX_NAMED:,} more" if len(names) > _MAX_NAMED else ""
    return ", ".join(sorted(names)[:_MAX_NAMED]) + rest
