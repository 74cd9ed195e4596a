"""Renders the Helm chart, and stands in for the parts of Kubernetes that run it."""
