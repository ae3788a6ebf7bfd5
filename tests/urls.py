"""The URLs of the test project: Django's admin, and the package's own."""

from django.contrib import admin
from django.urls import include, path

urlpatterns = [path("admin/", admin.site.urls), path("backwave/", include("django_backwave.urls"))]
