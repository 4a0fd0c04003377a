apiVersion: v2
name: meridian
description: One region of Meridian, a container registry that runs in many regions
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.30.0-0"
