"""The PII rules that judge a match by its context."""

import gzip
import ipaddress
import json
import random

import pytest

from tokenmill.data.document import Document
from tokenmill.data.filters.pii import Pii, PiiConfig
from tokenmill.data.filters.pii_numbers import find_cards, find_digit_runs
from tokenmill.data.filters.pii_rules import find_ipv6
from tokenmill.errors import ConfigError

MARKS = {f"{kind}_replacements": ("#",) for kind in ("email", "address", "ipv6", "card")}
# Test numbers that the issuers publish, so their check digits do not come from our code.
CARDS = [
    "4111 1111 1111 1111",
    "5555-5555-5555-4444",
    "2223003122003222",
    "3782 822463 10005",
    "30569309025904",
    "6011111111111117",
    "3530111333300000",
    "6200000000000005",
]


def cleaned(text, **options):
    document = Document(id="a", text=text)
    return Pii(PiiConfig(**{**MARKS, **options})).judge(document) or document.text


@pytest.mark.parametrize(
    "text",
    [
        "vue@3.4.21 next@14.0.0-canary.rc actions/checkout@v3.0.2 node@18.x pkg@1.2.3.4",
        "logo@2x.png icon@1.5x.WEBP clip@2x.mp4 getty@tty1.service video.site/@some.name",
        "git clone git@github.com:owner/name.git",
        'version 48.1.0.7, v31.2.3.4, Version="44.0.1.2", lib-31.2.3.4.jar, Chrome/120.0.6.1, cv==44.5.5.64',
        "Update to 4.8.1.0 or Edge 120.0.0.0.\n3.2.1.4 Results",
        "a::b std::vector face::add x[2048::2] y[2000:3000:10] 12:30:45 2024:10:12 00:1a:2b:3c:4d:5e",
        "::1 fe80::1ff:fe23:4567 2001:db8::8a2e:370:7334 2a02:6b8:c00::/40",
        "ISBN 978-3-16-148410-0, 0.4111111111111111, site/4111111111111111, order 4111111111111111",
        "Counts 1200 4111 1111 1111 1111 3000\n4111 1111 1111 1111\n| 4111111111111111 |",
        "```\ny = x@self.fc\nv = a@keys.mT\n```",
        "Card 0,4111111111111111 and DllVersion 48.1.0.7, IP camera 48.1.0.7b",
        "```\nssh ann@lab.org\nping 8.8.8.8 81.2.69.142\nto = 'bob@example.com'\ny = x@self.weight\n```",
        "Type `admin@shop.org` and `card = 4242424242424242`.",
    ],
)
def test_pii_rules_leave_non_personal_lookalikes_unchanged(text):
    assert cleaned(text) == text


@pytest.mark.parametrize(
    ("frame", "value"),
    [
        ("Write to #.", "o'neil+x@163.com"),
        ("site.org/leave?mail=#&x=1", "ann@mail.md"),
        ("|a|#|", "ann@mail.xn--p1ai"),
        ("Write to #.Service is free", "ann@mail.com"),
        ("Posted by #.", "81.2.69.142"),
        ("Write to #.Service is free", "ann@mail.de"),
        ("#.pdf", "ann@mail.co.uk"),
        ("Écrivez à #.", "josé@mail.org"),
        ("地址#是", "jürgen.müller@bücher.de"),
        ("IP: #Posted on Monday, IP address#, IP-Adresse-#", "81.2.69.142"),
        ("Most conversions: #", "81.2.69.142"),
        ("row,card,cvv\n1,#,123", "4111111111111111"),
        ("Order by card #", "4111111111111111"),
        ("http://#/a root@#:22 地址#是", "81.2.69.142"),
        ("Special:Contributions/#", "81.2.69.142"),
        ("His IP is #", "5.9.12.7"),
        ("[#]:443, IPv6:#, from #: no. addr:#/64", "2a02:6b8::2:242"),
        ("#:51234", "2a02:6b8:1:2:3:4:5:6"),
        ("```\n    Author: Ann <#>\n```", "ann@mail.org"),
        ("```\n# - - [10/Oct/2020:13:55:36] GET\n```", "81.2.69.142"),
    ],
)
def test_pii_rules_replace_only_the_value_and_keep_the_surrounding_text(frame, value):
    assert cleaned(frame.replace("#", value)) == frame


@pytest.mark.parametrize("number", CARDS)
@pytest.mark.parametrize("frame", ["I paid with #.", "| Card | # 12/27 |"])
def test_card_number_is_replaced_only_with_the_correct_check_digit(number, frame):
    others = [number[:-1] + digit for digit in "0123456789"]
    assert [each for each in others if cleaned(frame.replace("#", each)) == frame] == [number]


def test_pii_rules_find_compressed_and_expanded_ipv6_addresses():
    draw = random.Random(0)
    for _ in range(300):
        groups = [0x2A02, 1, *(draw.choice([0, draw.getrandbits(16)]) for _ in range(5)), 7]
        address = ipaddress.ip_address(":".join(f"{group:x}" for group in groups))
        assert cleaned(f"({address}) {address.exploded.upper()}.") == "(#) #."


def test_pii_rules_find_no_card_numbers_in_a_table_of_numbers():
    draw = random.Random(0)
    for label in ("", "row "):
        rows = (label + " ".join(str(draw.randrange(2000, 7000)) for _ in range(4)) for _ in range(2000))
        text = "\n".join(rows)
        assert not list(find_cards(text, find_digit_runs(text)))


def test_pii_rules_find_no_cards_or_ipv6_addresses_in_real_code_and_formulas(shared_data):
    for name in ("code/code", "text/latex_math", "text/wikitext2_valid"):
        with gzip.open(f"{shared_data}/{name}.jsonl.gz") as lines:
            text = "\n".join(json.loads(line)["text"] for line in lines)
        spans = [*find_cards(text, find_digit_runs(text)), *find_ipv6(text)]
        assert [text[start:end] for start, end in spans] == []


def test_pii_in_code_option_keeps_the_match_or_drops_the_document():
    text = "`ann@mail.org` ann@mail.org"
    assert cleaned(text, in_code="keep", max_found=1) == "`ann@mail.org` #"
    assert cleaned(text, in_code="drop") == "personal_data_in_code"
    with pytest.raises(ConfigError, match="version: 4"):
        PiiConfig(version=1, in_code="drop")


def test_pii_finds_nothing_new_in_a_second_pass():
    document = Document(id="a", text=f"ann@mail.org 81.2.69.142 2a02:6b8::2:242 card {CARDS[0]}")
    block = Pii(PiiConfig(public_addresses_only=False))
    for _ in range(2):
        block.judge(document)
        assert block.tally.events == {"emails": 1, "addresses": 2, "cards": 1}


def test_pii_version_1_output_is_unchanged():
    document = Document(id="a", text=f"vue@3.4.21 `8.8.8.8` 2a02:6b8::2:242 card {CARDS[0]}")
    Pii(PiiConfig(version=1, email_replacements=("#",), address_replacements=("#",))).judge(document)
    assert document.text == f"# `#` 2a02:6b8::2:242 card {CARDS[0]}"
