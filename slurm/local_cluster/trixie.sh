#!/bin/sh
# Runs a command with SLURM 24.11, in a Debian trixie that is installed into a folder at the first call; as root.
#
#     slurm/local_cluster/trixie.sh .venv/bin/pytest -m slow tests/executors/backends/slurm/test_site.py
#
# The command sees the current folder, /tmp, /usr/local, and those named in SHARED, such as that of its Python.
set -eu
ROOT=${TRIXIE:-/var/tmp/tokenmill-trixie}
if [ ! -e "$ROOT/installed" ]; then
    command -v debootstrap >/dev/null || { echo "$0: as root: apt-get install debootstrap" >&2; exit 1; }
    debootstrap --variant=minbase \
        --include=slurmctld,slurmd,slurm-client,slurmdbd,munge,mariadb-server,environment-modules,procps,python3 \
        trixie "$ROOT"
    cp /etc/hosts "$ROOT/etc/hosts"
    # slurmdbd does not start with MariaDB's client library 11.8.9; that of Debian 12 works
    for library in /usr/lib/*/libmariadb.so.3; do [ ! -e "$library" ] || cp "$library" "$ROOT$library"; done
    touch "$ROOT/installed"
fi
export ROOT SHARED="/proc /dev /sys /tmp /usr/local $PWD ${SHARED:-}"
# mounts of a namespace of their own end with the command, so the folder can be removed without harm
# shellcheck disable=SC2016 # for the inner shell
exec unshare --mount sh -euc '
    for path in $SHARED; do mkdir -p "$ROOT$path" && mount --rbind "$path" "$ROOT$path"; done
    exec chroot "$ROOT" env --chdir="$PWD" "$@"' sh "$@"
