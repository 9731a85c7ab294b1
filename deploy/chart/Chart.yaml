apiVersion: v2
name: raftmq
description: A replicated message broker for Celery
type: application
version: 1.4.0
