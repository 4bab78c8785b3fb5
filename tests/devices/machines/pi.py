"""A Raspberry Pi: Debian for ARM under QEMU, which is told what processor to be."""

from tests.devices.machines.devices import Foreign
from tests.devices.supplies import debian, libraries, package_index
from tests.devices.supplies.cache import cached, run

PROCESSORS = {4: "cortex-a72", 5: "cortex-a76"}

# An ELF file for aarch64 is run by QEMU. F: the kernel opens QEMU now, so it need not lie in the device's root.
_MAGIC = r"\x7fELF\x02\x01\x01" + r"\x00" * 9 + r"\x02\x00\xb7\x00"
_MASK = r"\xff" * 7 + r"\x00" + r"\xff" * 8 + r"\xfe\xff\xff\xff"


@cached
def _bytecode(folder, root, native):
    """A layer with the standard library's bytecode, which an emulated Python would take minutes for."""
    library = f"usr/lib/python{package_index.PYTHON}"
    (folder / "usr/lib").mkdir(parents=True)
    run("cp", "--archive", root / library, folder / library)
    run(*debian.within(native, "python3", "-m", "compileall", "-q", "-s", folder, "-p", "/", folder / library))


class Pi(Foreign):
    def __init__(self, model):
        super().__init__(f"pi{model}", {"QEMU_CPU": PROCESSORS[model]})
        root = debian.unpacked_root("arm64", "python3", "libstdc++6", "libgomp1")
        native = debian.unpacked_root("amd64", "qemu-user", "python3")
        self._qemu = native / "usr/bin/qemu-aarch64"
        # This command runs the Pi's Python on this machine's files, without booting the device.
        self.bare_python = (self._qemu, "-cpu", PROCESSORS[model], "-L", root, root / "usr/bin/python3")
        self.layers = (_bytecode(root, native), root)
        self.wheels = package_index.wheels("aarch64")
        self.archive = libraries.archive(libraries.ARM)

    def _boot(self):
        """Since Linux 6.7 a user namespace has a binfmt_misc of its own, so the machine's stays as it is."""
        table = "root/proc/sys/fs/binfmt_misc"
        entry = f":aarch64:M::{_MAGIC}:{_MASK}:{self._qemu}:FP"
        return super()._boot(f"mount -t binfmt_misc none {table}; printf %s '{entry}' > {table}/register")
