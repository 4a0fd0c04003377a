apiVersion: v2
name: meridian
description: One region of Meridian, a container registry that runs in many regions
version: 1.0.0-rc.4
appVersion: 1.0.0rc4
kubeVersion: ">=1.30.0-0"
