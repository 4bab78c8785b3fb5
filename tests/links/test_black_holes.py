"""Which stalled connections count as an MTU black hole."""

from meshd.links.black_holes import STALL_EXPIRY_S, BlackHoleDetector, LargeWrite

PEER = "a" * 32


def after_stalls(*connected_at):
    detector = BlackHoleDetector()
    for at in connected_at:
        detector.stalled(PEER, LargeWrite(4000, at + 0.5, 1), connected_at=at)
    return detector


def test_it_takes_three_connections_in_a_row_within_minutes():
    assert after_stalls(0, 1, 2).peers == (PEER,)
    assert after_stalls(0, 1).peers == ()
    assert after_stalls(0, 0.1, 0.2).peers == ()
    assert after_stalls(0, 1, 2 + STALL_EXPIRY_S).peers == ()


def test_only_a_full_segment_disproves_it():
    detector = after_stalls(0, 1, 2)
    detector.delivered(PEER, LargeWrite(1300, 3.0, 1))
    assert detector.peers == (PEER,)
    detector.delivered(PEER, LargeWrite(1500, 4.0, 2))
    assert detector.peers == ()


def test_it_expires_without_further_stalls():
    detector = after_stalls(0, 1, 2)
    detector.expire(3 + STALL_EXPIRY_S)
    assert detector.peers == ()


def test_a_long_stall_counts_only_while_the_peer_answers():
    detector = BlackHoleDetector()
    write = LargeWrite(4000, 0.0, 1)
    for now in range(20):
        detector.check(PEER, write, heard_at=0.0, now=now)
    for now in range(20, 30):
        assert detector.peers == ()
        detector.check(PEER, write, heard_at=now, now=now)
    assert detector.peers == (PEER,)
