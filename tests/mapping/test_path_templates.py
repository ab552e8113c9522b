"""The files that a mapped function passes to native readers are found in its source."""

import glob
import os
import runpy
from pathlib import Path
from unittest import mock

import pytest

from tokenmill.mapping.named_files import find_path_templates
from tokenmill.mapping.template_files import find_template_files

HEADER = "import argparse, functools, os, pathlib\nTAB = pathlib.Path('tab')\n"
OWN = ["tab/1.pq"]
ALL = ["tab/1.pq", "tab/2.pq"]


@pytest.mark.parametrize(
    ("source", "item", "wanted"),
    [
        ("f = lambda n: pd.read_parquet(f'tab/{n}.pq')", 1, OWN),
        ("f = lambda n: pl.scan_parquet(TAB / f'{n[\"day\"]:d}.pq')", {"day": 1}, OWN),
        ("def f(pair):\n n, _ = pair\n h5py.File(os.path.join('tab', n + '.pq'))", ("1", 2), OWN),
        ("def g(m): pq.read_table(f'tab/{m}.pq')\n@functools.cache\ndef f(n): g(n)", 1, OWN),
        ("f = functools.partial(lambda d, n: pq.read_table(f'{d}/{n}.pq'), 'tab')", 1, OWN),
        ("A = argparse.Namespace(d='tab')\nf = lambda n: pq.read_table(f'{A.d}/{n}.pq')", 1, OWN),
        ("f = lambda n: duckdb.sql(f\"from 'tab/{n}.pq'\")", 1, OWN),
        ("f = lambda n: ds.dataset(f't{n}')", "ab", ["tab"]),
        ("def g(n): pq.read_table(f'tab/{n}.pq')\ndef f(n): g(n), g(n + 1)", 1, ALL),
        ("def g(n): pq.read_table(f'tab/{n}.pq')\ndef f(n): list(map(g, range(n)))", 1, ALL),
        ("f = lambda n: [pq.read_table(f'tab/{m}.pq') for m in n]", "1", ALL),
        ("f = lambda n: pq.read_table('tab/%d.pq' % n)", 1, ALL),
        ("def f(n):\n n += 1\n pq.read_table(TAB.joinpath(f'{n}.pq').as_posix())", 1, ALL),
        ("f = lambda n: ds.write_dataset(load_dataset(n, cache_dir='tab'), 'tab')", 1, []),
        ("f = lambda n: pl.scan_parquet([f'tab/{m}.pq' for m in range(n)])", 1, ALL),
        ("f = lambda n: tokenizer_from_file(f'tab/{n}.pq')", 1, OWN),
        ("f = lambda n: shutil.copyfile('x', f'tab/{n}.pq')", 1, []),
        ("f = lambda n: table.to_parquet(f'tab/{n}.pq')", 1, []),
        ("f = lambda n: h5py.File(f'tab/{n}.pq', 'w')", 1, []),
        ("f = lambda n: model.load(f'{n.a}/{n.b}')", 1, []),
    ],
)
def test_templates_name_the_files_that_an_item_may_read(source, item, wanted, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tab").mkdir()
    for path in ALL:
        Path(path).touch()
    Path("script.py").write_text(HEADER + source)
    function = runpy.run_path(str(tmp_path / "script.py"), run_name="__main__")["f"]
    files = find_template_files(find_path_templates(function, ()), [item], str(tmp_path / "run"))
    assert sorted({path for group in files for path in group.paths}) == wanted


@pytest.mark.parametrize("form", ["tab/{n}_*.pq", "./tab/*_{n}_*.pq", "t*/{n}_?.pq", "tab/**/{n}_[0-9].pq"])
def test_items_with_wildcards_share_the_listing_of_their_folder(form, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tab/below").mkdir(parents=True)
    for n in range(30):
        for name in (f"{n}_0.pq", f"x_{n}_1.pq", f"below/{n}_2.pq"):
            Path("tab", name).touch()
    wanted = [sorted(map(os.path.normpath, glob.glob(form.format(n=n), recursive=True))) for n in range(30)]
    Path("script.py").write_text(f"f = lambda n: pl.scan_parquet(f'{form}')")
    templates = find_path_templates(runpy.run_path(str(tmp_path / "script.py"), run_name="__main__")["f"], ())
    with mock.patch("os.scandir", wraps=os.scandir) as scandir:
        files = find_template_files(templates, range(30), str(tmp_path / "run"))
    assert [group.paths for group in files] == wanted
    assert scandir.call_count < 10
