"""Drop an article's appendices, such as "References" and "See also", and the headings of empty sections.

``layout`` (for wikitext) and ``rendered`` (for HTML) both apply this to the finished lines of a page.
"""

from collections.abc import Sequence
from typing import Literal, NamedTuple

LineKind = Literal["heading", "paragraph", "item", "block"]
_APPENDICES = {
    "en": "see also|references|notes|footnotes|citations|sources|external links|external link|"
    "further reading|bibliography|works cited|notes and references|references and notes",
    "de": "siehe auch|literatur|weblinks|einzelnachweise|anmerkungen|quellen|belege|fußnoten",
    "fr": "voir aussi|notes et références|références|liens externes|lien externe|articles connexes|"
    "bibliographie|annexes",
    "es": "véase también|referencias|enlaces externos|bibliografía|notas",
    "pt": "ver também|referências|ligações externas|bibliografia",
    "it": "voci correlate|collegamenti esterni|altri progetti|note",
    "nl": "zie ook|externe links|externe link|referenties|bronnen|literatuur",
    "sv": "se även|referenser|externa länkar|källor|noter",
    "pl": "zobacz też|przypisy|linki zewnętrzne",
    "cs": "odkazy|reference|externí odkazy|související články",
    "tr": "ayrıca bakınız|kaynakça|dış bağlantılar",
    "id": "lihat pula|referensi|pranala luar",
    "vi": "xem thêm|tham khảo|liên kết ngoài|chú thích",
    "ru": "см. также|примечания|литература|ссылки|источники",
    "uk": "див. також|примітки|література|посилання|джерела",
    "bg": "вижте също|външни препратки|източници|бележки",
    "ar": "انظر أيضا|انظر أيضًا|مراجع|المراجع|وصلات خارجية|روابط خارجية",
    "fa": "منابع|پیوند به بیرون|پانویس",
    "zh": "参见|參見|参考文献|參考文獻|参考资料|參考資料|外部链接|外部連結|注释|註釋|相关条目|相關條目",
    "ja": "関連項目|脚注|外部リンク|出典|注釈",
    "ko": "같이 보기|각주|외부 링크|참고 문헌",
}
"""For each language, the lower-case headings of sections that hold only references and links."""
_APPENDIX_HEADINGS = frozenset("|".join(_APPENDICES.values()).split("|"))
_MIN_PROSE_CHARACTERS = 300
"""A section with a paragraph this long is kept, whatever its heading.

It may really be about the sources of a river, or the notes of a scale.
"""


class ArticleLine(NamedTuple):
    """One finished line of an article, or a whole table or code listing."""

    text: str
    kind: LineKind
    lost: Sequence[str] = ()
    """The names of the templates and tags in this line that could not be written."""
    level: int = 0
    """The level of a heading, or 0 for other lines."""
    num_left_out: int = 0
    """Number of sentences that were left out of this line, because they had a lost template or tag."""


def drop_appendices(lines: Sequence[ArticleLine]) -> list[ArticleLine]:
    """Return the lines without the sections of references and links, and without empty sections."""
    kept: list[ArticleLine] = []
    open_sections: list[int] = []  # the indexes of their headings in `kept`
    # The added heading of level 0 closes all sections that are still open.
    for line in [*lines, ArticleLine("", "heading")]:
        while line.kind == "heading" and open_sections and kept[open_sections[-1]].level >= line.level:
            start = open_sections.pop()
            kept[start:] = _filter_section(kept[start], kept[start + 1 :])
        if line.kind == "heading":
            open_sections.append(len(kept))
        kept.append(line)
    return kept


def _filter_section(heading: ArticleLine, body: list[ArticleLine]) -> list[ArticleLine]:
    """Return the lines of a section that are kept."""
    has_prose = any(line.kind == "paragraph" and len(line.text) >= _MIN_PROSE_CHARACTERS for line in body)
    if heading.text.lower() in _APPENDIX_HEADINGS and not has_prose:
        return []
    if any(line.text for line in body):
        return [heading, *body]
    # The section has no text. Drop its heading, but keep the count of the sentences left out of it.
    return [heading._replace(text=""), *body] if heading.num_left_out else body
