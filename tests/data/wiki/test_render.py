"""Tests of rendering wikitext as plain text.

The expected texts have the words that MediaWiki shows, formatted as the extractor formats them.
"""

import pytest

from tokenmill.data.document import Document
from tokenmill.data.text.prose import prose_of
from tokenmill.data.wiki.render import render_page
from tokenmill.data.wiki.site import WikiSite

ENGLISH = WikiSite(language="en")
MARKUP = {
    "'''Ash''' is a ''[[tree|plant]]'' of [[Europe]]an woods.": "Ash is a plant of European woods.",
    "''Hamlet'''s end, l''''eau'''": "Hamlet's end, l'eau",
    "One\nparagraph.\n\nAnother<br />line<br>more.": "One paragraph.\nAnother\nline\nmore.",
    "A<ref name=a>{{cite|x}} }} |</ref> b<ref name=a/> c<!-- {{ --> d.<REF>x</REF>": "A b c d.",
    "[[File:a.png|thumb|An [[ash]]]] Text.[[Category:Trees]]\n[[de:Esche]]": "Text.",
    "[[:Category:Trees]], [[Alien: Romulus]], [[wikt:ash|ash]]": "Category:Trees, Alien: Romulus, ash",
    "[http://a.test The site][http://b.test] at http://c.test": "The site at http://c.test",
    "5&nbsp;km &amp; &lt;b&gt; &#39;&#39;x <nowiki>''[[y]]''</nowiki>&#16;": "5 km & <b> ''x ''[[y]]''",
    "10<sup>6</sup> t of CO<sub>2</sub>, x<sub>i</sub>": "10^6 t of CO2, x_i",
    "List<T> of <span style='display:none'>007</span><small>it": "List<T> of it",
    "* a\n** b\n*# c\n*# d\n# e\n#: note\n# f\n\n# g": "- a\n  - b\n  1. c\n  2. d\n1. e\nnote\n2. f\n1. g",
    "<ol>\n<li>a\n<li>b<ul><li>c</li></ul></li></ol>": "1. a\n2. b\n   - c",
    "; Term : meaning\n: indented": "Term: meaning\nindented",
    "__NOTOC__\n__KEIN_INHALTSVERZEICHNIS__\nUse __FILE__.{{DEFAULTSORT:Ash}}": "Use __FILE__.",
    "<poem>\nOne,\n two.\n</poem>": "One,\ntwo.",
    "So <math>a^{{2}} <\n b|c</math>:\n:<math>5% \\ </math>.": "So $a^{{2}} < b|c$:\n$$5\\%.$$",
    'So <math display="block">x</math> and <chem>H2O</chem>.': "So\n$$x$$\nand $\\ce{H2O}$.",
    "<syntaxhighlight lang=c>\nif (a) {{\n  b('');\n</syntaxhighlight>": "```\nif (a) {{\n  b('');\n```",
    "Run:\n x = '''1'''\n   y\nor <code>f(<nowiki>''</nowiki>)</code>.": (
        "Run:\n```\nx = 1\n  y\n```\nor `f('')`."
    ),
    "A\n== Life ==\n=== Youth ===\nB\n== Images ==\n<gallery>\na.png\n</gallery>": "A\nLife\nYouth\nB",
    "A\n== See also ==\n* [[B]]\n=== More ===\n* C\n== Legacy ==\nD": "A\nLegacy\nD",
    "== Sources ==\n" + "It rises here. " * 30: "Sources\n" + " ".join(["It rises here."] * 30),
}
TEMPLATES = {
    "{{convert|1200|km|mi}}": "1,200 kilometres",
    "{{convert|1|m|ft|sp=us}}": "1 meter",
    "{{Convert|5|to|10|ft|m|adj=on}}": "5-to-10-foot",
    "{{convert|6|ft|2|in|cm}}": "6 feet 2 inches",
    "{{convert|-3|-|4|C|F|1}}": "-3–4 °C",
    "{{convert|2|e6acre|0}}": "2 million acres",
    "{{cvt|3|km2}}": "3 km^2",
    "{{val|1.5|0.2|e=-3|u=m|up=s}}": "(1.5±0.2)×10^{-3} m/s",
    "{{frac|2|1|4}} {{sfrac|n+1|2}} {{frac|3}}": "2 1/4 (n+1)/2 1/3",
    "{{math|''E'' {{=}} ''mc''<sup>2</sup>}}, {{mvar|x}}, {{math|1={{!}}a{{!}} = 1}}": "E = mc^2, x, |a| = 1",
    "3{{frac|1|2}} or {{frac|1|2}} or ''4''{{frac|3}}": "3 1/2 or 1/2 or 4 1/3",
    "{{convert|1+1/2|in|mm}}": "1 1/2 inches",
    "{{death year and age|2000|1950}}, {{circa|1550|1560}}, {{reign|5|9}}": "2000, c. 1550–1560, r. 5–9",
    "{{ill|ney|tr}}, {{ill|de|Aa}}, {{sclass|Iowa|ship}} at {{stn|Bank}}": "ney, Aa, Iowa-class ship at Bank",
    "So {{tmath|\\frac{a}{b} }}": "So $\\frac{a}{b}$",
    "''{{lang|fr|''eau''}}'' {{nowrap|a b}} {{lang-ru|вода|voda}}": "eau a b вода, voda",
    "{{nihongo|Tea|茶|cha}} {{IPAc-en|US|t|iː}}": "Tea (茶, cha) /tiː/",
    "{{birth date|1879|03|14|mf=y}}; {{Template:Start_date|2001|5}}": "March 14, 1879; May 2001",
    "{{as of|2015|6|lc=y}} {{circa|1500}} {{formatnum:12}}": "as of June 2015 c. 1500 12",
    "{{chem|SO|4|2-}} {{coord|51|30|N|0|7|W|type:city}}": "SO4^{2-} 51°30′N 0°7′W",
    "''Ash''{{'s}} {{ill|Aa|de}}{{snd}}{{code|a[[0]]}}": "Ash's Aa – `a[[0]]`",
    "Ash ({{sfn|A}}) is{{citation needed}} tall {{efn|Very.}}.": "Ash is tall.",
}
TABLES = {
    '{| class="wikitable"\n|+ Boats\n! Year !! colspan=2 | Kind\n|-\n| rowspan="2" | 1990 || a || [[x|b]]\n'
    "|-\n| <math>|c|</math>\n| style='color:red' | d<br>e\n|}": (
        "Boats\n| Year | Kind |  |\n|---|---|---|\n| 1990 | a | b |\n| 1990 | $\\|c\\|$ | d e |"
    ),
    ":{|\n| {{FRA}} || colspan=2 {{yes}} || 1\n|-\n| a || b || c || d\n{{end}}\nAfter.": (
        "| FRA | Yes |  | 1 |\n| a | b | c | d |\nAfter."
    ),
    "{{header}}\n|-\n| a || b\n|-\n| c || d\n|}\n{|\n| e || f\n|-\n| g || h": (
        "| a | b |\n| c | d |\n\n| e | f |\n| g | h |"
    ),
    "<table><tr><th>a<th>b</tr><tr><td>c</td><td>d</td></tr></table>": "| a | b |\n|---|---|\n| c | d |",
    "{|\n| Left\n|\n{|\n| a || b\n|-\n| c || d\n|}\n|}": "Left\n| a | b |\n| c | d |",
    '{| class="navbox"\n| a || b\n|-\n| c || d\n|}': "",
    "{|\n| colspan=99999 rowspan=99999 | a || b\n|-\n| c || d\n|}": "a\nb\nc\nd",
}


