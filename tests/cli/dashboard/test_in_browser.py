"""``tokenmill ui`` in Chromium, on a desktop and a phone, light and dark."""

import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import time
from urllib.parse import parse_qs, urlencode

import ledgers
import pytest
from entries import SUPPORT
from playwright.sync_api import expect
from tools.lib.browser import (
    DRAWN,
    NO_BROWSER,
    PATIENCE_MS,
    find_broken_words,
    find_browser,
    read_traces,
    running_browser,
    running_ui,
)
from tools.lib.runs import run_cli, wait_until

import tokenmill

SCREENS = ["1280 light", "400 dark", "1280 dark", "400 light"]
on_every_screen = pytest.mark.parametrize("screen", SCREENS)


@pytest.fixture(scope="module")
def browser():
    if find_browser() is None:
        pytest.skip(NO_BROWSER)
    expect.set_options(timeout=PATIENCE_MS)
    with running_browser() as running:
        yield running


@contextlib.contextmanager
def visit(browser, address, screen="1280 light", **query):
    """A page, which must raise no error, ask no other host and run no script of a document."""
    width, scheme = screen.split()
    with browser.new_context(viewport={"width": int(width), "height": 800}, color_scheme=scheme) as context:
        context.set_default_timeout(PATIENCE_MS)
        page = context.new_page()
        problems = []
        origin = address.partition("?")[0]
        page.on("pageerror", problems.append)
        page.on("request", lambda sent: sent.url.startswith(origin) or problems.append(sent.url))
        page.on("console", lambda line: "Security Policy" in line.text and problems.append(line.text))
        page.goto(f"{address}#{urlencode(query, doseq=True)}")
        yield page
        assert not problems
        assert page.evaluate("window.ran") is None


def settle(page):
    """Wait until the view is drawn; it must have no error, and fit the screen."""
    page.wait_for_selector(DRAWN, state="attached")
    assert page.locator("#problem").is_hidden(), page.inner_text("#problem")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def losses(run, job="train"):
    return pytest.approx([row["loss"] for row in tokenmill.open_run(run).metrics(job)], rel=1e-6)


def place_of_step(page, step):
    point = page.locator('figure[data-metric="loss"] .xy .trace').first.locator(".point").nth(step - 1)
    point.scroll_into_view_if_needed()
    box = point.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


@on_every_screen
@pytest.mark.slow_except("400 dark")
def test_loss_curve_and_log_of_a_running_job_update_without_a_page_reload(browser, runs, tmp_path, screen):
    def allow(num_steps):
        for step in range(num_steps + 1):
            (tmp_path / str(step)).touch()

    callbacks = json.dumps([{"kind": "paced_callback.Paced", "folder": str(tmp_path)}])
    command = [sys.executable, "-m", "tokenmill.cli", "run", runs.parent / "recipe.yaml", "--quiet"]
    command += [
        "--run-dir",
        tmp_path / "live",
        "--executor=local",
        f"--set=jobs.train.config.callbacks={callbacks}",
    ]
    allow(10)
    with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(SUPPORT)}) as training:
        try:
            assert wait_until(lambda: any(tmp_path.glob("live/jobs/*/curves/*.rows")), 600)
            with (
                running_ui(tmp_path / "live") as (address, _),
                visit(browser, address, screen, run="live") as page,
                visit(browser, address, screen, run="live", view="logs", job="train") as log,
            ):
                points = page.locator('figure[data-metric="loss"] .xy .trace').first.locator(".point")
                expect(points).to_have_count(10)
                expect(page.locator("h1 .pill")).to_have_text("running")
                expect(log.locator("#log")).to_contain_text("step 10/30")
                page.evaluate("window.isSamePage = true")
                allow(20)
                expect(points).to_have_count(20)
                expect(log.locator("#log")).to_contain_text("step 20/30")
                assert log.inner_text("#log").count("step 10/30") == 1
                assert page.evaluate("window.isSamePage")
                settle(page)
        finally:
            training.kill()


