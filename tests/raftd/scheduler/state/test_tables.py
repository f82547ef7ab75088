"""Model-based tests for Table and OrderedKeys."""

from hypothesis import given
from hypothesis import strategies as st

from raftd.scheduler.state.ordered_keys import OrderedKeys
from raftd.scheduler.state.tables import Table

keys = st.integers(min_value=0, max_value=3_000)
steps = st.lists(st.tuples(st.sampled_from(("put", "remove", "freeze")), keys), max_size=300)


@given(steps)
def test_table_matches_dict_and_frozen_views_are_immutable(
    operations: list[tuple[str, int]],
) -> None:
    table: Table[int] = Table()
    model: dict[int, int] = {}
    frozen = []
    for step, (operation, key) in enumerate(operations):
        if operation == "put":
            table.put(key, step)
            model[key] = step
        elif operation == "remove" and key in model:
            table.remove(key)
            del model[key]
        elif operation == "freeze":
            frozen.append((table.freeze(), dict(model)))
        assert len(table) == len(model)
        assert table.get(key) == model.get(key)
        assert (key in table) == (key in model)

    assert dict(table.items()) == model
    for chunks, expected in frozen:
        assert {key: value for chunk in chunks for key, value in chunk.items()} == expected


@given(st.lists(keys, unique=True), st.sets(keys), keys)
def test_table_iterates_in_order_from_any_key(inserted: list[int], removed: set[int], first: int) -> None:
    table: Table[int] = Table()
    for key in inserted:
        table.put(key, key)
    for key in removed.intersection(inserted):
        table.remove(key)

    remaining = sorted(set(inserted) - removed)
    assert [key for key, _ in table.items_from(first)] == [key for key in remaining if key >= first]
    assert [key for key, _ in table.items_down_from(first)] == [
        key for key in reversed(remaining) if key <= first
    ]


def test_first_write_after_freeze_copies_one_chunk() -> None:
    table: Table[int] = Table()
    for key in range(100_000):
        table.put(key, key)
    before = table.freeze()
    assert len(before) < 400  # a chunk holds 256 keys

    table.put(70_000, -1)
    after = table.freeze()

    copied = [new for old, new in zip(before, after, strict=True) if old is not new]
    assert len(copied) == 1


@given(st.lists(st.tuples(st.booleans(), keys), max_size=400), st.sets(keys))
def test_ordered_keys_behave_like_sorted_list(operations: list[tuple[bool, int]], start: set[int]) -> None:
    ordered = OrderedKeys(start)
    model = set(start)
    for adding, key in operations:
        if adding and key not in model:
            ordered.add(key)
            model.add(key)
        elif not adding and key in model:
            ordered.remove(key)
            model.remove(key)
        assert ordered.first == min(model, default=None)
        assert ordered.last_below(key) == max((other for other in model if other < key), default=None)

    assert list(ordered) == sorted(model)
    assert list(reversed(ordered)) == sorted(model, reverse=True)
    assert len(ordered) == len(model)


@given(
    st.lists(st.tuples(st.integers(0, 2), st.sampled_from((1, 2, 600))), max_size=8), st.integers(-1, 1_000)
)
def test_difference_omits_subsets(runs: list[tuple[int, int]], low: int) -> None:
    groups = [group for group, length in runs for _ in range(length)]
    kept, *subsets = parts = [OrderedKeys[int]() for _ in range(3)]
    for rank, group in enumerate(groups):
        parts[group].add(2 * rank)
    ordered = OrderedKeys(range(0, 2 * len(groups), 2))

    assert list(ordered.difference_above(low, subsets)) == [key for key in kept if key > low]


def test_key_ranges_can_be_inserted_anywhere() -> None:
    ordered = OrderedKeys[int]()
    model: list[int] = []
    for first, count in ((10_000, 3), (0, 5_000), (20_000, 2_500), (7_000, 3_000), (5_000, 2)):
        ordered.add(first, count)
        model = sorted([*model, *range(first, first + count)])
        assert list(ordered) == model
        assert len(ordered) == len(model)
    for key in model:
        ordered.remove(key)


def test_order_survives_block_splits_and_removals() -> None:
    ordered: OrderedKeys[int] = OrderedKeys()
    for key in range(0, 20_000, 2):
        ordered.add(key)
    for key in range(19_999, 0, -2):
        ordered.add(key)
    for key in range(5_000, 15_000):
        ordered.remove(key)

    assert list(ordered) == [*range(5_000), *range(15_000, 20_000)]
    assert [ordered.last_below(key) for key in (*ordered, 20_000)] == [None, *ordered]


def test_table_iterates_across_a_huge_gap() -> None:
    """A restore leaves such a gap in the task ids."""
    table: Table[int] = Table()
    for key in 1, 10**15:
        table.put(key, key)
    assert [key for key, _ in table.items_from(1)] == [1, 10**15]
