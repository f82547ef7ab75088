"""Tests for leases: they expire on the executor first, and a new leader restarts them in full."""

from hypothesis import given
from hypothesis import strategies as st

from raftd.scheduler.state.attach import AttemptLease, LeasePolicy, LeaseTable
from raftd.spec.records import FencingToken

POLICY = LeasePolicy(lease_ms=6_000, drift_permille=10, margin_ms=500)
N1, N2 = ("n1", 1), ("n2", 1)


def test_the_leaders_lease_includes_drift_and_margin() -> None:
    assert POLICY.leader_lease_ms == 6_000 + 60 + 500
    assert LeasePolicy(lease_ms=6_001, drift_permille=1, margin_ms=0).leader_lease_ms == 6_008
    assert POLICY.heartbeat_ms == 2_000


@given(
    sent_ms=st.integers(0, 10**9),
    travel_ms=st.integers(0, 10**6),
    lease_ms=st.integers(1, 10**6),
    drift_permille=st.integers(0, 50),
)
def test_the_executors_lease_ends_before_the_leaders(
    sent_ms: int, travel_ms: int, lease_ms: int, drift_permille: int
) -> None:
    """This holds even if the executor's clock is slower than the leader's by the whole allowed drift."""
    policy = LeasePolicy(lease_ms, drift_permille, margin_ms=0)
    # Both times are on the leader's clock. With a drift of 1 %, a lease of 1000 ms lasts up to 1010 ms on that clock.
    finished_at = sent_ms + lease_ms * (1000 + drift_permille) / 1000
    given_away_at = sent_ms + travel_ms + policy.leader_lease_ms
    assert finished_at <= given_away_at


def test_a_new_leader_gives_every_node_its_full_lease() -> None:
    book = LeaseTable(POLICY, [N1, N2], now_ms=100_000)
    assert book.expired(100_000 + POLICY.leader_lease_ms) == ()
    assert book.expired(100_000 + POLICY.leader_lease_ms + 1) == (N1, N2)


def test_a_lease_counts_from_the_receipt_of_the_heartbeat() -> None:
    book = LeaseTable(POLICY, [N1], now_ms=0)
    assert book.renew(N1, received_ms=1_000)
    assert book.deadline_ms(N1) == 1_000 + POLICY.leader_lease_ms


def test_an_older_heartbeat_does_not_shorten_a_lease() -> None:
    book = LeaseTable(POLICY, [N1], now_ms=0)
    book.renew(N1, received_ms=2_000)
    book.renew(N1, received_ms=1_000)
    assert book.deadline_ms(N1) == 2_000 + POLICY.leader_lease_ms


def test_a_stall_of_the_leaders_loop_extends_all_leases() -> None:
    book = LeaseTable(POLICY, [N1, N2], now_ms=0)
    book.record_stall(3_000)
    assert book.expired(POLICY.leader_lease_ms + 3_000) == ()
    assert book.expired(POLICY.leader_lease_ms + 3_001) == (N1, N2)
    book.renew(N1, received_ms=10_000)
    assert book.deadline_ms(N1) == 10_000 + POLICY.leader_lease_ms


def test_a_node_that_was_given_up_is_never_renewed() -> None:
    book = LeaseTable(POLICY, [N1], now_ms=0)
    book.revoke(N1)
    assert not book.renew(N1, received_ms=1)
    book.grant(N1, now_ms=1)
    assert book.deadline_ms(N1) == POLICY.leader_lease_ms
    again = ("n1", 2)
    book.grant(again, now_ms=50)
    assert book.renew(again, received_ms=60)


def test_another_node_can_have_the_name_and_incarnation_of_a_lost_one() -> None:
    book = LeaseTable(POLICY, [N1], now_ms=0)
    book.revoke(N1)
    book.remove(N1)
    book.grant(N1, now_ms=50)
    assert book.renew(N1, received_ms=60)


