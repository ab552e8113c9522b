"""README.md and the pages in docs/ name existing files, and every recipe, block and package."""

import re
from dataclasses import fields
from pathlib import Path

from tokenmill.data.pipeline import BLOCKS

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text(encoding="utf-8")
# Without the generated pages of docs/reference, which name everything and explain nothing.
MANUAL = "\n".join([README, *(path.read_text(encoding="utf-8") for path in sorted(ROOT.glob("docs/*.md")))])


def test_the_files_it_names_are_there() -> None:
    named = set(re.findall(r"`((?:tools|configs|slurm|launchers|src|docs|tests)/[\w./-]+)`", MANUAL))
    assert len(named) > 20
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


def test_every_folder_of_the_package_is_in_the_tree() -> None:
    packages = {path.name for path in (ROOT / "src/tokenmill").iterdir() if (path / "__init__.py").exists()}
    tree = (ROOT / "docs/development/architecture.md").read_text(encoding="utf-8")
    assert [name for name in sorted(packages) if f"{name}/" not in tree] == []


def test_every_block_and_recipe_is_named() -> None:
    kinds = {next(item.default for item in fields(config) if item.name == "kind") for config in BLOCKS}
    assert sorted(str(kind) for kind in kinds if f"`{kind}`" not in MANUAL) == []
    recipes = {path.stem for path in (ROOT / "configs/recipes").glob("*.yaml")}
    assert sorted(recipe for recipe in recipes if f"`{recipe}`" not in MANUAL) == []


def test_the_readme_is_one_screen() -> None:
    assert len(README.split()) <= 800
