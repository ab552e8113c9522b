import ast

import pytest

from tokenmill import recipes
from tokenmill.config.values import Place, build
from tokenmill.data.builtin_blocks import BLOCKS
from tokenmill.data.document import Document
from tokenmill.data.filters.secrets import Secrets, SecretsConfig
from tokenmill.data.pipeline import PipelineConfig

VALUE = "Zq8vLw2RtY7pXk4mNb9c"
LINE = "MIIEvQIBADANBgkqhkiG9w0B" + VALUE + VALUE[::-1]
BEGIN, END = (f"-----{word} RSA PRIVATE KEY-----" for word in ("BEGIN", "END"))


def redact(path: str, text: str) -> str:
    document = Document(id=path, text=text)
    Secrets(SecretsConfig(action="replace", replacement="REDACTED")).judge(document)
    return document.text


@pytest.mark.parametrize(
    ("path", "form"),
    [
        ("a.sh", "export DB_PASSWORD={}\n"),
        ("a.sh", "AWS_SECRET_ACCESS_KEY={} aws s3 ls"),
        ("a.sh", "login --password {} --quiet"),
        ("a.yml", "database:\r\n  password: {}\r\n"),
        ("a.ini", "[é]\nsmtp_pass = {}"),
        ("a.xml", "<password>{}</password>"),
        ("Dockerfile", "ENV API_TOKEN {}"),
        ("a.json", '{{"clientSecret": "{}"}}'),
        ("A.java", 'String dbPassword = "{}";'),
        ("A.java", 'source.setPassword("{}");'),
        ("a.cs", 'var link = "Server=db;Password={};Pooling=true";'),
        ("a.c", '#define API_KEY "{}"'),
        ("a.go", "token := `{}`"),
        ("a.py", 'URL = "postgres://app:{}@localhost/app"'),
        ("a.py", 'password: str = "{}"'),
        ("a.py", 'os.environ["SECRET_KEY"] = "{}"'),
        ("a.py", 'os.getenv("DB_PASSWORD", "{}")'),
        ("a.py", "# password: {}"),
        ("a.py", 'headers = {{"Authorization": "Bearer {}"}}'),
        ("a.py", 'token = "{0}"\nassert seen == "{0}"'),
        ("a.py", 'token = "{0}"\nlines = "first\\n{0}", "v1-{0}"'),
        ("a.py", 'password = """{}"""'),
        ("a.py", 'API_KEY = (\n    "{}"\n)'),
        ("a.py", "# Bob's password = '{}'"),
        ("a.py", 'url = "https://example.org/?token={}&user=bob"'),
        ("a.sh", "export DB_PASSWORD={}&&./run"),
        ("a.sh", "PASSWORD={}|tee log"),
        ("a.xml", '<property name="password" value="{}"/>'),
        ("a.yml", "- name: DB_PASSWORD\n  value: {}"),
    ],
)
def test_secrets_are_redacted_in_common_assignment_and_config_forms(path, form):
    assert redact(path, form.format(VALUE)) == form.format("REDACTED")


@pytest.mark.parametrize(
    "value",
    ["Summer2024!", "hunter2", "9f86d081884c7d659a2feaa0c55ad015", "x7$k(q)!2z#w^d&m8=v+u_0@c-r4e%jy"],
)
def test_human_chosen_passwords_and_keys_with_symbols_are_redacted(value):
    assert redact("a.py", f"PASSWORD = '{value}'") == "PASSWORD = 'REDACTED'"


