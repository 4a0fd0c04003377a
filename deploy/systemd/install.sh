#!/bin/sh
# Installs or upgrades Meridian in /opt/meridian, with its system user and its systemd unit. Run it as root from the
# bundle that `make dist` builds. It downloads nothing, and can be repeated after a failure or an interruption.
# The file python-version names the Python that the bundle needs. Set PYTHON to its path if it is not on PATH.
set -eu
umask 022

USAGE="usage: install.sh [--create | --join TOKEN] [OPTION VALUE]...
  --create                Create a cluster with this host as its first member, and start the service.
  --join TOKEN            Join a cluster, and start the service.
  --region REGION         The region of this host. --create and --join need it.
  --address HOST          The name or IP address at which the other members reach this host. They need it too.
  --name NAME             The name of this member, by default REGION-1.
  --role ROLE             voter, learner, witness or edge. By default, the first three members are voters.
  --tls-certificate FILE  The certificate for clients. Without one, the registry listens only on loopback.
  --tls-key FILE          Its private key.
Without --create and --join, the script neither starts nor restarts the node."
CONFIG=/etc/meridian/meridian.toml
DRAFT=$CONFIG.new # It replaces the configuration only after the node has accepted it.
PASSWORD_FILE=/etc/meridian/admin-password
START_SECONDS=300

fail() {
	echo "install.sh: $1" >&2
	exit "${2:-1}"
}

action='' token='' region='' address='' name='' role='' certificate='' key=''
while [ $# -gt 0 ]; do
	case $1 in
	-h | --help) echo "$USAGE" && exit ;;
	--create) action=${action}create && shift && continue ;;
	--*=*) # Splits the argument in two.
		argument=$1
		shift
		set -- "${argument%%=*}" "${argument#*=}" "$@"
		continue
		;;
	--join) action=${action}join token=${2:-} ;;
	--region) region=${2:-} ;;
	--address) address=${2:-} ;;
	--name) name=${2:-} ;;
	--role) role=${2:-} ;;
	--tls-certificate) certificate=${2:-} ;;
	--tls-key) key=${2:-} ;;
	*) fail "unknown option $1; see --help" 2 ;;
	esac
	[ -n "${2:-}" ] || fail "$1 needs a value; see --help" 2
	shift 2
done
case $action in
'') [ -z "$region$address$name$role" ] || fail "--region, --address, --name and --role need --create or --join" 2 ;;
create | join) if [ -z "$region" ] || [ -z "$address" ]; then fail "--$action needs --region and --address" 2; fi ;;
*) fail "give only one --create or --join" 2 ;;
esac
case $region$address$name$role in
*[!][A-Za-z0-9.:/_-]*) fail "--region, --address, --name or --role has an invalid character" 2 ;;
esac

bundle=$(dirname "$0")
[ "$(id -u)" = 0 ] || fail "run this script as root"
[ -d "$bundle/wheels" ] ||
	fail "there is no wheels directory: run 'make dist', and use the script in the unpacked bundle"
version=$(cat "$bundle/python-version")
python=${PYTHON:-python$version}
version_of() {
	"$1" -c 'import ensurepip, sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null
}
[ "$(version_of "$python")" = "$version" ] ||
	fail "this bundle needs Python $version with its venv module (Debian: python3-venv). Install it, or set PYTHON to \
its path"
if [ -n "$certificate$key" ]; then
	"$python" -I -c 'import ssl, sys; ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(*sys.argv[1:], "")' \
		"$certificate" "$key" 2>/dev/null ||
		fail "--tls-certificate and --tls-key must be PEM files with a certificate and its unencrypted key" 2
fi

