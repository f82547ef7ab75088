"""Dask and xarray with paths that some or all nodes lack. To run this file: ``WITH_DASK=1 scripts/test FILE``."""

import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.shared_nothing import SharedNothingCluster, shared_nothing_cluster

pytestmark = [
    pytest.mark.check("dask"),
    pytest.mark.hosts,
    pytest.mark.requires(
        modules=["dask", "h5netcdf", "h5py", "pandas", "pyarrow", "tables", "xarray", "zarr"]
    ),
]

PRELUDE = """
import logging, os, queue, shutil, signal, warnings
from logging.handlers import QueueHandler
from pathlib import Path

import dask, dask.array as da, dask.dataframe as dd, numpy as np, pandas as pd, pytest, xarray as xr, zarr
import raftctl

warnings.filterwarnings("ignore", "Consolidated metadata")
logging.getLogger("raftctl").addHandler(QueueHandler(logged := queue.SimpleQueue()))
dask.config.set(scheduler=(executor := raftctl.RaftExecutor()))

array = da.arange(1.0, 41, chunks=20)  # its sum is 820
dataset = xr.Dataset({"t": ("x", array)})
frame = dd.from_dict({"t": range(40)}, npartitions=2) + 1

def read_zarr(path):
    return zarr.open_array(path)[:]

def read_csv(path):
    return pd.concat(map(pd.read_csv, Path(path).glob("*.csv"))).t

def read_hdf(path):
    with pd.HDFStore(path, "r") as store:
        return pd.concat(store[key] for key in store).t

# Each format's writer and eager reader, which take a directory.
FORMATS = {
    "xarray": (lambda path: dataset.to_zarr(f"{path}/x", mode="w"), lambda path: read_zarr(f"{path}/x/t")),
    "locked zarr": (lambda path: array.to_zarr(f"{path}/z", mode="w"), lambda path: read_zarr(f"{path}/z")),
    "parquet": (
        lambda path: frame.to_parquet(path, write_metadata_file=True),
        lambda path: pd.read_parquet(path).t,
    ),
    "csv": (lambda path: frame.to_csv(f"{path}/*.csv"), read_csv),
    "single csv": (lambda path: frame.to_csv(f"{path}/a.csv", single_file=True), read_csv),
    "hdf": (lambda path: frame.to_hdf(f"{path}/a.h5", "/t", mode="w"), lambda path: read_hdf(f"{path}/a.h5")),
    "locked hdf": (
        lambda path: frame.to_hdf(f"{path}/a.h5", "/t*", mode="w"),
        lambda path: read_hdf(f"{path}/a.h5"),
    ),
}

def clear(directory):
    Path(directory).mkdir(exist_ok=True)
    for path in Path(directory).iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()

def list_markers(directory):
    return list(Path(directory).rglob(".raftctl*"))

def take_warnings():
    return [logged.get().getMessage() for _ in range(logged.qsize())]
"""


@pytest.fixture(scope="module")
def farm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedNothingCluster]:
    with shared_nothing_cluster(tmp_path_factory.mktemp("hosts")) as cluster:
        yield cluster


def run(farm: SharedNothingCluster, shared: Path, program: str) -> None:
    """Run a program in which ``SHARED`` is a directory that all hosts see."""
    farm.run_python(f"{PRELUDE}\nSHARED = {str(shared)!r}\n{textwrap.dedent(program)}")


def hide_from_m2(farm: SharedNothingCluster, directory: Path) -> Path:
    """Give m2 its own directory at this path, and return where the test sees that one."""
    m2 = farm.nodes[1]
    (private := m2.home / directory.name).mkdir()
    m2.run(f"mount --bind '{private}' '{directory}'")
    return private


