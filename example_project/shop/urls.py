"""The URLs of the shop."""

from django.templatetags.static import static
from django.urls import path
from django.utils.functional import lazy
from django.views.generic import RedirectView

from shop import views

app_name = "shop"

urlpatterns = [
    path("", views.orders, name="orders"),
    path("orders/", views.place_order, name="place_order"),
    path("orders/large/", views.place_large_order, name="place_large_order"),
    path("trouble/decline/", views.decline, name="decline"),
    path("trouble/misroute/", views.misroute, name="misroute"),
    path("trouble/rush/", views.rush, name="rush"),
    path("trouble/jam/", views.jam, name="jam"),
    path("orders/newest/", views.newest_orders, name="newest_orders"),
    path("orders/<int:order_id>/", views.track, name="track"),
    path("orders/<int:order_id>/transfer/", views.transfer, name="transfer"),
    path("orders/<int:order_id>/approve/", views.answer, {"event": "approved"}, name="approve"),
    path("orders/<int:order_id>/withdraw/", views.answer, {"event": "withdrawn"}, name="withdraw"),
    path("orders/<int:order_id>/pack/", views.pack, name="pack"),
    path("orders/<int:order_id>/cancel-packing/", views.cancel_packing, name="cancel_packing"),
    # The admin's pages name no icon, so that browsers ask here.
    path("favicon.ico", RedirectView.as_view(url=lazy(static, str)("shop/icon.svg"))),
]
