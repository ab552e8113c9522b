"""The international PII rules, and whole source files."""

import ast
import unicodedata
from unittest.mock import Mock

import phonenumbers
import pytest

from tokenmill.data.document import Document
from tokenmill.data.filters import pii_phones
from tokenmill.data.filters.pii import Pii, PiiConfig
from tokenmill.errors import ConfigError

MARKS = {f"{kind}_replacements": ("#",) for kind in ("email", "address", "card", "iban", "phone")}
# Examples of the IBAN registry, as Presidio's tests list them.
IBANS = """
AL47212110090000000235698741 AD1200012030200359100100 AT611904300234573201 AZ21NABZ00000000137010001944
BH67BMAG00001299123456 BY13NBRB3600900000002Z00AB00 BE68539007547034 BR9700360305000010009795493P1
CR05015202001026284066 DK5000400440116243 FR1420041010050500013M02606 DE89370400440532013000
GR1601101250000000012300695 IT60X0542811101000000123456 KW81CBKU0000000000001234560101 LI21088100002324013AA
MT84MALT011000012345MTLCAST001S MU17BOMM0101101030300200000MUR NL91ABNA0417164300 NO9386011117947
PL61109010140000071219812874 QA58DOHB00001234567890ABCDEFG RO49AAAA1B31007593840000 ES9121000418450200051332
CH9300762011623852957 TR330006100519786457841326 GB29NWBK60161331926819
""".split()  # noqa: SIM905
# Test numbers of Adyen and PayPal.
CARDS = [
    *("1354 1001 4004 955", "4222222222222", "3600 6666 3333 44", "3700 0000 0000 002", "3714 496353 98431"),
    *("5019 5555 4444 5555", "5066 9911 1111 1118", "6062 8288 8866 6688", "6703 4444 4444 4449"),
    *("8171 9999 2766 0000", "3569 9900 1009 5841", "5610591081018250", "6331101999990016"),
    *("6771-7980-2100-0008", "4013250000000000006", "4013 2500 0000 0000 006", "2222 4000 7000 0005"),
]


def cleaned(text, url="", language="", **options):
    document = Document("a", text, url, {"language": language})
    config = PiiConfig(**{"version": 4, "phones": True, **MARKS, **options})
    return Pii(config).judge(document) or document.text


@pytest.mark.parametrize(
    ("language", "frame", "value"),
    [
        ("de", "Karten gibt es unter #.", "030 / 90 18 20"),
        ("deu_Latn", "Tel. # oder #, 10115 Berlin", "089 21800"),
        ("ru", "Звоните: #.", "8 (495) 123-45-67"),
        ("zh", "请拨打电话#咨询", "13812345678"),
        ("ja", "電話：#まで", "０３－１２３４－５６７８"),
        ("fa", "تلفن: #", "۰۲۱ ۲۳۴۵ ۶۷۸۹"),
        ("fr", "La mairie (#) ouvre à 9 h.", "01\xa023\xa045\xa067\xa089"),
        ("en", "NY 10001 # 24 hours a day", "212-736-5000"),
        ("en", "# / #", "020 7946 0958"),
        ("", "Office #.", "(212) 736-5000"),
        ("", "Office (#)", "+49 (0)30 901820"),
        ("", "Fax: #", "901 82 04"),
        ("", "Rufen Sie uns unter # an.", "030 1234567"),
        ("", "Zadzwoń pod #.", "512 345 678"),
        ("", "Cell: #", "9018204"),
        ("ru", "Звоните по номеру #.", "(495) 123-45-67"),
        ("fil_Latn", "Subukan ang #.", "0917 123 4567"),
        ("en", "Melbourne\nP: #", "9123 4567"),
        ("en", "Call us on #.", "9123 4567"),
        ("en", "My cell is #.", "2127365000"),
        ("it", "Mario Rossi, cell. #", "333 1234567"),
        ("el", "Τηλ. κέντρο: #", "213 01 61700"),
        ("da", "Ring til os på #.", "32 12 34 56"),
        ("", "Write to #.", "nguyễn.văn@mail.vn"),
        ("", "Write to #.", unicodedata.normalize("NFD", "nguyễn.văn@mail.vn")),
        ("", "Пишите: #. Спасибо", "иван.петров@почта.рф"),
        ("", "пишите#.Спасибо", "ivan@mail.ru"),
        ("", "(#)", "अजय@डाटा.भारत"),
        ("", "请写信给#或者打电话", "wang@163.com"),
        ("", "邮箱：#谢谢", "张伟@例子.中国"),
        ("", "site.org/leave?mail=#&x=1", "o'neil+x@mail.md"),
        ("", "Card # 737", "4111 1111 1111 1111"),
        ("", "Maestro card: #", "501800000009"),
        ("", "iban: # bitte", "de89 3704 0044 0532 0130 00"),
    ],
)
def test_international_pii_rules_replace_only_the_value_and_keep_the_surrounding_text(language, frame, value):
    assert cleaned(frame.replace("#", value), language=language) == frame


