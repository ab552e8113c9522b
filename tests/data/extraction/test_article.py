import pytest

from tokenmill.data.extraction.article import article, length_of

ENGLISH = [
    "The old bridge over the river was closed on Monday, after engineers found cracks in two of its piers.",
    "Repairs will take until the autumn, the council said, and cost about four million pounds in all.",
    "Until then, drivers are asked to use the bridge at Millford, eleven miles further down the river.",
]
CHINESE = [
    "北京市政府星期一宣布，因为工程师发现两座桥墩有裂缝，老桥已经关闭，修理工作将持续到秋天。",
    "市政府表示，修理工作将持续到秋天，费用总共约为四百万元，由市里和省里共同承担。",
    "在此之前，请司机使用下游十一公里处的大桥，公共汽车也将改道行驶，请市民注意。",
]
NOISE = "Subscribe to our newsletter, follow us, and never miss a story from your region again, please."


def page(paragraphs: list[str], before: str = "", after: str = "") -> str:
    body = "".join(f"<p>{text}</p>" for text in paragraphs)
    return f"<html><body>{before}<div class='article'><h1>Title</h1>{body}</div>{after}</body></html>"


@pytest.mark.parametrize("paragraphs", [ENGLISH, CHINESE])
@pytest.mark.parametrize(
    "noise",
    [
        "<nav><a href='/'>Home page of this site</a> <a href='/a'>Another page of this site</a></nav>",
        f"<div class='comments'><p>{NOISE}</p></div>",
        f"<div style='display: none'><p>{NOISE}</p></div>",
        f"<div hidden><p>{NOISE}</p></div>",
        f"<footer><p>{NOISE}</p></footer>",
        f"<script>var a = '{NOISE}, {NOISE}, {NOISE}';</script>",
        f"<ul>{''.join(f'<li><a href=/{n}>{NOISE}</a></li>' for n in range(30))}</ul>",
    ],
)
def test_the_article_without_what_is_around_it(paragraphs: list[str], noise: str) -> None:
    text = "\n".join(["Title", *paragraphs])
    assert article(page(paragraphs, noise)) == text
    assert article(page(paragraphs, "", noise)) == text


def test_links_in_paragraphs_stay_and_lists_of_links_inside_go() -> None:
    linked = [text.replace("bridge", "<a href='/b'>bridge</a>") for text in ENGLISH]
    related = "<ul><li><a href='/x'>A story that is related to this one</a></li></ul>"
    assert article(page([linked[0], linked[1] + related, linked[2]])) == "\n".join(["Title", *ENGLISH])


def test_an_item_that_is_a_link_stays_in_a_list_of_the_text() -> None:
    items = (
        "<li>a warm coat</li><li>old shoes that close well</li><li><a href='/w'>a bottle of water</a></li>"
    )
    lead = "For the walk over the old bridge you need the things of this list:"
    text = article(page([ENGLISH[0], f"{lead}<ul>{items}</ul>", ENGLISH[2]]))
    assert text.split("\n")[3:6] == ["a warm coat", "old shoes that close well", "a bottle of water"]


def test_an_article_in_many_containers_is_whole() -> None:
    parts = [text * 3 for text in ENGLISH * 4]
    body = "".join(f"<section><div><p>{text}</p></div></section>" for text in parts)
    assert article(f"<html><body><main>{body}</main></body></html>").split("\n") == parts


def test_most_of_a_page_is_kept_whatever_it_is_called() -> None:
    body = "".join(f"<p>{text}</p>" for text in ENGLISH)
    assert article(f"<html><body><div class='sidebar-widget'>{body}</div></body></html>") == "\n".join(
        ENGLISH
    )


def test_breaks_and_tails_make_lines() -> None:
    html = f"<div><b>{ENGLISH[0]}</b><br>{ENGLISH[1]}<br><br>{ENGLISH[2]}</div>"
    assert article(html).split("\n") == ENGLISH


@pytest.mark.parametrize(
    "html", ["", " ", "<html></html>", "<p>Short.</p>", "<!-- only -->", "\ufffd", "<frameset>"]
)
def test_pages_without_an_article(html: str) -> None:
    assert article(html) == ""


def test_deep_and_wide_pages() -> None:
    article(f"<html><body>{'<div>' * 3000}<p>{ENGLISH[0]}</p>")
    assert len(article(page(ENGLISH * 500)).split("\n")) == 3 * 500 + 1


def test_length_is_comparable_between_scripts() -> None:
    assert length_of("bridge") == 6
    assert length_of("桥é") == 3.5