@on_every_screen
@pytest.mark.slow_except("1280 light")
def test_user_can_search_for_two_runs_and_compare_their_options_and_curves(
    browser, address, runs, odd_name, screen
):
    with visit(browser, address, screen) as page:
        settle(page)
        assert "token" not in page.url
        names = page.locator(".runs td b")
        member = re.compile("team/sweep:train")
        expect(names).to_have_text([member, member, odd_name, "first"])
        page.fill("[name=search]", "COMPLETE fir")
        expect(names).to_have_text(["first"])
        page.get_by_label("compare first").check()
        page.fill("[name=search]", "img")
        expect(names).to_have_text([odd_name])
        page.get_by_role("checkbox").check()
        page.get_by_text("Compare 2 runs").click()
        key = "jobs.train.config.schedule.peak_learning_rate"
        expect(page.locator(".options td")).to_have_text([key, "0.01", "0.001"])
        settle(page)
        traces = read_traces(page, "loss")
        assert [trace["y"] for trace in traces[:2]] == [losses(runs / "first"), losses(runs / odd_name)]
        assert [trace["name"] for trace in traces[2:]] == ["held out", "held out"]
        assert [trace["name"] for trace in traces[:2]] == ["training", "training"]
        assert page.inner_text(".scores").count("±") == 4
        page.mouse.move(*place_of_step(page, 25))
        expect(page.locator(".hovertext")).to_contain_text("firststep 25")
        page.evaluate(
            "Plotly.Fx.hover(document.querySelector('.js-plotly-plot'), [{curveNumber: 1, pointNumber: 3}])"
        )
        expect(page.locator(".hovertext")).to_contain_text(odd_name)
        is_dark = (
            page.evaluate("getComputedStyle(document.querySelector('.main-svg')).backgroundColor")
            != "rgb(255, 255, 255)"
        )
        assert is_dark == screen.endswith("dark")


def test_ten_experiments_fit_the_screen_and_sort_by_numbers(browser, runs, tmp_path):
    rates = ["3e-5", "1e-4", "3e-4", "1e-3", "3e-3"]  # as texts they would have another order
    for number, (steps, rate) in enumerate((steps, rate) for steps in (200, 30) for rate in rates):
        run = shutil.copytree(runs / "first", tmp_path / f"ablation-{number}", symlinks=True)
        record = json.loads((run / "run.json").read_text())
        [config] = (job["config"] for job in record["recipe"]["jobs"] if job["name"] == "train")
        config["schedule"]["peak_learning_rate"] = float(rate)
        config["checkpoint_every_steps"] = steps
        (run / "run.json").write_text(json.dumps(record))
    with running_ui(tmp_path) as (address, _), visit(browser, address) as page:
        settle(page)
        expect(page.locator(".experiments tbody tr:has(.score)")).to_have_count(10)
        table = page.locator(".experiments").bounding_box()
        assert table["y"] + table["height"] <= 800
        assert find_broken_words(page, ".experiments") == []
        page.get_by_role("link", name="lr", exact=True).click()
        expect(page.locator(".experiments td:nth-child(3)")).to_have_text(sorted(rates * 2, key=float))
        page.get_by_role("link", name="lr ↑").click()
        expect(page.locator(".experiments td:nth-child(3)")).to_have_text(sorted(rates * 2, key=float)[::-1])
        page.get_by_role("link", name="save-steps").click()
        expect(page.locator(".experiments td:nth-child(4)")).to_have_text(["30"] * 5 + ["200"] * 5)
        assert find_broken_words(page, ".experiments") == []

        # The check itself must notice a word that is broken, and one beyond the edge.
        page.locator(".experiments b").first.evaluate(
            "name => Object.assign(name.style, {display: 'block', width: '3em', whiteSpace: 'normal'})"
        )
        assert find_broken_words(page, ".experiments") == [page.locator(".experiments b").first.inner_text()]
        page.set_viewport_size({"width": 700, "height": 800})
        assert "started" in find_broken_words(page, ".experiments")


