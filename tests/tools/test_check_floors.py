"""tools/check_floors: each rule of setup.cfg is violated once, and satisfied by a similar snippet."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from string import ascii_lowercase
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]


def check(root: Path, files: dict[str, str]) -> tuple[int, list[str], dict[str, dict[str, Any]]]:
    """Exit status, breaches as ``path:line: rule`` and the rows by name."""
    shutil.copy(ROOT / "setup.cfg", root)
    for name, text in files.items():
        path = root / "src/tokenmill" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    result = subprocess.run(
        [sys.executable, ROOT / "tools/check_floors", "--root", root],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.stderr == ""
    *lines, _, last = result.stdout.splitlines()
    value = json.loads(last)
    assert value["name"] == "check_floors"
    found = [re.match(r".*?:\d+: \w+", line)[0].replace("src/tokenmill/", "") for line in lines]
    return result.returncode, found, {row["work"]: row for row in value["rows"]}


def nested(levels: int) -> str:
    lines = [f"{'    ' * (level + 1)}if x > {level}:" for level in range(levels)]
    return "\n".join(["def f(x: int) -> None:", *lines, f"{'    ' * (levels + 1)}print(x)"]) + "\n"


BREACHES = {
    "up": (
        {"tokens/shards.py": "import tokenmill.data.words\n", "data/words.py": ""},
        "tokens/shards.py:1: up",
    ),
    "up, from the package": (
        {"errors.py": "from tokenmill import storage\n", "storage.py": ""},
        "errors.py:1: up",
    ),
    "up, between modules": (
        {"storage.py": "from tokenmill.config import x\n", "config.py": ""},
        "storage.py:1: up",
    ),
    "up, relative": (
        {"data/words.py": "\nfrom ..training import x\n", "training.py": ""},
        "data/words.py:2: up",
    ),
    "up, for types only": (
        {
            "data/words.py": "import typing\nif typing.TYPE_CHECKING:\n    import tokenmill.cli\n",
            "cli.py": "",
        },
        "data/words.py:3: up",
    ),
    "sideways": (
        {"data/words.py": "from tokenmill.models import presets\n", "models/presets.py": ""},
        "data/words.py:1: sideways",
    ),
    "up, inside a function": (
        {"config.py": "def f() -> None:\n    import tokenmill.cli\n", "cli.py": ""},
        "config.py:2: up",
    ),
    "up, from a module with a layer of its own": (
        {"base/installer.py": "import tokenmill.base.system\n"},
        "base/installer.py:1: up",
    ),
    "cycle": (
        {
            "models/a.py": "import tokenmill.models.b\n",
            "models/b.py": "from tokenmill.models.c import x\n",
            "models/c.py": "from tokenmill.models import a\n",
        },
        "models/a.py:1: cycle",
    ),
    "folders, with no cycle of modules": (
        {
            "executors/a/one.py": "import tokenmill.executors.b.deep.two\n",
            "executors/a/three.py": "",
            "executors/b/deep/two.py": "",
            "executors/b/four.py": "import tokenmill.executors.a.three\n",
        },
        "executors/a/one.py:1: folder_cycle",
    ),
    "a folder and its parent": (
        {
            "backends/one.py": "import tokenmill.backends.a.two\n",
            "backends/a/two.py": "import tokenmill.backends.three\n",
            "backends/three.py": "",
        },
        "backends/one.py:1: folder_cycle",
    ),
    "slurm": ({"cli.py": "import tokenmill.backends.slurm.commands.client\n"}, "cli.py:1: slurm"),
    "torch": ({"tokens/shards.py": "import torch.nn\n"}, "tokens/shards.py:1: torch"),
    "torch, deferred": ({"data/a.py": "def f() -> None:\n    import torch\n"}, "data/a.py:2: torch"),
    "lean": ({"training/loader.py": "import orjson\n"}, "training/loader.py:1: lean"),
    "lean, from": ({"kernels/norm.py": "from scipy import special\n"}, "kernels/norm.py:1: lean"),
    "name": ({"data/utils.py": ""}, "data/utils.py:1: name"),
    "package": ({"misfits.py": ""}, "misfits.py:1: package"),
    "environment": ({"training/a.py": "import os\nx = os.environ['A']\n"}, "training/a.py:2: environment"),
    "environment, getenv": ({"cli.py": "import os\nx = os.getenv('A')\n"}, "cli.py:2: environment"),
    "environment, from": ({"cli.py": "from os import environ\n"}, "cli.py:1: environment"),
    "parameters": ({"cli.py": "def f(a, b, c, d, e, /, f, *g, h): ...\n"}, "cli.py:1: parameters"),
    "nesting": ({"cli.py": nested(4)}, "cli.py:1: nesting"),
    "nesting, of an else": (
        {"cli.py": "def f():\n for a in b:\n  if a: c\n  else:\n   with a:\n    try: x\n    except E: y\n"},
        "cli.py:1: nesting",
    ),
}


@pytest.mark.parametrize("name", BREACHES)
def test_check_floors_reports_each_rule_violation(tmp_path: Path, name: str) -> None:
    files, expected = BREACHES[name]
    code, found, rows = check(tmp_path, files)
    assert expected in found
    assert {line.rpartition(" ")[2] for line in found} == {expected.rpartition(" ")[2]}
    assert code == 1
    assert not all(row["ok"] for row in rows.values())


def test_check_floors_only_warns_about_long_file_and_crowded_folder(tmp_path: Path) -> None:
    names = ("__init__", *ascii_lowercase[:24])
    files = {f"{folder}/{name}.py": "" for folder in ("data", "cli") for name in names}
    code, found, _ = check(tmp_path, files | {"errors.py": "x = 1\n" * 401})
    assert (code, found) == (0, ["warning: data/__init__.py:1: folder", "warning: errors.py:1: file_lines"])


KEPT = {
    "down": {
        "cli.py": "from tokenmill.data import words\nimport tokenmill.errors\n",
        "data/words.py": "",
        "errors.py": "",
    },
    "within a package": {"data/a.py": "from tokenmill.data.b import x\n", "data/b.py": ""},
    "the package's version": {
        "cli.py": "from tokenmill import __version__\n",
        "__init__.py": "__version__ = '1'\n",
    },
    "the folder and its modules": {"data/__init__.py": "from tokenmill.data import a\n", "data/a.py": ""},
    "down, inside a function": {"cli.py": "def f() -> None:\n    import tokenmill.config\n", "config.py": ""},
    "a folder between an entry and a foundation": {
        "data/pipeline.py": "import tokenmill.data.filters.a\n",
        "data/filters/a.py": "import tokenmill.data.document\n",
        "data/document.py": "",
    },
    "lean": {"training/a.py": "import json\nimport numpy\nimport torch\nfrom safetensors import x\n"},
    "torch": {"models/a.py": "import torch\n"},
    "environment": {"executors/task_process.py": "import os\nx = os.environ['A']\n"},
    "environment, another's": {"cli.py": "import pty\nx = pty.environ\n"},
    "file_lines": {
        "cli.py": '"""Words.\n' + "more\n" * 500 + '"""\n' + "# comment\n\n" * 300 + "x = 1\n" * 400
    },
    "field docstrings": {"cli.py": "class C:\n" + '    a: int\n    """words\n    words"""\n' * 300},
    "function_lines": {
        "cli.py": "def f() -> None:\n" + '    """' + "words\n" * 60 + '"""\n' + "    print()\n" * 20
    },
    "parameters, self": {"cli.py": "class C:\n    def f(self, a, b, c, d, e, f, g): ...\n"},
    "parameters, of a kernel": {"kernels/a.py": "@triton.jit\ndef f(a, b, c, d, e, f, g, h, i): ...\n"},
    "nesting": {"cli.py": nested(3)},
    "nesting, elif": {"cli.py": "def f(x):\n" + "    if x: a\n" + "    elif x > 1: b\n" * 9},
}


@pytest.mark.parametrize("name", KEPT)
def test_check_floors_passes_valid_code(tmp_path: Path, name: str) -> None:
    code, found, rows = check(tmp_path, KEPT[name])
    assert found == []
    assert code == 0
    assert all(row["ok"] for row in rows.values())


def test_check_floors_detects_import_cycle_between_folder_and_module(tmp_path: Path) -> None:
    files = {
        "data/readers.py": "import tokenmill.data.formats.csv\n",
        "data/formats/csv.py": "",
        "data/formats/rows.py": "import tokenmill.data.readers\n",
    }
    code, found, _ = check(tmp_path, files)
    assert (code, found) == (1, ["data/formats/rows.py:1: folder_cycle", "data/readers.py:1: folder_cycle"])


def test_check_floors_counts_long_functions_and_only_warns(tmp_path: Path) -> None:
    short, long = "def f() -> None:\n    pass\n", "def f() -> None:\n" + "    print()\n" * 25
    code, _, rows = check(tmp_path, {"cli.py": short * 9 + long})
    row = rows["functions longer than 25 code lines"]
    assert (code, row["value"]) == (0, 0.1)
    code, found, _ = check(tmp_path, {"cli.py": short * 8 + long + "    print()\n" * 25})
    assert code == 0
    assert found == ["warning: cli.py:17: function_lines", "warning: setup.cfg:1: short_function_share"]


def test_function_length_counts_string_values_but_not_bare_string_statements(tmp_path: Path) -> None:
    _, _, rows = check(tmp_path, {"cli.py": 'def f():\n x = """a\nb\nc"""\n\n """words"""\n'})
    assert rows["largest function lines"]["value"] == 4


@pytest.mark.parametrize(
    ("prepare", "message"),
    [
        (lambda root: None, "no "),
        (lambda root: (root / "setup.cfg").write_text("[mypy]\n"), "sections tokenmill:layers"),
        (lambda root: shutil.copy(ROOT / "setup.cfg", root), "no Python files"),
    ],
)
def test_check_floors_fails_without_traceback_when_config_or_source_is_missing(
    tmp_path: Path, prepare: Any, message: str
) -> None:
    prepare(tmp_path)
    command = [sys.executable, str(ROOT / "tools/check_floors"), "--root", str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert message in result.stderr
    assert "Traceback" not in result.stderr


def test_check_floors_sizes_option_prints_line_counts_per_package(tmp_path: Path) -> None:
    short, long = 'def f():\n    """Text."""\n    pass\n', "def g():\n" + "    print()\n" * 5
    check(tmp_path, {"data/a.py": short + long, "data/words/b.py": short, "errors.py": "\nx = 1\n"})
    command = [sys.executable, ROOT / "tools/check_floors", "--sizes", "--root", tmp_path]
    lines = subprocess.check_output(command, text=True).splitlines()
    assert [" ".join(line.split()) for line in lines[1:]] == [
        "data 2 12 10 3 2 6",
        "(top level) 1 2 1 0 0 0",
        "src 3 14 11 3 2 6",
        "tools 0 0 0 0 0 0",
    ]


def test_check_floors_names_file_with_syntax_error(tmp_path: Path) -> None:
    shutil.copy(ROOT / "setup.cfg", tmp_path)
    (tmp_path / "src/tokenmill").mkdir(parents=True)
    (tmp_path / "src/tokenmill/cli.py").write_text("def f(:\n")
    command = [sys.executable, str(ROOT / "tools/check_floors"), "--root", str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "cli.py:1:" in result.stderr