@pytest.mark.parametrize(("wikitext", "expected"), (MARKUP | TEMPLATES | TABLES).items())
def test_english_wikitext_renders_to_the_expected_plain_text(wikitext: str, expected: str) -> None:
    article = render_page(wikitext, ENGLISH)
    assert (article.text, article.lost_inline) == (expected, [])


def test_convert_template_showing_only_the_converted_number_is_reported_as_lost() -> None:
    article = render_page("It is 5 km or {{convert|5|km|disp=number}} miles.", ENGLISH)
    assert (article.text, article.lost_inline) == ("", ["convert"])


@pytest.mark.parametrize(
    ("wikitext", "expected"),
    [
        ("Le 2{{e}} et le {{1er}} du {{XIXe siècle}}", "Le 2e et le 1er du XIXe siècle"),
        ("{{s|XX}}, {{s-|I|er}}", "XXe siècle, Ier siècle"),
        ("du {{sp|XIII|e|au|XIX|e|s}}", "du XIIIe au XIXe siècles"),
        ("{{unité|5|km|2}}, {{nombre|12|à=15|habitants}}", "5 km^2, 12 à 15 habitants"),
        ("{{Lien|langue=en|trad=Ash|fr=Frêne}}<ref>a</ref>{{,}}<ref>b</ref> {{no|3}}", "Frêne n° 3"),
    ],
)
def test_french_wiki_templates_are_rendered_with_their_french_meaning(wikitext: str, expected: str) -> None:
    article = render_page(wikitext, WikiSite(language="fr"))
    assert (article.text, article.lost_inline) == (expected, [])


