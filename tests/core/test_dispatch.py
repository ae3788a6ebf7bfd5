"""The rotation of queues: nobody starves."""

from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st

from django_backwave.core.driver.dispatch import QueueRotation


def make_queue_rotation(*names):
    turns = QueueRotation()
    turns.add(names)
    return turns


def test_rotation_is_falsy_when_empty():
    turns = QueueRotation()
    assert not turns

    turns.add(["mail"])
    assert turns

    turns.drop("mail")
    assert not turns


def test_queues_take_turns():
    turns = make_queue_rotation("mail", "reports", "thumbnails")

    assert [turns.next_queue() for _ in range(4)] == ["mail", "reports", "thumbnails", "mail"]


def test_adding_a_queue_again_keeps_its_position():
    turns = make_queue_rotation("mail", "reports")
    turns.next_queue()
    turns.add(["mail", "reports", "mail"])

    assert [turns.next_queue() for _ in range(3)] == ["reports", "mail", "reports"]


def test_a_new_queue_comes_after_those_that_wait_already():
    turns = make_queue_rotation("mail", "reports")
    turns.next_queue()
    turns.add(["thumbnails"])

    assert [turns.next_queue() for _ in range(3)] == ["reports", "mail", "thumbnails"]


def test_dropping_an_unknown_queue_changes_nothing():
    turns = make_queue_rotation("mail")
    turns.drop("reports")

    assert turns.next_queue() == "mail"


@settings(max_examples=30, deadline=None)
@given(st.sets(st.text(max_size=3), min_size=1, max_size=8), st.integers(1, 5), st.data())
def test_every_queue_gets_as_many_turns_as_any_other(names, rounds, data):
    """However often busy queues are named again between the turns."""
    turns = make_queue_rotation(*sorted(names))
    served = Counter()
    for _ in range(rounds * len(names)):
        served[turns.next_queue()] += 1
        turns.add(data.draw(st.lists(st.sampled_from(sorted(names)), max_size=3)))

    assert set(served.values()) == {rounds}
    assert served.keys() == names


def test_move_to_front_makes_a_queue_next():
    turns = make_queue_rotation("mail", "reports", "thumbnails")
    turns.next_queue()

    turns.move_to_front("mail")
    turns.move_to_front("gone")

    assert [turns.next_queue() for _ in range(4)] == ["mail", "reports", "thumbnails", "mail"]


def test_mark_served_moves_queues_to_the_end_of_the_rotation():
    turns = make_queue_rotation("mail", "reports", "thumbnails", "backups")
    turns.next_queue()

    turns.mark_served(["reports", "thumbnails", "gone"])

    assert [turns.next_queue() for _ in range(5)] == ["backups", "mail", "reports", "thumbnails", "backups"]