def test_the_lease_of_an_attempt_is_a_tenth_of_its_run_time_within_limits() -> None:
    lengths = [POLICY.attempt_lease_ms(run_ms) for run_ms in (0, 60_000, 90_000, 6_000_000, 10**9)]
    assert lengths == [6_000, 6_000, 9_000, 600_000, 600_000]


@given(st.integers(0, 10**8), st.integers(0, 10**8), st.integers(300, 700_000))
def test_the_lease_of_an_attempt_never_shrinks(run_ms: int, more_ms: int, lease_ms: int) -> None:
    policy = LeasePolicy(lease_ms)
    assert policy.attempt_lease_ms(run_ms) <= policy.attempt_lease_ms(run_ms + more_ms)


def test_an_attempt_keeps_its_own_lease_when_that_of_its_node_has_expired() -> None:
    book = LeaseTable(POLICY, [N1], now_ms=0)
    first, second = FencingToken(1, 1), FencingToken(1, 2)
    book.renew(N1, 1_000, (AttemptLease(first, 10_000), AttemptLease(second, 20_000)))
    first_ends_ms = 1_000 + POLICY.with_margin_ms(10_000)
    now_ms = 1_000 + POLICY.leader_lease_ms + 1
    assert book.expired(now_ms) == (N1,)
    assert book.leased(N1, now_ms) == {first, second}
    book.revoke(N1, (first, second))
    assert not book.renew(N1, now_ms), "its short attempts are being ended"
    book.mark_unreachable(N1)
    assert book.deadline_ms(N1) == book.attempt_deadline_ms(N1, first) == first_ends_ms
    assert book.expired(first_ends_ms) == ()
    assert book.expired(first_ends_ms + 1) == (N1,)
    assert book.leased(N1, first_ends_ms + 1) == {second}


def test_an_unreachable_node_that_has_come_back_is_renewed() -> None:
    book = LeaseTable(POLICY, [N1], now_ms=0)
    own = AttemptLease(FencingToken(1, 1), 100_000)
    book.renew(N1, 1_000, (own,))
    book.revoke(N1, (own.token,))
    book.mark_unreachable(N1)
    book.grant(N1, 8_000)
    assert book.deadline_ms(N1) == 8_000 + POLICY.leader_lease_ms
    assert book.attempt_deadline_ms(N1, own.token) == 1_000 + POLICY.with_margin_ms(100_000)
    assert book.renew(N1, 9_000, (own,))
    assert book.attempt_deadline_ms(N1, own.token) == 9_000 + POLICY.with_margin_ms(100_000)


def test_only_nodes_with_a_lease_are_renewed_and_expire() -> None:
    book = LeaseTable(POLICY, [N1], now_ms=0)
    assert not book.renew(N2, received_ms=1)
    book.remove(N1)
    assert book.deadline_ms(N1) is None
    assert book.expired(10**9) == ()


def test_a_lease_that_starts_after_a_check_expires() -> None:
    book = LeaseTable(POLICY, [], now_ms=0)
    assert book.expired(10**6) == ()
    book.grant(N1, now_ms=10**6)
    assert book.expired(10**6 + POLICY.leader_lease_ms + 1) == (N1,)


@given(st.lists(st.tuples(st.sampled_from((N1, N2)), st.integers(0, 5_000)), max_size=30))
def test_the_number_of_checks_does_not_change_which_leases_expire(
    beats: list[tuple[tuple[str, int], int]],
) -> None:
    often = LeaseTable(POLICY, [N1, N2], now_ms=0)
    once = LeaseTable(POLICY, [N1, N2], now_ms=0)
    now_ms = 0
    for node, pause_ms in beats:
        now_ms += pause_ms
        late = often.expired(now_ms)
        deadlines = [(other, once.deadline_ms(other)) for other in (N1, N2)]
        assert late == tuple(other for other, end_ms in deadlines if end_ms is not None and end_ms < now_ms)
        often.renew(node, now_ms)
        once.renew(node, now_ms)
