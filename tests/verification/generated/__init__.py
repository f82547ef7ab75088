"""Histories whose commands and requests are generated from their declarations, so that they include every new field."""
