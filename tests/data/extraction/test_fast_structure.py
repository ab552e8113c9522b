"""Code, tables, lists, formulas and hidden text in the extractor ``fast``."""

import hashlib
import io

import numpy as np
import pytest
from fast_pages import FIRST, SECOND, THIRD, around, blocks_of, page
from markdown_it import MarkdownIt
from resiliparse.parse.html import HTMLTree

from tokenmill.data.extraction.fast.layout import write_text
from tokenmill.data.extraction.fast.scan import scan
from tokenmill.data.extraction.fast.text import WEIGHTS, main_text

EXTRA = "The engineers who built the bridge had warned the council of such cracks many years ago."


def written(markup):
    """Return the text if every block is kept."""
    scanned = scan(markup)
    ones = np.ones(len(scanned.blocks), np.float32)
    return write_text(scanned, ones > 0, ones, tables=True)


def rendered(text):
    return MarkdownIt().enable("table").render(text)


@pytest.mark.parametrize(
    "tag",
    [
        "span hidden",
        "span style='color: red; DISPLAY : None !important'",
        "span style='visibility:hidden'",
        "span style='position:absolute;left:-9999px'",
        "span class=sr-only",
        "span class=u-visually-hidden",
        "span class=hidden",
        "noscript",
    ],
)
def test_fast_extractor_drops_hidden_text(tag):
    end = f"</{tag.split()[0]}>"
    assert blocks_of(f"<p>a <{tag}>x <b>y</b>{end} b") == ["a b"]
    assert main_text(around(f"<{tag}><p>{EXTRA}</p>{end}")) == f"{FIRST}\n{SECOND}\n{THIRD}"


@pytest.mark.parametrize(
    "attribute",
    [
        "aria-hidden=true",
        "class=field--label-visually_hidden",
        "class='sr-only md:not-sr-only'",
        "class='hidden md:inline'",
        "style='overflow:hidden'",
        "hidden=until-found",
    ],
)
def test_fast_extractor_keeps_text_whose_attributes_only_look_hidden(attribute):
    assert blocks_of(f"<p>a <span {attribute}>x</span> b") == ["a x b"]


@pytest.mark.parametrize("tag", ["noscript", "div style='display:none'", "div hidden id='S:0'"])
def test_fast_extractor_keeps_the_main_text_if_all_of_it_is_hidden(tag):
    body = f"<{tag}><p>{FIRST}</p><p>{SECOND}</p><p>{THIRD}</p></{tag.split()[0]}>"
    assert main_text(page(body)) == f"{FIRST}\n{SECOND}\n{THIRD}"


