"""robots.txt: the rules of RFC 9309, the index, and recipes that read a dump."""

import gzip
import json

import pytest
from remote_inputs import DUMP, invoke
from tools.lib.web_mock import write_dump

from tokenmill import recipes, storage
from tokenmill.data.consent.robots_jobs import RobotsJobConfig, run_index, run_records
from tokenmill.data.filters.robots_index import RobotsIndex
from tokenmill.data.readers import read_documents
from tokenmill.data.terms_of_use.robots_txt import AI_CRAWLERS, find_disallowed, parse_robots, split_url
from tokenmill.data.terms_of_use.signals import read_signals
from tokenmill.errors import ConfigError, FormatError

GPT = "User-agent: GPTBot\n"
CLOSED = f"{GPT}Disallow: /".encode()


@pytest.mark.parametrize(
    ("rules", "disallowed", "allowed"),
    [
        (GPT + "Disallow: /", "/ /a", "/robots.txt"),
        (GPT + "Allow: /a/\nDisallow: /a/b\nDisallow: /c\nAllow: /c", "/a/b /a/bc", "/a/ /A/b /c"),
        (GPT + "Disallow: *.gif$\nDisallow: /$\nDisallow: /*?", "/a.gif.gif / /a?", "/a.gifs /a"),
        (GPT + "Disallow: /ツ\nDisallow: /%62az\nDisallow: /a%2fb", "/%e3%83%84 /baz /a%2Fb", "/a/b"),
        (GPT + "Disallow: /a-%2A\nDisallow: /b-%24", "/a-* /b-$", "/a-b /b-"),
        (f"User-agent: *\nDisallow: /\n{GPT}Disallow:", "", "/a"),
        (f"User-agent: *\nDisallow: /\n{GPT}", "", "/a"),
        ("User-agent: CCBot\nAllow: /\nUser-agent: *\nDisallow: /a # why", "/a", "/b"),
        (f"{GPT}Disallow: /a\nUser-agent: b\nDisallow: /b\n{GPT}Disallow: /c", "/a /c", "/b"),
        ("\ufeffUSER-AGENT : gptbot/1.2\r\rSitemap: x\rUser-agent: b\rdisallow:/a", "/a", "/b"),
        ("Disallow: /\nUser-agent: GPT\nUser-agent: GPTBot-Other\nDisallow: /", "", "/a"),
        ("User-agent GPTBot\r\nDisallow\t/a # why\nallow /a/b \nDisallow /c", "/a /c", "/a/b /d"),
        (GPT + "Disallow /a or /b\nDisallowed /c\nDisallow \nDissalow: /d\nDisalow /e", "/d /e", "/a /b /c"),
        pytest.param(f"{GPT}Disallow: /{'*a' * 200}b", "", "/" + "a" * 2000, id="wildcards"),
        pytest.param(f"{GPT}#{' ' * 500 * 1024}\nDisallow: /a", "/a", "/b", id="500 KiB"),
    ],
)
def test_robots_txt_rules_disallow_exactly_the_expected_paths(rules, disallowed, allowed):
    groups = parse_robots(rules.encode())
    paths = f"{disallowed} {allowed}".split()
    found = [
        path for path in paths if "gptbot" in find_disallowed(groups, split_url(f"http://a.test{path}")[1])
    ]
    assert found == disallowed.split()


