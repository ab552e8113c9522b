"""tools.compare.parity: a cell measured, and every limit can be missed."""

import json
import subprocess
import sys
from dataclasses import replace
from types import ModuleType

import pytest
from tools.lib.parity_runs import TWO_RANKS, Differences


@pytest.fixture
def tool(load_program) -> ModuleType:
    return load_program("compare/parity")


@pytest.mark.slow  # training/test_parity.py has the same cells
def test_one_cell() -> None:
    command = [
        sys.executable,
        "-m",
        "tools.compare.parity",
        "--quick",
        "--steps",
        "1",
        "--only",
        "llama tied, pp-1f1b",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    (row,) = json.loads(done.stdout.splitlines()[-1])["rows"]
    assert row["work"] == "llama tied, pp-1f1b, float64"
    assert row["ok"]
    assert row["is_bitwise"]
    assert row["value"] == 0


def test_every_limit_can_be_missed(tool: ModuleType) -> None:
    good = Differences(loss=0, first_loss=0, first_norm=0, gradients=0, parameters=0, heldout=0)
    limits = tool.LIMITS["float64"]
    for layout, small in (("tp", 0.9), ("pp-1f1b", 0.0)):
        cell = tool.Cell(model="moe", layout=layout, case=TWO_RANKS[layout])

        def is_ok(errors: Differences | None, cell: object = cell) -> bool:
            result: bool = tool.Outcome(cell=cell, errors=errors, seconds=1.0).is_ok(limits)
            return result

        assert is_ok(good)
        assert not is_ok(None)
        for name, limit in limits.items():
            assert is_ok(replace(good, **{name: small * limit}))
            assert not is_ok(replace(good, **{name: 1.1 * limit}))
            assert not is_ok(replace(good, **{name: float("nan")}))
    exact = tool.Cell(model="moe", layout="pp-1f1b", case=TWO_RANKS["pp-1f1b"])
    near = tool.Outcome(cell=exact, errors=replace(good, gradients=1e-16), seconds=1.0)
    assert not near.is_ok(limits)
    assert not near.is_bitwise
    assert "NOT OK" in tool.line_of(near, limits)
    row = tool.row_of(replace(near, errors=None, problem="rank 1 failed"), "float64")
    assert (row["ok"], row["value"]) == (False, None)


def test_cells_with_the_numbers_of_ranks(tool: ModuleType) -> None:
    cells = tool.cells_of(tool.parse([]))
    assert sorted({cell.case.mesh.world_size for cell in cells}) == [2, 4, 6, 8]
    assert len(tool.cells_of(tool.parse(["--quick"]))) == len(cells) - 24
    assert [cell.label for cell in tool.cells_of(tool.parse(["--only", "dp2 cp2"]))] == ["hybrid, dp2 cp2"]