@pytest.mark.not_quick
@pytest.mark.parametrize("language", ["en", "de", "zh", "pl", "da"])
@pytest.mark.parametrize(
    "text",
    [
        "Call on 03.04.2021, 03-18-2014 or 2021-04-03 12:30, from 08.30 - 12.00, in 2019-2021 or 2019/20.",
        "The phone costs 1 299 000, $2125551234, 512 345 678 zł or 21234567.50, and sold 20 000 000 times.",
        "ISBN 0-306-40615-2, 978-3-16-148410-0, doi:10.1000/0301234567",
        "order 030 1234567, site.org/0301234567",
        "| 32 12 34 56 | 212 736 5000 |\n0 1 2 3 4 5 6 7 8 9\nIt grew to 512 345 678 in a year.",
        "At 52.520008, 13.404954 or 192.168.10.20, card time 1326262690587, graphics card EAN 4006381333931",
        "The number 2147483647 is prime. Call it with 2147483648, or with sizes 256 512 1024.",
        "The so-called 2127365000 problem. Take 250-500-1000 mg at pH 6.5 7.0 7.5 8.0",
        "| cell | 2345678 |\nCell 1048577 is the last.",
        "Codes 012 034 0567 0123 045, 020 079 046 095 021 044",
        "Contact the host at 172.16.254.101 or 192.168.110.120.",
        "```\nclient.call(4158675309)\ncell = 2127365000\nmicrophone: 212 736 5000\n```",
        "```\nпользователь: 212-736-5000\n```",
        "vue@3.4.21 logo@2x.png git@github.com:x/y",
        "他的邮箱后缀是@qq.com 转发@小明.今天 Рейтинг@Mail.ru de89370400440532013000",
        "```\nsleep(212-736-5000)\nphone = '212-555-0123'\niban = 'DE89370400440532013000'\n```",
    ],
)
def test_pii_rules_leave_numbers_that_are_not_personal_data_unchanged(text, language):
    assert cleaned(text, language=language) == text


@pytest.mark.parametrize(
    "text", ["Kontakt: Hauptstr. 12 10115 Berlin", "Tel Aviv 6100000", "Es gilt für 04103 - 04357 Leipzig."]
)
def test_pii_rules_do_not_mistake_german_postcodes_for_phone_numbers(text):
    assert cleaned(text, language="de") == text


@pytest.mark.parametrize(
    "text",
    [
        "T cell epitopes at residues 1073-1081",
        "Nat Cell Biol 11, 1287-1296 (2009).",
        "Phone: 1287-1296",
        "doi:10.1016/j.devcel.2016.02.024 and 10.1016/j.cell.2009.11.042",
        "Mol. Cell. 113 235-348 12705871",
        "The contact zone. 2003 52 1 1-8",
        "Cell Transplantation 0963-6897",
        "New Haven, CT 06520-8107",
        "The ratio was 3.194 (0.900-11.332)",
    ],
)
def test_plain_figures_are_not_mistaken_for_phone_numbers(text):
    assert cleaned(text, language="en") == text


