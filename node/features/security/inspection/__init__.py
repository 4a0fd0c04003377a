"""The code that reads untrusted content: layers, SBOMs, advisories and signatures.

It runs in short-lived processes with limits (`sandbox`). Other packages import only `sandbox` and `model`.
"""
