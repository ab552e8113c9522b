"""Lookup tables for the ``fast`` extractor's kernels: kinds of tags, and groups of telltale words.

A *group* is a list of word fragments that hint at an element's role, such as "sidebar" or "comment". One
Aho-Corasick automaton finds the words of all groups in a class name, and reports each group as a bit. A
second one does the same for ``PHRASES`` in short texts.
"""

from collections import deque
from collections.abc import Iterable
from functools import cache
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

INLINE, BLOCK, VOID, RAW, SKIPPED, BOUNDARY, HEADING, CELL, ITEM = (1 << bit for bit in range(9))
"""Bit flags for the kinds of tags.

The content of a RAW element is not markup, and that of a SKIPPED one is not part of the page's text. End tags
inside a BOUNDARY do not close elements outside it (HTML Standard, 13.2.4.2, "in scope").
"""

_KINDS = (
    (
        BLOCK,
        "p div article section main blockquote pre ul ol dl tr tbody thead tfoot header footer nav aside",
    ),
    (BLOCK, "figure figcaption address center form fieldset legend details summary hgroup menu dialog"),
    (BLOCK | HEADING, "h1 h2 h3 h4 h5 h6"),
    (BLOCK | ITEM, "li dt dd"),
    (BLOCK | BOUNDARY | CELL, "td th"),
    (BLOCK | BOUNDARY, "table caption"),
    (BLOCK | VOID, "br hr"),
    (VOID, "img input meta link area base col embed param source track wbr html head body"),
    (RAW, "script style title textarea iframe noembed noframes"),
    (SKIPPED, "svg select datalist rt rp annotation-xml"),
    (SKIPPED | BOUNDARY, "template"),
    (INLINE, "a b strong i em small code span font time label button noscript math annotation"),
)
TAGS = ("", *(tag for _, tags in _KINDS for tag in tags.split()))
"""The known tags. The models use their indices, so a change requires retraining them."""

