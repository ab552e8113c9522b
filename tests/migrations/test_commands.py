"""The difference between two commands is applied to recorded blocks by their kinds."""

import pytest

from tokenmill.migrations.commands import apply_difference, build_tree, flatten_tree, name_blocks


def build_blocks(text):
    """Return the blocks of a text such as ``a b=2``, in which ``b`` has the option ``size``."""
    words = (word.partition("=") for word in text.split())
    return [{"kind": kind, "size": size} for kind, _, size in words]


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        ("new a=2 b", "a=1 old b"),
        ("new a=2 b=3", "a=1 old b=3"),
        ("new=3 a=2 b", "a=1 old b"),
        ("new a=2 mine b", "a=1 old mine b"),
        ("new a=2", "a=1 old"),
        ("new b a=2", "b a=1 old"),
    ],
)
def test_only_the_users_change_reaches_the_recorded_blocks(after, expected):
    trees = [build_tree(build_blocks(text)) for text in ("a=1 old b", "new a=2 b", after)]
    assert flatten_tree(apply_difference(*trees)) == build_blocks(expected)


def test_number_of_a_block_becomes_its_kind():
    tree = build_tree({"blocks": build_blocks("a b a")})
    assert name_blocks(tree, ("blocks", "2", "size")) == ("blocks", "a 2", "size")
