"""Judge the licence filter by ScanCode's categories and by Debian's copyright files.

    python -m tools.compare.licences FOLDER

``FOLDER/texts`` has files of ``licensedcode/data/licenses`` in the wheel scancode-toolkit of PyPI. Each is
tried as a LICENSE, beside a manifest that says ISC, and as a file's header in a repository under MIT.
``FOLDER/packages/NAME`` has the ``*.orig.tar.*`` of ``apt-get source --download-only NAME``, which is all
that the filter sees, and its machine-readable ``debian/copyright`` as ``copyright``.

A package is permissive if Debian says so of nine in ten of the files that reach the licence filter, and
is kept if more than half of those are.
"""

import fnmatch
import re
import sys
from collections import Counter
from pathlib import Path

import yaml
from tools.lib.program import Row, new_parser, new_row, report

from tokenmill.data.document import Document
from tokenmill.data.filters import code_origin
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.source_files.licence_scope import FolderLicences, find_file_licence
from tokenmill.run_folder.jobs.plan import cut
from tokenmill.run_folder.listing.locations import files_of_paths

GROUPS = {
    **dict.fromkeys(("Non-Commercial", "Source-available", "Free Restricted"), "restricted"),
    **dict.fromkeys(("Commercial", "Proprietary Free"), "proprietary"),
    "Copyleft": "copyleft",
    "Copyleft Limited": "weak copyleft",
}
DEBIAN_PERMISSIVE = re.compile(
    r"expat|mit|x11|bsd(?!-4)|apache|isc|zlib|cc0|public.domain|unlicense|psf|python|boost|bsl-1|wtfpl|zpl"
)
DEBIAN_BARRED = re.compile(
    r"gpl|gfdl|\bmpl|\bepl|\bcpl|cddl|eupl|cecill|\bosl|qpl|artistic|ruby|-sa\b|-n[cd]\b|commercial|propriet"
)
RECIPE = yaml.safe_load((Path(__file__).resolve().parents[2] / "configs/recipes/code.yaml").read_text())
[BLOCK] = [each for each in RECIPE["jobs"]["filter"]["config"]["blocks"] if each["kind"] == "code_licence"]
FILTER = code_origin.CodeLicence(code_origin.CodeLicenceConfig(**BLOCK))


def judge_texts(folder: Path) -> list[Row]:
    """Return how many texts of each group pass in each place, and print their names."""
    totals: Counter[str] = Counter()
    passed: Counter[str] = Counter()
    for path in sorted(folder.glob("*.LICENSE")):
        head, _, text = path.read_text().partition("\n---\n")
        fields = dict(re.findall(r"(?m)^(\w+): (.*)", head))
        group = GROUPS.get(fields["category"])
        if not group or not text.strip():
            continue
        files = {"LICENSE": text, "package.json": '{"license": "ISC"}'}
        header = "".join(f"// {line}\n" for line in ["Copyright 2020 Ann", *text.splitlines()])
        places = {
            "alone": FolderLicences({"LICENSE": text}).find("a.c").licence,
            "beside ISC": FolderLicences(files).find("a.c").licence,
            "as a header": find_file_licence(header + "int x;\n", "MIT"),
        }
        for place, licence in places.items():
            work = f"{group} texts that pass {place}"
            totals[work] += 1
            if FILTER.judge(Document(id="a.c", text="", metadata={"licence": licence})) is None:
                passed[work] += 1
                print(f"{work}: {path.stem} ({licence})")
    return [new_row(work, passed[work], f"of {totals[work]}", at_most=0) for work in sorted(totals)]


def read_copyright(path: Path) -> list[tuple[str, str]]:
    """Return each pattern of files with its licence; the first that matches holds."""
    rules = []
    for paragraph in re.split(r"\n\s*\n", path.read_text(errors="replace")):
        files = re.search(r"(?m)^Files:(.*(?:\n[ \t].*)*)", paragraph)
        licence = re.search(r"(?m)^License:(.*)", paragraph)
        if files and licence:
            rules += [(each.removeprefix("./"), licence[1].strip().lower()) for each in files[1].split()]
    return rules[::-1]


def classify(licence: str) -> str:
    """Return permissive, barred or other for an expression of Debian's."""
    parts = [part.split(" or ") for part in licence.split(" and ")]
    if any(all(map(DEBIAN_BARRED.search, choice)) for choice in parts):
        return "barred"
    return "permissive" if all(any(map(DEBIAN_PERMISSIVE.search, choice)) for choice in parts) else "other"


def read_archive(path: Path) -> list[Document]:
    """Return the files that reach the licence filter in the recipe ``code``."""
    [pieces] = cut(files_of_paths([str(path)], "code"), 1 << 40, split_files=False)
    documents = read_documents(pieces, ReaderConfig(format="code"), Account())
    documents = code_origin.CodeSource(code_origin.CodeSourceConfig()).run(documents)
    return list(code_origin.CodeLanguage(code_origin.CodeLanguageConfig()).run(documents))


def judge_packages(folder: Path) -> list[Row]:
    """Return the rows on files and packages, and print those that are wrongly kept or lost."""
    totals: Counter[str] = Counter()
    kept: Counter[str] = Counter()
    packages = sorted(folder.iterdir())
    for package in packages:
        rules = read_copyright(package / "copyright")
        documents = read_archive(next(package.glob("*.orig.tar.*")))
        verdicts = []
        for document in documents:
            path = document.metadata["path"]
            licence = next((name for pattern, name in rules if fnmatch.fnmatchcase(path, pattern)), "")
            kind = classify(licence)
            is_kept = FILTER.judge(document) is None
            totals[kind] += 1
            kept[kind] += is_kept
            if kind == "permissive":
                verdicts.append(is_kept)
            elif is_kept:
                print(f"kept, {kind}: {package.name}/{path} ({licence})")
        if verdicts and len(verdicts) >= 0.9 * len(documents):
            totals["packages"] += 1
            if sum(verdicts) > len(verdicts) / 2:
                kept["packages"] += 1
            else:
                causes = Counter(
                    (each.metadata.get("licence_file"), each.metadata["licence"]) for each in documents
                )
                print(f"lost: {package.name} {causes.most_common(1)}")
    unit = f"of {totals['packages']}, among {len(packages)} packages"
    return [
        new_row("restricted or copyleft files kept", kept["barred"], f"of {totals['barred']}", at_most=0),
        new_row("files of other licences kept", kept["other"], f"of {totals['other']}"),
        new_row("permissive files kept", kept["permissive"], f"of {totals['permissive']}"),
        new_row("permissive packages kept", kept["packages"], unit, at_least=0.85 * totals["packages"]),
    ]


def main() -> int:
    """Judge the texts and the packages."""
    parser = new_parser(__doc__)
    parser.add_argument("folder", type=Path, help="folder with texts/ and packages/")
    options = parser.parse_args()
    if not all(any(options.folder.glob(each)) for each in ("texts/*.LICENSE", "packages/*/copyright")):
        parser.error(f"{options.folder} must have texts/*.LICENSE and packages/NAME/copyright")
    rows = judge_texts(options.folder / "texts")
    rows += judge_packages(options.folder / "packages")
    return report("licences", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