@pytest.mark.parametrize(
    ("markup", "expected"),
    [
        ("10<sup>6</sup> and 10<sup>&minus;3</sup>m", "10^6 and 10^{−3}m"),
        ("2<sup>2<sup>n</sup></sup>, x<sub>i+1</sub>, log<sub>2</sub>8", "2^{2^n}, x_{i+1}, log_{2}8"),
        ("H<sub>2</sub>O on the 4<sup>th</sup> for $19<sup>99</sup>", "H2O on the 4th for $19.99"),
        ("World War I<sup>[4]</sup> in <a class=mark>1984</a><a class=mark>#</a>", "World War I in 1984"),
        ("so <img class=latex alt='f(x) - sqrt(x)'>", "so $f(x) - sqrt(x)$"),
        ("3<sup>1</sup>&frasl;<sub>2</sub> cups", "3 1/2 cups"),
        ("1887<sup><a href=#n>4</a></sup>, 5<a href=#n><sup>6</sup></a> or 7<sup>[8]</sup>", "1887, 5 or 7"),
        ("use <code>row[0]</code> or <code>a`b</code><code></code>", "use `row[0]` or `` a`b ``"),
        ("a <i class=MathJax_Preview>x</i><script type='math/tex'>x<y</script>", "a $x<y$"),
        (
            "<script type='math/tex; mode=display'>% <![CDATA[\na &= b % so\n+ c %]]></script>",
            "$$a &= b + c$$",
        ),
        ("a <img class=latex alt='x &gt; 1'> <img src='//s.test/latex.php?x' alt=y>", "a $x > 1$ $y$"),
        (
            r"<img alt='\frac{1}{2}'><img alt='C:\Users\me'><img class=math alt='Pupils at work'>",
            r"$\frac{1}{2}$",
        ),
        (r"a <i hidden><math alttext=x><mi>x</mi></math></i><img alt='{\displaystyle x}'>", "a $x$"),
        (
            "<math><msqrt><msub><mi>x</mi><mn>1</mn></msub><mo>+</mo><mn>2</mn></msqrt></math>",
            r"$\sqrt{x_{1}+2}$",
        ),
        ("<m:math display=block><m:mfenced><m:mi>a</m:mi><m:mi>b</m:mi></m:mfenced></m:math>", "$$(a,b)$$"),
        ("a<script><!--\nwrite('<script>x</script>'); y //--></script>b", "ab"),
        ("3<i class=sr-only>+</i>1<i class=sr-only>/</i>2", "3+1/2"),
        (
            "e<sup>st</sup> a<sup>[l]</sup> b<sup>by <a href=x>Reuters</a></sup>",
            "e^{st} a^{[l]} b by Reuters",
        ),
        (r"<i class=MathJax_Preview>\(x\)</i>", r"\(x\)"),
        ("<img src=/images/math-1.jpg alt='A tutor'><img class=latex alt=ABCD>", "$ABCD$"),
        ("<math><mi>a</mi><mo>&lt;<!-- < --></mo><mi>b</mi></math>", "$a<b$"),
        ("a <span class=mwe-math-mathml hidden><math alttext=x></math></span><img class=tex alt=x>", "a $x$"),
        ("a <span class=mwe-math-mathml hidden><math alttext=x></math></span>", "a $x$"),
        ("a<script><!-- x </script>b<script><!-- --><script></script>c", "abc"),
        ("a<script>write('<script>x</script>b", "ab"),
    ],
)
def test_fast_extractor_renders_exponents_subscripts_and_formulas(markup, expected):
    assert blocks_of(f"<p>{markup}") == [expected]
    assert blocks_of(str(HTMLTree.parse(f"<p>{markup}"))) == [expected]


def test_fast_extractor_keeps_a_display_formula_on_its_own_line():
    assert f"{SECOND}\n$$x^2$$\n" in main_text(
        around("<div><script type='math/tex; mode=display'>x^2</script></div>")
    )


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "rows",
    [
        "<tr><td rowspan=2>a<td>b<td>c<tr><td>d<td>e",
        "<tr><td>a<td rowspan=3>b<td rowspan=2>c<tr><td>d<tr><td>e<td>f",
        "<tr><td colspan=2>wide<td>b<tr><td>c<td><div><p>d</div><td>e",
        "<tr><td colspan=2 rowspan=2>wide<td>b<tr><td>c<tr><td>d<td style='display:none'>x<td>e<td>f",
    ],
)
def test_fast_extractor_places_table_cells_in_the_same_columns_as_pandas(rows):
    pandas = pytest.importorskip("pandas")
    table = f"<table><tr><th>A<th>B<th>C{rows}</table>"
    [ours], [theirs] = (pandas.read_html(io.StringIO(each)) for each in (rendered(written(table)), table))
    assert ours.fillna("wide").to_dict() == theirs.to_dict()


def test_table_row_and_column_spans_do_not_blow_up_the_extracted_text():
    table = f"<table><tr>{f'<td rowspan=0 colspan=2>{EXTRA}' * 20}{'<tr><td>a<td>b' * 2000}</table>"
    assert len(written(table)) < 10 * len(table)


