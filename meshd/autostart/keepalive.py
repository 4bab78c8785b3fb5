"""An alias of `meshd.install.services.keepalive`, which boot services installed by earlier versions still run."""

import runpy

if __name__ == "__main__":
    runpy.run_module("meshd.install.services.keepalive", run_name="__main__")