GROUPS = {
    "hidden": "hidden _hide_ invisible _sr_only screen_reader offscreen _noscript_ noprint no_print",
    "line_number": "lineno line_num linenum gutter blob_num headerlink",
    "code_line": "blob_code file_line",
    "drawn_formula": "katex_html",
    "content": "content _text inhalt conten tresc _txt",
    "main": "_main",
    "article": "article _post_ _entry _story artikel artykul hentry _blog_ _news_",
    "body": "article_body articlebody article_text articletext article_content entry_content post_content"
    " post_body story_body storybody story_text storytext body_text bodytext body_copy entry_body"
    " post_text markdown _prose rich_text richtext parser_output",
    "comment": "comment komment koment coment disqus _repl respond discuss _remark _feedback",
    "navigation": "_nav navi menu crumb _toc_ pagination pager _tabs_ toolbar _skip _prev _next",
    "footer": "foot _bottom colophon contentinfo",
    "side": "side widget _rail complementary secondary _right _left",
    "header": "header masthead _head_ banner _top",
    "related": "relat recommend _more popular _most trending outbrain taboola similar _also latest recent",
    "teaser": "teaser promo _card excerpt _feature _thumb preview carousel slider ticker",
    "social": "share sharing social facebook _follow addthis _like _print _tool",
    "embed": "twitter tweet instagram embed",
    "advert": "_ad_ _ads advert sponsor werbung reklam anzeige _dfp",
    "signup": "newsletter subscri signup sign_up login log_in sign_in register paywall _cta_ donat",
    "form": "_form_ _label_ _button _btn search _input _poll _vote rating _error",
    "overlay": "cookie consent gdpr modal popup overlay dialog tooltip dropdown privacy lightbox",
    "legal": "copyright disclaim legal rights_reserved _terms licen",
    "author": "author byline _bio autor profile writer _about _contact _address_",
    "meta": "_meta _date _time publish _posted _updated _info _source",
    "tags": "_tag_ _tags categor keyword _topic",
    "caption": "caption credit legend",
    "media": "_figure image _img photo picture gallery slide video player _media",
    "title": "title headline heading titel",
    "lead": "_lead _lede intro summary standfirst abstract subtitle _dek description",
    "quote": "quote",
    "code": "_pre_ _code highlight",
    "link": "_a_",
    "bold": "_b_ _strong_",
    "italic": "_i_ _em_ _small_",
    "list": "_li_ _list _dl_",
    "table": "_table_",
}
"""Words that hint at an element's role, in its tag, class, id, role or itemprop.

``_`` stands for a word boundary.
"""
ROLES = {
    "forum": "forum thread _topic _bbp_ phpbb postbit _ips_ _lia_ _board question _answer",
    "message": "message _msg _bb_wrapper _cooked postbody post_body post_text usertext commtext"
    " comment_content comment_body comment_text comment_copy reply_content",
    "signature": "signature _sig_ lastedit last_edit reaction",
    "user": "username user_name _creator _hnuser author_name",
    "member": "_user member avatar _rank _badge postprofile _poster _stats",
    "product": "product _pdp_ _plp_ collection",
    "price": "_price pricing _money",
    "review": "_review testimonial yotpo _jdgm _oke_",
    "filter": "filter facet _sort refine swatch variant _option",
    "cart": "_cart basket checkout drawer wishlist shipping announcement",
    "hero": "_hero jumbotron",
    "details": "_spec _detail overview _desc _rte_ wysiwyg _seo_ text_editor",
    "item": "_item _tile _result listing _grid",
    "panel": "accordi tabpanel _tab_ _tabs_ collaps spoiler _faq expand toggle read_more readmore _details_",
}
"""Further groups of keywords in class names, which the models use as features."""
PAGE_TYPES = {
    "shared_as_article": "og_type_content_article content_article_property",
    "article_page": "type_article type_news_article type_blog_posting type_reportage type_recipe"
    " org_article org_news_article org_blog_posting org_recipe _single_post_ _single_format _post_template",
    "thread_page": "type_discussion type_qapage org_discussion org_qapage content_discourse"
    " content_v_bulletin _phpbb _bbp_reply _ips_comment _postbit _message_cell viewtopic _forumposts",
    "product_page": "type_product org_product og_type_content_product template_product single_product",
    "list_page": "type_item_list type_collection template_collection content_product_group",
}
"""Words by which a page declares its type: in schema.org, Open Graph or its software's class names."""
_MARKUP = {
    "unseen": "_sr_only visually_hidden visuallyhidden screen_reader_text",
    "formula": "_latex_ _tex_ _math_ formula_inl formula_dsp _equation _ql_img",
    "formula_server": "latex_php codecogs mimetex mathtex quicklatex images_math_ render_math equation_tex",
    "drawn_by_mathjax": "math_jax_preview math_jax_element",
    "line": "_line_",
    "listing": "_fragment_ crayon _cm_content _ace_ monaco geshi",
    "preformatted": "",
    "numbered": "",
}
"""Groups that decide how text is written out. Those without words are set by attributes."""
_ALL_GROUPS = GROUPS | ROLES | PAGE_TYPES | _MARKUP
PHRASES = {
    "date": "_jan _feb _mar_ _march _apr _may_ _jun _jul _aug _sep _oct _nov _dec_ _decem _ago_ _am_ _pm_",
    "member": "_joined _posts_ _messages_ _member _location _reputation _likes_ _thanked _views_ _replies_"
    " _moderator _offline _badges _reaction _edited",
    "quoting": "_said_ _wrote_ originally_posted click_to_expand _quote_",
    "shopping": "_cart_ to_bag _checkout _shipping _returns_ _stock_ sold_out _wishlist _quick_ _compare_"
    " _price_ _delivery _sort_ _filter",
    "rating": "_reviews_ _review_ _stars_ _rated_ _rating _verified _helpful",
    "appeal": "learn_more read_more _view_ _see_all _shop_ get_started contact_us _click _download _try_"
    " _sign_ _log_in _join_ _book_ _explore",
    "notice": "cookie _browser javascript java_script _privacy _password _account_ _email _inbox _please_"
    " _error _loading _affiliate _commission",
    "others": "_related also_like _similar _recommended _recently _popular _trending more_from _latest"
    " may_also might_also _more_ _other_",
    "responses": "_comment _responses_ leave_a_ thoughts_on _komment _koment _coment",
    "questions": "_faq frequently_asked _answer _specifications _description _features _details _overview",
}
"""Groups of words that are searched in the text of a block, and not in class names."""

