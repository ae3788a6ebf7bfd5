"""The URLs of the project: the shop, its fault harness, the admin, and progress, metrics and health."""

from django.contrib import admin
from django.urls import include, path

urlpatterns = [
    path("admin/", admin.site.urls),
    path("backwave/", include("django_backwave.urls")),
    path("", include("shop.urls")),
    path("", include("harness.urls")),
]
