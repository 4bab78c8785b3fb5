"""The name under which services that were installed by earlier versions start `meshd.install.services.keepalive`."""
