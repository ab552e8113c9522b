"""Run workers in a container: the site's options, and the command and variables that start it.

The SLURM back end uses this module to build batch scripts. Each runtime starts a worker differently:

    pyxis                    srun --container-image=IMAGE --container-mounts=A:A,B:B ... python3 -m worker
    srun                     srun ARGS python3 -m worker
    apptainer, singularity   [srun] apptainer exec --bind A:A --bind B:B ... IMAGE python3 -m worker
    prefix                   [srun] PREFIX --volume A:A --volume B:B ... IMAGE python3 -m worker

Batch scripts, ``srun`` and drivers stay on the host, and workers call none of SLURM's programs. So an image
needs no SLURM, whose version, configuration and key would have to be those of the cluster (NVIDIA/pyxis#31).

Apptainer serves an image file through a helper process, ``squashfuse_ll``. Before version 23.11, and without
cgroups, SLURM signals all processes of a step, so USR1 or TERM would kill that helper and unmount the image
under a worker that is about to save. A gang is therefore warned of its time limit by WINCH, which processes
ignore by default. And where ``PATH`` decides which ``squashfuse_ll`` is run, a wrapper makes it ignore USR1
and TERM.
"""

import json
import os
import re
import shlex
import signal
import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from tokenmill import storage
from tokenmill.errors import ConfigError

_APPTAINERS = ("apptainer", "singularity")
_OTHER_RUNTIMES = ("ch-run", "docker", "enroot", "podman", "podman-hpc", "sarus", "shifter")
_IMAGE_FILE = re.compile(r"[./~].*|[^:#]*\.(sif|simg|sqsh|sqfs|squashfs)")
_NOT_IN_BIND = re.compile(r'[,:^"\\\n]|\s$')
"""Characters that apptainer's ``--bind`` and podman's ``--volume`` take for syntax."""
_NOT_IN_PYXIS = re.compile(r"[^\w@%+=./-]")
"""Characters that pyxis cannot mount.

It has no escapes, and passes mounts through a shell into enroot's fstab (NVIDIA/pyxis#133).
"""
_OWN_PYXIS_FLAGS = {"container-image": "image", "container-mounts": "mounts"}
_IMAGE_VARIABLES = ("PATH", "HOME")
"""Variables whose values on the host never replace those in the container."""
_NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_DEVICES = "NVIDIA_VISIBLE_DEVICES"
_FUSE = "squashfuse_ll"
_WRAPPER = """#!/bin/sh
# Keeps the image of a container mounted while its worker answers these signals.
trap '' USR1 TERM
exec "$0.host" "$@"
"""
"""Script that runs ``squashfuse_ll`` with USR1 and TERM ignored.

Apptainer passes none of the job's variables to it, so the batch script links the node's real program next to
it.
"""


