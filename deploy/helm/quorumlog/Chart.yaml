apiVersion: v2
name: quorumlog
description: A replicated, append-only commit log
type: application
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.25.0-0"
