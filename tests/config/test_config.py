"""YAML values, overrides and their building into dataclasses."""

import dataclasses
import json
import sys
import textwrap
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

import pytest
import yaml

from tokenmill.config import yaml_values
from tokenmill.config.differences import find_differences
from tokenmill.config.values import build, load_entry, plain
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.run_folder.jobs.job import Job, Recipe, Task


@dataclass(frozen=True, kw_only=True)
class Length:
    min_words: int
    kind: Literal["length"] = "length"


@dataclass(frozen=True, kw_only=True)
class Language:
    kind: Literal["language"] = "language"
    languages: tuple[str, ...] = ("en",)
    threshold: float = 0.65


@dataclass(frozen=True, kw_only=True)
class Optimizer:
    learning_rate: float = 1e-3
    betas: tuple[float, float] = (0.9, 0.95)

    def __post_init__(self) -> None:
        if self.learning_rate <= 0:
            raise ConfigError("learning_rate must be positive", got=str(self.learning_rate))
        if self.betas[0] >= self.betas[1]:
            raise ValueError("betas must rise")


@dataclass(frozen=True, kw_only=True)
class Everything:
    steps: int
    blocks: tuple[Length | Language, ...] = ()
    optimizer: Optimizer = field(default_factory=Optimizer)
    extra: Optimizer | None = None
    by_name: Mapping[str, Optimizer] = field(default_factory=dict)
    pair: tuple[str, Optimizer] | None = None
    shares: Mapping[str, float] = field(default_factory=dict)
    schedule: Literal["cosine", "linear"] = "cosine"
    fused: bool = False
    limit: int | None = None
    path: str = ""


def failure(mapping: dict[str, Any]) -> ConfigError:
    with pytest.raises(ConfigError) as caught:
        build(Everything, mapping, "recipe.yaml")
    return caught.value


def test_nested_config_builds_into_dataclasses_and_round_trips():
    mapping = {
        "steps": 3,
        "blocks": [{"kind": "language", "languages": ["en", "no"]}, {"kind": "length", "min_words": 5}],
        "optimizer": {"learning_rate": 1},
        "extra": {"betas": [0.1, 0.2]},
        "by_name": {"a": {"learning_rate": 0.5}},
        "pair": ["x", {}],
        "shares": {"web": 0.75, "code": 1},
        "limit": None,
    }
    built = build(Everything, mapping, "test")
    assert built.blocks == (Language(languages=("en", "no")), Length(min_words=5))
    assert built.extra == Optimizer(betas=(0.1, 0.2))
    assert built.pair == ("x", Optimizer())
    assert isinstance(built.optimizer.learning_rate, float)
    assert isinstance(built.shares["code"], float)
    again = plain(built)
    assert again["blocks"][0]["languages"] == ["en", "no"]
    assert build(Everything, again, "test") == built


