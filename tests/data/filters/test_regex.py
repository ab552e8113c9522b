import pytest

from tokenmill.config.values import build
from tokenmill.data.document import Document
from tokenmill.data.filters.regex import Regex, RegexConfig
from tokenmill.errors import ConfigError


@pytest.mark.parametrize(
    ("config", "text", "reason"),
    [
        (RegexConfig(pattern="b+"), "abc", "found"),
        (RegexConfig(pattern="B+"), "abc", None),
        (RegexConfig(pattern="(?i)B+", reason="letter_b"), "abc", "letter_b"),
        (RegexConfig(pattern="b", drop="not_found"), "abc", None),
        (RegexConfig(pattern="b", drop="not_found"), "", "not_found"),
        (RegexConfig(pattern="b", min_matches=2), "abc", None),
        (RegexConfig(pattern="b", min_matches=2), "abcb", "found"),
        (RegexConfig(pattern="b", min_matches=2, drop="not_found"), "abc", "not_found"),
        (RegexConfig(pattern="/b", target="url"), "c", "found"),
        (RegexConfig(pattern="c", target="url"), "c", None),
    ],
)
def test_regex_block_keeps_or_drops_documents_by_its_pattern(
    config: RegexConfig, text: str, reason: str | None
) -> None:
    assert Regex(config).judge(Document(id="a", text=text, url="http://a/b")) == reason


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"pattern": "(b"}, "not a valid regular expression"),
        ({"pattern": "b", "reason": "two words"}, "a drop reason must be a single word"),
        ({"pattern": "b", "min_matches": 0}, "min_matches\n  expected: 1 or more"),
    ],
)
def test_invalid_regex_block_options_are_rejected_at_config_time(
    values: dict[str, object], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        build(RegexConfig, values, "recipe.yaml")
