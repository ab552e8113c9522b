"""The suite's own arrangements: its empty home, and the pool of ranks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from own_home import remove_downloads
from tools.lib.program import ROOT

from tokenmill.data.classifiers import language_id
from tokenmill.evaluation.tasks.cache import cache_folder

ENTER = """
import os, own_home
home = own_home.enter_empty_home()
assert not list(home.iterdir())
os.system("env")
"""


def test_tokenmill_finds_an_empty_cache() -> None:
    assert Path.home().name.startswith("tokenmill-home-")
    for path in (language_id.cache_path(), cache_folder()):
        assert path.is_relative_to(Path.home())
        assert not path.exists()


def test_programs_see_nothing_of_the_user_but_the_index_of_pip(tmp_path: Path) -> None:
    settings = tmp_path / ".config/pip/pip.conf"
    settings.parent.mkdir(parents=True)
    settings.touch()
    names = ("HOME", "XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HF_TOKEN_PATH", "TORCHINDUCTOR_CACHE_DIR")
    env = dict.fromkeys(names, str(tmp_path))
    env |= {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT / "tests/support"), "PYTHONNOUSERSITE": "1"}
    output = subprocess.check_output([sys.executable, "-c", ENTER], env=env, text=True)
    found = dict(line.split("=", 1) for line in output.splitlines())
    assert {name for name, value in found.items() if str(tmp_path) in value} == {"PIP_CONFIG_FILE"}
    assert not Path(found["HOME"]).exists(), "the home ends with its process"


def test_downloads_are_removed_and_kernels_stay(tmp_path: Path) -> None:
    for name in (
        "huggingface/hub/a",
        "tokenmill/lid.176.ftz",
        "tokenmill/benchmarks/a",
        "tokenmill/kernels/a",
    ):
        (tmp_path / ".cache" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / ".cache" / name).touch()
    remove_downloads(tmp_path)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [
        tmp_path / ".cache/tokenmill/kernels/a"
    ]


@pytest.mark.slow
def test_a_late_result_does_not_reach_the_next_program() -> None:
    from tools.lib.ranks import Ranks  # imports torch

    ranks = Ranks(1)
    try:
        with pytest.raises(AssertionError, match="rank 0 does not answer"):
            ranks.each(max, 1, seconds=1e-9)  # the process has not even started
        assert ranks.each(max, 2) == [2]
    finally:
        ranks.close()
