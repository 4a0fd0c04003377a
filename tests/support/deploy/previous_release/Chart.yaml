apiVersion: v2
name: meridian
version: 0.10.0
