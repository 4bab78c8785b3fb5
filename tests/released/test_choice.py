"""Which releases get rooms in a run."""

from tests.released.checkout import RELEASES, chosen_releases


def test_a_seed_chooses_one_release_beside_the_newest_and_each_has_its_turn():
    chosen = [chosen_releases({"MESHD_TEST_RELEASES": "some", "MESHD_SEED": str(seed)}) for seed in range(40)]
    assert set(chosen) == {(earlier, RELEASES[-1]) for earlier in RELEASES[:-1]}


def test_a_seed_alone_leaves_none_out():
    assert chosen_releases({"MESHD_SEED": "7"}) == RELEASES