# The venv module would keep the links to the Python of an earlier installation, and PATH may lead to those links.
python=$(readlink -f "$(command -v "$python")")
# A running node still imports modules, so the same packages are not installed again.
packages="$python $(cat "$bundle"/wheels/*.whl | sha256sum)"
if [ "$(cat /opt/meridian/packages 2>/dev/null)" != "$packages" ]; then
	rm -f /opt/meridian/packages /opt/meridian/bin/python*
	"$python" -m venv /opt/meridian
	/opt/meridian/bin/pip install --quiet --disable-pip-version-check --no-index --no-deps --force-reinstall \
		"$bundle"/wheels/*.whl
	echo "$packages" >/opt/meridian/packages
fi
/opt/meridian/bin/python -c 'import grpc' || fail "grpc cannot be loaded: install the C++ runtime library, libstdc++"
if [ -d "$bundle/syft" ]; then
	# A running node must never find half of the program.
	install -m 0755 "$bundle/syft/bin/syft" /opt/meridian/bin/syft.new
	mv /opt/meridian/bin/syft.new /opt/meridian/bin/syft
	rm -rf /opt/meridian/share/licenses/syft
	cp -R "$bundle/syft/share" /opt/meridian/
fi
ln -sf /opt/meridian/bin/meridian /usr/local/bin/meridian

systemd-sysusers --inline 'u meridian - "Meridian container registry" /var/lib/meridian'
install -d -m 0750 -g meridian /etc/meridian
install -d -m 0700 -o meridian -g meridian /var/lib/meridian
install -m 0644 "$bundle/meridian.service" /etc/systemd/system/
systemctl daemon-reload
echo "installed $(/opt/meridian/bin/meridian version); the configuration is in $CONFIG"

# Copies the file $1 to $2, which only root and the node can read.
store_secret() {
	install -m 0640 -g meridian "$1" "$2.new"
	mv "$2.new" "$2"
}

# Prints the line of the draft that has the key $2 in the section $1, and fails if there is none.
get_key() {
	sed -n "/^\[$1\]/,/^\[/p" "$DRAFT" | grep "^$2 *="
}

# Sets the key $2 in the section $1 of the draft to the string $3, and keeps all other lines.
set_key() {
	grep -q "^\[$1\]" "$DRAFT" || printf '\n[%s]\n' "$1" >>"$DRAFT"
	if get_key "$1" "$2" >/dev/null; then
		sed -i "/^\[$1\]/,/^\[/ s|^$2 *=.*|$2 = \"$3\"|" "$DRAFT"
	else
		sed -i "/^\[$1\]/a $2 = \"$3\"" "$DRAFT"
	fi
}

set_default() {
	get_key "$1" "$2" >/dev/null || set_key "$@"
}

name_and_region() {
	get_key node name && get_key node region
}

# Runs the CLI as the node's user, so that it creates no files that belong to root.
meridian() {
	runuser -u meridian -- env --chdir=/ --ignore-environment /opt/meridian/bin/meridian "$@"
}

is_ready() {
	meridian admin node-status --config "$CONFIG" >/dev/null 2>&1
}

settings_checksum() {
	cat "$CONFIG" /etc/meridian/tls.crt 2>/dev/null | sha256sum
}

running_settings=$(settings_checksum)
trap 'rm -f "$DRAFT"' EXIT
if [ -e "$CONFIG" ]; then cp -p "$CONFIG" "$DRAFT"; else echo '[node]' >"$DRAFT"; fi
set_default node data_dir /var/lib/meridian/data
[ -e "$CONFIG" ] || set_key auth mode rbac
if [ -n "$certificate" ]; then
	store_secret "$certificate" /etc/meridian/tls.crt
	store_secret "$key" /etc/meridian/tls.key
	set_key listen tls_key /etc/meridian/tls.key
	set_key listen tls_certificate /etc/meridian/tls.crt
	set_default listen address 0.0.0.0:5000
fi

if [ -z "$action" ]; then
	mv "$DRAFT" "$CONFIG"
	echo "after the first start, create an administrator:"
	echo "  sudo -u meridian meridian user create NAME --role admin --config $CONFIG"
	exit
fi

member=$(name_and_region) || true
set_key node region "$region"
if [ -n "$name" ]; then set_key node name "$name"; else set_default node name "$region-1"; fi
if get_key cluster address >/dev/null && [ "$member" != "$(name_and_region)" ]; then
	fail "$CONFIG describes a member with another name or region: give the same --name and --region" 2
fi
set_key cluster address "$address"
[ -z "$role" ] || set_key cluster role "$role"
get_key listen address >/dev/null ||
	echo "the registry listens only on loopback until you add --tls-certificate and --tls-key"

if cmp -s "$DRAFT" "$CONFIG" && [ "$(settings_checksum)" = "$running_settings" ] && is_ready; then
	echo "this host is a member of a cluster already, so the service was not restarted"
else
	if systemctl is-active --quiet meridian; then
		trap 'rm -f "$DRAFT"; systemctl start --no-block meridian' EXIT
	fi
	systemctl stop meridian
	meridian cluster "$action" ${token:+"$token"} --no-start --config "$DRAFT" >/dev/null
	mv "$DRAFT" "$CONFIG"
	systemctl enable --quiet --now --no-block meridian

	deadline=$(($(date +%s) + START_SECONDS))
	until is_ready; do
		[ "$(date +%s)" -lt "$deadline" ] || fail "the node is not ready yet: see 'journalctl --unit meridian'" 3
		sleep 1
	done
	echo "this host is now a member of the cluster"
fi
[ "$action" = create ] || exit 0

users=$(meridian user list --json --config "$CONFIG")
if [ "$users" = "[]" ]; then
	"$python" -I -c 'import secrets; print(secrets.token_hex(16))' | install -m 0600 /dev/stdin "$PASSWORD_FILE"
	meridian user create admin --role admin --password-stdin --config "$CONFIG" <"$PASSWORD_FILE" >/dev/null
fi
[ ! -e "$PASSWORD_FILE" ] || echo "the first password of the user admin is in $PASSWORD_FILE"

tokens=$(meridian cluster token create --count 2 --config "$CONFIG")
echo "within an hour, unpack the bundle on two more hosts, and run one of these commands on each:"
tls_options=${certificate:+ --tls-certificate $certificate --tls-key $key}
for token in $tokens; do
	echo "  sudo meridian/install.sh --join $token --region REGION --address HOST$tls_options"
done
