"""A shell script that stands in for uv."""

UV = """#!/bin/sh
echo "$@" >> "{log}"
grep -s bad requirements.txt >&2 && exit 1
[ "$1" = sync ] && set -- venv --quiet "$UV_PROJECT_ENVIRONMENT"
[ "$1" = venv ] || exit 0
mkdir -p "$3/bin" && ln -s "{python}" "$3/bin/python"
echo "include-system-site-packages = false" > "$3/pyvenv.cfg"
"""
