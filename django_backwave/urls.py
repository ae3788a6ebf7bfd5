"""URL patterns for the metrics, the health check and ``{% backwave_progress %}``."""

from django.urls import path

from django_backwave.views import monitoring, progress

app_name = "backwave"

urlpatterns = [
    path("metrics", monitoring.metrics, name="metrics"),
    path("metrics/", monitoring.metrics),
    path("health", monitoring.health, name="health"),
    path("health/", monitoring.health),
    path("progress/<str:token>", progress.progress, name="progress"),
]
