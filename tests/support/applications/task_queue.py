"""A Celery application whose broker is a directory, so that it needs no server."""

from celery import Celery


def task_queue(folder):
    app = Celery(broker="filesystem://")
    app.conf.broker_transport_options = {
        "data_folder_in": folder,
        "data_folder_out": folder,
        "control_folder": f"{folder}.control",
        "polling_interval": 0.05,
    }
    app.conf.worker_enable_remote_control = False
    app.conf.worker_prefetch_multiplier = 0  # otherwise it pauses for seconds between groups
    return app
