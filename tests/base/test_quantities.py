"""Durations and sizes with units, alone and as the values of configs."""

import re
from dataclasses import dataclass
from typing import Literal

import pytest

from tokenmill import recipes
from tokenmill.base.quantities import PATTERNS, parse_duration, parse_size
from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError

SBATCH_TIMES = {"5": 300, "5:07": 307, "12:00:01": 43_201, "1-2": 93_600, "1-2:03": 93_780, "1-0:0:4": 86_404}
OTHER_TIMES = {"90m": 5400, "90 min": 5400, "1.1h": 3960, "1d12h": 129_600, "0.5s": 0.5}
SIZES = {"64G": 2**36, "64GB": 2**36, "64 GiB": 2**36, "64g": 2**36, "1.5K": 1536, "2": 2**21, "2B": 2}


@dataclass(frozen=True, kw_only=True)
class Limits:
    time_seconds: int = 0
    poll_seconds: float = 0.0
    memory_bytes: int | None = None
    cache_bytes: float | Literal["auto"] = "auto"
    magic_bytes: str = ""


def build(text):
    values = yaml_values.parse_yaml(text, "limits.yaml")
    return config_values.build(Limits, values.mapping, values.place)


@pytest.mark.parametrize(("text", "seconds"), (SBATCH_TIMES | OTHER_TIMES).items())
def test_duration_strings_parse_to_seconds(text, seconds):
    assert parse_duration(text, "--time", unit_seconds=60) == seconds
    assert re.search(PATTERNS["duration"], text)


@pytest.mark.parametrize(("text", "num_bytes"), SIZES.items())
def test_size_strings_parse_to_bytes(text, num_bytes):
    assert parse_size(text, "--mem", unit_bytes=2**20) == num_bytes
    assert re.search(PATTERNS["size"], text)


@pytest.mark.parametrize("parse", [parse_duration, parse_size])
@pytest.mark.parametrize("text", ["", "-1", "1:2:3:4", "1-", "5ms", "1h30", "G", "nan", "1,5G", "9" * 400])
def test_invalid_duration_or_size_is_rejected_with_the_flag_name(parse, text):
    with pytest.raises(ConfigError, match="where: --flag"):
        parse(text, "--flag")


def test_config_values_with_units_equal_the_same_values_as_plain_numbers():
    with_units = build("{time_seconds: 12:00:00, poll_seconds: 1:30, memory_bytes: 1K, cache_bytes: 2K}")
    plain = build("{time_seconds: 43200, poll_seconds: 90, memory_bytes: 1024, cache_bytes: 2048}")
    assert repr(with_units) == repr(plain)


def test_string_config_fields_are_not_parsed_as_sizes():
    assert build("{cache_bytes: auto, magic_bytes: 1K}") == Limits(magic_bytes="1K")


@pytest.mark.parametrize("line", ["time_seconds: 64G", "time_seconds: 0.5s", "memory_bytes: 2h"])
def test_config_value_with_a_wrong_unit_is_rejected_with_its_line_number(line):
    with pytest.raises(ConfigError, match=r"limits\.yaml line 1"):
        build(line)


def test_site_file_accepts_sizes_and_durations_with_units(tmp_path):
    path = tmp_path / "lab.yaml"
    path.write_text("memory_bytes_per_node: 1T\nmax_time_by_nodes: [{min_nodes: 2, seconds: 1-00:00:00}]")
    site = recipes.load_site(str(path))
    assert (site.memory_bytes_per_node, site.find_max_seconds(2)) == (2**40, 86_400)
