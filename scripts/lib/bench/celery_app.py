"""The Celery application that `systems.Celery` measures; its workers import this module."""

import os

from celery import Celery

from scripts.lib.bench.systems import square

app = Celery(broker=os.environ["BENCH_REDIS"], backend=os.environ["BENCH_REDIS"])
# A worker acknowledges a task after it has run, so that no task is lost if the worker is killed. This project promises
# the same.
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=4, result_expires=600)

task = app.task(square)
