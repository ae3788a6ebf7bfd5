"""The shop's URLs, with those that Grappelli's templates need."""

from config.urls import urlpatterns as shop_patterns
from django.urls import include, path

urlpatterns = [path("grappelli/", include("grappelli.urls")), *shop_patterns]