@on_every_screen
@pytest.mark.slow_except("400 light")
def test_clicking_the_loss_curve_shows_that_steps_documents_as_escaped_text(browser, address, script, screen):
    with visit(browser, address, screen, run="first") as page:
        settle(page)
        page.mouse.move(*place_of_step(page, 15))
        expect(page.locator(".hovertext")).to_contain_text("step 15")
        page.mouse.click(*place_of_step(page, 15))
        expect(page.locator("#samples :is(h2, pre)")).to_be_visible()
        assert "Samples of step 15 of train" in page.inner_text("#samples")
        assert page.locator("#samples h3").count() == 4
        assert script in "".join(page.locator("#samples blockquote").all_inner_texts())
        assert page.locator("#samples h4").first.inner_text().endswith(script)
        assert page.locator("main script").count() == 0
        settle(page)


@on_every_screen
@pytest.mark.slow_except("1280 dark")
def test_shared_ui_link_requires_the_token_and_cannot_escape_the_served_folder(
    browser, address, script, screen
):
    origin, _, token = address.partition("?token=")
    with visit(browser, origin, screen, run="first", view="scores") as page:
        expect(page.locator("h1")).to_have_text("This page needs a token")
        assert page.request.get(f"{origin}api/view").status == 401
        page.get_by_label("token").fill("wrong")
        page.get_by_role("button").click()
        expect(page.get_by_role("alert")).to_contain_text("This token is wrong")
        page.get_by_label("token").fill(token)
        page.get_by_role("button").click()
        page.locator(".scores a[href*=quiz]").click()
        expect(page.locator(".item blockquote").first).to_contain_text(script)
        for tab in ("Results", "Data", "Jobs", "Nodes", "Logs", "Scheduler"):
            page.locator(".tabs").get_by_text(tab).click()
            expect(page.locator(".tabs [aria-current]")).to_have_text(tab)
            settle(page)
        page.goto(f"{origin}#run=../..")
        expect(page.locator("#problem")).to_contain_text("there is no run with this name")
        expect(page.locator("#view")).to_be_empty()


def test_chart_zoom_axes_and_smoothing_are_stored_in_the_url(browser, address):
    def query():
        return {name: value for name, [value] in parse_qs(page.url.partition("#")[2]).items()}

    with visit(browser, address, run="first", x="tokens", logy=1, smooth=10) as page:
        settle(page)
        raw, smooth, kept, deleted, _ = read_traces(page, "loss")
        assert smooth["y"][5] == pytest.approx(sum(raw["y"][4:7]) / 3)
        assert (deleted["x"], kept["x"]) == ([10 * 128], [20 * 128, 30 * 128])
        assert page.evaluate("document.querySelector('.js-plotly-plot').layout.yaxis.type") == "log"
        start, end = place_of_step(page, 10), place_of_step(page, 20)
        page.mouse.move(start[0] - 5, start[1])
        page.mouse.down()
        page.mouse.move(end[0] + 5, end[1], steps=5)
        page.mouse.up()
        expect(page.locator("#zoom-out")).to_be_visible()
        settle(page)
        assert 9 * 128 < float(query()["from"]) < 10 * 128
        assert read_traces(page, "gradient_norm")[0]["x"] == [128 * step for step in range(9, 22)]
        page.select_option("[name=x]", "step")
        expect(page.locator("#zoom-out")).to_be_hidden()
        settle(page)
        assert query()["x"] == "step"
        assert read_traces(page, "loss")[-1]["x"] == [10, 20, 30]


def open_tab(page, name):
    page.locator(".tabs").get_by_text(name).click()
    expect(page.locator(".tabs [aria-current]")).to_have_text(name)