HASH_MASK = (1 << 55) - 1
"""Keeps a hash times 131 within 63 bits."""
NUM_TAG_SLOTS = 869
"""Size of the hash table of tags: the smallest one in which no two known tags collide."""
_EDGE = 0
_ALPHABET = 27


class Names(NamedTuple):
    """The lookup tables for tags and words, as arrays that the kernels can take."""

    keys: npt.NDArray[np.int64]
    """The ``name_key`` of each known tag, in the slot ``key % NUM_TAG_SLOTS``."""
    numbers: npt.NDArray[np.int64]
    """The index in ``TAGS`` of the tag in each slot."""
    kinds: npt.NDArray[np.int64]
    """The kind flags of each tag, by its index in ``TAGS``."""
    steps: npt.NDArray[np.uint16]
    """The word automaton's next state, by state and letter. Letter 0 is any other character."""
    groups: npt.NDArray[np.int64]
    """For each state of the automaton, the bits of the groups that have a word ending there."""


def tag_number(tag: str) -> int:
    """Index of a tag in ``TAGS``."""
    return TAGS.index(tag)


@cache
def names() -> Names:
    """Return the lookup tables for tags and class names, which are built once."""
    keys = np.array([name_key(tag.encode()) for tag in TAGS], np.int64)
    kinds = [INLINE, *(kind for kind, tags in _KINDS for _ in tags.split())]
    numbers = np.zeros(NUM_TAG_SLOTS, np.int64)
    numbers[keys % NUM_TAG_SLOTS] = range(len(keys))
    assert np.count_nonzero(numbers[1:]) == len(keys) - 1, "two tags have the same slot"
    return Names(keys[numbers], numbers, np.array(kinds, np.int64), *_automaton(_ALL_GROUPS.values()))


@cache
def phrase_names() -> Names:
    """Return the lookup tables with ``PHRASES`` in place of the groups of class names."""
    steps, groups = _automaton(PHRASES.values())
    return names()._replace(steps=steps, groups=groups)


def group_bits(*groups: str) -> int:
    """Return the combined bit flags of the named keyword groups, such as ``"link"`` or ``"forum"``."""
    return sum(1 << list(_ALL_GROUPS).index(name) for name in groups)


def name_key(name: bytes) -> int:
    """Hash of the name of a tag or attribute, as ``markup.read_name`` computes it."""
    key = 0
    for byte in name:
        key = (key * 131 + (byte | 0x20)) & HASH_MASK
    return key


def _automaton(lists: Iterable[str]) -> tuple[npt.NDArray[np.uint16], npt.NDArray[np.int64]]:
    """Build an automaton that finds the words of all lists at once (Aho & Corasick 1975).

    Returns the transition table, and for each state the bits of the lists that have a word ending there.
    """
    # Build a trie of all words.
    steps = [[0] * _ALPHABET]
    groups = [0]
    for bit, word in ((bit, word) for bit, words in enumerate(lists) for word in words.split()):
        state = 0
        for letter in (_EDGE if character == "_" else ord(character) - 96 for character in word):
            if not steps[state][letter]:
                steps[state][letter] = len(steps)
                steps.append([0] * _ALPHABET)
                groups.append(0)
            state = steps[state][letter]
        groups[state] |= 1 << bit
    # Fill in the missing transitions breadth first, from the longest suffix of each state.
    queue = deque((state, 0) for state in steps[0] if state)
    while queue:
        state, suffix = queue.popleft()
        groups[state] |= groups[suffix]
        queue += [(child, other) for child, other in zip(steps[state], steps[suffix], strict=True) if child]
        steps[state] = [child or other for child, other in zip(steps[state], steps[suffix], strict=True)]
    for state in {row[_EDGE] for row in steps}:  # a run of non-letters counts as one word boundary
        steps[state][_EDGE] = state
    return np.array(steps, np.uint16), np.array(groups, np.int64)
