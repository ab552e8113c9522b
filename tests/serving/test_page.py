"""The chat page: its Markdown, and the page itself in Chromium against the server with a scripted model."""

import contextlib
import itertools
import re
import socket
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
import tokenizers
import uvicorn
from chat_models import chat_tokenizer, family
from playwright.sync_api import expect
from scripted_model import ScriptedBatcher
from tools.lib.browser import NO_BROWSER, PATIENCE_MS, find_browser, running_browser

from tokenmill.serving.app import make_app
from tokenmill.serving.page import MAX_CHARACTERS, render_markdown
from tokenmill.serving.service import Service
from tokenmill.tokens.tokenizer import Tokenizer

CODE = f'print("<b>{"wide " * 40}</b>")\n'
ANSWER = f"""## Sorting

Use **sorted** or `list.sort`; see [the manual](https://docs.example/sorting). Größe: 大小 🙂

```python
{CODE}```

| way | in place | {"wide" * 30} |
|---|--:|---|
| sorted | no | |

- <img src=x onerror="document.title='ran'"> <script>document.title='ran'</script>
- [script](javascript:alert(1)) ![picture](https://pictures.example/a.png) {"long" * 40}
"""
LINES = "".join(f"{number}\n\n" for number in range(150))


class PacedModel(ScriptedBatcher):
    """Writes ``reply``, and waits after ``num_allowed`` tokens of it."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self.reply, self.num_allowed, self.prompts = "Fine.", self.max_tokens, list[str]()
        encoder = tokenizers.Tokenizer.from_str(tokenizer.data.decode())
        self._ids = lambda text: encoder.encode(text, add_special_tokens=False).ids
        super().__init__(tokenizer, lambda prompt: self.prompts.append(prompt) or self.reply)

    def write(self, reply: str, *, until: str | None = None) -> None:
        """Set the reply, and the beginning of it after which the model waits."""
        self.reply = reply
        self.num_allowed = self.max_tokens if until is None else len(self._ids(until))

    def add_text(self, text: Any) -> None:
        self._running[text] = self._ids(self._script(self._tokenizer.decode(text.request.ids)))

    def cancel(self, text: Any) -> None:
        text.finish_reason = text.finish_reason or "cancelled"
        super().cancel(text)

    def step(self) -> Any:
        if all(len(text.ids) >= self.num_allowed for text in self._running):
            time.sleep(0.02)
            return []
        return super().step()


@contextlib.contextmanager
def serve(model: Any, key: str = "") -> Iterator[str]:
    """Address of a server on loopback."""
    app = make_app(Service(model.model, max_requests=8, batcher=model), key=key)
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none", timeout_graceful_shutdown=5))
    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=server.run, args=([listening],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listening.getsockname()[1]}/"
        finally:
            server.should_exit = True
            thread.join()


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    if find_browser() is None:
        pytest.skip(NO_BROWSER)
    expect.set_options(timeout=PATIENCE_MS)
    with running_browser() as running:
        yield running


@contextlib.contextmanager
def visit(browser: Any, model: Any, *, width: int = 1280, key: str = "") -> Iterator[Any]:
    """The page of a model's server; it must raise no error and ask no other host."""
    options = {"viewport": {"width": width, "height": 720}, "reduced_motion": "reduce"}
    with serve(model, key) as address, browser.new_context(**options) as context:
        context.set_default_timeout(PATIENCE_MS)
        context.grant_permissions(["clipboard-read", "clipboard-write"])
        page, problems = context.new_page(), []
        page.on("pageerror", problems.append)
        page.on("request", lambda sent: sent.url.startswith(address) or problems.append(sent.url))
        page.on("console", lambda line: "Security Policy" in line.text and problems.append(line.text))
        page.goto(address)
        expect(page.locator("#login" if key else "#model:text-is('scripted')")).to_be_visible()
        yield page
        assert not problems


def send(page: Any, text: str) -> Any:
    """Type and send a text; returns the body of the request for its answer."""
    page.fill("#text", text)
    with page.expect_request("**/completions") as sent:
        page.press("#text", "Enter")
    return sent.value.post_data_json


