"""A Django site with django.contrib.auth. Its users are in SQLite, and its sessions in Redis."""

import sys

import django
from django.conf import settings
from django.contrib import auth
from django.core.management import call_command
from django.http import JsonResponse
from django.urls import path

SECRET_KEY = "test"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = __name__
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "users.sqlite3"}}
# SETTINGS FROM THE MANUAL


def respond(request, action):
    if action == "login":
        user, _ = auth.get_user_model().objects.get_or_create(username=request.GET["user"])
        auth.login(request, user)
        request.session["count"] = 0
    elif action == "logout":
        auth.logout(request)
    if not request.user.is_authenticated:
        return JsonResponse({})
    if action == "add":
        request.session["count"] += 1
    return JsonResponse({"user": request.user.username, "count": request.session["count"]})


urlpatterns = [path("<action>", respond)]

if __name__ == "__main__":
    settings.configure(**{name: value for name, value in globals().items() if name.isupper()})
    django.setup()
    call_command("migrate")
    call_command("runserver", sys.argv[1], "--noreload")
