import html
import random

import numpy as np
import pytest
from fast_pages import FIRST, MENU, SECOND, STORIES, THIRD, around, blocks_of, page
from resiliparse.parse.html import HTMLTree

from tokenmill.base.jit import compiled
from tokenmill.data.extraction.fast.context import NUM_ALL_FEATURES
from tokenmill.data.extraction.fast.markup import word_groups
from tokenmill.data.extraction.fast.names import GROUPS, names
from tokenmill.data.extraction.fast.network import network_inputs, network_scores, read_network
from tokenmill.data.extraction.fast.scan import scan
from tokenmill.data.extraction.fast.text import WEIGHTS, describe_blocks, main_text
from tokenmill.data.extraction.fast.trees import read_forest


@pytest.mark.parametrize("language", STORIES)
def test_fast_extractor_keeps_the_story_and_drops_menu_comments_and_footer(language):
    comment = (
        '<li class="comment"><a href="/u">Ann</a><p>I never liked it anyway, and I say so here.</p></li>'
    )
    body = "".join(f"<p>{text}</p>" for text in STORIES[language])
    assert main_text(page(body, f'<ol id="comments">{comment}</ol>')).split("\n") == STORIES[language]


def test_fast_extractor_keeps_code_lines_and_drops_line_numbers():
    code = (
        '<pre><span class="linenos">1</span>def toll(axles):\r\n'
        '<span class="linenos">2</span>\tif axles &lt; 3:<br>        return  <b>2</b></pre>'
    )
    assert f"{SECOND}\n```\ndef toll(axles):\n\tif axles < 3:\n        return  2\n```\n{THIRD}" in main_text(
        around(code)
    )


def test_fast_extractor_converts_a_data_table_to_markdown_with_empty_cells():
    table = (
        "<table><tr><th>Month<th>Cars<th>Boats<tr><td>May<td><td>12<tr><td>June<td><p>7|8</p><td>9</table>"
    )
    rows = "| Month | Cars | Boats |\n|---|---|---|\n| May |  | 12 |\n| June | 7\\|8 | 9 |"
    assert main_text(around(table)) == f"{FIRST}\n{SECOND}\n{rows}\n{THIRD}"
    assert main_text(around(table), tables=False) == f"{FIRST}\n{SECOND}\n{THIRD}"


def test_fast_extractor_prefixes_list_items_with_a_dash():
    items = ["Walkers may still cross the bridge by day.", "Boats may pass under the bridge at any time."]
    assert f"\n- {items[0]}\n- {items[1]}\n" in main_text(around(f"<ul><li>{items[0]}<li>{items[1]}</ul>"))


@pytest.mark.parametrize("copy", [f"<p>{SECOND}</p>", f'<div style="display: none">{FIRST} {SECOND}</div>'])
def test_fast_extractor_drops_a_second_copy_of_the_text(copy):
    assert main_text(around(copy)) == f"{FIRST}\n{SECOND}\n{THIRD}"


def test_fast_extractor_keeps_every_post_of_a_forum_thread():
    post = (
        '<div class="post"><dl class="postprofile"><dt><a href="/u">Ann</a><dd>Posts: 123</dl>'
        '<div class="postbody"><div class="content">{}</div></div><a href="#">Top</a></div>'
    )
    thread = f"<ul>{MENU}</ul><div>{''.join(map(post.format, STORIES['en']))}</div>"
    assert [line for line in main_text(thread).split("\n") if line != "Ann"] == STORIES["en"]


def test_fast_extractor_returns_no_text_for_a_page_of_links():
    assert main_text(page("")) == ""