@pytest.mark.parametrize(
    ("frame", "value"),
    [
        (
            'set("X-Forwarded-For", "#")\nequal("#:80", "a\\n#", "130.30.30.30", "30.30.30.301")',
            "30.30.30.30",
        ),
        ('set("X-Forwarded-For", "#")\nequal("[#]")', "2a02:8108:1:2::7"),
        ('author = "#"\nrun("ssh #")', "ann.lee@mail.de"),
        ('"""By\nAnn <#>\n"""\nauthor = "#"', "ann.lee@mail.de"),
        ('phone = "#"\n' + "pass\n" * 20 + 'x_2127365000 = f"{x_2127365000} #"', "2127365000"),
        ('phone = "#"\n' + "pass\n" * 20 + 'equal("#")', "2127365000"),
        ('card = "#"\n' + "pass\n" * 20 + 'equal("#")', "5019717010103742"),
        ('iban = "#"\nassert x == "#"', "CH9300762011623852957"),
    ],
)
def test_pii_value_is_replaced_at_every_occurrence_in_a_source_file(frame, value):
    options = {"source_code": True, "language": "en", "ipv6_replacements": ("#",)}
    assert cleaned(frame.replace("#", value), **options) == frame


@pytest.mark.parametrize(
    "text", ['card = "5019717010103742"\nx = 5019717010103742', "y = h@p.wq  # is h@p.wq"]
)
def test_pii_lookalike_that_is_part_of_program_code_is_left_unchanged(text):
    assert cleaned(text, source_code=True) == text


@pytest.mark.parametrize("address", PiiConfig.address_replacements)
def test_ip_address_placeholder_is_not_mistaken_for_a_phone_number(address):
    text = cleaned("Kontakt: IP 85.214.132.117", language="de", address_replacements=(address,))
    assert text == f"Kontakt: IP {address}"


@pytest.mark.parametrize("line", ["phone = '+44 20 7946 0958'", "phone: 2127365000", "# call 212-736-5000"])
def test_phone_number_in_a_code_block_drops_the_page_with_in_code_drop(line):
    assert cleaned(f"```\n{line}\n```", language="en", in_code="drop") == "personal_data_in_code"


@pytest.fixture
def lookups(monkeypatch):
    """The numbers that the library has parsed, under small limits."""
    monkeypatch.setattr(pii_phones, "_MAX_LOOKUPS", 100)
    monkeypatch.setattr(pii_phones, "_MAX_WRONG_GUESSES", 10)
    parse = Mock(wraps=phonenumbers.parse)
    monkeypatch.setattr(phonenumbers, "parse", parse)
    return parse.call_args_list


@pytest.mark.not_quick
@pytest.mark.parametrize("gap", [" ", "\n"])
def test_phone_directory_is_dropped_without_looking_up_all_its_numbers(lookups, gap):
    block = Pii(PiiConfig(version=4, phones=True))
    directory = Document("a", f"+49 30 901820{gap}212-736-5000{gap}" * 1000)
    assert block.judge(directory) == "too_many_numbers"
    assert len(lookups) < 400
    assert block.judge(Document("b", "Call 212-736-5000.")) is None


def test_long_table_of_numeric_codes_is_kept_and_only_labelled_phones_are_replaced(lookups):
    table = "1-23 45-6 7-89 10-1 2-34 56-7 8-90\n" * 1000
    assert cleaned(f"{table}Tel. 030 901820", language="de") == f"{table}Tel. #"
    assert len(lookups) < 100


@pytest.mark.not_quick
def test_pii_rules_replace_90_percent_of_the_phonenumbers_library_examples():
    found = []
    for region in phonenumbers.SUPPORTED_REGIONS:
        number = phonenumbers.example_number(region)
        national = phonenumbers.format_number(number, phonenumbers.PhoneNumberFormat.NATIONAL)
        found.append(cleaned(f"Call {national} today.", phone_regions=(region,)) == "Call # today.")
    assert sum(found) >= 0.9 * len(found)


@pytest.mark.parametrize(
    ("known", "is_found"),
    [
        ({}, True),
        ({"language": "fr"}, True),
        ({"url": "https://mairie.fr/a"}, True),
        ({"phone_regions": ("FR",)}, True),
        ({"phone_regions": ("US",), "language": "fr"}, False),
        ({"phone_regions": ("US",), "url": "https://mairie.fr/a"}, True),
    ],
)
def test_phone_region_comes_from_the_option_the_language_or_the_url(known, is_found):
    assert (cleaned("Try 01 23 45 67 89.", **known) == "Try #.") == is_found


