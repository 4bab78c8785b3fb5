"""The question of ``meshd run`` about a model that is larger than its room."""

import io
import sys

import pytest

from meshd.cli.models.too_large import Overflow, of_download, require_consent
from meshd.errors import DoesNotFit
from meshd.planning.footprint import Estimate
from meshd.planning.verdict import judge
from meshd.vocabulary import MB
from tests.cli.resources import resources

REFUSAL = DoesNotFit("it is 600 MB short")


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_the_question_says_how_slow_it_will_be(monkeypatch, capsys):
    monkeypatch.setattr(sys, "stdin", Terminal("y\n"))
    require_consent("big", Overflow(600 * MB, 1.2), REFUSAL)
    assert "600 MB can stay on the disk, which adds about 1.2 s to each token" in capsys.readouterr().err


@pytest.mark.parametrize(("typed", "token_s"), [("n\n", 1.0), ("\n", 1.0), ("", 1.0), ("y\n", 11.0)])
def test_without_a_yes_or_with_too_slow_a_disk_the_refusal_stands(monkeypatch, typed, token_s):
    monkeypatch.setattr(sys, "stdin", Terminal(typed))
    with pytest.raises(DoesNotFit) as raised:
        require_consent("big", Overflow(600 * MB, token_s), REFUSAL)
    assert raised.value is REFUSAL


def test_a_download_is_offered_only_if_it_is_somewhat_larger(tmp_path):
    room = resources({"llama"}, 1000).room()
    overflow = of_download(judge(room, Estimate(1500 * MB)), tmp_path / "models")
    assert overflow.size_bytes == 500 * MB
    assert overflow.token_s > 0
    assert not list(tmp_path.iterdir())
    assert of_download(judge(room, Estimate(2500 * MB)), tmp_path) is None
