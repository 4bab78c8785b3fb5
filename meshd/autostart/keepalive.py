"""Services that were installed by earlier versions run the keepalive under this name."""

import runpy

if __name__ == "__main__":
    runpy.run_module("meshd.install.services.keepalive", run_name="__main__")
