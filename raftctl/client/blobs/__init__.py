"""Uploads and downloads of blobs, task files and backups. Start with `store`, then `transfer`."""