def test_reading_zarr_that_only_the_client_has_raises(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        dataset.compute().to_zarr("in.zarr", mode="w")
        dataset.compute().to_zarr("v2.zarr", mode="w", zarr_format=2, encoding={"t": {"scale_factor": 0.5}})
        source = zarr.open_array("in.zarr/t")
        for collection in (
            xr.open_zarr("in.zarr").t.sum(),
            xr.open_zarr("in.zarr").t[:3],
            xr.open_zarr("v2.zarr").t.sum(),
            xr.open_dataset("in.zarr", engine="zarr", chunks={}, inline_array=True).t.sum(),
            da.from_zarr("in.zarr", "t").sum(),
            da.from_zarr(f"file://{os.getcwd()}/in.zarr/t").sum(),
            da.from_zarr(zarr.open_array(zarr.storage.WrapperStore(source.store))).sum(),
            dask.delayed(np.sum)(a=source),
            da.from_zarr(source).to_zarr(f"{SHARED}/copy", mode="w", compute=False),
        ):
            with pytest.raises(raftctl.NotFound, match=r"(in|v2).zarr") as raised:
                collection.compute()
            assert raised.value.hint
        assert not read_zarr(f"{SHARED}/copy").any()
    """
    run(farm, tmp_path, program)


def test_writes_that_no_node_can_see_run_on_the_client(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        for name, (write, read) in FORMATS.items():
            for directory in "out", os.path.abspath("out"):
                clear(directory)
                write(directory)
                assert read(directory).sum() == 820, name
                [warning] = take_warnings()
                assert directory in warning and not list_markers(directory), name

        # Every node has these directories, but its own.
        for path in "here.h5", "~/home.h5", os.path.expandvars("$TMPDIR/tmp.h5"):
            frame.to_hdf(path, "/t")
            assert read_hdf(path).sum() == 820 and take_warnings()

        frame.to_parquet(os.path.abspath("arrow"), filesystem="arrow")
        array.to_zarr(f"file://{os.getcwd()}/url.zarr", storage_options={"auto_mkdir": True})
        assert pd.read_parquet("arrow").t.sum() == read_zarr("url.zarr").sum() == 820
    """
    run(farm, tmp_path, program)


def test_text_json_and_orc_files_reach_the_client(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        import dask.bag

        for suffix, write in {
            "txt": lambda path: dask.bag.from_sequence("ab", npartitions=2).to_textfiles(f"{path}/*.txt"),
            "json": lambda path: frame.to_json(f"{path}/*.json"),
            "orc": frame.to_orc,
        }.items():
            for directory in os.environ["TMPDIR"], SHARED:  # every node has its own $TMPDIR
                write(directory)
                assert len(list(Path(directory).glob(f"*.{suffix}"))) == 2, suffix
                assert bool(take_warnings()) == (directory != SHARED)
    """
    run(farm, tmp_path, program)


def test_overwriting_a_client_path_is_never_rejected(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        (frame * 0).to_parquet("old")
        frame.shuffle("t", shuffle_method="disk").to_parquet("old", overwrite=True)
        assert pd.read_parquet("old").t.sum() == 820

        dataset.to_zarr("source.zarr")
        (dataset * 0).to_zarr("old.zarr")
        xr.open_zarr("source.zarr").to_zarr("old.zarr", mode="w")
        assert read_zarr("old.zarr/t").sum() == 820
    """
    run(farm, tmp_path, program)


def test_relative_path_is_resolved_as_on_the_node(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        os.chdir(SHARED)
        array.to_zarr("a.zarr")
        assert read_zarr("a.zarr").sum() == 820 and take_warnings()
        with dask.config.set(scheduler=raftctl.RaftExecutor(cwd=SHARED)):
            array.to_zarr("b.zarr")
            assert da.from_zarr("b.zarr").sum().compute() == 820 and not take_warnings()
    """
    run(farm, tmp_path, program)


def test_shared_storage_is_read_and_written_on_the_nodes(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        def require_node(chunk):
            assert "RAFTD_NODE" in os.environ
            return chunk

        array = array.map_blocks(require_node, meta=array._meta)
        dataset = xr.Dataset({"t": ("x", array)})
        frame = frame.map_partitions(require_node, meta=frame._meta)
        for name, (write, read) in FORMATS.items():
            clear(SHARED)
            write(SHARED)
            assert read(SHARED).sum() == 820 and not list_markers(SHARED), name
        dataset.to_zarr(f"{SHARED}/in.zarr")
        assert xr.open_zarr(f"{SHARED}/in.zarr").t.sum().compute() == 820
        assert not take_warnings()
    """
    run(farm, tmp_path, program)


def test_no_task_writes_on_a_node_that_lacks_the_directory(
    farm: SharedNothingCluster, tmp_path: Path
) -> None:
    private = hide_from_m2(farm, tmp_path)
    program = """
        m1, m2 = (raftctl.RaftExecutor(require={"host": name}) for name in ("m1", "m2"))

        class Router(raftctl.RaftExecutor):
            # Sends one call to m2, and all others to m1.
            def submit(self, *args):
                self.countdown -= 1
                return (m2 if self.countdown == 0 else m1).submit(*args)

        def copy(path):
            # A locked write is split from the read of its chunk, so they can run on different nodes.
            source = zarr.create_array(f"{path}/source", data=np.arange(1.0, 41), chunks=(20,))
            da.from_zarr(source).to_zarr(f"{path}/z", mode="w")

        FORMATS["copy"] = copy, lambda path: read_zarr(f"{path}/z")
        router = Router(max_workers=1)
        for name, (write, read) in FORMATS.items():
            error_count = 0
            for position in range(1, 100):
                clear(SHARED)
                router.countdown = position
                try:
                    with dask.config.set(scheduler=router):
                        write(SHARED)
                except raftctl.NotFound as error:
                    assert SHARED in error.message and "m2" in error.message and error.hint, error
                    error_count += 1
                else:
                    assert read(SHARED).sum() == 820, name
                assert not list_markers(SHARED), name
                if router.countdown > 0:
                    break
            assert error_count >= 2, name
    """
    run(farm, tmp_path, program)
    assert not list(private.iterdir())


def test_zarr_read_raises_only_on_the_node_that_lacks_it(farm: SharedNothingCluster, tmp_path: Path) -> None:
    hide_from_m2(farm, tmp_path)
    program = """
        dataset.compute().to_zarr(f"{SHARED}/in.zarr")
        total = xr.open_zarr(f"{SHARED}/in.zarr").t.sum()
        with pytest.raises(raftctl.NotFound, match="m2"):
            total.compute(scheduler=raftctl.RaftExecutor(require={"host": "m2"}))
        assert total.compute(scheduler=raftctl.RaftExecutor(require={"host": "m1"})) == 820
    """
    run(farm, tmp_path, program)


def test_marker_is_removed_after_an_error_or_ctrl_c(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        from dask.callbacks import Callback

        for directory in SHARED, "failed":
            with pytest.raises(ZeroDivisionError):
                frame.map_partitions(lambda rows: 1 / 0, meta=frame._meta).to_parquet(directory)
            assert not list_markers(directory)

        def interrupt(*args):
            assert list_markers(SHARED)
            signal.raise_signal(signal.SIGINT)

        with pytest.raises(KeyboardInterrupt), Callback(pretask=interrupt):
            frame.to_parquet(SHARED)
        assert not list_markers(SHARED)
    """
    run(farm, tmp_path, program)


def test_ctrl_c_cancels_a_waiting_probe(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        import threading
        from tests.support.waiting import wait_until

        def interrupt():
            with raftctl.Client() as client:
                wait_until(lambda: list(client.tasks(states=["pending"])), 60, "the probe")
            os.kill(os.getpid(), signal.SIGINT)

        with raftctl.RaftExecutor(require={"host": "absent"}) as stuck:  # waits for its calls
            with pytest.raises(KeyboardInterrupt):
                threading.Thread(target=interrupt).start()
                array.to_zarr(SHARED, compute=False).compute(scheduler=stuck)
        assert not list_markers(SHARED)
    """
    run(farm, tmp_path, program)


def test_readers_ignore_the_marker(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        from dask.callbacks import Callback

        readers = {
            "xarray": lambda: xr.open_zarr(f"{SHARED}/x", consolidated=False).t,
            "parquet": lambda: dd.read_parquet(SHARED).t,
            "csv": lambda: dd.read_csv(f"{SHARED}/*").t,
        }
        for name, read in readers.items():
            def read_with_marker(*args):
                assert list_markers(SHARED)
                with warnings.catch_warnings(action="error"):
                    totals.append(read().sum().compute(scheduler="sync"))

            clear(SHARED)
            totals = []
            with Callback(finish=read_with_marker):
                FORMATS[name][0](SHARED)
            assert totals == [820], name
    """
    run(farm, tmp_path, program)


def test_other_file_systems_are_not_checked(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        import fsspec

        # Like an object store, this has paths that also exist on the client, but mean something else.
        clear("bucket")
        clear(f"{SHARED}/bucket")
        options = {"fo": SHARED, "target_protocol": "file"}
        frame.to_csv("dir://bucket/*.csv", storage_options=options)
        frame.to_parquet("bucket/rows", filesystem=fsspec.filesystem("dir", **options))
        assert read_csv(f"{SHARED}/bucket").sum() == pd.read_parquet(f"{SHARED}/bucket/rows").t.sum() == 820

        frame.to_csv(f"memory://{os.getcwd()}/*.csv")
        in_memory = zarr.create_array({}, data=np.arange(1.0, 41))
        assert da.from_zarr(in_memory).sum().compute() == 820
        assert not take_warnings()
    """
    run(farm, tmp_path, program)


def test_directory_that_only_the_nodes_have_is_written_there(
    farm: SharedNothingCluster, tmp_path: Path
) -> None:
    private = hide_from_m2(farm, tmp_path)
    (private / "scratch").mkdir()
    program = """
        frame.to_hdf(f"{SHARED}/scratch/a.h5", "/t", scheduler=raftctl.RaftExecutor(require={"host": "m2"}))
    """
    run(farm, tmp_path, program)
    assert (private / "scratch" / "a.h5").exists()


def test_chunked_netcdf_is_written_by_the_client(farm: SharedNothingCluster, tmp_path: Path) -> None:
    program = """
        for path in "out.nc", f"{SHARED}/out.nc":
            dataset.to_netcdf(path)
            assert xr.load_dataset(path).t.sum() == 820 and len(take_warnings()) == 1
            (dataset * 2).to_netcdf(path, compute=False).compute()
            assert xr.load_dataset(path).t.sum() == 1640 and len(take_warnings()) == 1
    """
    run(farm, tmp_path, program)