@pytest.mark.parametrize(
    ("mapping", "where", "parts"),
    [
        ({"step": 3}, "recipe.yaml: step", ["unknown key 'step'", "did you mean 'steps'"]),
        ({}, "recipe.yaml", ["the key 'steps' is missing", "int"]),
        ({"steps": "3"}, "recipe.yaml: steps", ["a valid integer", "'3' (str)"]),
        ({"steps": 3.5}, "recipe.yaml: steps", ["3.5 (float)"]),
        ({"steps": True}, "recipe.yaml: steps", ["True (bool)"]),
        ({"steps": 1, "fused": 1}, "recipe.yaml: fused", ["a valid boolean", "1 (int)"]),
        ({"steps": 1, "path": 7}, "recipe.yaml: path", ["a valid string", "7 (int)"]),
        ({"steps": 1, "limit": "x"}, "recipe.yaml: limit", ["a valid integer"]),
        (
            {"steps": 1, "schedule": "cosin"},
            "recipe.yaml: schedule",
            ["'cosine' or 'linear'", "did you mean 'cosine'"],
        ),
        ({"steps": 1, "shares": {"web": "much"}}, "recipe.yaml: shares.web", ["a valid number"]),
        ({"steps": 1, "optimizer": {"betas": [1, "b"]}}, "recipe.yaml: optimizer.betas.1", ["'b' (str)"]),
        ({"steps": 1, "optimizer": {"betas": [1]}}, "recipe.yaml: optimizer.betas", []),
        ({"steps": 1, "optimizer": 5}, "recipe.yaml: optimizer", ["a mapping of Optimizer", "5 (int)"]),
        (
            {"steps": 1, "optimizer": {"learning_rat": 5}},
            "recipe.yaml: optimizer.learning_rat",
            ["'learning_rate'"],
        ),
        (
            {"steps": 1, "optimizer": {"learning_rate": -1}},
            "recipe.yaml: optimizer",
            ["must be positive", "-1.0"],
        ),
        ({"steps": 1, "optimizer": {"betas": [0.9, 0.1]}}, "recipe.yaml: optimizer", ["betas must rise"]),
        ({"steps": 1, "extra": [1]}, "recipe.yaml: extra", ["a mapping of Optimizer"]),
        ({"steps": 1, "pair": ["x"]}, "recipe.yaml: pair", ["2 items"]),
        ({"steps": 1, "by_name": []}, "recipe.yaml: by_name", ["a mapping"]),
        ({"steps": 1, "blocks": {"kind": "length"}}, "recipe.yaml: blocks", ["a list"]),
        ({"steps": 1, "blocks": [{}]}, "recipe.yaml: blocks.0", ["'kind' is missing", "language, length"]),
        (
            {"steps": 1, "blocks": [{"kind": "lenght"}]},
            "recipe.yaml: blocks.0.kind",
            ["did you mean 'length'"],
        ),
        ({"steps": 1, "blocks": [{"kind": "length"}]}, "recipe.yaml: blocks.0", ["'min_words' is missing"]),
        (
            {"steps": 1, "blocks": [{"kind": "length", "threshold": 1}]},
            "recipe.yaml: blocks.0.threshold",
            ["unknown key", "kind, min_words"],
        ),
        ({"steps": {1, 2}}, "recipe.yaml: steps", ["a valid integer", "(set)"]),
    ],
)
def test_invalid_config_value_error_gives_key_expected_and_actual_value(mapping, where, parts):
    error = failure(mapping)
    assert error.where == where
    assert all(part in str(error) for part in parts), str(error)


def test_long_values_are_truncated_in_config_errors():
    assert len(failure({"steps": "x" * 10_000}).got) < 200


def test_recipe_round_trips_through_plain_values():
    recipe = Recipe(name="r", inputs={"a": ("x", "y")}, jobs=(Job(name="j", entry="m.f", inputs={"i": "a"}),))
    assert build(Recipe, plain(recipe), "run.json") == recipe
    assert build(Recipe, dataclasses.asdict(recipe), "run.json") == recipe


def test_yaml_parses_scientific_numbers_and_keeps_yes_no_times_and_dates_as_strings():
    text = (
        "{a: 1e-3, b: no, c: 1_000, d: 12:30, e: 2024-01-01, f: yes, g: ~, h: true, i: 0x1f, j: 010, k: .5}"
    )
    assert yaml_values.parse_yaml(text, "t").mapping == {
        "a": 0.001, "b": "no", "c": 1000, "d": "12:30", "e": "2024-01-01", "f": "yes",
        "g": None, "h": True, "i": 31, "j": 10, "k": 0.5,
    }  # fmt: skip
    assert yaml_values.parse_yaml("a: .inf", "t").mapping["a"] == float("inf")


def test_yaml_merge_keys_work_and_keep_source_line_numbers():
    text = "a: &base {x: 1, y: 2}\nb: {<<: *base, y: 3}\nc:\n  <<: [*base, {z: 4}]\n"
    values = yaml_values.parse_yaml(text, "r.yaml")
    assert values.mapping["b"] == {"x": 1, "y": 3}
    assert values.mapping["c"] == {"x": 1, "y": 2, "z": 4}
    assert "line 1" in str(values.place.at("b", "x"))
    assert "line 2" in str(values.place.at("b", "y"))
    with pytest.raises(ConfigError, match="appears twice"):
        yaml_values.parse_yaml("a: &base {x: 1}\nb: {<<: *base, y: 1, y: 2}", "r.yaml")


def test_duplicate_keys_are_refused_with_both_lines():
    text = textwrap.dedent("""\
        jobs:
          extract: {entry: a.b}
          filter: {entry: a.b}
          extract: {entry: a.c}
    """)
    with pytest.raises(ConfigError) as caught:
        yaml_values.parse_yaml(text, "r.yaml")
    assert caught.value.where == "r.yaml: jobs.extract"
    assert caught.value.got == "line 2 and line 4"