@dataclass(frozen=True, kw_only=True)
class Container:
    """The container in which all workers of a site run."""

    runtime: Literal["pyxis", "apptainer", "singularity", "prefix", "srun"]
    """The container runtime.

    ``prefix`` is any program that runs a command in an image. ``srun`` is a plugin of srun, selected by
    ``args``.
    """
    image: str = ""
    """Absolute path of a file or folder, or a name in a registry as the runtime spells it."""
    image_on_nodes: bool = False
    """Whether the image exists only on compute nodes, so that its path is not checked before submission."""
    python: str = "python3"
    """The Python executable in the image."""
    mounts: tuple[str, ...] = ()
    """Mounts in addition to those that tokenmill adds itself: PATH, or SOURCE:TARGET[:FLAGS]."""
    args: tuple[str, ...] = ()
    """Extra arguments for the runtime. With pyxis and srun, they are arguments of ``srun``."""
    gpu_args: tuple[str, ...] | None = None
    """Arguments for tasks with GPUs; by default ``--nv`` for apptainer and singularity."""
    prefix: tuple[str, ...] = ()
    """First words of the command; by default ``apptainer exec`` or ``singularity exec``."""
    mount_option: str = "--volume"
    """The option that precedes every mount, for the runtime ``prefix``."""
    workdir_option: str = "--workdir"
    """The option that sets the working directory, for the runtime ``prefix``. If empty, it is inherited."""

    def __post_init__(self) -> None:
        if self.runtime == "srun":
            self._check_srun()
            return
        if not self.image or (self.image_path and not os.path.isabs(self.image_path)):
            raise ConfigError(
                "the image of a container needs an absolute path, or a name in a registry",
                where="image",
                got=repr(self.image),
                fix=f"image: {json.dumps(os.path.abspath(self.image or 'IMAGE'))}",
            )
        if self.runtime == "prefix" and not self.prefix:
            raise ConfigError(
                "the command that starts the container is missing",
                where="prefix",
                fix="prefix: [podman, run, --rm, --env-host, --network=host, --ipc=host], for example",
            )
        if self.runtime == "pyxis" and self.prefix:
            raise ConfigError(
                "pyxis does not accept a prefix, since srun starts its containers",
                where="prefix",
                fix="remove it",
            )
        for name in _OWN_PYXIS_FLAGS.keys() & _options([*self.args, *(self.gpu_args or ())]).keys():
            fix = f"set its value as container.{_OWN_PYXIS_FLAGS[name]}"
            raise ConfigError("tokenmill sets this flag itself", where="args", got=f"--{name}", fix=fix)
        for mount in self.mounts:
            if not all(path and self.can_mount(path) for path in mount.split(":")[:2]):
                raise ConfigError(
                    f"{self.runtime} cannot mount this path",
                    where="mounts",
                    expected="PATH or SOURCE:TARGET[:FLAGS]; no commas or quotes, and for pyxis no spaces",
                    got=repr(mount),
                    fix="mount a parent folder, and write each mount as a separate list item",
                )

    def _check_srun(self) -> None:
        if not self.args:
            what = "the arguments with which srun starts the container are missing"
            raise ConfigError(what, where="args", fix="args: [--environment=/PATH/NAME.toml], for example")
        for key in ("image", "mounts", "prefix"):
            if getattr(self, key):
                what = "this key is not supported by the runtime srun, which uses only args and gpu_args"
                raise ConfigError(what, where=key, fix="move it into args, or into the file that they name")

    @property
    def starts_with_srun(self) -> bool:
        """Whether a plugin of ``srun`` starts the container, so that even a single task needs a job step."""
        return self.runtime in ("pyxis", "srun")

    @property
    def image_path(self) -> str:
        """Path of the image; empty if it is in a registry."""
        return os.path.expanduser(self.image) if _IMAGE_FILE.fullmatch(self.image) else ""

    def can_mount(self, path: str) -> bool:
        """Return whether a path has no characters that the runtime would read as mount syntax."""
        return not (_NOT_IN_PYXIS if self.runtime == "pyxis" else _NOT_IN_BIND).search(path)


@dataclass(frozen=True, kw_only=True)
class HostView:
    """The host's files and settings that are passed into the containers of a run."""

    mounts: tuple[str, ...] = ()
    """Files and folders to mount, under the same paths inside the container."""
    workdir: str = ""
    """Working directory of the batch job."""
    code: str = ""
    """Digest of the driver's tokenmill, which workers compare with theirs."""
    wrappers: str = ""
    """A folder that all nodes can see, in which ``write_wrapper`` stores its script."""
    python_options: tuple[str, ...] = ()
    """Options of the container's Python, which name the snapshot of the user's modules."""


def container_words(
    container: Container, view: HostView, variables: Sequence[str], *, has_gpus: bool
) -> list[str]:
    """Return the command-line words that precede the container's Python.

    They are options of ``srun`` if srun starts the container, and otherwise the runtime's command.

    Args:
        container: the site's options.
        view: mounts and working directory.
        variables: names whose values on the host replace those of the image.
        has_gpus: whether the task has GPUs.
    """
    site_mounts = [os.path.expanduser(mount) for mount in container.mounts]
    mounts = [mount if ":" in mount else f"{mount}:{mount}" for mount in (*view.mounts, *site_mounts)]
    image = container.image_path or container.image
    is_apptainer = container.runtime in _APPTAINERS
    default_gpu_args = ("--nv",) if is_apptainer else ()
    gpu_args = default_gpu_args if container.gpu_args is None else container.gpu_args
    args = [*(gpu_args if has_gpus else ()), *container.args]

    if container.runtime == "srun":
        return args
    if container.runtime == "pyxis":
        flags = {
            "image": image,
            "mounts": ",".join(mounts),
            "workdir": view.workdir,
            "env": ",".join(_list_overriding_variables(variables)),
        }
        return _pyxis_words(flags, args)

    # The other runtimes are commands: PREFIX MOUNTS WORKDIR ARGS IMAGE.
    mount_option = "--bind" if is_apptainer else container.mount_option
    workdir_option = "--pwd" if is_apptainer else container.workdir_option
    words = list(container.prefix or (container.runtime, "exec"))
    for mount in mounts:
        words += [mount_option, mount]
    if workdir_option and view.workdir:
        words += [workdir_option, view.workdir]
    return [*words, *args, image]


