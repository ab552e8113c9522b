"""Store a reward, a judge or a filter as a generated Python module in the run folder.

``config.user_functions`` then loads that module like a user's own file. The module contains the function's
pickle. Its name includes a digest of the function, which is computed in the way that ``tokenmill.map`` uses.
"""

import base64
import functools
import importlib.machinery
import importlib.util
import inspect
import keyword as python_keywords
import os
import sys

from tokenmill import storage
from tokenmill.api.objects.store import DIGEST_DIGITS, ObjectStore
from tokenmill.api.options import print_warning
from tokenmill.base.environment import variables
from tokenmill.errors import ConfigError
from tokenmill.executors.control.trust import confirm_remote_modules
from tokenmill.executors.frozen.pickles import Digester, UsedCode, dump_pickle, hash_bytes, pickling_errors
from tokenmill.run_folder.secrets import secret_values
from tokenmill.storage.names import PICKLES

_MODULE = '''"""A function that was passed to tokenmill as `{keyword}`."""

import base64 as _base64
import pickle as _pickle
import sys as _sys

if _sys.implementation.cache_tag != {python!r}:
    raise RuntimeError("the function was stored by {python}, and another version of Python cannot load it")

# The run freezes the modules that these names lead to.
_CODE_NAMES = {code_names!r}
_sys.path += [_folder for _folder in {folders!r} if _folder not in _sys.path]

{name} = _pickle.loads(_base64.b64decode({data!r}))
'''


def is_function(value: object) -> bool:
    """Return whether a value can be a reward or a judge."""
    return callable(value) and not inspect.isclass(value)


def is_filter(value: object) -> bool:
    """Return whether a value is a function, or a class or an object with the method ``judge``."""
    return is_function(value) or callable(getattr(value, "judge", None))


def name_function(function: object) -> str:
    """Return the name of a function, of the function within a ``partial``, or of a callable's class."""
    while isinstance(function, functools.partial):
        function = function.func
    return str(getattr(function, "__name__", type(function).__name__))


def save_function(function: object, keyword: str, fallback_name: str, store: ObjectStore) -> str:
    """Store a function, and return its name in the form ``FILE.py:FUNCTION``.

    A lambda is called ``fallback_name`` in metrics and reports.

    Raises:
        ConfigError: the function, or a variable that it uses, cannot be pickled.
        IdentityError: a run in an object store has the module already, and is not trusted.
    """
    name = name_function(function)
    if not name.isidentifier() or python_keywords.iskeyword(name):
        name = fallback_name
    digester = Digester()
    with pickling_errors(f"{keyword}={name}"):
        digest = digester.digest(function) + digester.digest(getattr(function, "__code__", None))
        data = dump_pickle(function)
    code = digester.find_code()
    digest += code.source_digest + f"{name} {sys.implementation.cache_tag}".encode()
    root = store.choose_root(_locate_module(keyword, digest, store.run_url))
    url = storage.join(root, _locate_module(keyword, digest, root))
    source = _render_source(keyword, name, data, code)
    if not storage.exists(url):
        warn_of_secrets([data], root, "the function")
        storage.write_atomic(url, source.encode())
    elif not store.is_plan:
        confirm_remote_modules(root, ["its pickles"])
    _register_module(url, source)
    return f"{url}:{name}"


def _locate_module(keyword: str, digest: bytes, root: str) -> str:
    """Return the module's path within a run.

    The name also depends on ``root``, so that two runs in one process do not share a module.
    """
    name = f"{keyword}_{hash_bytes(digest + os.fsencode(root)).hex()[:DIGEST_DIGITS]}.py"
    return storage.join(PICKLES, name)


def _render_source(keyword: str, name: str, data: bytes, code: UsedCode) -> str:
    return _MODULE.format(
        keyword=keyword,
        name=name,
        python=sys.implementation.cache_tag,
        code_names=list(code.names),
        folders=sorted({os.path.dirname(place) for place in code.places}),
        data=base64.b64encode(data).decode(),
    )


def _register_module(url: str, source: str) -> None:
    """Add the module to ``sys.modules`` from ``source``, so that a plan runs no code from the run folder."""
    name = url.rpartition("/")[2].removesuffix(".py")
    spec = importlib.machinery.ModuleSpec(name, None, origin=url)
    module = importlib.util.module_from_spec(spec)
    with pickling_errors(name):
        exec(source, vars(module))  # noqa: S102
    sys.modules[name] = module


def warn_of_secrets(pickles: list[bytes], run_url: str, holder: str) -> None:
    """Warn if ``pickles`` contain the value of a secret environment variable, which the run would store.

    ``holder`` says in the warning what was pickled.

    Raises:
        ConfigError: the run is in an object store, where no file mode protects the secret.
    """
    for name, value in variables().items():
        if any(os.fsencode(secret) in data for secret in secret_values({name: value}) for data in pickles):
            if not storage.is_local(run_url):
                raise ConfigError(
                    f"{holder} holds the value of {name}, which all readers of the object store would get",
                    where=run_url,
                    fix="read the secret from os.environ inside the function",
                )
            print_warning(
                f"warning: {holder} holds the value of {name}, which is stored in "
                f"{storage.join(run_url, PICKLES)}. Read a secret from os.environ inside the function"
            )
