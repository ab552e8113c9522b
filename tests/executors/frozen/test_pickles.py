"""The digest of a user's object changes with what the object does, and with nothing else."""

import os
import pickle
import pkgutil
import subprocess
import sys
import threading

import pytest

from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.pickles import Digester, pickle_value

CELL = """
import abc, collections, dataclasses, enum, functools, logging, pathlib, re, typing
import numpy as np
T = typing.TypeVar("T")
class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"
class Pair(typing.NamedTuple):
    left: int
class Base(abc.ABC, typing.Generic[T]):
    @property
    def one(self): return 11
    @functools.cached_property
    def two(self): return 12
@dataclasses.dataclass
class Options(Base[int]):
    size: int | None = 13
    key: typing.Callable = lambda: 14
    names: list[str] = dataclasses.field(default_factory=list)
@dataclasses.dataclass(slots=True, frozen=True)
class Slim:
    x: int
TABLE = {"words": {"a", "b", "c15"}, "colours": set(Colour), "array": np.arange(16), "re": re.compile("17")}
TABLE |= {"self": TABLE, "log": logging.getLogger("x"), "path": pathlib.Path("18"), "slim": Slim(19)}
TABLE |= {"counts": collections.defaultdict(int, a=20), "view": np.arange(9)[::2], "pair": Pair(21)}
@functools.cache
def helper(n): return 22 if n < 1 else helper(n - 1)
def make(offset):
    def work(scale, item, default=23, *, keyword=24):
        return [helper(2) + Options().two + offset + len(TABLE) for _ in "x" if item in {"p", "q", "r25"}]
    return work
function = functools.partial(make(26), 27)
"""


def define(source, file="cell"):
    names = {"__name__": "__main__"}
    exec(compile(source, file, "exec"), names)
    return names["function"]


def digest(source, file="cell"):
    return pickle_value(define(source, file), "test").digest


@pytest.mark.not_quick
@pytest.mark.parametrize("number", range(11, 28))
def test_function_digest_changes_with_any_value_that_the_function_uses(number):
    assert digest(CELL.replace(str(number), "99")) != digest(CELL)


def test_function_digest_is_unchanged_by_redefining_or_calling_the_function():
    assert digest(f"# a comment\nunused = 1\n{CELL}\nfunction('p')", "other") == digest(CELL)
    function = define(CELL)
    assert pickle_value(function, "test").digest == pickle_value(function, "test").digest
    assert pickle.loads(pickle_value(function, "test").data)("p") == function("p")


@pytest.mark.not_quick
def test_function_digest_does_not_depend_on_the_python_hash_seed():
    program = (
        f"{CELL}\nfrom {pickle_value.__module__} import pickle_value as p; print(p(function, '').digest)"
    )
    command = [sys.executable, "-c", program]
    assert len({subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": n}) for n in "123"}) == 1


@pytest.mark.parametrize(
    "source",
    [
        "from pickled_lab.outer import function",
        "import pickled_lab.outer\nfunction = lambda: pickled_lab.outer.function()",
        "def function():\n    from pickled_lab import outer",
        "import importlib\nfunction = lambda: importlib.import_module('pickled_lab.outer')",
    ],
)
def test_function_digest_changes_when_an_imported_module_is_edited(source, tmp_path, monkeypatch):
    package = tmp_path / "pickled_lab"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "outer.py").write_text("def function():\n    from . import inner")
    (package / "inner.py").write_text("A = 1")
    monkeypatch.syspath_prepend(tmp_path)
    try:
        before = pickle_value(define(source), "test")
        assert "pickled_lab.outer.__name__" in before.code_names
        (package / "inner.py").write_text("A = 2")
        assert digest(source) != before.digest
    finally:
        for name in ("pickled_lab", "pickled_lab.outer"):
            sys.modules.pop(name, None)


def test_pickled_function_does_not_capture_random_state_or_environment_variables(monkeypatch):
    monkeypatch.setenv("MY_TOKEN", "not for the run folder")
    source = "from os import environ\nfrom random import random\nfrom numpy.random import rand\n"
    source += "function = lambda: {random(), rand(), environ.get('HOME')}"
    pickled = pickle_value(define(source), "test")
    assert b"not for the run folder" not in pickled.data
    assert len(pickle.loads(pickled.data)() & pickle.loads(pickled.data)()) == 1
    assert digest(source) == pickled.digest


def test_digest_of_an_object_in_a_reference_cycle_depends_on_the_whole_cycle():
    def digest_tree(value):
        root = {"value": value}
        root["children"] = [{"parent": root}, {"parent": root}]
        return set(map(Digester().digest, root["children"]))

    assert digest_tree(1) == digest_tree(1)
    assert len(digest_tree(1) | digest_tree(2)) == 4


class Node:
    pass


@pytest.mark.parametrize("has_cycles", [True, False])
def test_digest_of_a_densely_connected_object_graph_avoids_exponential_time(has_cycles):
    nodes = [Node() for _ in range(40)]
    for index, node in enumerate(nodes):
        node.neighbours = set(nodes if has_cycles else nodes[index + 1 :])
    before = Digester().digest(nodes[0])
    nodes[-1].colour = "red"
    assert Digester().digest(nodes[0]) != before


def test_similar_values_of_different_type_or_nesting_have_different_digests():
    values = [1, 1.0, True, "1", b"1", (1,), [1], {1}, frozenset({1}), [[1], 2], [[1, 2]], {1: 2}, {2: 1}]
    assert len(set(map(Digester().digest, values))) == len(values)


@pytest.mark.not_quick
@pytest.mark.parametrize(("module", "name"), [("torch", "tensor"), ("pandas", "DataFrame")])
def test_tensors_and_tables_are_digested_by_content(module, name):
    make = getattr(pytest.importorskip(module), name)
    first, same, other = map(Digester().digest, [make([1, 2]), make([1, 2]), make([1, 3])])
    assert first == same != other


def test_pickling_error_names_the_variable_that_cannot_be_pickled():
    lock = threading.Lock()
    with pytest.raises(ConfigError, match="variable lock of"):
        pickle_value(lambda: lock, "test")


@pytest.mark.parametrize(
    ("name", "stored"),
    [
        ("errors", "65cbb367de0a0578629b106a96cac1fe"),
        ("data.document:Document", "96dcd940033ca9a2644e9b142a79759d"),
        ("executors.capabilities:Scheduler", "aae7c45574c8d7cc5597d2c9894e4b96"),
    ],
)
def test_digests_of_the_manuals_classes_equal_their_stored_values(name, stored):
    assert Digester().digest(pkgutil.resolve_name(f"tokenmill.{name}")).hex() == stored
