"""Programs that use the API of `millrace serve --api`."""
