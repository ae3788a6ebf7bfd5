"""Attaches the faults to the shop through signals, so that its handlers don't have to call them."""

from django.apps import AppConfig
from django.db.models.signals import post_save
from shop import gateway

from harness import crash_point, hanging_gateway


class HarnessConfig(AppConfig):
    name = "harness"

    def ready(self) -> None:
        # The ledger entry is the last write of `take_once` and `take_twice`.
        post_save.connect(crash_point.pause, sender="shop.Entry")
        gateway.charged.connect(hanging_gateway.wait_while_held)
