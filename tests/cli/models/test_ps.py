"""`meshd ps` and `meshd list` with a node that reports only some details."""

from unittest.mock import Mock

import pytest

from meshd.cli.models import ps
from meshd.client import RequestFailed


@pytest.mark.parametrize(("status", "warns"), [(404, False), (500, True)])
def test_missing_quantisations_do_not_fail_the_listing(capsys, status, warns):
    client = Mock()
    client.get.side_effect = RequestFailed(status, {"message": "disk error"})
    assert ps._quantisations(client) == {}
    assert ("disk error" in capsys.readouterr().err) is warns
