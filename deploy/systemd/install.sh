#!/bin/sh
# Installs or upgrades Meridian in /opt/meridian, with its system user and its systemd unit. Run it as root from the
# bundle that `make dist` builds. It needs Python 3.11 and no network, and it neither starts nor restarts the node.
set -eu
cd "$(dirname "$0")"
umask 022

fail() {
	echo "install.sh: $1" >&2
	exit 1
}
[ "$(id -u)" = 0 ] || fail "run this script as root"
[ -d wheels ] || fail "there is no wheels directory: run 'make dist', and use the script in the unpacked bundle"
python3.11 -c 'import ensurepip' || fail "the bundle needs Python 3.11 with its venv module (Debian: python3-venv)"

python3.11 -m venv /opt/meridian
/opt/meridian/bin/pip install --quiet --disable-pip-version-check --no-index --no-deps --force-reinstall wheels/*.whl
/opt/meridian/bin/python -c 'import grpc' || fail "grpc cannot be loaded: install the C++ runtime library, libstdc++"
ln -sf /opt/meridian/bin/meridian /usr/local/bin/meridian

systemd-sysusers --inline 'u meridian - "Meridian container registry" /var/lib/meridian'
install -d -m 0750 -g meridian /etc/meridian
install -d -m 0700 -o meridian -g meridian /var/lib/meridian
if [ ! -e /etc/meridian/meridian.toml ]; then
	printf '[node]\ndata_dir = "/var/lib/meridian/data"\n' >/etc/meridian/meridian.toml
fi
install -m 0644 meridian.service /etc/systemd/system/
systemctl daemon-reload
echo "installed $(/opt/meridian/bin/meridian version); the configuration is in /etc/meridian/meridian.toml"
