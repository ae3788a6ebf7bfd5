"""The URLs of the shop."""

from django.templatetags.static import static
from django.urls import path
from django.utils.functional import lazy
from django.views.generic import RedirectView

from shop import views

app_name = "shop"

urlpatterns = [
    path("", views.order_list, name="orders"),
    path("orders/", views.place_order, name="place_order"),
    path("orders/large/", views.place_large_order, name="place_large_order"),
    path("orders/newest/", views.newest_orders, name="newest_orders"),
    path("orders/<int:order_id>/", views.track_order, name="track"),
    path("orders/<int:order_id>/approve/", views.approve_or_withdraw, {"event": "approved"}, name="approve"),
    path(
        "orders/<int:order_id>/withdraw/", views.approve_or_withdraw, {"event": "withdrawn"}, name="withdraw"
    ),
    path("orders/<int:order_id>/pack/", views.start_packing, name="pack"),
    path("orders/<int:order_id>/cancel-packing/", views.cancel_packing, name="cancel_packing"),
    # The admin's pages declare no icon, so browsers request this URL.
    path("favicon.ico", RedirectView.as_view(url=lazy(static, str)("shop/icon.svg"))),
]
