"""Uploads and downloads: blobs, the files of tasks, and backups. Read `store` first, then `transfer`."""
