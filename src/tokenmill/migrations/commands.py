"""Apply the difference between two commands to the jobs that a run has recorded.

A run may have started with other recipes and defaults than today's. Its saved command and the typed command
are both loaded with today's code, so whatever tokenmill has changed is the same in both, and cancels out.
What remains is the user's change. ``recipes.kept_jobs`` loads the commands and calls this module.

>>> recorded = {"hash_bits": 64, "seed": 0}
>>> apply_difference(recorded, before={"hash_bits": 32, "seed": 0}, after={"hash_bits": 32, "seed": 7})
{'hash_bits': 64, 'seed': 7}

The functions work on *trees*, which are plain values whose lists of blocks have become ``Members``.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill.errors import ConfigError

TreePath = tuple[str, ...]
"""The keys that lead from the top of a tree to a value."""


class Members(dict[str, Any]):
    """A recipe's jobs by name, or a job's blocks by kind. A run gains a member only if the user adds it."""


def build_tree(value: Any) -> Any:
    """Return a copy of a plain value in which each list of blocks is keyed by their kinds.

    A block is then found again in a recipe that has gained or lost other blocks.

    >>> build_tree([{"kind": "regex"}, {"kind": "pii"}, {"kind": "regex"}])
    {'regex': {'kind': 'regex'}, 'pii': {'kind': 'pii'}, 'regex 2': {'kind': 'regex'}}
    """
    if isinstance(value, Mapping):
        return {str(key): build_tree(inner) for key, inner in value.items()}
    if not isinstance(value, list | tuple):
        return value
    if not value or not all(isinstance(item, Mapping) and "kind" in item for item in value):
        return [build_tree(item) for item in value]
    counts: Counter[str] = Counter()
    blocks = Members()
    for block in value:
        kind = str(block["kind"])
        counts[kind] += 1
        blocks[kind if counts[kind] == 1 else f"{kind} {counts[kind]}"] = build_tree(block)
    return blocks


def flatten_tree(tree: Any) -> Any:
    """Return the plain value of a tree, in which all ``Members`` are lists."""
    if isinstance(tree, Members):
        return [flatten_tree(member) for member in tree.values()]
    if isinstance(tree, dict):
        return {key: flatten_tree(inner) for key, inner in tree.items()}
    return [flatten_tree(item) for item in tree] if isinstance(tree, list) else tree


def find_value(tree: Any, path: TreePath) -> Any:
    """Return the value at a path, or None if the tree has none."""
    for key in path:
        tree = tree.get(key) if isinstance(tree, dict) else None
    return tree


def name_blocks(tree: Any, path: TreePath) -> TreePath:
    """Return a path in which the numbers of blocks are replaced by their keys in ``tree``.

    A path into any other list ends at that list, since its items have no names.
    """
    named: list[str] = []
    for key in path:
        parent = find_value(tree, tuple(named))
        if isinstance(parent, list):
            break
        is_number = isinstance(parent, Members) and key.isdecimal() and int(key) < len(parent)
        named.append(list(parent)[int(key)] if is_number else key)
    return tuple(named)


def list_leaves(tree: Any, path: TreePath = ()) -> Iterator[TreePath]:
    """Yield the path of each value in a tree that is not a mapping."""
    if not isinstance(tree, dict):
        yield path
        return
    for key, inner in tree.items():
        yield from list_leaves(inner, (*path, key))


def apply_difference(recorded: Any, before: Any, after: Any) -> Any:
    """Return the tree ``recorded`` with the changes that lead from ``before`` to ``after``."""
    if not all(isinstance(tree, dict) for tree in (recorded, before, after)):
        return recorded if before == after else after
    if any(before.get(key) != after.get(key) for key in ("kind", "entry") if not isinstance(after, Members)):
        return after  # the recorded options belong to another class
    merged = {key: value for key, value in recorded.items() if key in after or key not in before}
    for key, value in after.items():
        if key not in before:
            merged[key] = value
        elif key in recorded:
            merged[key] = apply_difference(recorded[key], before[key], value)
        elif before[key] != value and not isinstance(after, Members):
            merged[key] = value  # the record omits an option that has its default
    if not isinstance(recorded, Members):
        return merged
    order = list(recorded) if list(before) == list(after) else _merge_orders(list(recorded), list(after))
    return Members({key: merged[key] for key in order if key in merged})


def _merge_orders(recorded: Sequence[str], typed: Sequence[str]) -> list[str]:
    """Return the typed order, with each name that only the record has behind its recorded predecessor."""
    order = list(typed)
    for index, name in enumerate(recorded):
        if name not in order:
            order.insert(order.index(recorded[index - 1]) + 1 if index else 0, name)
    return order


def copy_value(source: dict[str, Any], target: dict[str, Any], path: TreePath) -> None:
    """Give the tree ``target`` the value that ``source`` has at a path, or remove it if that has none.

    Raises:
        ConfigError: the path leads into a job or a block that ``target`` lacks.
    """
    key, *rest = path
    if key not in source:
        if not isinstance(target, Members):
            target.pop(key, None)
        return
    if isinstance(target, Members) and key not in target:
        raise ConfigError(f"the run has no job or block {key!r}")
    if rest and isinstance(source[key], dict) and isinstance(target.get(key), dict):
        copy_value(source[key], target[key], tuple(rest))
    else:
        target[key] = source[key]