def _pyxis_words(flags: Mapping[str, str], args: Sequence[str]) -> list[str]:
    """Return srun's ``--container-NAME`` options for ``flags``, and then the site's ``args``, which win."""
    site_options = _options(args)
    words = [f"--container-{name}={value}" for name, value in flags.items() if value]
    # Mount the home folder, as apptainer does: credentials, caches and compiled kernels are there.
    if "no-container-mount-home" not in site_options:
        words.append("--container-mount-home")
    not_overridden = [word for word in words if site_options.keys().isdisjoint(_options([word]))]
    return [*not_overridden, *args]


def gpu_export(container: Container, variables: Sequence[str], *, has_gpus: bool) -> str:
    """Return the addition to ``srun --export=ALL`` that makes enroot add or omit the GPU driver.

    The image's own setting would be wrong on either CPU or GPU nodes. SLURM limits ``all`` to the job's GPUs.
    """
    if container.runtime != "pyxis" or _DEVICES in variables:
        return ""
    return f",{_DEVICES}={'all' if has_gpus else 'void'}"


def container_lines(container: Container, view: HostView, variables: Sequence[str]) -> list[str]:
    """Return the shell lines that precede the container's command in a batch script.

    The arguments are described in ``container_words``.
    """
    lines = []
    if path := container.image_path:
        message = shlex.quote(f"tokenmill: no such image on this node: {path}")
        lines.append(f"test -e {shlex.quote(path)} || {{ echo {message} >&2; exit 1; }}")
    if container.runtime == "pyxis":
        lines.append('export NVIDIA_DRIVER_CAPABILITIES="${NVIDIA_DRIVER_CAPABILITIES:-compute,utility}"')
        if _DEVICES not in variables:  # with --export=ALL, an inherited value would win over ``gpu_export``'s
            lines.append(f"unset {_DEVICES}")
    # Link the node's squashfuse_ll next to the wrapper, and put the wrapper first on PATH if that has worked.
    if container.runtime in _APPTAINERS and view.wrappers and ":" not in view.wrappers:
        lines += [
            f"wrappers={shlex.quote(view.wrappers)}",
            f"fuse=$(type -P {_FUSE} || true) link=$wrappers/{_FUSE}.host",
            'test -z "$fuse" || test "$fuse" -ef "$link" || ln -sf "$fuse" "$link"',
            'test ! "$fuse" -ef "$link" || export PATH="$wrappers:$PATH"',
        ]
    # Apptainer passes the variable APPTAINERENV_NAME into the container as NAME, overriding the image.
    names = _list_overriding_variables(variables) if container.runtime in _APPTAINERS else []
    if names:
        prefix = container.runtime.upper()
        lines.append(f"export {prefix}_NO_EVAL=1")  # else a shell in the container evaluates the values
        lines += [f'test -z "${{{name}+set}}" || export {prefix}ENV_{name}="${name}"' for name in names]
    return lines


def write_wrapper(container: Container, view: HostView) -> None:
    """Write the program that ``container_lines`` puts on ``PATH``, if the runtime needs it."""
    path = os.path.join(view.wrappers, _FUSE)
    if container.runtime in _APPTAINERS and not os.access(path, os.X_OK):
        storage.write_atomic(path, _WRAPPER.encode())
        os.chmod(path, os.stat(path).st_mode | stat.S_IXUSR)