def history(page: Any, text: str) -> list[str]:
    """Send a message and wait for the answer; returns what was sent, whose roles must alternate."""
    messages = send(page, text)["messages"]
    expect(page.locator("#send")).to_have_text("Send")
    assert [each["role"] for each in messages] == ["user", "assistant"] * (len(messages) // 2) + ["user"]
    return [each["content"] for each in messages]


@pytest.mark.parametrize("width", [1280, 400])
def test_chat_page_renders_markdown_escapes_html_and_collapses_reasoning(browser: Any, width: int) -> None:
    model = PacedModel(family("qwen"))
    model.write(f"<think>\nA <i>thought</i>.\n</think>\n\n{ANSWER}")
    with visit(browser, model, width=width) as page:
        # Markdown in the answer is rendered. The user's text and HTML from the model are shown as text.
        send(page, "<b>Sort</b> **it**")
        expect(page.locator(".answer li").last).to_contain_text("long" * 40)
        expect(page.locator("#send")).to_have_text("Send")
        assert page.inner_text(".user") == "<b>Sort</b> **it**"
        assert page.locator(".answer :is(h2, strong, th:first-child)").all_inner_texts() == [
            "Sorting",
            "sorted",
            "way",
        ]
        assert "Größe: 大小 🙂" in page.inner_text(".answer")
        assert "<script>document.title='ran'</script>" in page.inner_text(".answer")
        assert (page.locator("#talk :is(img, script, b, i)").count(), page.title()) == (0, "scripted")
        assert page.locator("#talk a").evaluate_all("all => all.map(a => [a.host, a.target, a.rel])") == [
            [host, "_blank", "noopener noreferrer"] for host in ("docs.example", "pictures.example")
        ]

        # The copy button copies the code block.
        page.evaluate("navigator.clipboard.writeText('')")
        page.click("text=Copy")
        while not (copied := page.evaluate("navigator.clipboard.readText()")):
            assert page.inner_text(".code button") != "Not allowed"
        assert copied == page.text_content("pre") == CODE

        # The raw answer can be shown and copied.
        page.click(".show-raw")
        assert page.text_content(".raw").strip() == ANSWER.strip()
        expect(page.locator(".answer")).to_be_hidden()
        page.click(".actions .copy")
        while (copied := page.evaluate("navigator.clipboard.readText()")) == CODE:
            assert page.inner_text(".actions .copy") != "Not allowed"
        assert copied == page.text_content(".raw")
        page.click(".show-raw")

        # The reasoning is hidden until it is opened.
        expect(page.locator(".reasoning div")).to_be_hidden()
        page.click("summary")
        assert page.inner_text(".reasoning div") == "A <i>thought</i>."

        # Nothing overflows sideways, and the controls are visible.
        for part in ("html", "#view", "header", "footer"):
            assert page.eval_on_selector(part, "part => part.scrollWidth - part.clientWidth") == 0, part
        for control in ("#mode", "#reset", "#text", "#send"):
            expect(page.locator(control)).to_be_in_viewport(ratio=0.99)


def test_chat_page_history_stays_consistent_after_stop_error_and_new_chat(browser: Any) -> None:
    model = PacedModel(family("qwen"))
    with visit(browser, model) as page:
        # Stop in the middle of an answer. The partial answer stays.
        model.write("*Half* of it", until="*Half*")
        page.route("**/markdown", lambda route: route.fulfill(status=429))
        send(page, "one")
        expect(page.locator(".answer")).to_have_text("*Half*")
        page.unroute("**/markdown")
        page.fill("#text", "too early")
        page.press("#text", "Enter")  # neither sends nor stops
        page.click("text=Stop")
        expect(page.locator(".note")).to_have_text("Stopped.")
        expect(page.locator(".answer em")).to_have_text("Half")

        # Stop during the reasoning. The question returns to the input box.
        model.write(f"<think>\n{'Hm. ' * 50}", until="Hm. " * 10)
        send(page, "two")
        expect(page.locator(".reasoning").last).to_contain_text("Hm.")
        page.click("#send")
        expect(page.locator("#text")).to_have_value("two")

        # A refused request shows its error, and also returns the question to the input box.
        refusal = {"status": 429, "json": {"error": {"message": "Too <b>many</b>"}}}
        page.route("**/completions", lambda route: route.fulfill(**refusal), times=1)
        send(page, "three")
        expect(page.locator(".error")).to_have_text("Too <b>many</b>")
        expect(page.locator("#text")).to_have_value("three")

        # The history has only the turns that got an answer.
        model.write("Fine")
        assert history(page, "four") == ["one", "*Half*", "four"]
        assert page.locator(".user").all_inner_texts() == ["one", "four"]

        # Starting a new chat during an answer clears the history.
        model.write("Late answer", until="Late")
        send(page, "five")
        expect(page.locator(".answer").last).to_have_text("Late")
        page.click("#reset")
        model.write("Fine")
        assert history(page, "six") == ["six"]
        assert history(page, "seven") == ["six", "Fine", "seven"]
        assert page.locator(".user").all_inner_texts() == ["six", "seven"]


def test_chat_page_applies_settings_shows_token_speed_and_regenerates_answer(browser: Any) -> None:
    model = PacedModel(family("qwen"))
    with visit(browser, model, width=400) as page:
        # Replace the page's clock, so that the displayed speed is predictable.
        page.add_init_script("window.now = 0; performance.now = () => window.now")
        page.reload()
        expect(page.locator("#temperature")).to_have_attribute("placeholder", "0.7")
        model.write("First answer", until="First")
        assert send(page, "one")["temperature"] == 0.7
        expect(page.locator(".answer")).to_have_text("First")
        page.evaluate("window.now = 500")
        model.write("First answer")
        count = len(model._ids("First answer"))
        expect(page.locator(".speed")).to_have_text(f"{count} tokens, {2 * (count - 1)}.0 tokens/s")

        # An invalid temperature gets the focus. Valid settings are sent with the regenerated request.
        page.click("text=Settings")
        page.fill("#system", "Be <b>brief</b>.")
        page.fill("#temperature", "-1")
        page.click("text=Settings")
        page.click("text=Regenerate")
        expect(page.locator("#temperature")).to_be_focused()
        page.fill("#temperature", "0")
        model.write("Second")
        with page.expect_request("**/completions") as sent:
            page.click("text=Regenerate")
        assert sent.value.post_data_json["temperature"] == 0
        assert sent.value.post_data_json["messages"] == [
            {"role": "system", "content": "Be <b>brief</b>."},
            {"role": "user", "content": "one"},
        ]
        expect(page.locator(".answer")).to_have_text("Second")

        # If regenerating fails, the previous answer stays.
        page.route("**/completions", lambda route: route.fulfill(status=429), times=1)
        page.click("text=Regenerate")
        expect(page.locator(".error")).to_contain_text("429")
        expect(page.locator(".answer")).to_have_text("Second")
        page.fill("#system", "")
        assert history(page, "two") == ["one", "Second", "two"]
        expect(page.locator(".again:visible")).to_have_count(1)
        assert page.eval_on_selector("html", "part => part.scrollWidth - part.clientWidth") == 0


@pytest.mark.slow
def test_chat_page_survives_a_double_click_and_keeps_conversation_and_settings_on_reload(
    browser: Any,
) -> None:
    model = PacedModel(family("qwen"))
    with visit(browser, model) as page:
        page.click("text=Settings")
        page.fill("#temperature", "0")
        model.write("<think>\nHm.\n</think>\n\n2*3*4 and __init__", until="<think>\nHm.\n")
        page.fill("#text", "one")
        page.dblclick("#send")
        expect(page.locator(".reasoning")).to_contain_text("Hm")
        model.write(model.reply)
        expect(page.locator(".answer")).to_have_text("234 and init")
        expect(page.locator("#send")).to_have_text("Send")

        # A question that has no answer yet returns to the input box.
        model.write("Late", until="")
        send(page, "two")
        page.reload()
        expect(page.locator("#text")).to_have_value("two")
        expect(page.locator(".answer em")).to_have_text("3")
        assert page.text_content(".reasoning div") == "Hm."
        assert page.input_value("#temperature") == "0"
        page.click(".show-raw")
        assert page.inner_text(".raw") == "2*3*4 and __init__"
        model.write("Fine")
        assert history(page, "three") == ["one", "2*3*4 and __init__", "three"]

        page.click("#reset")
        page.select_option("#mode", "completion")
        send(page, "Once")
        expect(page.locator(".note")).to_have_text("End of the text.")
        page.reload()
        expect(page.locator(".turn > :first-child")).to_have_text(["OnceFine"])
        assert page.input_value("#mode") == "completion"


def test_chat_page_auto_scrolls_with_answer_until_user_scrolls_up(browser: Any) -> None:
    model = PacedModel(family("qwen"))
    with visit(browser, model, width=400) as page:
        model.write(LINES, until=LINES.partition("\n\n51")[0])
        send(page, "Count")
        expect(page.get_by_text("50", exact=True)).to_be_in_viewport()
        page.get_by_text("1", exact=True).evaluate("line => { line.isKept = true }")
        page.eval_on_selector("#view", "view => { view.scrollTop = 20 }")
        expect(page.locator("#latest")).to_be_visible()
        model.write(LINES, until=LINES.partition("\n\n101")[0])
        expect(page.get_by_text("100", exact=True)).to_be_attached()
        page.click("#text")  # waits for frames to be drawn
        assert page.eval_on_selector("#view", "view => view.scrollTop") == 20
        page.click("#latest")
        model.write(LINES)
        expect(page.get_by_text("149", exact=True)).to_be_in_viewport()
        assert page.get_by_text("1", exact=True).evaluate("line => line.isKept")  # as a selection is


def test_chat_page_asks_for_api_key_and_completes_text_without_chat_template(browser: Any) -> None:
    model = PacedModel(chat_tokenizer(""))
    with visit(browser, model, width=400, key="secret") as page:
        for key in ("wrong", "secret"):
            expect(page.locator("#key-label")).to_contain_text("needs" if key == "wrong" else "is wrong")
            page.fill("#key", key)
            page.press("#key", "Enter")
        expect(page.locator("#hint")).to_contain_text("no chat template")
        model.write(" a **time** there", until=" a **time**")
        assert send(page, "Once upon")["prompt"] == "Once upon"
        expect(page.locator(".completion")).to_have_text("Once upon a **time**")
        page.click("#send")
        model.write(" ago.")
        page.click(".more")
        expect(page.locator(".note")).to_have_text("End of the text.")
        assert page.inner_text(".completion") == "Once upon a **time** ago."
        assert model.prompts[-1].endswith("Once upon a **time**")
        page.click("text=Regenerate")
        expect(page.locator(".completion")).to_have_text("Once upon ago.")
        long = {"data": {"text": "a" * (MAX_CHARACTERS + 1)}}
        assert page.request.post(f"{page.url}markdown", **long).status == 401
        long["headers"] = {"Authorization": "Bearer secret"}
        assert page.request.post(f"{page.url}markdown", **long).status == 400


@pytest.mark.parametrize(
    "text",
    [
        "[a](JavaScript:b) [a](java&#115;cript:b) <javascript:b> [a](data:image/png;base64,AA)",
        "[a](/metrics) [a](//b.example) [a](file:///b) ![a](b.png)",
        "[a]\n\n[a]: https://b.example",
        '<div onclick="a">\n\n<!-- b --> <iframe>',
        '```"><img>\n<img>\n```',
        "|a" * 250 + "\n" + "|-" * 250 + "\n" + "a\n" * 250,
    ],
    ids=["scripts", "other addresses", "references", "HTML", "language", "millions of cells"],
)
def test_markdown_renderer_emits_only_text_tags_for_disallowed_markup(text: str) -> None:
    assert set(re.findall(r"<(\w+)", render_markdown(text))) <= {"p", "br", "pre", "code"}


def test_markdown_renderer_keeps_text_in_deeply_nested_quotes_and_lists() -> None:
    for mark, depth in itertools.product(("> ", "- "), range(30)):
        assert "&lt;end" in render_markdown(mark * depth + "<end")
