apiVersion: v2
name: raft-scheduler
description: Members and workers of a fault-tolerant scheduler for parallel work
version: 3.0.0
kubeVersion: ">=1.28.0-0"
