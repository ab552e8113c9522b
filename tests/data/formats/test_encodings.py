import pytest

from tokenmill.data.text.encodings import decode_html, recode_html


@pytest.mark.parametrize(
    ("payload", "charset", "text", "encoding"),
    [
        ("Zoë".encode(), "latin-1", "Zoë", "utf-8"),  # what decodes as UTF-8 is UTF-8
        ("\ufeffZoë".encode(), None, "Zoë", "utf-8"),
        ("Привет, мир".encode("cp1251"), "windows-1251", "Привет, мир", "cp1251"),
        ('<meta charset="shift_jis">日本語のページ'.encode("shift_jis"), None, "日本語のページ", "cp932"),
        ("日本語のページ".encode("iso2022_jp"), "iso-2022-jp", "日本語のページ", "iso2022_jp"),
        ("Καλημέρα σε όλους τους φίλους".encode("iso8859_7"), "no-such-charset", "Καλημέρα", None),
        (b"a\0b", None, "ab", "utf-8"),
    ],
)
def test_decode_html_picks_the_right_charset(
    payload: bytes, charset: str | None, text: str, encoding: str | None
) -> None:
    found, used = decode_html(payload, charset)
    assert text in found
    assert encoding is None or used == encoding


@pytest.mark.parametrize(("control", "kept"), [("\0", ""), ("\x1b", "\x1b")])
def test_utf8_page_with_a_control_character_stays_utf8(control: str, kept: str) -> None:
    payload = f"Zoë{control}".encode()
    assert decode_html(payload, "iso-8859-1") == (f"Zoë{kept}", "utf-8")
    assert recode_html(payload, "iso-8859-1") == (f"Zoë{kept}".encode(), "utf-8")


TEXTS = {
    "zh": "北京市政府星期一宣布，因为工程师发现两座桥墩有裂缝，老桥已经关闭，修理工作将持续到秋天。",
    "ja": "川にかかる古い橋は月曜日に閉鎖されました。技術者が橋脚にひびを見つけたためです。",
    "ko": "강 위의 오래된 다리는 기술자들이 교각에서 균열을 발견한 뒤 월요일에 폐쇄되었다.",
    "ru": "Старый мост через реку был закрыт в понедельник, после того как инженеры нашли трещины в опорах.",
    "el": "Η παλιά γέφυρα έκλεισε τη Δευτέρα, αφού οι μηχανικοί βρήκαν ρωγμές σε δύο από τα βάθρα της.",
    "pl": "Stary most na rzece zamknięto w poniedziałek, ponieważ inżynierowie znaleźli pęknięcia w dwóch "
    "przęsłach; naprawa potrwa do jesieni i będzie kosztować około dwóch milionów złotych.",
    "de": "Die alte Brücke über den Fluß wurde am Montag für den Verkehr geschlossen; Prüfer fanden Risse.",
}
ENCODINGS = [
    *(("zh", name) for name in ("gb2312", "gbk", "gb18030")),
    *(("ja", name) for name in ("shift_jis", "euc_jp")),
    ("ko", "euc_kr"),
    *(("ru", name) for name in ("windows-1251", "koi8-r", "iso-8859-5")),
    *(("el", name) for name in ("iso-8859-7", "windows-1253")),
    *(("pl", name) for name in ("iso-8859-2", "windows-1250")),
    ("de", "windows-1252"),
]


def page(language: str, encoding: str, meta: str = "") -> bytes:
    """A page of long ASCII markup and a little text."""
    markup = f'<div class="{"column " * 20}"><script>var a = "b";</script>' * 20
    head = f'<meta http-equiv="Content-Type" content="text/html; charset={meta}">' if meta else ""
    return f"<html><head>{head}</head><body>{markup}<p>{TEXTS[language]}</p></body>".encode(encoding)


@pytest.mark.parametrize(("language", "encoding"), ENCODINGS)
@pytest.mark.parametrize(
    ("charset", "meta"), [("OWN", ""), ("", "OWN"), ("OWN", "utf-8"), ("no-such-charset", "OWN"), ("", "")]
)
def test_page_is_decoded_by_its_header_then_its_meta_tag_then_its_bytes(
    language: str, encoding: str, charset: str, meta: str
) -> None:
    if language == "pl" and "OWN" not in charset + meta:
        pytest.skip("one sentence does not tell Central European encodings apart")
    payload = page(language, encoding, meta.replace("OWN", encoding))
    assert TEXTS[language] in decode_html(payload, charset.replace("OWN", encoding) or None)[0]


@pytest.mark.parametrize(
    ("text", "written", "named"),
    [
        ("①～髙", "cp932", "shift_jis"),
        ("똠방각하", "cp949", "euc-kr"),
        ("𠮷 € 家", "gb18030", "gb2312"),
        ("㗎 係", "big5hkscs", "big5"),
        ("“ข้อความ”", "cp874", "tis-620"),
        ("“curly” €", "cp1252", "iso-8859-1"),
    ],
)
def test_charset_labels_are_interpreted_as_browsers_do(text: str, written: str, named: str) -> None:
    payload = f"<html><body><p>{text}</p></body></html>".encode(written)
    assert text in decode_html(payload, named)[0]


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf16_label_is_trusted_without_a_byte_order_mark(encoding: str) -> None:
    assert TEXTS["ru"] in decode_html(page("ru", encoding), encoding)[0]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-8"])
def test_byte_order_mark_overrides_the_declared_charset(encoding: str) -> None:
    payload = ("\ufeff".encode(encoding) if encoding != "utf-16" else b"") + page("ru", encoding)
    text, _ = decode_html(payload, "windows-1251")
    assert TEXTS["ru"] in text
    assert not text.startswith("\ufeff")


@pytest.mark.parametrize("language", list(TEXTS))
@pytest.mark.parametrize("charset", [None, "utf-8", "iso-8859-1"])
def test_utf8_page_with_a_few_invalid_bytes_is_still_decoded_as_utf8(
    language: str, charset: str | None
) -> None:
    payload = page(language, "utf-8") + TEXTS[language].encode()
    cut = payload.index(b"<p>") + 3
    broken = payload[:cut] + b"\xc3 \xff" + payload[cut:]
    text, encoding = decode_html(broken, charset)
    assert (encoding, text.count("\ufffd")) == ("utf-8", 2)
    assert TEXTS[language] in text


def test_undecodable_bytes_in_html_become_replacement_characters() -> None:
    text, encoding = decode_html(page("zh", "gbk", "gbk") + b"\xff\xff end", None)
    assert encoding == "gbk"
    assert TEXTS["zh"] in text
    assert text.endswith(" end")
    assert "\ufffd" in text


@pytest.mark.parametrize("payload", [b"", b"\xff", b"\x80\x81", b"\xff\xfe", bytes(range(256)) * 100])
def test_decode_html_accepts_arbitrary_bytes(payload: bytes) -> None:
    text, encoding = decode_html(payload, None)
    assert "".encode(encoding) is not None
    assert "\0" not in text
