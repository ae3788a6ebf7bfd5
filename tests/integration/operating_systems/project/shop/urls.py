"""One page, which enqueues a job and names the server's process."""

import os

from django.http import JsonResponse
from django.urls import path

from shop.jobs import book


def order(request):
    book.enqueue("order")
    return JsonResponse({"pid": os.getpid()})


urlpatterns = [path("", order)]