@pytest.mark.parametrize(
    ("language", "wikitext", "expected", "num_left_out"),
    [
        ("fr", "Il fait beau. Il fait {{tmp|14}}, env. Dix fois. Il pleut.", "Il fait beau. Il pleut.", 1),
        ("fr", "Il dit : « Venez. Voici {{x}}. Partez. » Il pleut.", "Il pleut.", 1),
        ("fr", "Il fait\n{{tmp|14}}\nen hiver. Il pleut.\n{{Palette}}", "Il pleut.", 1),
        ("fr", "Elle {{refnec|ne gèle jamais}} ici{{refnec}}.", "Elle ne gèle jamais ici.", 0),
        ("fr", "{{date|23|août|2015|en sport}}, {{date|1|4|1452}}", "23 août 2015, 1er avril 1452", 0),
        ("fr", "{{date||4|1452}}, {{date|2 Mai}}, {{date|1999}}", "avril 1452, 2 mai, 1999", 0),
        ("fr", "Le mot {{langue|el|ἄση|trans=asē}} est grec.", "", 1),
        ("de", "Am 3. Mai kam z. B. Dr. Ott, engl. {{x}} genannt. Er blieb.", "Er blieb.", 1),
        ("de", "Es sprach Prof. Meier von {{x}}. Er blieb.", "Er blieb.", 1),
        ("de", "Von {{laS|aqua}}.<ref>a</ref> Es fließt.", "Es fließt.", 1),
        ("ja", "{{読み仮名|地理}}は「学。問」だ。古い。{{要出典|広い}}。深い。", "古い。深い。", 2),
        ("en", "It is {{LC:TALL}}. It has {{cn|many}} leaves. It grows{{cn|date=May}}.", "It grows.", 2),
        ("en", "== Of {{x}} ==\n# a {{x}}\n# b\n c = {{x}}", "1. b", 3),
        (
            "en",
            "{|\n| a || {{x}} {{y}} m\n|-\n| c || d\n|-\n| e || f\n|}",
            "| a |  |\n| c | d |\n| e | f |",
            1,
        ),
    ],
)
def test_wiki_sentence_with_an_unrenderable_template_is_dropped_whole_and_counted(
    language: str, wikitext: str, expected: str, num_left_out: int
) -> None:
    article = render_page(wikitext, WikiSite(language=language))
    assert (article.text, article.num_left_out) == (expected, num_left_out)
    assert bool(article.lost_inline) == bool(num_left_out)


def test_rendered_article_lists_shortened_templates_and_dropped_navigation_templates() -> None:
    article = render_page("{{main|Ash}}\nIt is {{convert|5|m|ft}} tall.", ENGLISH)
    assert (article.shortened, article.lost_blocks) == (["convert"], ["main"])


def test_wiktionary_heading_template_is_not_rendered_as_a_french_century() -> None:
    assert render_page("Un {{S|nom|fr}}", WikiSite(language="fr")).lost_inline == ["s"]


def test_rendered_article_lists_lost_inline_templates_and_lost_blocks() -> None:
    article = render_page(
        "{{Infobox tree\n| a = {{odd}}\n}}\nIt costs {{Inflation|US|5}} or {{lang|x=1}} now.\n"
        "<score>c</score>\n{|\n| a || {{Medal}} b\n|-\n| c || d\n|}\n== References ==\n* x {{unseen}}",
        ENGLISH,
    )
    assert article.lost_inline == ["inflation", "lang", "medal"]
    assert article.lost_blocks == ["<score>", "infobox tree"]


@pytest.mark.parametrize(
    ("site", "wikitext", "expected"),
    [
        (
            WikiSite(language="de", namespaces={"datei": 6, "kategorie": 14}),
            "[[Datei:a|mini|x]][[Bild:b.JPG|x]]Ash.[[kategorie:B]]\n{{SORTIERUNG:a}}\n== Weblinks ==\n* a",
            "Ash.",
        ),
        (WikiSite(language="uk"), "Ясен[[Категория:Дерева]]", "Ясен"),  # the name in its fallback language
        (ENGLISH, "[[Kategorie:B]] -{a}-", "Kategorie:B -{a}-"),
        (WikiSite(language="zh"), "-{zh-hans:软件;zh-hant:軟體}-和-{树}-[[分類:树]]", "软件和树"),
    ],
)
def test_wikitext_in_other_languages_renders_to_the_expected_plain_text(
    site: WikiSite, wikitext: str, expected: str
) -> None:
    article = render_page(wikitext, site)
    assert (article.text, article.lost_inline) == (expected, [])


def test_filters_recognise_code_tables_and_formulas_in_rendered_wikitext() -> None:
    wikitext = "So <math>x^2</math>.\n<pre>a = 1</pre>\n{|\n! a !! b\n|-\n| c || d\n|}"
    document = Document("a", render_page(wikitext, ENGLISH).text)
    assert set(prose_of(document).kinds) == {"code", "tables", "formulas"}
