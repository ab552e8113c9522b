"""Plain values become type-checked dataclasses."""

import dataclasses
import math
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import pytest

from tokenmill import recipes
from tokenmill.config import values, yaml_values
from tokenmill.config.values import build, load_entry
from tokenmill.errors import ConfigError, MissingExtraError

CONFIGS = Path(__file__).parents[2] / "configs"


@dataclass(frozen=True, kw_only=True)
class Inner:
    kind: Literal["inner"] = "inner"
    rate: float = 1.0


@dataclass(frozen=True, kw_only=True)
class Outer:
    number: int = 0
    words: tuple[str, ...] = ()
    pair: tuple[int, float] = (0, 0.0)
    pairs: tuple[tuple[int, float], ...] = ()
    items: list[int] = field(default_factory=list)
    shares: Mapping[str, float] = field(default_factory=dict)
    anything: Mapping[str, Any] = field(default_factory=dict)
    text: str | tuple[str, ...] | None = None
    either: int | float = 0
    schedule: Literal["cosine", "linear", 3] = "cosine"
    fused: bool = False
    inner: Inner | None = None
    inners: tuple[Inner, ...] = ()


FITTING = [
    {},
    {"number": 3, "words": ["a", "b"], "pair": [1, 2], "pairs": [[1, 2], [3, 4.5]], "items": [1]},
    {"shares": {"a": 1, "b": 0.5}, "anything": {"a": [1, {"b": None}]}, "text": ["x"]},
    {"text": "x", "either": 2, "schedule": 3, "fused": True},
    {"text": None, "either": 2.5, "schedule": "linear", "inner": {"rate": 2}, "inners": [{}, {"rate": 3.0}]},
]
WRONG = [
    ({"number": "3"}, "number"),
    ({"number": True}, "number"),
    ({"number": 3.5}, "number"),
    ({"words": "ab"}, "words"),
    ({"words": ["a", 1]}, "words.1"),
    ({"pair": [1]}, "pair"),
    ({"pairs": [[1, 2], [3, "x"]]}, "pairs.1.1"),
    ({"shares": {"a": "much"}}, "shares.a"),
    ({"shares": []}, "shares"),
    ({"schedule": "cosin"}, "schedule"),
    ({"fused": 1}, "fused"),
    ({"either": "x"}, "either"),
    ({"text": 5}, "text"),
    ({"inner": {"rate": "fast"}}, "inner.rate"),
    ({"inners": [{"rat": 1}]}, "inners.0.rat"),
    ({"numbr": 3}, "numbr"),
]


@pytest.mark.parametrize("mapping", FITTING)
def test_worker_config_builder_gives_the_same_objects_as_the_yaml_builder(mapping):
    built = values.build(Outer, mapping, "job")
    assert built == build(Outer, mapping, "job")
    assert repr(built) == repr(build(Outer, mapping, "job"))  # 1 == 1.0
    assert values.build(Outer, values.plain(built), "job") == built


@pytest.mark.parametrize(("mapping", "where"), WRONG)
def test_worker_config_builder_rejects_the_same_values_as_the_yaml_builder(mapping, where):
    with pytest.raises(ConfigError) as caught:
        values.build(Outer, mapping, "job")
    assert caught.value.where == f"job: {where}"
    with pytest.raises(ConfigError):
        build(Outer, mapping, "job")


@pytest.mark.not_quick
def test_worker_and_yaml_config_builders_agree_on_all_shipped_recipes(tmp_path):
    (tmp_path / "input").write_text("x")
    for path in sorted((CONFIGS / "recipes").glob("*.yaml")):
        inputs = yaml_values.load_yaml(str(path)).mapping.get("inputs", {})
        given = [f"inputs.{name}={tmp_path / 'input'}" for name in inputs]
        recipe = recipes.load_recipe(str(path), given, need_inputs=False)
        for job in recipe.jobs:
            _, cls = load_entry(job.entry)
            built = values.build(cls, job.config, job.name)
            assert repr(built) == repr(build(cls, job.config, job.name))


def test_config_field_of_an_unsupported_type_is_rejected():
    odd = dataclasses.make_dataclass("Odd", [("when", complex)])
    with pytest.raises(ConfigError, match="complex"):
        values.build(odd, {"when": 1}, "job")


