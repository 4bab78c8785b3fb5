"""Debian roots from this machine's mirror, and commands that run in them."""

import os

from tests.devices.supplies.cache import CACHE, cached, run

RELEASE = "trixie"
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def mirror():
    """Return the mirror of Debian that apt uses here. DEBIAN_MIRROR names one where apt has none, as on Ubuntu."""
    known = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    found = os.environ.get("DEBIAN_MIRROR") or next(iter(known), None)
    assert found, "apt knows no mirror of Debian; run apt-get update, or name one in DEBIAN_MIRROR"
    return found


@cached
def _unpacked(folder, package):
    """A program of this machine's own release, without installing it."""
    run("apt-get", "download", package, cwd=folder)
    run("dpkg", "--extract", next(folder.glob("*.deb")), folder)


@cached
def _root(folder, release, architecture, variant, packages):
    run(
        *("unshare", "--mount", _unpacked("mmdebstrap") / "usr/bin/mmdebstrap", "--mode=root", "--skip=check/qemu"),
        *(f"--variant={variant}", f"--architectures={architecture}", f"--include={','.join(packages)}"),
        *("--dpkgopt=force-unsafe-io", f"--keyring={KEYRING}", release, folder, f"deb {mirror()} {release} main"),
    )
    for mount_point in ("proc", "sys", "dev", "tmp", "root", "home"):
        (folder / mount_point).mkdir(exist_ok=True)


def unpacked_root(architecture, *packages):
    """Return a root whose packages are only unpacked. That runs none of their code, so it suits any architecture."""
    return _root(RELEASE, architecture, "extract", ("base-files", "dash", "coreutils", *packages))


def installed_root(*packages, release=RELEASE):
    """Return a root for this processor whose packages are set up."""
    return _root(release, "amd64", "apt", packages)


def within(root, *command):
    """Return the words that run a command in a root, with the cache at its usual place. The mounts end with it."""
    script = """
        root=$1 cache=$2; shift 2
        mkdir -p "$root$cache"
        for folder in /proc /dev "$cache"; do mount --rbind "$folder" "$root$folder"; done
        exec chroot "$root" env -i PATH=/usr/bin "$@"
    """
    return ["unshare", "--mount", "sh", "-ec", script, "sh", root, CACHE, *command]
