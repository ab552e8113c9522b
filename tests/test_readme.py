"""README.md and the pages in docs/ name existing files, and every recipe, block and package."""

import re
from dataclasses import fields
from pathlib import Path

from tools.lib.manual_pages import list_written_pages

from tokenmill.data.builtin_blocks import BLOCKS

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text(encoding="utf-8")
# Without the generated pages of docs/reference, which name everything and explain nothing.
MANUAL = "\n".join(
    [README, *(path.read_text(encoding="utf-8") for path in list_written_pages(ROOT / "docs"))]
)


def test_file_paths_named_in_readme_and_docs_exist() -> None:
    named = set(re.findall(r"`((?:tools|configs|slurm|launchers|src|docs|tests)/[\w./-]+)`", MANUAL))
    assert len(named) > 20
    named.discard("slurm/mine.yaml")  # the reader's own site, which `site mine --probe` writes
    named.discard("launchers/JOBID.json")  # a file of a run folder
    missing = [name for name in named if not (ROOT / name).exists() and "NAME" not in name]
    assert missing == []
    modules = set(
        re.findall(
            r"`((?!mine|tests|tools|src|slurm)[a-z]+/[\w/]+\.py)`",
            MANUAL,
        )
    )
    assert len(modules) > 8
    assert [name for name in modules if not (ROOT / "src/tokenmill" / name).exists()] == []


def test_docs_pages_named_in_source_and_configs_exist() -> None:
    patterns = ("src/**/*.py", "src/**/*.json", "configs/**/*.yaml", "slurm/**/*", "launchers/*")
    files = [path for pattern in patterns for path in ROOT.glob(pattern) if path.is_file()]
    named = {
        (path.relative_to(ROOT).as_posix(), page)
        for path in files
        for page in re.findall(r"docs/[\w/-]+\.md", path.read_text("utf-8", errors="replace"))
    }
    assert len(named) > 50
    foreign = {"docs/gguf.md", "docs/overrides.md", "docs/spec.md"}  # of ggml, Linguist and git-lfs
    assert [(file, page) for file, page in named if page not in foreign and not (ROOT / page).exists()] == []


def test_architecture_page_lists_every_subpackage() -> None:
    packages = {path.name for path in (ROOT / "src/tokenmill").iterdir() if (path / "__init__.py").exists()}
    tree = (ROOT / "docs/development/architecture.md").read_text(encoding="utf-8")
    assert [name for name in sorted(packages) if f"{name}/" not in tree] == []


def test_docs_mention_every_block_and_recipe() -> None:
    kinds = {next(item.default for item in fields(config) if item.name == "kind") for config in BLOCKS}
    assert sorted(str(kind) for kind in kinds if f"`{kind}`" not in MANUAL) == []
    recipes = {path.stem for path in (ROOT / "configs/recipes").glob("*.yaml")}
    assert sorted(recipe for recipe in recipes if f"`{recipe}`" not in MANUAL) == []
