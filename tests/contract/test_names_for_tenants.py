"""How Django uses the private names that `contrib/django_tenants.py` changes."""

import pytest
from django.contrib.contenttypes.models import ContentType, ContentTypeManager
from django.db.models.signals import ModelSignal

from tests.app.models import Account


def test_content_type_cache_is_a_dict_of_each_manager_and_not_of_the_class():
    assert vars(ContentTypeManager())["_cache"] == {}
    assert not hasattr(ContentTypeManager, "_cache")


@pytest.mark.django_db
def test_content_type_manager_caches_by_alias_and_nowhere_else(django_assert_num_queries):
    manager = ContentType.objects.db_manager("default")
    manager._cache = cache = {}

    found = manager.get_for_model(Account)
    assert list(cache) == ["default"]

    manager.clear_cache()
    assert manager._cache is cache
    assert cache == {}

    manager.get_for_model(Account)
    manager._cache = {}
    with django_assert_num_queries(1):
        assert manager.get_for_id(found.pk) == found


def test_signal_calls_its_receivers_in_the_order_of_a_list_whose_entries_begin_with_the_dispatch_uid():
    signal = ModelSignal(use_caching=True)
    for name in ("second", "first"):
        signal.connect(lambda name=name, **_: name, sender=Account, weak=False, dispatch_uid=name)

    with signal.lock:
        signal.receivers.sort(key=lambda entry: entry[0][0])

    assert [answer for _, answer in signal.send(Account)] == ["first", "second"]
