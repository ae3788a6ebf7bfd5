"""The shop's URLs, and a site for each shard."""

from config.urls import urlpatterns as shop
from django.urls import include, path

from django_backwave.admin import shards

urlpatterns = [path("admin-jobs/", include(shards.urls())), *shop]
