"""Pass the user's cache, GPU, Hub, S3, proxy and network variables to jobs, without site configuration.

The ``api`` package applies this when it submits a run. A variable takes one of two routes:

    a plain value                     ──▶ ``Site.environment`` ──▶ sbatch, the container and its mounts
    a token, a URL with credentials   ──▶ a private file in the user's cache ──▶ the run's secrets

Secrets stay out of the run folder, which colleagues read and which gets copied.
"""

import os
from collections.abc import Mapping
from dataclasses import replace

from tokenmill.base.environment import ALLOCATOR_VARIABLES, set_defaults, user_variable, variables
from tokenmill.executors.sites.expansion import list_passed_references
from tokenmill.executors.sites.fabric_settings import list_passed_settings
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder import secrets

_TOKENS = (
    "HF_TOKEN",
    "HUGGING_FACE_HUB_TOKEN",
    "WANDB_API_KEY",
    "MLFLOW_TRACKING_TOKEN",
    "MLFLOW_TRACKING_PASSWORD",
    "TRACKIO_WRITE_TOKEN",
    "TRACKIO_SERVER_URL",
)
"""Variables that hold secrets, or an address that may contain a secret."""
_PROXIES = ("http_proxy", "https_proxy", "all_proxy", "no_proxy")
_NAMES = (
    *("XDG_CACHE_HOME", "NUMBA_CACHE_DIR", "TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR", "CUDA_CACHE_PATH"),
    "TOKENMILL_MODEL_CACHE_SIZE",
    *ALLOCATOR_VARIABLES,
    *("HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_ASSETS_CACHE", "HF_XET_CACHE"),
    *("HF_DATASETS_CACHE", "HF_TOKEN_PATH", "HF_ENDPOINT", "HF_HUB_OFFLINE", "HF_HUB_DISABLE_XET"),
    *("HF_HUB_DISABLE_IMPLICIT_TOKEN", "HF_HUB_DOWNLOAD_TIMEOUT", "HF_HUB_ETAG_TIMEOUT"),
    *("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "FSSPEC_S3_ENDPOINT_URL", "AWS_CA_BUNDLE"),
    *("AWS_REGION", "AWS_DEFAULT_REGION", "AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"),
    "AWS_EC2_METADATA_DISABLED",
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"),
    *("FSSPEC_WEB_DEADLINE_SECONDS", "FSSPEC_COMMONCRAWL_MIRROR"),
    *("WANDB_MODE", "WANDB_BASE_URL", "WANDB_ENTITY", "MLFLOW_TRACKING_URI", "MLFLOW_TRACKING_USERNAME"),
    *("TRACKIO_DIR", "TRACKIO_SPACE_ID"),
    *_PROXIES,
    *map(str.upper, _PROXIES),
    *_TOKENS,
)
"""The variables of the user's shell that are passed to jobs without being listed in the site."""


def _read_shell_settings(site: Site) -> dict[str, str]:
    """Return the known settings of this shell, except those that the site sets in upper or lower case."""
    set_by_site = {name.lower() for name in (*site.variables, *site.secrets)}
    miopen_names = sorted(name for name in variables() if name.startswith("MIOPEN_") and name.isidentifier())
    return {
        name: user_variable(name)
        for name in (*_NAMES, *miopen_names)
        if user_variable(name) and name.lower() not in set_by_site
    }


def _is_secret(name: str, value: str) -> bool:
    return name in _TOKENS or bool(secrets.credentials_in(name, value))


def list_shell_secrets(site: Site) -> list[str]:
    """Return the names of this shell's variables that reach jobs as secrets."""
    return [name for name, value in _read_shell_settings(site).items() if _is_secret(name, value)]


def with_user_settings(site: Site) -> Site:
    """Return the site with the user's non-secret settings added to the variables that it passes on."""
    plain = [name for name, value in _read_shell_settings(site).items() if not _is_secret(name, value)]
    # Drop a known name that is not a plain value now, since ``with_user_secrets`` may later put it into this
    # process's environment as a secret.
    kept = [name for name in site.environment if name in plain or name not in _NAMES]
    passed = (*kept, *plain, *list_passed_settings(site), *list_passed_references(site.variables))
    return replace(site, environment=tuple(dict.fromkeys(passed)))


def with_user_secrets(files: Mapping[str, str], site: Site) -> dict[str, str]:
    """Return the file of each of a run's secrets, by variable, with the secrets in the user's shell added.

    Files that the recipe or the site names take precedence. Settings that an earlier command has stored are
    put into this process's environment, where a driver that runs as a job needs them.

    Raises:
        ConfigError: a secret cannot be stored.
    """
    configured_names = {name for name, path in files.items() if not secrets.is_from_shell(path)}
    merged = dict(files)
    for name, value in _read_shell_settings(site).items():
        if _is_secret(name, value) and name not in configured_names:
            merged[name] = secrets.store_from_shell(name, value)
    readable = {name: path for name, path in merged.items() if name in _NAMES and os.access(path, os.R_OK)}
    set_defaults(secrets.load(readable))
    return merged
