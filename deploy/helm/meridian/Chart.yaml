apiVersion: v2
name: meridian
description: One region of Meridian, a container registry that runs in many regions
version: 1.0.0-rc.3
appVersion: 1.0.0rc3
kubeVersion: ">=1.30.0-0"
