import ipaddress
import random
import re

import pytest

from tokenmill.config.values import build
from tokenmill.data.document import Document
from tokenmill.data.filters.pii import Pii, PiiConfig, emails, is_public
from tokenmill.errors import ConfigError

E, A, P = "<E>", "<A>", "<P>"
CONFIG = PiiConfig(
    version=1, phones=True, email_replacements=(E,), address_replacements=(A,), phone_replacements=(P,)
)


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("Write to ann.b+c@mail.example.net.", f"Write to {E}."),
        ("<ann@example.net>, (bob@example.net)", f"<{E}>, ({E})"),
        ("'ann@example.net' {bob@example.net}", f"'{E}' {{{E}}}"),
        ("mailto:ann@example.net?subject=x", f"mailto:{E}?subject=x"),
        ("ann@[8.8.8.8]", E),
        ("ann@localhost and @name and a@ b", "ann@localhost and @name and a@ b"),
        ("é@example.net", "é@example.net"),
        ("x..y@example.net", f"x..{E}"),
        ("ann@-a.example", "ann@-a.example"),
        ("a@b.example@c.example", f"{E}@c.example"),
        ("ask 8.8.8.8, or 1.1.1.1:53", f"ask {A}, or {A}:53"),
        ("192.168.0.1 10.1.2.3 127.0.0.1 224.0.0.1", "192.168.0.1 10.1.2.3 127.0.0.1 224.0.0.1"),
        ("version 1.2.3.4.5, 1.2.3.400, 01.2.3.4", "version 1.2.3.4.5, 1.2.3.400, 01.2.3.4"),
        ("call +49 30 1234567 or (212) 555-1234", f"call {P} or {P}"),
        ("call 212-555-1234, 1-212-555-1234", f"call {P}, {P}"),
        ("in 2024-10-12 at 12:30, 1 234 567, 3.14159265", "in 2024-10-12 at 12:30, 1 234 567, 3.14159265"),
        ("", ""),
    ],
)
def test_pii_block_replaces_personal_data(text: str, wanted: str) -> None:
    document = Document(id="a", text=text)
    Pii(CONFIG).judge(document)
    assert document.text == wanted


def test_pii_replacement_is_deterministic_per_value_and_idempotent() -> None:
    config = PiiConfig(version=1, phones=True)
    texts = [
        f"user{i}@example.net wrote from 9.9.9.{i} or 212-555-{i:04}; USER{i}@example.net" for i in range(99)
    ]
    whole = Document(id="a", text="\n".join(texts))
    Pii(config).judge(whole)
    apart = []
    for text in texts:
        document = Document(id="a", text=text)
        Pii(config).judge(document)
        apart.append(document.text)
        first, *_, last = document.text.split()
        assert first == last
    assert whole.text == "\n".join(apart)
    found = set(re.findall(r"\S+@\S+", whole.text))
    assert found == set(config.email_replacements)
    before, block = whole.text, Pii(config)
    block.judge(whole)
    assert whole.text == before
    assert block.tally.events == {}


def test_pii_block_leaves_disabled_categories_unchanged() -> None:
    text = "a@example.net 8.8.8.8 10.0.0.1 212-555-1234"
    document = Document(id="a", text=text)
    Pii(PiiConfig(version=1, emails=False, addresses=False)).judge(document)
    assert document.text == text
    Pii(PiiConfig(version=1, emails=False, public_addresses_only=False, address_replacements=(A,))).judge(
        document
    )
    assert document.text == f"a@example.net {A} {A} 212-555-1234"


@pytest.mark.not_quick
def test_pii_public_ip_check_agrees_with_the_ipaddress_module() -> None:
    chance = random.Random(0)
    for _ in range(5000):
        address = ipaddress.IPv4Address(chance.getrandbits(32))
        # Python calls a few protocol assignments and multicast groups global
        if not address.is_multicast and address not in ipaddress.ip_network("192.0.0.0/24"):
            assert is_public(str(address)) == address.is_global, address


def test_pii_email_finder_matches_a_plain_regex_on_random_text() -> None:
    plain = re.compile(r"[a-z0-9]+(?:\.[a-z0-9]+)*@(?:[a-z0-9]+\.)+[a-z0-9]+")
    chance = random.Random(1)
    for _ in range(3000):
        text = "".join(chance.choice("ab1.@ ,") for _ in range(30))
        assert [text[slice(*span)] for span in emails(text)] == plain.findall(text), text


def test_pii_config_rejects_an_empty_replacement_list() -> None:
    with pytest.raises(ConfigError, match="no replacement"):
        build(PiiConfig, {"email_replacements": []}, "recipe.yaml")


@pytest.mark.parametrize(("most", "reason"), [(-1, None), (2, None), (1, "too_much_personal_data")])
def test_pii_block_drops_documents_with_more_than_max_found_matches(most: int, reason: str | None) -> None:
    document = Document(id="a", text="ann@example.net or 8.8.8.8")
    assert Pii(PiiConfig(version=1, max_found=most)).judge(document) == reason
    assert Pii(PiiConfig(version=1, max_found=0)).judge(Document(id="b", text="nothing")) is None
