"""Descriptions of hardware: the shipped ones load, and numbers in the wrong unit are refused."""

import pytest

from tokenmill.errors import ConfigError
from tokenmill.executors.references.named_files import load_hardware, named_files


@pytest.mark.parametrize("name", sorted(named_files("configs/hardware")))
def test_shipped_hardware_file_loads(name):
    assert load_hardware(name).name


@pytest.mark.parametrize(
    "lines",
    ["efficiency: 53", "memory_bytes: 48", "memory_bytes: 8e9\nreserved_bytes: 1e10", "latency_seconds: -1"],
)
def test_implausible_number_in_a_hardware_file_is_reported_with_its_line(tmp_path, lines):
    path = tmp_path / "mine.yaml"
    path.write_text(f"name: mine\n{lines}\n")
    with pytest.raises(ConfigError, match=f"mine.yaml line 2: {lines.partition(':')[0]}"):
        load_hardware(str(path))