def notice_signal(container: Container | None) -> str:
    """Return the signal by which SLURM should warn a step of its end.

    For apptainer this is WINCH, which sbatch knows only by its number.
    """
    return str(signal.SIGWINCH.value) if container and container.runtime in _APPTAINERS else "USR1"


def _list_overriding_variables(variables: Sequence[str]) -> list[str]:
    """Return the variables whose host values must explicitly override those of the image.

    pyxis and apptainer pass all variables on, but prefer an image's own values.
    """
    names = [name for name in dict.fromkeys(variables) if _NAME.fullmatch(name)]
    return [name for name in names if name not in _IMAGE_VARIABLES]


def missing_image(container: Container) -> str:
    """Return the image's path if the image should exist on this machine but does not, or else ""."""
    path = container.image_path
    return path if path and not container.image_on_nodes and not os.path.exists(path) else ""


def other_form(python: str, flags: Mapping[str, str | bool], srun_args: Sequence[str]) -> ConfigError | None:
    """Return an error if a site starts a container through ``python``, ``flags`` or ``srun_args``.

    The error's fix is the equivalent ``container`` section. Returns None if there is no such container.
    """
    words = python.split()
    if len(words) > 2 and os.path.basename(words[0]) in (*_APPTAINERS, *_OTHER_RUNTIMES):
        return ConfigError(
            "python must be a single program: a container started there would get no mounts and no GPUs",
            where="python",
            got=python,
            fix=f"replace it by\n    container: {json.dumps(_section_from_command(shlex.split(python)))}",
        )
    options_by_key: dict[str, Mapping[str, str | bool]] = {
        "flags": {name.replace("_", "-"): value for name, value in flags.items() if value},
        "srun_args": _options(srun_args),
    }
    problem_by_key = {
        "flags": "a container set in the sbatch flags would also contain srun and the driver, which must run "
        "on the host",
        "srun_args": "a container set in the srun arguments would apply only to gangs, and not to array jobs",
    }
    for key, options in options_by_key.items():
        if "container-image" in options:
            return ConfigError(
                problem_by_key[key],
                where=key,
                got=f"container-image {options['container-image']}",
                fix=f"replace its container flags{', and python,' if python else ''} by\n"
                f"    container: {json.dumps(_section_from_pyxis_flags(options, python))}",
            )
    return None


def _options(words: Sequence[str]) -> dict[str, str | bool]:
    """Return the value of each long option by its name without dashes, or True if it has no value."""
    options: dict[str, str | bool] = {}
    for word, next_word in zip(words, [*words[1:], "-"], strict=False):
        name, equals, value = word.partition("=")
        if not name.startswith("--"):
            continue
        if equals:
            options[name[2:]] = value
        else:  # the next word is the value, unless it is another option
            options[name[2:]] = True if next_word.startswith("-") else next_word
    return options


def _section_from_command(words: Sequence[str]) -> dict[str, Any]:
    """Return the ``container`` section that is equivalent to the command ``RUNTIME ... IMAGE PYTHON``."""
    *prefix, image, python = words
    runtime = os.path.basename(prefix[0])
    is_image_path = image[0] != "~" and _IMAGE_FILE.fullmatch(image)
    if is_image_path:
        image = os.path.abspath(image)
    if runtime not in _APPTAINERS:
        return {"runtime": "prefix", "prefix": prefix, "image": image, "python": python}
    prefix = [word for word in prefix if word != "--nv"]  # tasks with GPUs get it by default
    custom_prefix = {} if prefix == [runtime, "exec"] else {"prefix": prefix}
    return {"runtime": runtime, **custom_prefix, "image": image, "python": python}


def _section_from_pyxis_flags(options: Mapping[str, str | bool], python: str) -> dict[str, Any]:
    """Return the ``container`` section that is equivalent to the pyxis flags among ``options``."""
    pyxis_flags = {name: value for name, value in options.items() if re.match("(no-)?container-", name)}
    values = {
        "runtime": "pyxis",
        "image": pyxis_flags.pop("container-image"),
        "python": python,
        "mounts": [mount for mount in str(pyxis_flags.pop("container-mounts", "")).split(",") if mount],
        "args": [
            f"--{name}" if value is True else f"--{name}={value}" for name, value in pyxis_flags.items()
        ],
    }
    return {key: value for key, value in values.items() if value}
