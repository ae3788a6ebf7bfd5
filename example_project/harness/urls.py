"""The URLs of the buttons that make trouble."""

from django.urls import path

from harness import views

app_name = "harness"

urlpatterns = [
    path("trouble/decline/", views.simulate_declined_card, name="decline"),
    path("trouble/misroute/", views.simulate_unserved_queue, name="misroute"),
    path("trouble/rush/", views.simulate_hanging_gateway, name="rush"),
    path("trouble/jam/", views.simulate_hanging_invoice, name="jam"),
    path("orders/<int:order_id>/transfer/", views.simulate_duplicate_transfer, name="transfer"),
]