@pytest.mark.parametrize("iban", IBANS)
def test_iban_is_replaced_only_with_valid_check_digits_and_length(iban):
    printed = " ".join(iban[place : place + 4] for place in range(0, len(iban), 4))
    assert cleaned(f"To {iban}, or {printed} BIC 2024.") == "To #, or # BIC 2024."
    for wrong in (f"{iban[:2]}{int(iban[2:4]) + 1:02}{iban[4:]}", iban[:-1], iban + "0"):
        assert cleaned(wrong) == wrong


@pytest.mark.parametrize("number", CARDS)
def test_international_card_number_is_replaced_only_with_the_correct_check_digit(number):
    others = [number[:-1] + digit for digit in "0123456789"]
    assert [each for each in others if cleaned(f"Card number {each}.") == "Card number #."] == [number]


def test_phone_number_is_found_even_when_other_numbers_follow_it():
    assert cleaned("Tel.: +81-282-86-1111 21 2 2021 2", language="en") == "Tel.: # 21 2 2021 2"


def test_pii_version_4_finds_nothing_new_in_a_second_pass():
    document = Document(
        "a", f"Tel. 030 901820\n{IBANS[0]}, card {CARDS[0]}, Fax 212-736-5000 24 h, я@почта.рф"
    )
    block = Pii(PiiConfig(version=4, phones=True, phone_regions=("DE",)))
    for _ in range(2):
        block.judge(document)
        assert block.tally.events == {"emails": 1, "ibans": 1, "cards": 1, "phones": 2}


SOURCE = r'''
"""Written by ADDRESS."""
# Author: Ann <ADDRESS>
people = [b'ADDRESS', u'ADDRESS', "Ann\nADDRESS", "\u003cADDRESS", f"{name} ADDRESS"]
scores = q@k.T + x@self.weight + h@params.wq
text = f"{a@b.de}" + "%s@mail.de" % "vue@3.4.21 git@github.com:x/y 48.1.0.7"
phone = 212-736-5000
card = 5019717010103742
'''


def test_pii_in_a_source_file_is_replaced_without_breaking_the_code():
    document = Document("a", SOURCE.replace("ADDRESS", "ann.lee@mail.de"))
    config = PiiConfig(source_code=True, phones=True, email_replacements=("<EMAIL>",))
    assert Pii(config).judge(document) is None
    assert document.text == SOURCE.replace("ADDRESS", "<EMAIL>")
    ast.parse(document.text)


def test_phone_card_and_iban_numbers_in_code_strings_and_comments_are_replaced():
    frame = "phone = '{}'\n// card {}\niban: {}"
    text = frame.format("212-736-5000", "5019717010103742", "CH9300762011623852957")
    assert cleaned(text, source_code=True) == frame.format(*"###")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"phone_regions": ("de",)}, r"\[DE\]"),
        ({"phone_regions": ("UK",)}, r"\[GB\]"),
        ({"version": 1, "phone_regions": ("DE",)}, "version: 4"),
        ({"phone_regions": ("DE",), "phones": False}, "phones: true"),
        ({"version": 1, "source_code": True}, "version: 4"),
        ({"source_code": True, "email_replacements": ('"',)}, "would break a string"),
    ],
)
def test_invalid_pii_options_are_rejected(options, message):
    with pytest.raises(ConfigError, match=message):
        PiiConfig(**options)


@pytest.mark.parametrize("escape", [r"\n", r"\u00a0"])
@pytest.mark.parametrize("value", ["93.184.216.34", "4539148803436467", "415-736-2996"])
def test_value_directly_after_an_escape_is_replaced_in_cut_off_json_and_in_code(escape, value):
    cut_off = '{"log": "12:00:01 card or phone:' + escape
    for frame in (cut_off + "#", f'```\n{cut_off}#"}}\n```'):
        assert cleaned(frame.replace("#", value)) == frame