@pytest.mark.parametrize(
    ("markup", "expected"),
    [
        ("<ol start=9><li><p>a<ul><li>b<ol><li>c</ol></ul><li>d</ol>", "9. a\n   - b\n     1. c\n10. d"),
        ("<ol reversed><li>a<li>b</ol><ol><li>c<li value=7>d<li>e</ol>", "2. a\n1. b\n1. c\n7. d\n8. e"),
        ("<ol type=a><li>x<li>y</ol><ol type=I start=4><li>z</ol>", "a. x\nb. y\nIV. z"),
        ("<ul><li>a</li><ul><li>b</ul><li>c<br>d</ul>", "- a\n  - b\n- c\nd"),
    ],
)
def test_fast_extractor_keeps_list_numbers_and_nesting(markup, expected):
    assert written(markup) == expected


@pytest.mark.parametrize(
    "form",
    [
        "<pre>\n{}\n  {}\n{}\n</pre>",
        "<div style='white-space: pre'>{}\n  {}\n{}</div>",
        "<div class=code><div class=line>{}</div> <div class=line>&nbsp;&nbsp;{}</div>"
        "<div class=line>{}</div></div>",
        "<table><tr><td class=blob-code>{}<tr><td class=blob-code>  {}<tr><td class=blob-code>{}</table>",
        "<p>{}<br>&nbsp;&nbsp;{}<br>\n{}</p>",
    ],
)
def test_extracted_code_block_parses_as_markdown_with_its_original_content(form):
    lines = "if (a[0]) {", "print('```');", "}"
    tokens = MarkdownIt().parse(main_text(around(form.format(*lines))))
    assert [each.content for each in tokens if each.type == "fence"] == ["{}\n  {}\n{}\n".format(*lines)]


@pytest.mark.parametrize(
    ("form", "line"),
    [
        (
            "<table><tr><td class=code><div>{}</div></table>",
            "<div class='line number1'><code>{}</code></div>",
        ),
        ("<table>{}</table>", "<tr><td class=blob-num><td class=blob-code>{}"),
        ("<pre>{}</pre>", "<span class=ln>7</span>{}\n"),
    ],
)
def test_extracted_code_listing_keeps_blank_lines_and_exponents(form, line):
    markup = form.format("".join(map(line.format, ["a = 10<sup>5</sup>", "", "&nbsp;b"])))
    assert written(markup) == "```\na = 10^5\n\n b\n```"


def test_code_in_a_list_keeps_its_item_number_and_backticks_in_prose_are_escaped():
    assert written("<p>```<ol><li><pre>a</pre><li>b</ol>") == "\\```\n1.\n```\na\n```\n2. b"


def test_fast_extractor_drops_a_quoted_post_and_its_attribution():
    assert written(f"<p>{FIRST}<p>Ann said:<blockquote>{FIRST}</blockquote>{SECOND}") == f"{FIRST}\n{SECOND}"


@pytest.mark.parametrize(
    "form", ["{}", "<ol start='{}'><li>a", "<math><mi>{}</math>", "<img class=tex alt='{}'>"]
)
def test_fast_extractor_survives_a_character_reference_with_thousands_of_digits(form):
    assert written(form.format(f"&#{'1' * 5000};"))


def test_prose_in_a_pre_element_is_not_fenced_as_code():
    letter = "\n".join([FIRST, SECOND, THIRD] * 2)
    assert written(f"<pre>{letter}</pre>") == letter


def test_fast_extractor_weights_match_the_checksum_of_their_version():
    paths = sorted((WEIGHTS / "2").iterdir())
    lines = [line for path in paths for line in path.read_bytes().splitlines() if not line.startswith(b"#")]
    assert hashlib.sha256(b"".join(lines)).hexdigest()[:16] == "0199d70c9357aeb1"


def test_fast_extractor_keeps_a_label_that_precedes_an_empty_paragraph():
    assert written("<p>Ingredients:<p>&#8203;<p>Salt") == "Ingredients:\nSalt"
