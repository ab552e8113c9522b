import pytest

from tokenmill.data.document import Document
from tokenmill.data.filters.secrets import Secrets, SecretsConfig

LETTERS = "aB3dE5gH7jK9mN1pQ2rS4tU6vW8xY0zAbCdEfGhIjK"
KEY = f"-----BEGIN RSA PRIVATE KEY-----\n{LETTERS}\n{LETTERS}\n-----END RSA PRIVATE KEY-----"

# put together here, so that scanners of this repository do not stumble over them
SECRETS = {
    "aws_key": "AKIA" + "ABCDEFGHIJKLMNOP",
    "github_token": "ghp_" + LETTERS[:36],
    "gitlab_token": "glpat-" + LETTERS[:20],
    "google_key": "AIza" + LETTERS[:35],
    "hugging_face_token": "hf_" + LETTERS[:34],
    "openai_key": "sk-proj-" + LETTERS[:40],
    "pypi_token": "pypi-AgEIcHlwaS5vcmc" + LETTERS * 2,
    "slack_token": "xoxb-" + "123456789012-abcdef",
    "stripe_key": "sk_live_" + LETTERS[:24],
    "json_web_token": "eyJ" + LETTERS[:20] + ".eyJ" + LETTERS[:20] + "." + LETTERS[:20],
    "private_key": KEY,
}


@pytest.mark.parametrize(("kind", "secret"), SECRETS.items())
def test_each_kind_of_secret_is_detected_and_can_be_replaced(kind: str, secret: str) -> None:
    text = f"first line\nvalue = {secret}\nlast line"
    document = Document(id="a", text=text)
    assert Secrets(SecretsConfig()).judge(document) == kind
    assert document.text == text
    block = Secrets(SecretsConfig(action="replace"))
    assert block.judge(document) is None
    redacted = KEY.replace(f"{LETTERS}\n{LETTERS}", "<SECRET>") if kind == "private_key" else "<SECRET>"
    assert document.text == f"first line\nvalue = {redacted}\nlast line"
    assert block.tally.events == {f"found/{kind}": 1}


@pytest.mark.parametrize(
    ("text", "is_secret"),
    [
        (f'password = "{LETTERS[:20]}"', True),
        (f"'api_key': '{LETTERS[:20]}'", True),
        (f'CLIENT_SECRET_KEY="{LETTERS[:24]}"', True),
        (f"token = {LETTERS[:20]}", True),  # as in a file of settings
        ('password = "aaaaaaaaaaaaaaaaaaaa"', True),
        (f'password = "your-{LETTERS[:20]}"', False),
        (f'title = "{LETTERS[:20]}"', False),
        ('secret = "short"', False),
        ('if line.startswith("-----BEGIN RSA PRIVATE KEY-----"):', False),
        ("", False),
    ],
)
def test_value_assigned_to_a_secret_like_name_is_detected(text: str, is_secret: bool) -> None:
    assert Secrets(SecretsConfig()).judge(Document(id="a", text=text)) == (
        "assigned_secret" if is_secret else None
    )
    assert Secrets(SecretsConfig(min_entropy=0)).judge(Document(id="a", text=text)) is None


def test_overlapping_secret_matches_are_replaced_once() -> None:
    document = Document(id="a", text=f'token = "{SECRETS["github_token"]}" # {SECRETS["aws_key"]}')
    Secrets(SecretsConfig(action="replace")).judge(document)
    assert document.text == 'token = "<SECRET>" # <SECRET>'


def test_truncated_private_key_is_replaced_up_to_the_end_of_the_text() -> None:
    document = Document(id="a", text=f"a\n{KEY[:115]}")
    Secrets(SecretsConfig(action="replace")).judge(document)
    assert document.text == "a\n-----BEGIN RSA PRIVATE KEY-----\n<SECRET>"
