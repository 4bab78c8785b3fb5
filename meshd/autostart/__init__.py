"""A compatibility package for boot services installed by earlier versions. See `meshd.install.services.keepalive`."""
