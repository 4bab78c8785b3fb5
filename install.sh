#!/bin/sh
# Runs the installer, `python3 meshd/install`, also on a device that has no Python. It takes the installer's options.
[ -z "${ZSH_VERSION:-}" ] || emulate sh
set -eu
installer=$(dirname "$0")/meshd/install
pythons=${UV_PYTHON_INSTALL_DIR:-${XDG_DATA_HOME:-${HOME:-}/.local/share}/uv/python}

has() {
    command -v "$1" >/dev/null
}

# Without its developer tools, a Mac's python3 only opens a window that offers them. It lies beside xcode-select.
is_apples_stub() {
    selector=$(command -v xcode-select) && [ "$(command -v "$1")" = "${selector%/*}/python3" ] && ! xcode-select -p >/dev/null 2>&1
}

# Python 3.8 will do: the installer finds or fetches a newer one.
run_installer() {
    for python in python3 python python3.15 python3.14 python3.13 python3.12 python3.11 python3.10 python3.9 \
        /opt/homebrew/bin/python3 "$pythons"/cpython-3*/bin/python3; do
        is_apples_stub "$python" && continue
        if "$python" -Ic 'import sys, shutil; sys.exit(sys.version_info < (3, 8))' 2>/dev/null; then
            exec "$python" "$installer" "$@"
        fi
    done
}

download() {
    if has curl; then
        curl -fsSL --max-time 60 "$1"
    elif has wget; then
        wget -qO- -T 30 -t 2 "$1"
    else
        echo "uv cannot be fetched without curl or wget" >&2
        return 1
    fi
}

fetch_python() (
    if ! has uv; then
        script=$(download https://astral.sh/uv/0.13.15/install.sh) || exit
        scratch=$(mktemp -d) || exit
        trap 'rm -rf "$scratch"' EXIT
        printf '%s\n' "$script" | UV_UNMANAGED_INSTALL=$scratch sh >&2 || exit
        PATH=$scratch:$PATH
    fi
    UV_PYTHON_INSTALL_DIR=$pythons UV_PYTHON_INSTALL_BIN=0 uv python install 3.15
)

python_command() {
    sudo="sudo "
    [ "$(id -u)" != 0 ] || sudo=
    if has termux-info; then echo "pkg install python"
    elif has xcode-select; then echo "xcode-select --install"
    elif has apt-get; then echo "${sudo}apt-get update && ${sudo}apt-get install -y python3 ca-certificates"
    elif has dnf; then echo "${sudo}dnf install -y python3.12"
    elif has zypper; then echo "${sudo}zypper install -y python311"
    elif has pacman; then echo "${sudo}pacman -S python"
    elif has apk; then echo "${sudo}apk add python3"
    else echo "your system's command that installs python3"
    fi
}

run_installer "$@"
echo "this device has no Python for meshd; fetching Python 3.15 with uv into $pythons" >&2
fetch_python && run_installer "$@"
echo "meshd: no Python can be fetched; run this, and then the installer again: $(python_command)" >&2
exit 1
