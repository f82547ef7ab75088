"""Parsing the output of workload managers."""

import pytest
from msgspec.structs import replace

from raftctl.commands.pool.engines import SLURM, EngineClient, WorkerSpec


@pytest.mark.parametrize(
    ("stdout", "expected"),
    [
        ("42\nRemaining core hours: 900", "42"),
        ("3 jobs are queued\r\n 42;cluster\r\n2026-01-01\r\n99.5", "42"),
        ("Submitted batch job 42 on cluster gpu\nThank you", "42"),
        ("42.pbs.example.org\nThank you", "42.pbs.example.org"),
        ("created cpu-xkqzb", "cpu-xkqzb"),
    ],
)
async def test_allocation_id_is_parsed_despite_site_notices(stdout: str, expected: str) -> None:
    # Replace sbatch with a command that echoes its options, and pass the desired output as the only option.
    client = EngineClient(replace(SLURM, submit="echo {options}"), "cpu", [stdout])
    worker = WorkerSpec(
        pool="cpu",
        file="workers.join",
        slots=1,
        memory_mib=0,
        gpus=0,
        labels={},
        idle_timeout_ms=0,
        time_limit_ms=0,
    )

    allocation_id = await client.submit(worker)

    assert allocation_id == expected