@pytest.mark.parametrize("num_parts", [1, 7])
def test_robots_index_handles_redirects_error_statuses_and_newer_records(
    num_parts, record, write_warc, whole, make_task, port_files, tmp_path, monkeypatch
):
    def robots(host, body=b"", year=b"2026", **more):
        return record(f"https://{host}.test/robots.txt", body, **more).replace(
            b"Date: 2026", b"Date: " + year
        )

    monkeypatch.setattr("tokenmill.data.consent.robots_jobs._GROUP_ROWS", 2)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    archives = [
        [
            robots("a", CLOSED),
            robots("opened", CLOSED),
            robots("down", status=503),
            robots("free", status=404),
        ],
        [robots("a", year=b"2027", status=403), robots("opened", year=b"2027")],
        [robots("moved", status=301, Location="//b.test/r"), robots("loop", status=302, Location="/b")],
        [record("https://b.test/r", gzip.compress(CLOSED), Content_Encoding="gzip")],
        [record("https://loop.test/b", b"", status=302, Location="/robots.txt")],
        [record("https://b.test/", b"<html>")],
    ]
    tables, files = [], []
    for shard, records in enumerate(archives):
        task = make_task("records", shard=shard, archives=whole(write_warc(f"{shard}.warc.gz", *records)))
        run_records(RobotsJobConfig(), task)
        tables += port_files(task, "records")
    for shard in range(num_parts):
        task = make_task("index", shard=shard, num_shards=num_parts, records=whole(*tables))
        run_index(RobotsJobConfig(), task)
        files += map(str, port_files(task, "index"))
    storage.write_atomic(f"memory:/{files[0]}", storage.read_bytes(files[0]))
    index = RobotsIndex([f"memory:/{files[0]}", *files[1:]])
    expected = {"a": ["gptbot"], "moved": ["gptbot"], "opened": [], "free": [], "down": list(AI_CRAWLERS)}
    expected |= dict.fromkeys(["loop", "b", "www.a", "["])
    assert {host: index.find_disallowed(f"https://{host}.test:443/x") for host in expected} == expected
    assert index.find_disallowed("http://a.test/x") is None
    with pytest.raises(FormatError, match="file 1 of"):
        RobotsIndex([*files, *files])


@pytest.fixture
def dump(web, record, write_warc):
    """A dump of four pages, of which one has a header and one a robots.txt against it."""
    pages = [record(f"https://{host}.test/", b"<p>Text") for host in ("closed", "free", "unknown")]
    pages.append(record("https://free.test/a", b"<p>Text", X_Robots_Tag="noai"))
    [line] = write_dump(web.root, DUMP, [write_warc("a.warc.gz", *pages)])
    line = line.replace("/warc/", "/robotstxt/")
    (web.root / line).parent.mkdir()
    write_warc(
        web.root / line,
        record("https://closed.test/robots.txt", CLOSED),
        record("https://free.test/robots.txt", b""),
    )
    (web.root / "crawl-data" / DUMP / "robotstxt.paths.gz").write_bytes(gzip.compress(line.encode()))
    return f"commoncrawl://{DUMP}"


def run(recipe, folder, *settings):
    options = [word for text in settings for word in ("--set", text)]
    result = invoke("run", recipe, "--run-dir", folder, "--executor", "local", *options)
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


@pytest.mark.not_quick
@pytest.mark.parametrize("source", ["", "warc.paths.gz", "segments/*/warc/*"])
def test_robots_txt_records_of_a_crawl_dump_are_used_and_shown_in_report_and_card(
    source, dump, web, tmp_path
):
    source = f"{web.root}/crawl-data/{DUMP}/{source}" if source else dump
    output = run(
        "consent", tmp_path / "run", f"inputs.documents={source}", "jobs.robots_index.sharding.count=2"
    )
    assert "X-Robots-Tag header 1 1" in output
    assert "robots.txt 1 1" in output
    assert "No robots.txt was recorded for the sites of 1 document" in output
    documents = f"inputs.documents={tmp_path}/run:consent.documents"
    run("publish", tmp_path / "publish", documents, f"jobs.publish.config.folder={tmp_path}/out")
    card = (tmp_path / "out/README.md").read_text()
    for text in (
        DUMP,
        "| consent | consent | 4 | 2 | 50.0% |",
        "| robots.txt | 1 | 1 | 0 |",
        "known for 1 of the 2",
    ):
        assert text in card
    assert str(tmp_path.name) not in card.replace("\\", "")


@pytest.mark.not_quick
@pytest.mark.parametrize("has_record", [True, False])
def test_run_started_without_robots_txt_records_continues_without_them_only_on_request(
    has_record, dump, tmp_path, caplog
):
    run("consent", tmp_path / "run", f"inputs.documents={dump}", "inputs.robots_txt=none")
    assert "began without the robots.txt records" not in caplog.text
    if not has_record:
        (tmp_path / "run/run_record.json").unlink()
    command = ["run", "consent", "--run-dir", tmp_path / "run", "--executor", "local", "--data", dump]
    refused = invoke(*command)
    assert refused.exit_code != 0
    assert "add --keep-old-inputs" in " ".join(refused.output.split())

    for accepted in ([*command, "--keep-old-inputs"], ["resume", tmp_path / "run"]):
        result = invoke(*accepted)
        assert result.exit_code == 0, result.output
        assert "robots.txt was not consulted for 3 kept documents" in " ".join(result.output.split())
        assert len(list(tmp_path.glob("run/jobs/*"))) == 1
    assert "began without the robots.txt records" in caplog.text
    assert "robots.txt was not consulted" in (tmp_path / "run/report.html").read_text()