@pytest.mark.parametrize(
    ("path", "form", "value"),
    [
        *(
            ("a.py", "DB_PASSWORD = '{}'", value)
            for value in ("Summer-2024", "!Xk29fj", "4711", "open sesame")
        ),
        ("a.py", "url = 'postgres://bob:{}@host'", "opensesame"),
        ("a.yml", "password: {}\n", "opensesame"),
        ("a.sh", "MESSAGE_BROKER_PASSWORD={}\n", "sunshine"),
        ("a.sh", "LABEL_STUDIO_PASSWORD={}\n", "12345678"),
        ("a.py", 'paramiko_password = "{}"', "sunshine"),
        ("a.py", 'params.password = "{}"', "sunshine"),
    ],
)
def test_password_of_plain_words_or_digits_is_redacted(path, form, value):
    assert redact(path, form.format(value)) == form.format("REDACTED")


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("a.py", f"connect(password={VALUE})"),
        ("a.py", "password = read_password2(path)"),
        ("a.py", 'url = "password="+second2+"&"'),
        ("a.py", 'tokenizer = "Qwen2ForCausalLM7bX"; pad_token = "<|reserved_special_token_0|>"'),
        ("a.py", 'PASSWORD_HASHER = "django.contrib.auth.hashers.PBKDF2PasswordHasher"'),
        ("a.py", 'token = "Base64EncodedStringValue"; secret_name = "prod8Db3Key9Xq2Lm7"'),
        ("a.py", 'TOKEN_CHARS = "abcdefghijklmnopqrstuvwxyz0123456789"'),
        ("a.py", 'f"postgres://{user}:{password1}@{host}", "http://user:pass%20word@host"'),
        ("a.py", f'if line == "{BEGIN}":\n    end = "{END}"'),
        ("a.sh", "export DB_PASSWORD=$1 TOKEN=${CI_JOB_TOKEN_2} PASSWORD=$(cat key1)"),
        ("a.yml", "password: ${{ secrets.DB2 }}\ntoken: your-token-12345678\npassword_file: /run/db1"),
        ("a.py", '("omni_token2wav", "Qwen2_5OmniToken2WavConfig")'),
        ("a.py", '"arn:aws:secretsmanager:*:*:secret:InfluxDB-RepoToken-*"'),
        ("a.py", """connect(user="o'neil", password=pw1hash)"""),
        ("a.py", 'password_hash = "sha256"; password_encoding = "cp1252"'),
        ("a.js", 'kind = hide ? "password" : "text"; labels = {password: "Enter a password"}'),
        ("a.py", 'password = "$DB_KEY"; ask("Password: ", "again"); password = ""; user = "ann"'),
        (
            "a.json",
            '{"password": "Contraseña", "new": {"password": "密码"}, "nl": {"password": "Wachtwoord"}}',
        ),
        ("a.json", '{"forgotPassword": "Forgot it?", "oldPassword": "Kata sandi lama"}'),
        ("a.py", 'ERR_PASSWORD = "must be at least 8 characters"; KEY_PASSWORD = "pw_field"'),
        ("a.py", 'ERROR_WEAK_PASSWORD = "is too short"; errors.password = "mismatch"'),
        ("a.css", ".sk-toggleable__label-arrow-before-hover-state {}"),
    ],
)
def test_secret_rules_leave_ordinary_code_unchanged(path, text):
    assert redact(path, text) == text


@pytest.mark.parametrize(
    "source",
    [
        f'KEY = """{BEGIN}\n{LINE}\n{LINE}\nQ7w9Zg==\n{END}"""',
        f'KEY = "{BEGIN}\\n{LINE}\\n{LINE}\\nQ7w9Zg==\\n{END}"',
        f'KEY = (b"{BEGIN}\\n"\n  b"{LINE}\\n" +\n  b"Q7w9Zg==\\n"\n  b"{END}")',
        f'KEY = "{BEGIN}\\n{LINE}"',
    ],
)
def test_private_key_is_redacted_and_the_surrounding_code_still_parses(source):
    text = redact("a.py", f"{source}\nafter = load(KEY)\n")
    assert VALUE not in text
    assert "Q7w9" not in text
    assert len(ast.parse(text).body) == 2


def test_stack_v2_recipe_redacts_passwords_and_emails_but_not_the_matmul_operator():
    [job] = [job for job in recipes.load_recipe("stack-v2", need_inputs=False).jobs if job.name == "redact"]
    code = "y = q@k.T + x@self.weight  # needs vue@3.4.21\n"
    document = Document(id="a.py", text=f'{code}dbPassword = "{VALUE}"  # ann.miller@gmail.com\n')
    for block in build(PipelineConfig, job.config, Place("stack-v2")).blocks:
        BLOCKS[type(block)](block).judge(document)
    assert document.text == f'{code}dbPassword = "<KEY>"  # <EMAIL>\n'


def test_a_short_password_is_replaced_in_every_string_that_equals_it():
    frame = 'password = "{}"\ncheck("ann", "{}", tr0ub4dor7)'
    document = Document("a.py", frame.format("tr0ub4dor7", "tr0ub4dor7"))
    Secrets(SecretsConfig(action="replace", replacement="#")).judge(document)
    assert document.text == frame.format("#", "#")


def test_token_directly_after_an_escape_is_replaced():
    assert redact("a.py", f'log = "used\\nhf_{VALUE}{VALUE[:14]}"') == 'log = "used\\nREDACTED"'
