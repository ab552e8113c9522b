"""``tokenmill fetch``: it continues after an outage, and its folder gives what its source gives."""

from remote_inputs import DUMP, dump, invoke, outputs, read
from tools.lib.web_mock import Reply

from tokenmill import storage

SOURCE = f"commoncrawl://{DUMP}"


def test_fetch_resumes_after_an_outage_and_its_copy_gives_the_same_outputs_as_the_source(
    web, tmp_path, monkeypatch
):
    monkeypatch.setattr("tokenmill.cli.fetch._SHARD_BYTES", 10_000)
    # Documents record the folder's name as their source, so it is that of the dump.
    archives, folder = dump(web.root), tmp_path / "CC-MAIN-2024-10"
    web.cut_bytes = 20_000
    web.fault = lambda path, first: Reply(503, {"Retry-After": 400}) if "001" in path and first else None
    assert invoke("fetch", SOURCE, folder, "--executor", "local").exit_code == 1
    assert sorted(path.name for path in folder.iterdir()) == [".fetch", "000.warc.gz", "002.warc.gz"]
    assert "has not finished downloading" in read(f"{folder}/*.gz", tmp_path / "early").output

    firsts = []
    web.fault = lambda path, first: firsts.append(path) if first else None
    result = invoke("fetch", SOURCE, folder, "--executor", "local")
    assert result.exit_code == 0, result.output
    assert {path.rpartition("/")[2] for path in firsts} == {"001.warc.gz"}
    assert all(path.read_bytes() == (folder / path.name).read_bytes() for path in archives.iterdir())
    for name, source in (("from-copy", folder), ("from-name", SOURCE)):
        assert read(source, tmp_path / name).exit_code == 0
    assert outputs(tmp_path / "from-copy") == outputs(tmp_path / "from-name")


def test_fetch_rejects_a_folder_with_other_files_and_paths_outside_its_folder(web, tmp_path):
    archives, folder = dump(web.root), tmp_path / "deep" / "copy"
    assert "contains other files" in invoke("fetch", SOURCE, archives).output
    assert invoke("fetch", f"{SOURCE}#first=1", folder, "--executor", "local").exit_code == 0
    assert f"the files of {SOURCE}#first=1" in invoke("fetch", SOURCE, folder).output
    (archives / "up.paths").write_text("000.warc.gz\n../archives/001.warc.gz\n")
    result = invoke("fetch", archives / "up.paths", tmp_path / "deep" / "other", "--executor", "local")
    assert "or outside the folder" in result.output
    assert storage.list_names(str(tmp_path / "deep")) == ["copy", "other"]