@pytest.mark.not_quick
def test_consent_filter_warns_of_kept_documents_without_recorded_opt_outs(tmp_path):
    pages = tmp_path / "pages.jsonl"
    pages.write_text('{"text": "The mill grinds.", "url": "https://mill.test/"}\n')
    keep = "jobs.consent.config.blocks.consent.unrecorded=keep"
    assert "Opt-outs are unknown for 1 kept" in run(
        "consent", tmp_path / "run", f"inputs.documents={pages}", keep
    )


def test_small_sample_of_a_crawl_dump_does_not_read_all_its_robots_txt_records(dump, web):
    listing = web.root / "crawl-data" / DUMP / "robotstxt.paths.gz"
    first = gzip.decompress(listing.read_bytes()).decode()
    listing.write_text("\n".join(first + "x" * number for number in range(101)))
    assert len(recipes.load_recipe("consent", [f"inputs.documents={dump}"]).jobs) == 1


@pytest.mark.not_quick
def test_every_recipe_that_extracts_pages_can_record_robots_txt():
    for name, path in recipes.list_recipes().items():
        text = storage.read_text(path)
        if "kind: extract" in text:
            for job in recipes.load_recipe(name, ["inputs.robots_txt=a.warc.gz"], need_inputs=False).jobs:
                config = json.dumps(job.config)
                assert ('"kind": "extract"' in config) == ('"kind": "robots_txt"' in config), (name, job.name)


@pytest.mark.not_quick
def test_suggested_unrecorded_keep_fix_works_when_a_robots_txt_block_was_added(dump, tmp_path):
    (tmp_path / "in.jsonl").write_text('{"text": "a", "url": "https://free.test/"}\n')
    given = [f"inputs.documents={tmp_path}/in.jsonl", f"inputs.robots_txt={dump}/robotstxt"]
    options = [word for text in given for word in ("--set", text)]
    result = invoke("run", "consent", "--run-dir", tmp_path / "run", "--executor", "local", *options)
    fix = next(word for word in result.output.split() if word.endswith("unrecorded=keep"))
    run("consent", tmp_path / "run", *given, fix)


def test_noindex_for_an_ai_crawler_is_an_opt_out():
    page = b'<meta name="DeepSeekBot" content="noindex">'
    assert read_signals(page, "utf-8")["opt_outs"] == ["robots_meta"]


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("more", "kept"), [("[]", ["amazonbot", "other"]), ("[Amazonbot]", ["other"])], ids=["default", "more"]
)
def test_opt_outs_for_newer_and_user_listed_crawlers_drop_documents(
    more, kept, record, write_warc, whole, tmp_path
):
    names = ["DeepSeekBot", "TikTokSpider", "Timpibot", "Amazonbot", "other"]
    urls = {name: f"https://{name.lower()}.test/" for name in names}
    records = [record(f"{urls[name]}robots.txt", f"User-agent {name}\nDisallow /".encode()) for name in names]
    rows = [{"text": name.lower(), "url": urls[name], "metadata": {"opt_outs": []}} for name in names]
    (tmp_path / "in.jsonl").write_text("\n".join(map(json.dumps, rows)))
    given = [
        f"inputs.documents={tmp_path}/in.jsonl",
        f"inputs.robots_txt={write_warc('r.warc.gz', *records)}",
    ]
    run("consent", tmp_path / "run", *given, f"jobs.consent.config.blocks.consent.more_crawlers={more}")
    [file] = tmp_path.glob("run/jobs/consent-*/data/documents/*")
    assert [document.text for document in read_documents(whole(file))] == kept


@pytest.mark.parametrize(
    ("more", "robots", "message"),
    [("[Amazonbot]", "none", "no effect without"), ("[Amazonbot/0.1]", "in.jsonl", "product token")],
)
def test_more_crawlers_entries_that_could_never_match_are_rejected(
    more, robots, message, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "in.jsonl").write_text('{"text": "a"}')
    given = ["inputs.documents=in.jsonl", f"inputs.robots_txt={robots}"]
    with pytest.raises(ConfigError, match=message):
        recipes.load_recipe("consent", [*given, f"jobs.consent.config.blocks.consent.more_crawlers={more}"])
