"""Sweeps and prunes run beside handlers, so they must not draw from the generator that a handler seeds."""

import random

from django_backwave.base.ids import new_id, random_id_between
from django_backwave.store.common.random_rows import random_below


def test_picking_a_random_start_leaves_the_shared_generator_alone():
    state = random.getstate()

    random_below(1000)
    random_id_between(new_id(), new_id())

    assert random.getstate() == state