def test_entry_importing_a_missing_package_raises_an_install_hint(tmp_path, monkeypatch):
    (tmp_path / "needs_a_package.py").write_text("import surely_not_installed")
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(MissingExtraError, match="pip install surely_not_installed"):
        values.load_entry("needs_a_package.run")


@pytest.mark.not_quick
def test_worker_module_imports_no_heavy_packages():
    code = "import sys, tokenmill.executors.worker; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    heavy = {"pydantic", "submitit", "typer", "rich", "numpy", "torch"}
    assert not heavy & set(done.stdout.split())


def test_newly_added_config_field_is_not_serialized_while_it_has_its_default():
    @dataclass(frozen=True, kw_only=True)
    class Newer:
        rate: float = 1.0
        digits: str = values.added("distinct")

    assert values.plain(Newer()) == {"rate": 1.0}
    assert values.plain(Newer(digits="alike")) == {"rate": 1.0, "digits": "alike"}
    assert values.build(Newer, {"rate": 1.0}, "here").digits == "distinct"


NUMBERS = [-math.inf, -1, 0, 1e-9, 1, 2, math.inf, math.nan]


@pytest.mark.parametrize(
    ("bounds", "accepted", "expected"),
    [
        ({"at_least": 0}, [0, 1e-9, 1, 2, math.inf], "0 or more"),
        ({"above": 0}, [1e-9, 1, 2, math.inf], "more than 0"),
        ({"above": 0, "finite": True}, [1e-9, 1, 2], "more than 0"),
        ({"at_most": 0}, [-math.inf, -1, 0], "at most 0"),
        ({"below": 0, "finite": True}, [-1], "less than 0"),
        ({"at_least": 0, "at_most": 1}, [0, 1e-9, 1], "0 to 1"),
        ({"above": 0, "at_most": 1}, [1e-9, 1], "more than 0, at most 1"),
        ({"at_least": 0, "below": 1}, [0, 1e-9], "0 or more, less than 1"),
        ({"finite": True}, [-1, 0, 1e-9, 1, 2], "a number"),
    ],
)
def test_check_range_accepts_values_within_bounds_and_rejects_nan(
    bounds: dict[str, Any], accepted: list[float], expected: str
) -> None:
    for number in NUMBERS:
        if number in accepted:
            values.check_range({"rate": number}, **bounds)
            continue
        with pytest.raises(ConfigError, match="out of range") as caught:
            values.check_range({"rate": number}, **bounds)
        also = ", and finite" if math.isinf(number) and "finite" in bounds else ""
        error = caught.value
        assert (error.where, error.expected, error.got) == ("rate", expected + also, str(number))


def test_check_range_skips_none_and_auto_and_names_the_offending_item() -> None:
    options = {"none": None, "rate": "auto", "lengths": (1, 0), "shots": {"piqa": 0}}
    values.check_range(options, "none", "rate", at_least=1)
    for name, where in (("lengths", "lengths.1"), ("shots", "shots.piqa")):
        with pytest.raises(ConfigError) as caught:
            values.check_range(options, name, at_least=1)
        assert caught.value.where == where


@pytest.mark.parametrize(
    ("path", "value", "expected"),
    [
        ("jobs.train.config.seq_len", "0", "1 or more"),
        ("jobs.train.config.slow_step_factor", ".nan", "a number"),
        ("jobs.train.config.optimizer.beta1", "1.0", "0 or more, less than 1"),
        ("jobs.train.config.schedule.peak_learning_rate", "0.0", "more than 0"),
        ("jobs.train.resources.segments", "0", "1 or more"),
        ("jobs.tokens.tolerance.broken_share", "2.0", "0 to 1"),
    ],
)
def test_out_of_range_error_names_the_config_path_and_the_override(
    path: str, value: str, expected: str
) -> None:
    with pytest.raises(ConfigError, match="out of range") as caught:
        recipes.load_recipe("llama-10m", [f"{path}={value}"], need_inputs=False)
    assert caught.value.where.endswith(f"--set {path}={value}: {path}")
    assert (caught.value.expected, caught.value.got) == (expected, value.removeprefix("."))