@pytest.mark.slow
def test_start_page_shows_scores_and_differing_options_of_comparable_runs(browser, tuned_runs):
    with running_ui(tuned_runs) as (address, _), visit(browser, address) as page:
        settle(page)
        expect(page.locator(".list h2")).to_have_text(
            ["2 fine-tuned models", "1 pretrained model", "1 other run"]
        )
        tuned = page.locator(".experiments").first
        expect(tuned.locator("td:nth-child(3)")).to_have_text(["8e-2", "2e-2"])
        expect(tuned.locator("td:nth-child(4)")).to_have_text(["8", "2"])
        expect(page.locator(".experiments tbody tr:has(.score)")).to_have_count(3)
        for score in page.locator(".score").all():
            expect(score).to_be_in_viewport(ratio=0.99)
        names = page.locator(".runs td b")
        for words, found in (("base", ["wide", "narrow", "base"]), ("lora", ["wide", "narrow"])):
            page.fill("[name=search]", words)
            expect(names).to_have_text(found)


@pytest.mark.slow
def test_scores_of_a_separate_evaluation_are_the_same_on_every_page(browser, tuned_runs):
    def read_scores():
        return [re.sub(r" ± \S+", "", text) for text in page.locator(".scores td a").all_inner_texts()]

    expected = {}
    for name in ("narrow", "wide"):
        [path] = (tuned_runs / "scores").glob(f"jobs/results-{name}-*/data/results/*.json")
        metrics = json.loads(path.read_text())["tasks"]["quiz"]["metrics"]
        expected[name] = f"{100 * metrics['accuracy_per_character']['value']:.1f} %"
    with running_ui(tuned_runs) as (address, _), visit(browser, address) as page:
        for name, score in expected.items():
            row = page.locator(".experiments tr", has=page.get_by_label(f"compare {name}"))
            expect(row.locator(".score").first).to_have_text(score)
            row.get_by_role("checkbox").check()
        page.get_by_text("Compare 2 runs").click()
        expect(page.locator(".options")).to_contain_text("lora.rank")
        assert read_scores() == list(expected.values())
        open_tab(page, "Scores")
        assert read_scores() == list(expected.values())
        page.locator(".facts-line").get_by_text("wide").click()
        expect(page.locator("h1")).to_contain_text("wide")
        open_tab(page, "Scores")
        assert read_scores() == [expected["wide"]]
        page.locator(".scores td a").click()
        expect(page.locator(".item").first).to_be_visible()
        open_tab(page, "Scores")  # of the evaluation
        page.locator(".scores").wait_for()
        assert read_scores() == list(expected.values())


@pytest.mark.slow
def test_compare_leaves_out_a_moved_run_and_saves_a_labelled_chart(browser, runs, tmp_path):
    for name in ("one", "two", "three"):
        shutil.copytree(runs / "first", tmp_path / "served" / name, symlinks=True)
    with running_ui(tmp_path / "served") as (address, _), visit(browser, address) as page:
        for name in ("one", "two", "three"):
            page.get_by_label(f"compare {name}").press("Space")
            expect(page.locator(f".experiments th a[href*='pick={name}']").first).to_be_attached()
            expect(page.get_by_label(f"compare {name}")).to_be_focused()
        (tmp_path / "served/two").rename(tmp_path / "moved")
        page.get_by_text("Compare 2 runs").click()
        expect(page.locator("h1")).to_have_text("2 runs")
        page.goto(f"{page.url}&run=two&logy=1")
        expect(page.locator("#view")).to_contain_text("left out: two")
        settle(page)

        ticks = page.locator('figure[data-metric="learning_rate"] .ytick text').all()
        boxes = sorted((tick.bounding_box() for tick in ticks), key=lambda box: box["y"])
        assert len(boxes) > 1
        assert all(upper["y"] + upper["height"] <= lower["y"] for upper, lower in itertools.pairwise(boxes))

        # Save the picture as SVG, whose texts can be read.
        page.evaluate(
            "() => { const save = Plotly.downloadImage;"
            "Plotly.downloadImage = (figure, options) => save(figure, {...options, format: 'svg'}) }"
        )
        page.hover('figure[data-metric="loss"] > div')
        with page.expect_download() as download:
            page.click('figure[data-metric="loss"] .modebar-btn')
        texts = set(re.findall(r">([^<]+)</text>", download.value.path().read_text()))
        assert texts >= {"one", "three", "one, held out", "Loss", "step"}


