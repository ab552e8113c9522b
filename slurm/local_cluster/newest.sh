#!/bin/sh
# Runs a command with the newest SLURM of Debian, which is installed into a folder at the first call; as root.
#
#     slurm/local_cluster/newest.sh .venv/bin/python -m tools.faults.sites
#     SUITE=trixie slurm/local_cluster/newest.sh slurmctld -V
#
# The command sees the current folder, /tmp, /usr/local, the folders named in SHARED, and the Python of .venv, which
# must not be the system's. Its network has loopback only, so start, use and stop a cluster within one call.
set -eu
SUITE=${SUITE:-sid}
ROOT=${SLURM_ROOT:-/var/tmp/tokenmill-$SUITE}

install_debian() {
    command -v debootstrap >/dev/null || { echo "$0: as root: apt-get install debootstrap" >&2; exit 1; }
    debootstrap --variant=minbase "$SUITE" "$ROOT"
    cp /etc/hosts "$ROOT/etc/hosts"
    printf '#!/bin/sh\nexit 101\n' >"$ROOT/usr/sbin/policy-rc.d" # so that no package starts its daemon
    chmod +x "$ROOT/usr/sbin/policy-rc.d"
    DEBIAN_FRONTEND=noninteractive chroot "$ROOT" apt-get install -y -q --no-install-recommends \
        systemd-standalone-sysusers adduser slurmctld slurmd slurm-client slurmdbd munge mariadb-server \
        environment-modules procps python3
    # slurmdbd does not start with MariaDB's client library 11.8.9; that of Debian 12, the host, works.
    (
        cd "$ROOT/var/tmp"
        apt-get download libmariadb3
        dpkg-deb -x libmariadb3_*.deb old
        cd old
        cp --remove-destination --parents usr/lib/*/libmariadb.so.3 "$ROOT"
    )
    touch "$ROOT/installed"
}
command -v ip >/dev/null || { echo "$0: as root: apt-get install iproute2" >&2; exit 1; }
[ -e "$ROOT/installed" ] || install_debian

python=$(.venv/bin/python -c 'import sys; print(sys.base_prefix)' 2>/dev/null || true)
if [ "$python" = /usr ]; then
    echo "$0: .venv has the system's Python, which the command cannot see; make it with pyenv's, uv's or conda's" >&2
    python=
fi
export ROOT SHARED="/proc /dev /sys /tmp /usr/local $PWD $python ${SHARED:-}"
# The mounts end with the command, so the folder can be removed without harm. getaddrinfo needs a second address.
# shellcheck disable=SC2016 # for the inner shell
exec unshare --mount --net sh -euc '
    for path in $SHARED; do mkdir -p "$ROOT$path" && mount --rbind "$path" "$ROOT$path"; done
    ip link set lo up && ip address add 127.0.0.2/8 dev lo
    exec chroot "$ROOT" env --chdir="$PWD" "$@"' sh "$@"
