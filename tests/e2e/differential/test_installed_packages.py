"""Programs that need IPython, Django, gevent or Debian's package ``locales``, or that change the installed packages.

Only ``scripts/nightly jupyter`` runs this file, in a virtual environment of its own.

`CALLER` runs each program twice. ``call(function, *args)`` is a plain call in the reference run, and goes through a
``RaftExecutor`` in the other. ``write(name, source)`` creates or edits a module.
"""

import subprocess
import sys
import sysconfig
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.differential.compare import PYTHON, SHELL, ReferenceTool
from tests.e2e.differential.function_calls import CALLER, NON_ASCII_PROGRAM
from tests.support.jupyter import kernel
from tests.support.process_cluster import ProcessCluster
from tests.support.sdk_programs import DEADLINE_S

pytestmark = [pytest.mark.check("jupyter"), pytest.mark.requires(modules=["IPython", "django", "gevent"])]

# The source of a module in which NUMBER is edited, a cell, and an expression that returns the number.
AUTORELOAD_CASES = {
    "function": ("def f(): return NUMBER", "", "lib.f()"),
    "imported name": ("def f(): return NUMBER", "from lib import f", "f()"),
    "other module": ("def f(): return NUMBER", "write('user', 'from lib import f'); import user", "user.f()"),
    "constant": ("N = NUMBER\ndef f(): return N", "from lib import f", "f()"),
    "base class": ("class A:\n def f(self): return NUMBER", "class B(lib.A): pass\nb = B()", "b.f()"),
}


def run_cells(client: Any, *cells: str) -> None:
    for cell in cells:
        reply = client.execute_interactive(cell, timeout=DEADLINE_S)["content"]
        assert reply["status"] == "ok", (cell, reply["evalue"])


@pytest.mark.parametrize("name", AUTORELOAD_CASES)
def test_autoreload(cluster: ProcessCluster, name: str) -> None:
    source, cell, value = AUTORELOAD_CASES[name]

    def edit(number: int, text: str = source) -> str:
        """Return a cell that rewrites the module and advances its mtime, by which autoreload detects edits."""
        return f"write('lib', {text.replace('NUMBER', str(number))!r}); os.utime('lib.py', (0, {number}))"

    def expect(number: int) -> str:
        """Return a cell that asserts the expression's value, locally and in two remote calls."""
        values = f"[{value}, call(lambda: {value}), call(lambda: {value})]"
        return f"values = {values}; assert values == [{number}] * 3, values"

    with kernel(cluster) as client:
        run_cells(
            client,
            CALLER.cluster_prelude,
            "%load_ext autoreload",
            "%autoreload 2",
            edit(1),
            "import lib",
            cell,
        )
        run_cells(client, expect(1), edit(2), expect(2))

        # With autoreload off, an edit takes effect only after an explicit reload.
        run_cells(client, "%autoreload 0", edit(3), expect(2), f"%autoreload\n{expect(3)}")

        # A syntax error keeps the previous version.
        run_cells(client, "%autoreload 2", edit(4, "def ("), expect(3), edit(5), expect(5))


def test_editable_install_after_node_start_is_importable(cluster: ProcessCluster, tmp_path: Path) -> None:
    # Make the cluster start Python before the installation: .pth files are read only at startup.
    CALLER.assert_same(cluster, "call(abs, 1)")

    # setuptools installs a finder like this one for a project without a src directory.
    file = str(tmp_path / "late.py")
    spec = f"__import__('importlib.util').util.spec_from_file_location(name, {file!r})"
    finder = f"types.SimpleNamespace(find_spec=lambda name, *_: {spec} if name == 'late' else None)"
    hook = Path(sysconfig.get_path("purelib"), "late.pth")
    hook.write_text(f"import sys, types; sys.meta_path.append({finder})\n")

    module_path = file.removesuffix(".py")
    program = f"""
        write({module_path!r}, "def f(): return 1")
        import late
        call(abs, 1)  # the client reads the module now, so the edit below must have no effect
        write({module_path!r}, "def f(): return 2")
        print(call(late.f))
    """
    try:
        CALLER.assert_same(cluster, program)
    finally:
        hook.unlink()


@pytest.mark.parametrize("value", ["ContentType.__name__", "django.conf.settings.DEBUG"])
def test_django_setup_error_suggests_spawn(cluster: ProcessCluster, value: str) -> None:
    program = f"""
        import django.conf, multiprocessing, raftctl

        django.conf.settings.configure(INSTALLED_APPS=["django.contrib.contenttypes"])
        django.setup()
        from django.contrib.contenttypes.models import ContentType

        def f():
            return {value}

        if __name__ == "__main__":
            # With "spawn", the node imports this file and thereby sets up Django. Without it, the call fails.
            spawn = multiprocessing.get_context("spawn")
            print(raftctl.RaftExecutor(mp_context=spawn).submit(f).result() == f())
            call(f)
    """
    _, actual = CALLER.run_both(cluster, program)
    assert actual.stdout == "True\n"
    assert '"spawn"' in actual.stderr.splitlines()[-2]  # the last line names the task


@pytest.mark.parametrize("options", ["", "thread=False"])
def test_gevent_monkey_patching_is_rejected(cluster: ProcessCluster, options: str) -> None:
    patch = f"import gevent.monkey; gevent.monkey.patch_all({options})\n"
    patched = ReferenceTool(CALLER.command, patch + CALLER.reference_prelude, patch + CALLER.cluster_prelude)
    reference, actual = patched.run_both(cluster, "print(gevent.spawn(call, abs, -1).get())")
    assert reference.stdout == "1\n"
    assert "gevent has monkey-patched" in actual.exception, actual.stderr


@pytest.fixture(scope="module")
def latin1_prefix(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ...]:
    """Return an argv prefix that selects a Latin-1 locale."""
    directory = tmp_path_factory.mktemp("locales")
    subprocess.run(["localedef", "-i", "C", "-f", "ISO-8859-1", directory / "latin"], check=True)
    return "env", f"LOCPATH={directory}", "LC_ALL=latin"


def test_function_call_in_latin1_locale(cluster: ProcessCluster, latin1_prefix: tuple[str, ...]) -> None:
    program = NON_ASCII_PROGRAM + "assert sys.getfilesystemencoding() == 'iso8859-1'"
    replace(CALLER, command=(*latin1_prefix, *PYTHON)).assert_same(cluster, program)


def test_program_in_latin1_locale(cluster: ProcessCluster, latin1_prefix: tuple[str, ...]) -> None:
    """The directory, the argument and the output file are named with a Latin-1 byte that is invalid in UTF-8."""
    cluster_prelude = f'run() {{ "{sys.executable}" -m raftctl run --stdout "$a.out" "$@" >/dev/null; }}'
    shell = ReferenceTool((*latin1_prefix, *SHELL), 'run() { "$@" > "$a.out"; }', cluster_prelude)
    program = r"""
        a=$(printf '\344')
        mkdir $a
        cd $a
        echo text > $a
        run cat $a
    """
    shell.assert_same(cluster, program)
