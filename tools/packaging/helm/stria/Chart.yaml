apiVersion: v2
name: stria
description: S3-compatible object store, as a standalone server or a cluster
type: application
# `cargo xtask package chart` replaces both versions with that of the workspace.
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.25.0-0"
keywords: [s3, object-storage]
