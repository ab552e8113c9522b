"""The block ``pii`` cleans the other columns, the id and the URL, and the mask of reports hides no less."""

import copy

import pytest

from tokenmill.data.document import Document
from tokenmill.data.filters.pii import Pii, PiiConfig
from tokenmill.data.pseudonyms import make_pseudonym, replace_all_parts
from tokenmill.operations.report_sections.files import build_text_warnings
from tokenmill.run_folder.masking import Mask
from tokenmill.run_folder.reporting.telemetry import Counters

pytest.importorskip("phonenumbers")

MARKS = {"email_replacements": ("EMAIL",), "phone_replacements": ("PHONE",), "card_replacements": ("CARD",)}


def clean(document, **options):
    assert Pii(PiiConfig(**MARKS, **options)).judge(document) is None
    return document


def build_chat(question, answer):
    return [{"role": "assistant", "content": question}, {"role": "user", "content": answer}]


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        ({"subject": "Mail from ann@mail.org"}, {"subject": "Mail from EMAIL"}),
        ({"to": [{"cc": ["ann@mail.org", None, 7]}]}, {"to": [{"cc": ["EMAIL", None, 7]}]}),
        ({"votes": {"ann@mail.org": 1, "bob@mail.org": 2}}, {"votes": {"EMAIL": 1, "EMAIL (2)": 2}}),
        ({"reply": '{"home_phone": 4157362996}'}, {"reply": '{"home_phone": "PHONE"}'}),
        ({"phone": 4157362996.0, "card": 4539148803436467}, {"phone": "PHONE", "card": "CARD"}),
        ({"chosen": build_chat("Your phone?", "4157362996")}, {"chosen": build_chat("Your phone?", "PHONE")}),
        ({"note": "card_4539148803436467"}, {"note": "card_CARD"}),
        ({"user_id": "ann@mail.org"}, {"user_id": make_pseudonym("ann@mail.org")}),
        (
            {"ref": "Call 415-736-2996", "card_ref": "4539148803436467"},
            {"ref": "Call PHONE", "card_ref": "CARD"},
        ),
    ],
)
def test_personal_data_in_other_columns_is_replaced(given, wanted):
    shared = copy.deepcopy(given)
    assert clean(Document("a", "Hello", metadata=shared), phone_regions=("US",)).metadata == wanted
    assert shared == given


@pytest.mark.parametrize(
    ("label", "number"),
    [
        ("Phone-", "415-736-2996"),
        ("phone=", "4157362996"),
        ("fax_", "4157362996"),
        ("hotel_tel=", "4157362996"),
        ("home_fax_", "4157362996"),
        ("homeFax=", "4157362996"),
        ("/contact-john-phone-", "4157362996"),
        ("Tel-", "(415) 736-2996"),
        ("a=1&homePhone=", "415.736.2996"),
    ],
)
def test_number_that_touches_its_label_is_replaced_only_by_version_5(label, number):
    spared = "best-phone-7362996, phone_1712345678, hotel=4157362996"
    spared += ", iphone=12345678, ?mobile=20240501, /review-new-phone-2024050112"
    text = f"{label}{number} or {spared}"
    document = clean(Document("a", text, metadata={"note": label + number}))
    assert (document.text, document.metadata) == (f"{label}PHONE or {spared}", {"note": f"{label}PHONE"})
    assert number in clean(Document("a", text), version=4, phones=True).text


def test_figures_dates_and_names_in_other_columns_stay():
    columns = {"views": 4157362996, "hash": 4539148803436467, "phone_sales": 12000000, "version": "48.1.0.7"}
    columns |= {"date": "2024-05-01T12:30:00Z", "isbn": "978-0-306-40615-7", "order_id": "415-736-2996"}
    columns |= {"sku": "719-462-7031", "payment_ref": "4539148803436467", "paymentRef": 4539148803436467}
    document = Document("a.jsonl/4157362996", "Hello", "https://a.org/story/4157362996", dict(columns))
    assert clean(copy.deepcopy(document)) == document