@pytest.mark.parametrize(
    ("markup", "expected"),
    [
        ("<p>a<p>b<div>c</div>d</p>e", ["a", "b", "c", "d", "e"]),
        ("<UL><LI>a<LI>b <B>c</B></UL>", ["a", "b c"]),
        ("<p>a<!-- <p>x --> b<!-->c<?pi x?>", ["a bc"]),
        ("<p>a<script>if (1<2) write('</p><p>x')</SCRIPT >b<style>p{}</style>", ["ab"]),
        ("<p title='a > b' class=x>1 < 2 &amp;&nbsp;3&#33; &copy", ["1 < 2 & 3! ©"]),
        ("<p>a<svg><title>x</title><path d='M'/><text>y</text></svg>b<svg/>c", ["abc"]),
        ("<p>a<svg><g><p>b", ["a", "b"]),
        ("<div>a<select><option>x<option>y</select><template><p>z</p></template>b</div>", ["ab"]),
        ("<div><table><tr><td>a</div>b<td>c</table>d</div>", ["ab", "c", "d"]),
        ("<p>a <math><mi>x</mi><annotation>x^2</annotation></math><i class=katex-html>x2</i>.", ["a $x^2$."]),
        ("<pre><code class=line-numbers>1 + 2</code></pre>", ["1 + 2"]),
        ("<h2><a class=headerlink>a</a><a class=headerlink>¶</a></h2>", ["a"]),
        ("<table><tr><td class=gutter>a</table>", ["a"]),
        ("<h1>a</h2>b<br>c", ["a", "b", "c"]),
        ("<p>\u3000a\xa0 \r\n b\xadc", ["a bc"]),
        ("<p>a<a href='cut", ["a"]),
    ],
)
def test_html_scanner_reads_broken_markup_like_a_browser(markup, expected):
    assert blocks_of(markup) == expected
    assert blocks_of(str(HTMLTree.parse(markup))) == expected


def test_html_scanner_ignores_a_byte_order_mark():
    assert blocks_of("\ufeff<p>a") == ["a"]


def test_html_scanner_ends_a_link_closed_inside_a_block_at_its_closing_tag():
    assert scan("<a href=x><div>one</a> two</div>").blocks["link_bytes"].tolist() == [3]


@compiled
def call_word_groups(data, start, end, known_names):
    return word_groups(data, start, end, known_names)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("relatedPosts", {"related"}),
        ("mainNav", {"main", "navigation"}),
        ("ad", {"advert"}),
        ("shadow loading", set()),
        ("x--article__body", {"article", "body"}),
    ],
)
def test_words_in_html_class_names_map_to_their_feature_groups(text, expected):
    bits = call_word_groups(np.frombuffer(text.encode(), np.uint8), 0, len(text), names())
    assert {name for bit, name in enumerate(GROUPS) if bits >> bit & 1} == expected


def test_fast_extractor_models_match_the_current_number_of_features():
    assert read_forest((WEIGHTS / "2" / "trees.txt").read_text()).columns.max() == NUM_ALL_FEATURES - 1
    inputs = network_inputs(np.zeros((1, NUM_ALL_FEATURES), np.float32))
    assert len(read_network((WEIGHTS / "2" / "network.txt").read_text()).weights) == inputs.shape[1]


def test_fast_extractor_network_kernel_matches_numpy_matmul():
    network = read_network((WEIGHTS / "2" / "network.txt").read_text())
    features = describe_blocks(scan(around("")))
    expected = np.maximum(network_inputs(features) @ network.weights + network.biases, 0) @ network.output
    assert network_scores(network, features) == pytest.approx(expected, abs=1e-4)


def test_fast_extractor_finds_text_nested_in_20000_elements():
    assert FIRST in main_text("<div>" * 20_000 + f"<p>{FIRST}</p>")


@pytest.mark.not_quick
def test_fast_extractor_invents_no_characters_on_truncated_or_shuffled_markup():
    """With NUMBA_BOUNDSCHECK=1 this also checks every index."""
    whole = around(
        "<pre>a\n b</pre><table><tr><td>1<td>2<tr><td>3<td>4</table><svg/><!-- é --><script>1</script>"
    )
    parts = [
        *whole.replace("<", "\0<").replace(">", ">\0").split("\0"),
        *"<>&/='\"",
        "</",
        "<!--",
        "中",
        "\ud800",
    ]
    parts += ["<math>", "<annotation>", "</annotation>", "<code>", "<td class=lineno>", "Read these:"]
    parts += [
        "<sup>",
        "</sup>",
        "<sub>",
        "</code>",
        "<i hidden>",
        "</i>",
        "<ol>",
        "<td rowspan=2>",
        "</math>",
    ]
    parts += ["<script type=math/tex>", "<img class=tex alt=x>", "&nbsp;", "<br>", "<p style='left:-"]
    rng = random.Random(0)
    shuffled = ["".join(rng.choices(parts, k=rng.randrange(80))) for _ in range(1000)]
    for markup in [*(whole[:end] for end in range(len(whole))), *shuffled]:
        assert set(main_text(markup)) <= {*markup, *html.unescape(markup), *"\n -|\\?$`^_{}.0123456789"}
