apiVersion: v2
name: meridian
description: One region of Meridian, a container registry that runs in many regions
version: 0.6.1
appVersion: 0.6.1
kubeVersion: ">=1.30.0-0"