@pytest.mark.parametrize(
    ("form", "part"),
    [
        ("https://a.org/stop?mail={}&page=2", "ann%40mail.org"),
        ("https://a.org/users/{}/posts", "ann@mail.org"),
        ("https://a.org/?phone={}", "4157362996"),
        ("https://a.org/?q={}", "%2B49+30+901820"),
        ("http://{}/index.html", "[2a02:8109:9c40::17]:8080"),
        ("{}/7#copy=2", "ann@mail.org.mbox"),
    ],
)
def test_part_of_an_id_or_url_gets_a_pseudonym_that_remove_can_follow(form, part):
    name = form.format(part)
    document = clean(clean(Document(name, "Hello", name)))
    assert document.id == document.url == form.format(make_pseudonym(part))
    assert replace_all_parts(document.url) == replace_all_parts(name)


def test_changed_columns_are_named_with_their_counts():
    block = Pii(PiiConfig())
    for name in ("ann@mail.org", "a"):
        block.judge(Document(name, "Hello", metadata={"key": "719-462-7031", "title": "Hello"}))
    counters = Counters()
    block.tally.write(counters, block.name)
    [figure] = build_text_warnings("pii", counters.values)
    assert "columns: key (2 values), id (1 value). " in str(figure["rows"])


def test_code_in_another_column_is_cleaned_and_drops_no_document():
    snippet = "Run `git config user.email ann.lee@gmail.com` first."
    document = clean(Document("a", "Hello", metadata={"snippet": snippet}), in_code="drop")
    assert document.metadata == {"snippet": "Run `git config user.email EMAIL` first."}
    assert Pii(PiiConfig(in_code="drop")).judge(Document("a", snippet)) == "personal_data_in_code"


def test_ids_stay_distinct():
    names = ["Ann@mail.org", *(f"ann{number}@mail.org" for number in range(9)), "ann@mail.org"]
    assert len({clean(Document(name, "Hello")).id for name in names} - set(names)) == len(names)


@pytest.mark.parametrize("options", [{"version": 1}, {"version": 4}, {"skip_columns": ("id", "to")}])
def test_published_rules_and_skipped_columns_leave_other_columns_alone(options):
    document = Document("ann@mail.org", "ann@mail.org", metadata={"to": "ann@mail.org"})
    options = {"email_replacements": ("EMAIL",), **options}
    Pii(PiiConfig(**options)).judge(document)
    assert document == Document("ann@mail.org", "EMAIL", metadata={"to": "ann@mail.org"})


def test_only_the_default_version_finds_telephone_numbers_unasked():
    assert clean(Document("a", "Call 415-736-2996.")).text == "Call PHONE."
    assert [PiiConfig(version=version).phones for version in (1, 4)] == [False, False]


@pytest.mark.parametrize(
    "value",
    [
        *("иван@почта.рф", "o'neil@mail.ie", "52.14.3.7", "2a02:8109:9c40::17", "4539 1488 0343 6467"),
        *("GB29 NWBK 6016 1331 9268 19", "(415) 736-2996", "612 34 56 78", "０３－１２３４－５６７８"),
    ],
)
def test_mask_hides_personal_data_without_knowing_the_language(value):
    assert Mask().text(f"Use {value} now") in {f"Use [{kind}] now" for kind in ("email", "address", "number")}


@pytest.mark.parametrize("text", ["Phone-415-736-2996", "card_4539148803436467", "Tel. 0171.123456"])
def test_mask_hides_a_number_of_any_form_after_a_label(text):
    assert Mask().text(text).endswith("[number]")


def test_mask_hides_an_address_that_an_excerpt_has_cut():
    assert Mask().text("Write to ann.le … (900 characters)") == "Write to  … (900 characters)"


@pytest.mark.parametrize("at", ["%40", "&#64;", "&#x40;", "＠"])
def test_address_with_another_at_sign_is_replaced_only_by_version_5(at):
    address = f"ann.lee{at}gmail.com"
    spared = f"logo{at}2x.png `root{at}gmail.com` x.org%2F{at}ann.lee"
    template = f"{spared} https://shop.org/u?mail={{0}}&a=1, {{0}} or `{{0}}`."
    text = template.format(address)
    document = clean(Document(address, text, metadata={"title": f"From {address}"}))
    assert (document.text, document.metadata) == (template.format("EMAIL"), {"title": "From EMAIL"})
    assert document.id == replace_all_parts(address)
    assert Mask().text(f"From {address}") == "From [email]"
    assert clean(Document("a", text), version=4).text == text