@pytest.mark.parametrize(
    ("text", "where", "part"),
    [
        ("a: [1\nb: 2", "r.yaml line 2", "not valid YAML"),
        ("a: 'x", "r.yaml line 1", "not valid YAML"),
        ("- 1", "r.yaml", "YAML must be a mapping"),
        ("", "r.yaml", "NoneType"),
        ("a: !!python/object:os.system {}", "r.yaml line 1", "not valid YAML"),
        ("a: *b", "r.yaml line 1", "not valid YAML"),
        ("a: \x07", "r.yaml", "not valid YAML"),
        ("a: 1\n---\nb: 1", "r.yaml line 2", "not valid YAML"),
    ],
)
def test_broken_yaml_names_file_and_line(text, where, part):
    with pytest.raises(ConfigError, match=part) as caught:
        yaml_values.parse_yaml(text, "r.yaml")
    assert caught.value.where == where


def test_load_yaml_reads_utf8_and_rejects_other_bytes_missing_files_and_folders(tmp_path):
    path = tmp_path / "räcipe mit Raum.yaml"
    path.write_text("a: ü\n")
    assert yaml_values.load_yaml(str(path)).mapping == {"a": "ü"}
    path.write_bytes(b"a: \xff\n")
    with pytest.raises(ConfigError, match="not UTF-8"):
        yaml_values.load_yaml(str(path))
    with pytest.raises(ConfigError, match="file not found"):
        yaml_values.load_yaml(str(tmp_path / "none.yaml"))
    with pytest.raises(ConfigError, match="is a folder, but a file is needed"):
        yaml_values.load_yaml(str(tmp_path))


def test_config_error_location_is_the_file_line_or_the_set_override():
    values = yaml_values.parse_yaml("steps: 1\noptimizer:\n  learning_rate: fast\n", "r.yaml")
    with pytest.raises(ConfigError) as caught:
        build(Everything, values.mapping, values.place)
    assert caught.value.where == "r.yaml line 3: optimizer.learning_rate"
    values = yaml_values.override(values, ["optimizer.learning_rate=slow"])
    with pytest.raises(ConfigError) as caught:
        build(Everything, values.mapping, values.place)
    assert caught.value.where == "r.yaml --set optimizer.learning_rate=slow: optimizer.learning_rate"


def test_override_sets_values_by_dotted_path_without_mutating_the_original():
    values = yaml_values.parse_yaml("a: {b: 1, c: [1, {d: 2}]}\ne: null", "t")
    changed = yaml_values.override(
        values,
        ["a.b=2", "a.b=3", "a.c.1.d=[x, y]", "a.c.0=null", "e.f.g=true", "h=/a: part 1/*.warc"],
    )
    assert changed.mapping == {
        "a": {"b": 3, "c": [None, {"d": ["x", "y"]}]}, "e": {"f": {"g": True}}, "h": "/a: part 1/*.warc",
    }  # fmt: skip
    assert values.mapping == {"a": {"b": 1, "c": [1, {"d": 2}]}, "e": None}
    assert yaml_values.override(values, ["a.b=x=y"]).mapping["a"]["b"] == "x=y"


def test_plus_equals_override_merges_mappings_recursively():
    values = yaml_values.parse_yaml(
        "a: {b: 1, c: &c {d: 2, l: [1]}, s: auto}\ne: *c\nl: [{kind: k, x: 1}]", "t"
    )
    merged = yaml_values.override(values, ["a+={c: {l: [2], f: 3}, s: {t: 1}}", "n+={m: {}}", "l.k+={y: 2}"])
    assert merged.mapping == {
        "a": {"b": 1, "c": {"d": 2, "l": [2], "f": 3}, "s": {"t": 1}},
        "e": {"d": 2, "l": [1]},
        "l": [{"kind": "k", "x": 1, "y": 2}],
        "n": {"m": {}},
    }
    assert str(merged.place.at("a", "b")) == "t line 1: a.b"
    assert str(merged.place.at("a", "c", "f")).startswith("t --set a+=")
    assert yaml_values.override(values, ["e+={d: 5}"]).mapping["a"]["c"]["d"] == 2
    assert yaml_values.override(values, ["a.b=x+=y"]).mapping["a"]["b"] == "x+=y"
    dropped = [
        yaml_values.dropped_keys(values, text) for text in ("a={b: 2}", "a+={b: 2}", "a=null", "z.y={}")
    ]
    assert dropped == [["c", "s"], [], [], []]
    for text in ("a+=1", "l+=[2]", "a.b+={c: 1}"):
        with pytest.raises(ConfigError, match="only merge a mapping into another mapping"):
            yaml_values.override(values, [text])


