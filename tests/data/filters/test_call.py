from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from tokenmill.config.values import build
from tokenmill.data.document import Document, to_line
from tokenmill.data.filters.call import Call, CallConfig
from tokenmill.errors import ConfigError


def by_metadata(document: Document) -> Any:
    return document.metadata["answer"]


def of_two(document: Document, other: int) -> bool:
    return bool(other)


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (True, None),
        (None, None),
        (False, "not_kept"),
        ("no_verb", "no_verb"),
        (np.True_, None),
        (np.False_, "not_kept"),
        ((False, "short"), "short"),
        ((np.False_, "score < 0.5"), "score___0_5"),
        ((False, None), "not_kept"),
        ((True, "short"), None),
    ],
)
def test_call_block_maps_function_results_to_keep_or_a_drop_reason(
    answer: object, reason: str | None
) -> None:
    block = Call(CallConfig(function=f"{__name__}.by_metadata"))
    assert block.judge(Document(id="a", text="", metadata={"answer": answer})) == reason


@pytest.mark.parametrize(
    "answer", [1, 0.5, "two words", "", (False,), ("short", False), (False, 3), np.array([True, False])]
)
def test_call_block_rejects_results_that_are_neither_boolean_nor_a_reason(answer: object) -> None:
    block = Call(CallConfig(function=f"{__name__}.by_metadata"))
    with pytest.raises(ConfigError, match=r"neither a boolean|must be a single word"):
        block.judge(Document(id="a", text="", metadata={"answer": answer}))


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("judge", "not a dotted Python name"),
        ("no_such_module.judge", "no module 'no_such_module'"),
        ("tokenmill.data.no_such.judge", "no module"),
        ("tokenmill.data.document.no_such", "no function 'no_such'"),
        ("tokenmill.data.document.VERSION", "no function 'VERSION'"),
        (f"{__name__}.of_two", "must take one document"),
    ],
)
def test_call_block_rejects_an_invalid_function_name_at_config_time(name: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        build(CallConfig, {"function": name}, "recipe.yaml")


def keep_long(document):  # noqa: RET503
    if len(document.text) > 3:
        return True


def test_function_that_returns_only_true_or_none_is_refused():
    with pytest.raises(ConfigError, match="only True or None"):
        CallConfig(function=f"{__name__}.keep_long")


def store_scores(document: Document) -> bool:
    scores = {"score": np.float32(0.7), "flags": [np.True_, np.int64(3)], "column": np.eye(2)[:, 0]}
    document.metadata.update(scores)
    return True


def test_numpy_values_in_metadata_become_plain_values_for_later_blocks_and_writers() -> None:
    judged = Document(id="a", text="")
    Call(CallConfig(function=f"{__name__}.store_scores")).judge(judged)
    assert repr(judged.metadata) == "{'score': 0.7, 'flags': [True, 3], 'column': [1.0, 0.0]}"
    assert b'{"score":0.7}' in to_line(Document(id="a", text="", metadata={"score": np.float32(0.7)}))


@dataclass
class Longer:
    length: int = 3

    def judge(self, document: Document) -> bool:
        return len(document.text) > self.length


LONGER_THAN_5 = Longer(5)


@pytest.mark.parametrize(("name", "reason"), [("Longer", None), ("LONGER_THAN_5", "not_kept")])
def test_call_block_takes_a_class_or_an_object_with_judge(name: str, reason: str | None) -> None:
    assert Call(CallConfig(function=f"{__name__}:{name}")).judge(Document(id="a", text="four")) == reason
