#!/bin/sh
# Installs or upgrades Meridian in /opt/meridian, with its system user and its systemd unit. Run it as root from the
# bundle that `make dist` builds. It needs no network, and it neither starts nor restarts the node.
# The file python-version names the Python that the bundle needs. Set PYTHON to its path if it is not on PATH.
set -eu
cd "$(dirname "$0")"
umask 022

fail() {
	echo "install.sh: $1" >&2
	exit 1
}
[ "$(id -u)" = 0 ] || fail "run this script as root"
[ -d wheels ] || fail "there is no wheels directory: run 'make dist', and use the script in the unpacked bundle"
version=$(cat python-version)
python=${PYTHON:-python$version}
version_of() {
	"$1" -c 'import ensurepip, sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null
}
[ "$(version_of "$python")" = "$version" ] ||
	fail "this bundle needs Python $version with its venv module (Debian: python3-venv). Install it, set PYTHON to its \
path, or build a bundle for this server's Python with 'make dist SERVER_PYTHON=3.N'"

# The venv module would keep the links to the Python of an earlier installation, and PATH may lead to those links.
python=$(readlink -f "$(command -v "$python")")
rm -f /opt/meridian/bin/python*
"$python" -m venv /opt/meridian
/opt/meridian/bin/pip install --quiet --disable-pip-version-check --no-index --no-deps --force-reinstall wheels/*.whl
/opt/meridian/bin/python -c 'import grpc' || fail "grpc cannot be loaded: install the C++ runtime library, libstdc++"
if [ -d syft ]; then
	# A running node must never find half of the program.
	install -m 0755 syft/bin/syft /opt/meridian/bin/syft.new
	mv /opt/meridian/bin/syft.new /opt/meridian/bin/syft
	rm -rf /opt/meridian/share/licenses/syft
	cp -R syft/share /opt/meridian/
fi
ln -sf /opt/meridian/bin/meridian /usr/local/bin/meridian

systemd-sysusers --inline 'u meridian - "Meridian container registry" /var/lib/meridian'
install -d -m 0750 -g meridian /etc/meridian
install -d -m 0700 -o meridian -g meridian /var/lib/meridian
if [ ! -e /etc/meridian/meridian.toml ]; then
	printf '[node]\ndata_dir = "/var/lib/meridian/data"\n\n[auth]\nmode = "rbac"\n' >/etc/meridian/meridian.toml
fi
install -m 0644 meridian.service /etc/systemd/system/
systemctl daemon-reload
echo "installed $(/opt/meridian/bin/meridian version); the configuration is in /etc/meridian/meridian.toml"
echo "after the first start, create an administrator:"
echo "  sudo -u meridian meridian user create NAME --role admin --config /etc/meridian/meridian.toml"