@pytest.mark.slow
def test_running_time_is_that_of_the_shard_and_not_of_its_worker(browser, tmp_path):
    folder = ledgers.make_run(tmp_path, {"map": 8}, {})["map"]
    folder.ensure_plan()
    ledgers.launch(folder, "one")
    driver = {"host": "elsewhere", "pid": 1, "started": 0, "machine": "other:1", "epoch": 1}
    (tmp_path / "driver.json").write_text(json.dumps(driver))
    ledgers.attempt(folder, 4, "one-4", "running", started=time.time() - 60)
    heartbeat = {"task": 0, "pid": 4, "state": "working", "shard": 3, "seconds": 8, "uptime_seconds": 7200}
    folder.write_heartbeat("one", heartbeat | {"number": 1, "process_started": "", "machine": "other:1"})
    folder.lease("one", 4, {"task": 0})
    query = {"run": tmp_path.name, "view": "jobs", "job": "map"}
    with running_ui(tmp_path) as (address, _), visit(browser, address, **query) as page:
        settle(page)
        assert re.search(r"has been running since .* \(\d min", page.inner_text("#view"))


@pytest.mark.slow
def test_failed_job_shows_its_cause_and_logs_opens_the_failed_shard(browser, tmp_path):
    files = [__file__, str(tmp_path / "missing"), sys.executable]
    command = [sys.executable, "-m", "tokenmill.cli", "map", "wc -c {}", *files, "-j1", "--executor=local"]
    subprocess.run([*command, f"--run-dir={tmp_path}/count"], capture_output=True, check=False)
    with running_ui(tmp_path) as (address, _), visit(browser, address, run="count") as page:
        settle(page)
        first, second = page.inner_text(".jobs .message").splitlines()
        assert "exit code 1" in first
        assert second.strip().startswith("wc: ")
        open_tab(page, "Logs")
        expect(page.locator("h2").first).to_contain_text("map, shard 1")
        expect(page.locator("#log")).to_contain_text("No such file or directory")


def test_drop_reasons_add_up_and_link_to_the_full_documents(browser, tmp_path, script):
    def make_text(number):
        return f"{script} " + " ".join(f"word{number}x{place}" for place in range(400)) + " The end."

    # Each of the rows 1 to 11 is dropped for a reason of its own, and the rows 12 to 36 for a common one.
    reasons = ["", *(f"rare_{number}" for number in range(11)), *["common"] * 25]
    rows = [{"id": f"row-{n}", "text": make_text(n), "verdict": reason} for n, reason in enumerate(reasons)]
    rows.append(rows[0] | {"id": "copy"})
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "judge.py").write_text(
        "def judge(document):\n    return document.metadata['verdict'] or True\n"
    )
    options = [f"--data={tmp_path}/rows.jsonl", f"--filter={tmp_path}/judge.py:judge", "--executor=local"]
    run_cli("run", "dedup", *options, f"--run-dir={tmp_path}/runs/clean")
    with (
        running_ui(tmp_path / "runs") as (address, _),
        visit(browser, address, run="clean", view="data") as page,
    ):
        settle(page)
        row = page.locator(".funnel tr", has_text="common").first
        counts = row.locator(":is(li, summary):visible > :first-child").all_inner_texts()
        assert (len(counts), sum(map(int, counts))) == (9, 36)
        assert find_broken_words(page, "#view") == []

        row.get_by_role("link", name="common").click()
        texts = page.locator(".document blockquote")
        expect(texts).to_have_text([make_text(number) for number in range(12, 32)])
        page.get_by_text("next →").click()
        expect(texts).to_have_text([make_text(number) for number in range(32, 37)])

        open_tab(page, "Data")
        page.get_by_role("link", name="dedup: duplicate").first.click()
        expect(texts).to_have_text([make_text(0)] * 2)
        assert sorted(page.locator(".document article h4").all_inner_texts()) == ["copy", "row-0"]
        original, duplicate = (text.bounding_box() for text in texts.all())
        assert original["x"] + original["width"] < duplicate["x"]
