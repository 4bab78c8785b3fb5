"""Which tokenizer processes a node with several models keeps."""

from meshd.election.demand import RECENT_S, ModelUsage
from meshd.hosting.lifecycle.tokenizers import tokenizers_needed


def used(**ended_at):
    usages = {digest: ModelUsage(0.0) for digest in "abc"}
    for digest, now in ended_at.items():
        usages[digest].ended(None, now)
    return usages


def test_an_idle_model_keeps_no_tokenizer():
    assert tokenizers_needed(used(a=1.0, b=2.0), "bc", 3.0) == {"a"}
    assert tokenizers_needed(used(), "ac", 3.0) == {"b"}


def test_of_several_loaded_models_only_the_one_used_last_keeps_it_for_good():
    assert tokenizers_needed(used(a=1.0, b=2.0), "", 3.0) == {"a", "b"}
    assert tokenizers_needed(used(a=1.0, b=2.0), "", 3.0 + RECENT_S) == {"b"}


def test_a_request_for_an_idle_model_takes_the_place_of_an_unused_tokenizer():
    usages = used(a=1.0)
    usages["c"].began(2.0 + RECENT_S)
    assert tokenizers_needed(usages, "bc", 2.0 + RECENT_S) == {"c"}
