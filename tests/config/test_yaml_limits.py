"""YAML that would take endless time or memory, or raise a raw exception, is refused with its line."""

import pytest

from tokenmill.config import yaml_values
from tokenmill.data.filters.model_languages import languages_in
from tokenmill.errors import ConfigError


def chain(form, length):
    lines = [f"a{n + 1}: &a{n + 1} {form.replace('*', f'*a{n}')}\n" for n in range(length)]
    return "a0: &a0 {b: 1}\n" + "".join(lines)


REFUSED = {
    "aliases": (chain("[*, *, *]", 30), "aliases expand"),
    "merges": (chain("{<<: [*, *, *]}", 30), "aliases expand"),
    "deep_aliases": (chain("[*]", 200), "nested more than 100"),
    "deep": ("a: " + "[" * 200, "nested more than 100"),
    # A later libyaml looks ahead, and meets its own limit first.
    "very_deep": ("a: " + "[" * 100_000, "nested more than 100|maximum nesting depth"),
    "recursive": ("a: &a [1, {b: *a}]", r"\*a refers to a value that contains"),
    **{tag: (f"a: !!{tag} x", f"'x' is not a valid {tag}") for tag in ("int", "float", "bool", "timestamp")},
}


@pytest.mark.parametrize(("text", "message"), REFUSED.values(), ids=REFUSED)
def test_pathological_yaml_is_rejected_with_its_line_number(text, message):
    with pytest.raises(ConfigError, match=message) as caught:
        yaml_values.parse_yaml(text, "recipe")
    assert caught.value.where.startswith("recipe line ")


def test_yaml_alias_limit_allows_many_jobs_to_share_a_config():
    text = f"shared: &shared {list(range(200))}\n" + "".join(f"job{n}: *shared\n" for n in range(200))
    assert yaml_values.parse_yaml(text, "recipe").mapping["job199"] == list(range(200))


@pytest.mark.parametrize("value", ["!!int x", "&a [*a]"])
def test_override_treats_pathological_yaml_like_any_invalid_yaml(value):
    assert yaml_values.Override.parse(f"a={value}").value == value
    with pytest.raises(ConfigError, match="not valid YAML"):
        yaml_values.Override.parse(f"a=[{value}]")


def test_model_card_yaml_with_exponential_aliases_is_ignored():
    assert languages_in(f"---\n{chain('[*, *, *]', 12)}language: *a12\n---") == ()