def test_override_can_address_a_list_item_by_its_unique_kind():
    values = yaml_values.parse_yaml("l: [{kind: url}, {kind: c4, a: 1}, {kind: url}]", "t")
    changed = yaml_values.override(values, ["l.c4.a=2"])
    assert changed.mapping["l"][1] == {"kind": "c4", "a": 2}
    assert str(changed.place.at("l", 1, "a")) == "t --set l.c4.a=2: l.1.a"
    with pytest.raises(ConfigError, match=r"0 \(url\), 1 \(c4\), 2 \(url\)"):
        yaml_values.override(values, ["l.url.a=2"])


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ("a.b", "override is malformed"),
        ("=1", "override is malformed"),
        ("a..b=1", "override is malformed"),
        ("a.b.c=1", "not a mapping or list"),
        ("l.5=1", "not match exactly one item of the list"),
        ("l.x=1", "not match exactly one item of the list"),
        ("l.x.y=1", "not match exactly one item of the list"),
        ("a.b=[1", "not valid YAML"),
    ],
)
def test_invalid_override_is_rejected_and_quoted_in_the_error(text, part):
    values = yaml_values.parse_yaml("a: {b: 1}\nl: [1, 2]", "t")
    with pytest.raises(ConfigError, match=part) as caught:
        yaml_values.override(values, [text])
    assert text in caught.value.where


def entry(config: Everything, task: Task) -> None:
    """An entry."""


def bare(config, task):
    """No annotation."""


def test_load_entry_returns_the_function_and_its_config_class():
    assert load_entry(f"{__name__}.entry") == (entry, Everything)


@pytest.mark.parametrize(
    ("name", "part"),
    [
        ("entry", "not a valid function name"),
        ("tokenmill.nothing.run", "no module 'tokenmill.nothing'"),
        ("tokenmil.data.run", "did you mean 'tokenmill'"),
        ("mine.jobs.run", r"PYTHONPATH.*mine/jobs\.py"),
        (f"{__name__}.entri", "did you mean 'entry'"),
        (f"{__name__}.bare", "does not have the signature"),
        (f"{__name__}.Everything", "does not have the signature"),
    ],
)
def test_load_entry_rejects_invalid_entry_names(name, part):
    with pytest.raises(ConfigError, match=part):
        load_entry(name, "here")


def test_an_entry_that_lacks_a_package_names_the_extra(tmp_path, monkeypatch):
    (tmp_path / "needs_torch.py").write_text("import torch")
    (tmp_path / "needs_other.py").write_text("import surely_not_installed")
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(MissingExtraError, match=r"tokenmill\[train\]"):
        load_entry("needs_torch.run")
    with pytest.raises(MissingExtraError, match="pip install surely_not_installed"):
        load_entry("needs_other.run")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("inputs.docs=/data/corpus #2", "/data/corpus #2"),
        ("inputs.docs=2024", "2024"),
        ("inputs.docs=true", "true"),
        ("inputs.docs='a #b'", "a #b"),
        ("inputs.docs=[a, b]", ["a", "b"]),
        ("jobs.a.config.steps=2024", 2024),
        ("jobs.a.config.name=C# and F #", "C# and F #"),
    ],
)
def test_override_value_is_parsed_without_losing_characters(text, value):
    assert yaml_values.Override.parse(text).value == value


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_recipe_file_is_read_in_common_editor_encodings_with_crlf(tmp_path, encoding):
    path = tmp_path / "recipe.yaml"
    path.write_bytes("name: café\r\njobs: {}\r\n".encode(encoding))
    assert yaml_values.load_yaml(str(path)).mapping == {"name": "café", "jobs": {}}


def test_find_differences_ignores_changes_caused_by_json_round_trip() -> None:
    given = {"steps": {2: (1, 2), 10: float("nan")}, "stages": [{2: "a", 10: "b"}], "seed": 1}
    stored = json.loads(json.dumps(given))
    assert find_differences(given, stored) == {}
    assert find_differences(given, stored | {"seed": True, "lora": None}, missing="nothing") == {
        "seed": (1, True),
        "lora": ("nothing", None),
    }


def test_overrides_can_be_written_as_yaml():
    assert yaml.safe_dump([yaml_values.Override.parse("a=1")]) == "- a=1\n"
